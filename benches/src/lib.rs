//! What the cache gains, measured against other ways to read the same objects in the same run.
//!
//! The binary `flightcache-bench` is the command line of this crate; the folder `benches/` holds Criterion benches of single
//! steps.
//!
//! Reading order: [`place`] and [`slow_store`] (where the data is, and how far away), [`generate`], [`data`] and [`table_writer`] (what it is),
//! [`mod@replay`], [`mod@restart`], [`disk_index`], [`mod@load`], [`mod@ask`], [`mod@simulate`], [`scans`], [`mod@sql`], [`dashboard`], [`datasets`], [`tables`] and [`wire`] (what is measured),
//! [`peer`] and [`server_program`] (the engines and servers that take part in processes of their own), [`workloads`],
//! [`import`] and [`export`] (the traces it is measured on), [`quickstart`] (the least of it that says something), [`report`]
//! and [`output`] (what is left behind).

pub mod ask;
mod cpu;
pub mod dashboard;
pub mod data;
pub mod datasets;
pub mod disk_index;
pub mod export;
pub mod generate;
pub mod import;
pub mod load;
pub mod output;
mod paced;
pub mod peer;
pub mod place;
mod process;
mod query_result;
pub mod quickstart;
pub mod read_clock;
pub mod replay;
pub mod report;
pub mod restart;
mod s3_endpoint;
pub mod scans;
pub mod server_program;
mod server_threads;
pub mod simulate;
pub mod slow_store;
pub mod sql;
pub mod table_writer;
pub mod tables;
pub mod wire;
pub mod workloads;
