//! The engine of the Flightcache server, which turns a table's snapshot and a scan into record batches.
//!
//! ```text
//!  ticket --> plan/ --units--> scan/ --row group, columns--> store/ --> memory | disk | peers | object store
//!                                |
//!                              reuse/: masks, states, answers             batches --> write/ --> Parquet
//! ```
//!
//! Reading order: [`plan`] (footers, pruning), [`store`] (column chunks), [`scan`], then [`engine`], which puts them together.
//! [`warm`] keeps the tables of warm rules cached.

mod disk_ranges;
pub mod engine;
pub mod guard;
pub mod plan;
pub mod restart;
pub mod reuse;
pub mod scan;
pub mod store;
pub mod warm;
pub mod write;

/// The public path of this crate, for [`flightcache_base::log!`].
const LOG_PATH: &str = "flightcache_server";
