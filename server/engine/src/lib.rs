//! The engine of the Flightcache server, which turns a table's snapshot and a scan into record batches.
//!
//! ```text
//!  ticket or statement --describe/--> Description --plan/--> ScanPlan --scan/--> chunks/ --> memory | disk | peers/ | object store
//! ```
//!
//! Each step owns its state, and may only import the steps above it, which `ci/structure` checks.
//!
//! | step | job |
//! |---|---|
//! | `guard.rs`, `cores.rs`, `rate.rs`, `restart.rs`, `disk_ranges.rs`, `sightings.rs` | Limit work, keep ranges on disk, and remember keys. |
//! | `footers/` | Cache footers, with their schemas, statistics and indexes. |
//! | `chunks/` | Load column chunks from memory, disk or the store. |
//! | `reuse/` | Cache computed results. |
//! | `filter/` | Split filters into conjuncts, and prune with them. |
//! | `describe/` | Turn a snapshot into a description. |
//! | `plan/` | Turn a description and a request into a plan. |
//! | `scan/` | Turn a plan into batches. |
//! | `peers/` | Read from other nodes, and serve their reads. |
//! | `read_path/` | Put the steps above together, and confirm versions before a read. |
//! | `warm/` | Keep the tables of warm rules cached, and prefetch. |
//! | `changes/` | Invalidate, refresh, catch up and erase. |
//! | `reports/` | Report statistics and metrics. |
//! | `engine.rs`, `engine/` | Create and connect all steps, and test them together. |

pub mod changes;
pub mod chunks;
mod cores;
pub mod describe;
mod disk_ranges;
pub mod engine;
pub mod filter;
pub mod footers;
pub mod guard;
pub mod peers;
pub mod plan;
mod rate;
mod read_path;
pub mod reports;
mod restart;
pub mod reuse;
pub mod scan;
mod sightings;
pub mod warm;

/// The public path of this crate, for [`flightcache_base::log!`].
const LOG_PATH: &str = "flightcache_server";
