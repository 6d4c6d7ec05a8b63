//! Object stores: what may be read, which version of it, and how its bytes are fetched.
//!
//! ```text
//!  URL --url.rs--> canonical --registry.rs--> UrlTarget --listing.rs--> ObjectRef --fetch.rs--> bytes of one version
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
mod registry;
mod source;
mod url;
pub(crate) mod vended;
mod whole;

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
pub(crate) use registry::INT96_OPTION;
pub use registry::{SourceConfig, SourceRegistry, UrlTarget};
pub use source::{Int96Unit, ObjectRef, Source};
pub(crate) use url::canonical;
pub(crate) use whole::{ListedName, NameRange};
