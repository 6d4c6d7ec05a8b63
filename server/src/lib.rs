//! The Flightcache server: Parquet from object stores, kept as column chunks, served over Arrow Flight.
//!
//! ```text
//!  flight/ --ticket--> table/ --snapshot--> catalog/ --plan--> scan/ --row group, columns--> store/ --> memory | disk | servers | S3
//!     ^                                                          |
//!     +-------------------- batches, chunks ---------------------+
//! ```
//!
//! Each room imports only earlier ones: [`object`] (bytes of one version) and [`memory`] (one budget), [`table`] (a URL or a name as a snapshot),
//! [`catalog`] (footers and plans), [`store`] (column chunks) and [`scan`] (plans and chunks in, batches out). [`engine`] puts them together.
//!
//! Reading order: [`settings`] and [`server`] (how it starts), [`access`] (who asks, and what they may), [`flight`] (what comes in), the rooms,
//! then [`cluster`] (the other servers) and [`sql`], which asks the engine as clients do. [`admin`] and [`telemetry`] observe.

pub mod access;
pub mod admin;
pub mod catalog;
pub mod check;
pub mod cluster;
mod connections;
mod cores;
pub mod disk;
mod eager_task;
pub mod engine;
pub mod flight;
mod guard;
pub mod memory;
pub mod object;
mod opaque;
mod plan_version;
pub mod program;
mod readiness;
mod reload;
mod reuse;
pub mod scan;
mod scratch;
pub mod server;
pub mod settings;
pub mod sql;
pub mod store;
pub mod table;
pub mod telemetry;
mod write;

pub use server::Server;
pub use settings::Settings;
pub use telemetry::{log, meter, metrics, record, spans};
