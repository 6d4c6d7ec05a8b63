//! What users and catalogs state about a table or a view: its name, its URL, its declared columns and its partitions.

mod catalog_name;
mod name_format;
mod projection;
mod registered;
mod table;
mod urls;
mod view;

pub use self::catalog_name::CatalogTableName;
pub use self::name_format::{MAX_NAME_BYTES, name_in_schema};
pub(crate) use self::projection::Projection;
pub(crate) use self::registered::{CatalogPartitions, PartitionValues};
pub(crate) use self::table::{Declaration, MAX_DEFINITION_BYTES, PinnedAt, PinnedState, TimeTravel};
pub use self::table::{TableDefinition, column};
pub(crate) use self::urls::{is_within, overlaps};
pub use self::view::{Grants, ViewDefinition};
