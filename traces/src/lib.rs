//! Access traces, which record what was requested from a cache and when, and a simulator that computes their hit rates. This crate is
//! internal.
//!
//! ```text
//!  original (embedded CSV) --\
//!  import (CSV of others) ----+--> Trace <--> JSON Lines (recorded by a server, played by the bench)
//!  generate (seeded) --------/       |
//!                                simulate (Lru | Belady | any Policy) --> HitRates
//! ```
//!
//! This crate opens no files or sockets, and does not read the clock.
//!
//! Reading order: [`trace`] (the format), [`original`] and [`import`] (third-party traces), [`generate`] (synthetic traces),
//! [`mod@simulate`] (achievable hit rates), [`error`] (the error types).

pub mod error;
pub mod generate;
pub mod import;
mod lines;
pub mod original;
pub mod simulate;
pub mod trace;

pub use error::{Error, Problem, Result};
pub use simulate::{Belady, HitRates, ItemKey, Lru, Policy, footprint_bytes, simulate};
pub use trace::{Access, ColumnNames, Request, Trace, WHOLE_OBJECT};
