//! Object stores: what may be read, which version of it, and how its bytes are fetched.
//!
//! ```text
//!  URL --url.rs--> canonical --source.rs--> UrlTarget --listing.rs--> ObjectRef --fetch.rs--> bytes of one version
//! ```
//!
//! `local.rs` is the store behind `file://`.

mod connector;
mod fetch;
mod freshness;
mod hive;
mod listing;
mod local;
mod odd_keys;
mod pattern;
mod source;
mod url;

pub use fetch::{FetchLimits, Suffix, read_bytes};
pub use flightcache_piece::ByteSegments;
pub use freshness::Freshness;
pub use hive::HiveColumns;
pub(crate) use hive::directories as hive_directories;
pub use listing::Listing;
pub(crate) use listing::{ListedObject, MAX_OBJECTS, list};
pub(crate) use odd_keys::unreadable_key;
pub use pattern::Pattern;
pub(crate) use pattern::{KeyMatch, fixed_beginning};
pub(crate) use source::INT96_OPTION;
pub use source::{Int96Unit, ObjectRef, Source, SourceConfig, SourceRegistry, UrlTarget};
pub(crate) use url::canonical;
