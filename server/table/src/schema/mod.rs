//! The columns of a table: their names and types, how the types of files merge, and how values convert between types.

mod common_type;
mod conversion;
pub(crate) mod extension_types;
mod field_names;
pub(crate) mod file_rules;
mod folder_time;
mod rules;
pub(crate) mod sql_types;

pub(crate) use self::common_type::{common_field, common_type};
pub(crate) use self::conversion::interval_bytes;
pub use self::conversion::{ColumnSource, Conversion, nearest_doubles};
pub(crate) use self::field_names::is_same_ignoring_case;
pub use self::field_names::{by_name, position};
pub(crate) use self::file_rules::rules_of_file;
pub use self::folder_time::{FOLDER_TIME, is_folder_time};
pub(crate) use self::folder_time::{Period, TimeLevels, folders, has_date, is_dated, is_numeric};
pub use self::rules::{FieldNames, MappingRules};
pub(crate) use self::rules::{absent_value, field_id, null_of, with_field_id};
