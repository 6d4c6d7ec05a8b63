//! Represents nested fields as columns. A server accepts the path of a field wherever it accepts a column name, and reads only
//! the leaf columns of that field.
//!
//! | expression | column | type |
//! |---|---|---|
//! | `bbox.xmin` | `bbox.xmin` | the field's type |
//! | the field `x` of each struct in the list `points` | `points.x` | a list of the field's type |
//! | `v.user.id::BIGINT` of a variant | `v.user.id::BIGINT` | the cast's target type |
//!
//! In a plan, these remain expressions over the table's own columns. They become columns only in a request (`columns.rs`).
//! `rules/fields/` moves them from the operators to the scans. Expensive calls become columns in the same way (`calls.rs`).

mod calls;
mod columns;
mod items;
mod lists;
mod path;

pub use flightcache_variant::EXTRACT_FUNCTION;

pub use self::calls::Call;
pub(crate) use self::calls::{CALLS_VERSION, has_costly_call, may_have_call, name_of_call};
pub use self::columns::{FieldColumns, access_of};
pub(crate) use self::columns::{guards_a_cast, is_access};
pub use self::items::{FIELD_OF_ITEMS, field_of_items};
pub use self::path::{FieldPath, fields_within, position, stored_fields};
