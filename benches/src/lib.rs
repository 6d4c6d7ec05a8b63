//! Benchmarks that measure Flightcache against other ways to read the same objects, in the same run.
//!
//! The binary `flightcache-bench` is the command line of this crate. The folder `benches/` holds a Criterion benchmark of
//! the sizing models. Throughout the crate, a *side* is one of the engines or configurations that a benchmark compares.
//!
//! A step may only import the steps above it, which `ci/structure` checks.
//!
//! | step | job |
//! |---|---|
//! | `report.rs`, `report/` | Hold the results, and write them as tables, JSON and HTML. |
//! | `harness.rs`, `harness/` | Open the object store, simulate its latency, and run servers and other engines. |
//! | `data.rs`, `data/` | Generate rows, a Delta table, and access traces. |
//! | `commands.rs`, `commands/`, `main.rs` | Run the benchmarks. |

pub mod commands;
pub mod data;
pub mod harness;
pub mod report;
