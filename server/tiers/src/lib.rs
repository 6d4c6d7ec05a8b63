//! The two tiers of the Flightcache server's cache: [`memory`] with its one budget, and local [`disk`]s. Both take keys and bytes, and know
//! neither Parquet nor object stores.

pub mod disk;
pub mod memory;
pub mod sizing;

/// The public path of this crate, for [`flightcache_base::log!`].
const LOG_PATH: &str = "flightcache_server";
