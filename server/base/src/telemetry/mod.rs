//! The server's observability: process [`metrics`], a [`meter`] for each request, [`spans`], the [`log`], access traces
//! ([`record`]), usage by user and table ([`ledger`]), store costs (`store_use`), slow requests, table problems, and the report
//! at the end of a response.

pub mod answer_report;
pub mod history;
pub mod ledger;
pub mod log;
pub mod meter;
pub mod metrics;
pub mod record;
pub mod spans;
pub mod store_use;
pub mod table_problems;
mod target;

pub use target::Target;
