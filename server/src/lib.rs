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
//! Reading order: [`settings`] and [`server`] (startup), `access` (authentication), `flight` and `postgres` (the protocols),
//! `request` (what all protocols share), and `admin` (monitoring).
//!
//! Programs use [`Server`], [`Settings`] and the types of its fields. The hidden modules serve the project's command line, tests
//! and benchmarks, and may change in any release.

pub mod access;
pub mod admin;
#[doc(hidden)]
pub mod check;
mod connections;
mod definitions_directory;
#[doc(hidden)]
pub mod export;
#[doc(hidden)]
pub mod flight;
mod postgres;
#[doc(hidden)]
pub mod program;
mod readiness;
mod reload;
mod request;
mod scratch;
pub mod server;
pub mod settings;
mod slow_store;
mod span_export;
mod starvation;
mod unreached;

/// The types of the disk cache's settings.
pub mod disk {
    pub use flightcache_tiers::disk::WriteLimit;
}

/// The types of the object stores' settings.
pub mod object {
    pub use flightcache_object::Freshness;
}

/// The types of the catalogs' settings.
pub mod table {
    pub use flightcache_table::{CatalogKind, CatalogSettings};
}

/// Re-exported so that users can depend on the same version as this crate's public API.
pub use {arrow, datafusion};

pub use server::Server;
pub use settings::Settings;
