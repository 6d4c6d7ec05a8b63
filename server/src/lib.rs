//! The Flightcache server: Parquet from object stores, kept as column chunks, served over Arrow Flight.
//!
//! ```text
//!  flight/ --ticket--> table --snapshot--> planner --plan--> scan --row group, columns--> store --> memory | disk | servers | S3
//!     ^                                                        |
//!     +-------------------- batches, chunks -------------------+
//! ```
//!
//! This crate contains the network protocols, the settings, and startup and shutdown. Everything else is in its sibling crates.
//!
//! Reading order: [`settings`] and [`server`] (startup), [`access`] (authentication), [`flight`] and `postgres` (the protocols),
//! `request` (what all protocols share), [`table`] and [`engine`] (how a scan is served), then [`cluster`] (the other servers)
//! and [`sql`], which uses the engine as a client does. [`admin`] and [`telemetry`] provide monitoring.
//!
//! # What programs should use
//!
//! Use [`Server`], [`Settings`] and the types of its fields. All other exports are deprecated: they keep compiling, but get no
//! new features.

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
mod released;
mod reload;
mod request;
mod scratch;
pub mod server;
pub mod settings;
mod slow_store;
mod span_export;
mod unreached;

pub use released::telemetry::{log, meter, metrics, record, spans};
pub use released::{catalog, cluster, disk, engine, memory, object, scan, sql, store, table, telemetry};

/// Re-exported so that users can depend on the same version as this crate's public API.
pub use {arrow, datafusion};

pub use server::Server;
pub use settings::Settings;
