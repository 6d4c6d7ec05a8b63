//! Step 2: resolves names to tables and views, with the caller's rights and the transaction's snapshots.
//!
//! This step does not depend on plans.
//!
//! ```text
//!  name --names.rs--> a view's definition, or a table's text --tables.rs--> ResolvedTable, which reads through local_cache.rs
//! ```

mod candidates;
mod external_catalogs;
mod files;
mod local_cache;
mod locations;
mod lookups;
mod names;
mod snapshots;
mod tables;

pub(crate) use self::candidates::candidates;
pub(crate) use self::external_catalogs::ExternalCatalogs;
pub use self::external_catalogs::TableNames;
pub(crate) use self::files::{DirectoryId, FileChoice, Need, Needs, OpenDirectory, OpenFiles, STAND_IN, Syntax};
pub(crate) use self::local_cache::LocalCache;
pub(crate) use self::locations::restore_locations;
pub(crate) use self::names::{FoundView, Names, ResolvedNames, UsedViews, has_owner};
pub use self::snapshots::Snapshots;
pub(crate) use self::tables::{Tables, dated_name};
