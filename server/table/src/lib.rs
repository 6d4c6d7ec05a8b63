//! Resolves a table's URL or name to a [`Snapshot`]. This crate knows nothing about chunks, and reads Parquet footers through a
//! [`FooterReader`].
//!
//! A step may only import the steps above it, which `ci/structure` checks.
//!
//! | step | job |
//! |---|---|
//! | `schema/` | Merge the types of columns, and convert values between them. |
//! | `definition/` | Parse what users and catalogs state about a table or a view. |
//! | `snapshot/` | Hold a table's id, schema and files, and map its columns to those of each file. |
//! | `formats/` | Find the files of a directory, or of an Iceberg, Delta or `DuckLake` table. |
//! | `catalogs/` | Look up tables in catalogs. |
//! | `discovery/` | Find the tables in the sources, and name them. |
//! | `names/` | Keep and replicate the names of tables and views, with their grants. |
//! | `tables/` | Resolve a name with the caller's rights, and open its [`Table`]. |
//!
//! Tests: `ci/tests/test_lakes.py`, `ci/tests/test_random_lakes.py`, `server/tests/it/directories.rs`.

mod catalogs;
mod definition;
mod discovery;
mod formats;
mod names;
mod schema;
mod snapshot;
mod tables;

pub use self::catalogs::{CatalogKind, CatalogListing, CatalogSettings, CatalogTable, Catalogs, DuckLakeSettings};
pub use self::definition::{
    CatalogTableName, Grants, MAX_NAME_BYTES, TableDefinition, ViewDefinition, column as declared_column, name_in_schema,
};
pub use self::discovery::{DiscoveryReport, HAS_METADATA, JudgedPath};
pub use self::formats::{Directories, FEW_FILES, ListingPeers, PartialDirectory, TableVersion};
pub use self::names::{
    Erasure, History, MAX_ERASURES, NameKind, NamedDefinition, TableRegistry, is_in_own_schema, is_table_name,
};
pub use self::schema::{
    ColumnSource, Conversion, FOLDER_TIME, FieldNames, MappingRules, by_name as places_by_name, is_folder_time, nearest_doubles,
    position as column_position,
};
pub use self::snapshot::{
    ColumnMapper, DataFile, DataFileReader, DeletedRows, DeletedRowsSource, FOOTERS_AT_A_TIME, FileHead, FileMatches, FileOrigin,
    FileRole, FooterReader, LeftOut, PartitionFilter, PartitionValues, Snapshot, TableIdentity, TimestampNeed, Wanted,
    of_part as metadata_of_part,
};
pub use self::tables::{KeptTable, KnownTable, KnownTables, Refresh, Table, Tables};

/// The public path of this crate, for [`flightcache_base::log!`].
const LOG_PATH: &str = "flightcache_server::table";
