//! Partial aggregates of row groups, computed on dictionary codes and narrow integers. No I/O.
//!
//! ```text
//!  AggregateExec --> Plan
//!                     |
//!  chunks, Selection --Cursor--> vectors --expression/--> keys ------groups/--> group ids --+
//!                                                     +--> arguments ----------------------+--accumulator/--> states --> Merger
//! ```
//!
//! The states have the schema of `DataFusion`'s partial aggregate, and one group may have several rows of states. A shortcut is
//! used only if the actual values prove that its result is exact. Everything else is computed by `DataFusion`'s own expressions.
//! The crate `flightcache-grouping` keeps the groups and their states.
//!
//! Reading order: [`Plan`], `vector`, [`Cursor`], [`Aggregator`], then `expression`, `groups`, `accumulator`, [`Merger`] and `subtraction`.

// `flightcache_piece::vectorized` compiles only inlined code for the CPU's vector instructions.
#![allow(clippy::inline_always)]

mod accumulator;
mod aggregator;
mod cursor;
mod expression;
mod groups;
mod merger;
mod packed;
mod path;
mod plan;
mod subtraction;
mod vector;

pub use aggregator::Aggregator;
pub use cursor::{ChunkColumn, Column, Conversion, Cursor};
pub use expression::{Bucketed, Grain};
pub use merger::Merger;
pub use packed::{packed, packing, unpacked};
pub use path::{Path, Paths};
pub use plan::Plan;
