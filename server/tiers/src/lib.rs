//! The two tiers of the Flightcache server's cache: [`memory`], which has one shared budget, and local [`disk`]s. Both
//! tiers store bytes by key, and know nothing about Parquet or object stores.

pub mod disk;
pub mod memory;
pub mod sizing;

/// The path that replaces this crate's name in the targets of [`flightcache_base::log!`].
const LOG_PATH: &str = "flightcache_server";
