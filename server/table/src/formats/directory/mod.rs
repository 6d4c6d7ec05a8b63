//! The directory format: an object, a prefix or a glob, with `key=value` and dated folders as partition columns.
//!
//! A listing is an immutable value. A small table has one listing, and a large table is listed folder by folder. A file may only
//! import the files that come before it in this table, which `ci/structure` checks.
//!
//! | files | job |
//! |---|---|
//! | `layout.rs`, `extensions.rs`, `foreign.rs`, `keys.rs` | Classify folders and files by their names. |
//! | `merge.rs` | Merge the schemas of files. |
//! | `listed.rs` | Read a listing from the store. |
//! | `partitions.rs`, `chosen.rs`, `sample.rs` | Prune, choose and sample files, as pure functions of listings. |
//! | `entry.rs`, `peers.rs`, `listings.rs` | Cache listings with the results of those functions, and share them between nodes. |
//! | `checks.rs` | List a directory in the background, without caching a half-written state. |
//! | `tree.rs`, `large.rs`, `prefix.rs` | Hold the listings that one request uses. |
//! | `footers.rs`, `scan.rs`, `files.rs` | Make a snapshot. An unreadable file stays in it, and fails the scans that need it. |
//! | `lookup.rs`, `partial.rs` | Open a URL, and give SQL a schema before its filters are known. |
//!
//! Tests: `server/engine/src/engine/directory_tests.rs`, `ci/tests/test_large_directories.py`, `ci/tests/test_layouts.py`.

mod checks;
mod chosen;
mod entry;
mod extensions;
mod files;
mod footers;
mod foreign;
mod keys;
mod large;
mod layout;
mod listed;
mod listings;
mod lookup;
mod merge;
mod partial;
mod partitions;
mod peers;
mod prefix;
mod sample;
mod scan;
#[cfg(test)]
mod tests;
mod tree;

pub(crate) use self::extensions::{has_no_extension, has_parquet_extension};
pub(crate) use self::files::{Directory, of_files};
pub use self::footers::FEW_FILES;
pub(crate) use self::keys::{is_ducklake_file, is_hidden};
pub(crate) use self::layout::{FolderKind, is_usual_copy};
pub use self::listings::Directories;
pub(crate) use self::lookup::Found;
pub use self::partial::PartialDirectory;
pub use self::peers::ListingPeers;
pub(crate) use self::prefix::ListedDirectory;
pub(crate) use self::scan::Ends;
