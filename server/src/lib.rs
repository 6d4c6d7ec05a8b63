//! The Flightcache server: Parquet from object stores, kept as column chunks, served over Arrow Flight.
//!
//! ```text
//!  flight/ --ticket--> table --snapshot--> catalog --plan--> scan --row group, columns--> store --> memory | disk | servers | S3
//!     ^                                                        |
//!     +-------------------- batches, chunks -------------------+
//! ```
//!
//! This crate has the doors, the settings, and the start and stop. All else is in the crates beside it, and is re-exported here.
//!
//! Reading order: [`settings`] and [`server`] (how it starts), [`access`] (who asks), [`flight`] and `postgres`
//! (what comes in), `request` (what all doors share), [`table`] and [`engine`]
//! (how a scan is served), then [`cluster`] (the other servers) and [`sql`], which asks the engine as clients do. [`admin`] and [`telemetry`] observe.

pub mod access;
pub mod admin;
pub mod check;
mod connections;
pub mod flight;
#[doc(hidden)]
pub mod formulas;
mod postgres;
pub mod program;
mod readiness;
mod reload;
mod request;
mod scratch;
pub mod server;
pub mod settings;
mod span_export;
mod unreached;

pub use flightcache_base::telemetry;
pub use flightcache_cluster as cluster;
pub use flightcache_engine::{engine, plan as catalog, scan, store};
pub use flightcache_object as object;
pub use flightcache_statements as sql;
pub use flightcache_table as table;
pub use flightcache_tiers::{disk, memory};
pub use telemetry::{log, meter, metrics, record, spans};

pub use server::Server;
pub use settings::Settings;
