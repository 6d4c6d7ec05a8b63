//! The core of grouping: it turns keys into group numbers, and keeps the states of aggregates in arrays. It does no I/O, knows no
//! plan and has no locks ([design](../../../docs/decisions/0041-operators.md)).
//!
//! ```text
//!  keys --keys/--> group numbers --Targets--+
//!  arguments -------------------------------+--states/--> states or results
//! ```
//!
//! Reading order: [`Groups`], which joins these steps, then [`keys`], [`Targets`] and [`states`]. After an error, the caller must
//! drop the keys and the states.

// Only inlined code is compiled for the CPU's vector instructions, or for a constant width of keys.
#![allow(clippy::inline_always)]

pub mod arrays;
mod by_value;
mod groups;
pub mod keys;
pub mod states;
mod targets;

pub use self::by_value::ValueCache;
pub use self::groups::{Groups, Inputs};
pub use self::targets::{GroupIds, Targets};

/// Maximum number of rows or groups that a caller may hold. They are indexed with `u32`.
pub const MAX_ROWS: usize = 1 << 30;
/// Marks the absence of a row or a group.
pub const NONE: u32 = u32::MAX;
