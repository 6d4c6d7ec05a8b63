//! The Flightcache server: Parquet from object stores, kept as column chunks, served over Arrow Flight.
//!
//! ```text
//!  flight/ --ticket--> catalog/ --plan--> scan/ --row group, columns--> store/ --> memory | other servers | S3
//!     ^                                     |
//!     +---------- batches, chunks ----------+
//! ```
//!
//! Three rooms over two small ones: [`object`] (bytes of one version) and [`memory`] (one budget) lie below [`catalog`] (what there is),
//! [`store`] (column chunks) and [`scan`] (plans and chunks in, batches out), each of which imports only earlier ones. [`engine`] puts them together.
//!
//! Reading order: [`settings`] and [`server`] (how it starts), [`access`] (who asks, and what they may), [`flight`] (what comes in), the rooms, then [`cluster`], who else there is; [`sql`], which
//! asks the engine as clients do; [`admin`], [`metrics`], [`record`] and [`spans`] look on; [`log`] is where lines go.

pub mod access;
pub mod admin;
mod answer_report;
pub mod catalog;
pub mod cluster;
mod connections;
pub mod disk;
mod eager_task;
pub mod engine;
pub mod flight;
pub mod log;
pub mod memory;
pub mod meter;
pub mod metrics;
pub mod object;
mod opaque;
mod plan_version;
pub mod program;
pub mod record;
pub mod scan;
pub mod server;
pub mod settings;
mod slow_requests;
pub mod spans;
pub mod sql;
pub mod store;
pub mod table;

pub use server::Server;
pub use settings::Settings;
