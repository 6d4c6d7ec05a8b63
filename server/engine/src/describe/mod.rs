//! Turns a table's snapshot into a *description*: the files that a request needs, with their footers, columns and deleted rows.
//! Every request describes its table first. A ticket for some files describes only those.
//!
//! ```text
//!  URL --open.rs, table/--> OpenTable --files.rs--> Files --> Description --> plan/
//!                                                                 +--table.rs, cache.rs--> TableDescription, which statements share
//!                                                                 +--messages.rs--> what a client's query planner gets
//! ```
//!
//! Reading order: `open`, `footer_reads`, `files`, `table`, `cache`, `column_statistics`, `messages`.

mod cache;
mod column_statistics;
mod data_files;
mod dictionary;
mod files;
mod folder_time;
mod footer_reads;
mod messages;
mod needed_files;
mod open;
mod parsed_files;
mod problems;
mod seen_states;
mod statistics;
mod table;

pub(crate) use self::cache::Describer;
pub(crate) use self::files::{DescribedFile, DescribedSnapshot, Description, FileSearch, Files, versions, wants_all_rows};
pub use self::folder_time::mentions_folder_time;
pub(crate) use self::footer_reads::FooterReads;
pub use self::messages::Described;
pub(crate) use self::messages::TableParts;
pub use self::needed_files::{FileFilter, NeededFiles};
pub use self::open::{OpenTable, Opener};
pub(crate) use self::problems::ROWS;
pub(crate) use self::statistics::distinct_values;
pub use self::table::TableDescription;
