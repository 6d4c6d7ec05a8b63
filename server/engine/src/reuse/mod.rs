//! Caches computed results so that any user can reuse them. This module depends on neither scan plans nor column chunks.
//!
//! ```text
//!  scan/ --masks and states of row groups--+
//!                                          +--key.rs--> cache.rs: Hit, or Compute with the right to publish --> memory/
//!  sql/  --whole small answers-------------+
//! ```
//!
//! - **Keys** (`key.rs`) hold a SHA-256 digest of everything that determines a result. Users share the cache, so a weaker hash would let one
//!   of them choose another's results. Rights are checked while planning, before any look-up.
//! - **Memory** (`cache.rs`). Results are entries of the one budget, and never take more than an eighth of the capacity.
//! - **Copies** of other nodes' results count against the same limit. They may use the space that this node's results leave
//!   free, and always at least half of the limit.
//! - **Single flight.** The first request for a key computes in its own task, and later ones wait. If it drops its `Publisher`,
//!   because of an error, a cancellation or a panic, one of the waiters takes over. Waits cannot cycle: answers wait for states,
//!   states for masks, masks for values, and values for chunks.
//! - **Locks.** A mutex serializes insertions, so that the memory limit is never exceeded. Partition locks are taken while it
//!   is held. It is never held across an await.
//!
//! Reading order: `key`, `cache`, `mask`, `compact`.

mod cache;
mod compact;
mod key;
mod layout;
mod mask;
#[cfg(test)]
mod tests;

pub(crate) use self::cache::{CopyPermit, ResultCache};
pub use self::cache::{Kept, Publisher, Reuse};
pub use self::compact::compacted;
pub(crate) use self::key::{Digest, KeyWriter, PlanDigests, ResultKey, ResultKind, Urls};
pub(crate) use self::layout::{ColumnUse, KeyFormula, StateLayout};
pub(crate) use self::mask::Mask;
