//! The table formats. Each finds the files of a table, and builds its snapshot.
//!
//! | folder | job |
//! |---|---|
//! | `versioned/` | Hold what the formats with metadata share. |
//! | `iceberg/`, `delta/`, `ducklake/` | Read the metadata of one format. |
//! | `directory/` | List a directory of Parquet files. |

pub(crate) mod delta;
mod directory;
pub(crate) mod ducklake;
pub(crate) mod iceberg;
mod versioned;

pub use self::directory::{Directories, FEW_FILES, ListingPeers, PartialDirectory};
pub(crate) use self::directory::{
    Directory, Ends, FolderKind, Found, ListedDirectory, has_no_extension, has_parquet_extension, is_ducklake_file, is_hidden,
    is_usual_copy, of_files,
};
pub(crate) use self::ducklake::{FoundTable, Lake, LakeDirectory, NamedTable, When};
pub use self::versioned::TableVersion;
pub(crate) use self::versioned::{Format, MetadataCache, MetadataReader, ReadContext, VersionedTable, is_metadata_file};
