//! Benchmarks that measure Flightcache against other ways to read the same objects, in the same run.
//!
//! The binary `flightcache-bench` is the command line of this crate. The folder `benches/` holds Criterion benchmarks of
//! single steps. Throughout the crate, a *side* is one of the engines or configurations that a benchmark compares.
//!
//! Reading order:
//!
//! 1. [`place`] and [`slow_store`] open the object store and simulate its latency.
//! 2. [`generate`], [`data`] and [`table_writer`] generate the data.
//! 3. [`mod@replay`], [`mod@restart`], [`disk_index`], [`mod@load`], [`mod@ask`], [`mod@simulate`], [`scans`], [`mod@sql`],
//!    [`dashboard`], [`datasets`], [`tables`] and [`wire`] are the benchmarks.
//! 4. [`peer`] and [`server_program`] run other engines and servers in their own processes.
//! 5. [`workloads`], [`import`] and [`export`] provide the traces.
//! 6. [`quickstart`] is the smallest useful benchmark.
//! 7. [`report`] and [`output`] write the results.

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
