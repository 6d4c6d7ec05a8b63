//! Provides what all benchmarks share: an object store with simulated latency, and the processes of servers and other engines.

pub(crate) mod cpu;
pub(crate) mod paced;
pub mod peer;
pub mod place;
pub(crate) mod process;
pub(crate) mod query_result;
pub mod read_clock;
pub(crate) mod s3_endpoint;
pub mod server_program;
pub(crate) mod server_threads;
pub mod slow_store;
