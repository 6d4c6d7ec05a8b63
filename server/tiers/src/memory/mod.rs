//! The memory tier: caches that share one byte budget, with global eviction and one load per missing key. It knows
//! nothing about object stores or Parquet.
//!
//! ```text
//!             lookup(key)                      permit.complete(value)
//!  request ------------------> Partition <--------------------------- load task
//!            Hit | Wait | Lead  probation, protected LRU, ghosts, in-flight records
//!                                   |  all partitions of all caches share one budget
//!                                 Memory: resident + in-flight + streaming bytes
//! ```
//!
//! - **Order** (`policy.rs`). Segmented LRU (Karedla, Love, Wherry: *Caching Strategies to Improve Disk System
//!   Performance*, 1994). A new entry starts on probation. Victims come from probation while the protected entries take
//!   at most their share of the capacity. Beyond that share, the older of the two segments' last entries is evicted. A
//!   protected share of 0 gives plain LRU.
//! - **Admission** (`admission.rs`). A key that a second request uses becomes protected if the protected share has
//!   room, or if the key's previous use ranks well above the last use of the coldest protected entry (as in LIRS;
//!   Jiang, Zhang, SIGMETRICS 2002). The keys of a looping scan never rank that high, so the same part of the loop
//!   stays cached. A key that was used twice without a quick reuse does not displace entries on probation either.
//! - **Heat and ghosts** (`history.rs`). Quick reuses raise a key's *heat*, and thus its rank, for a while. A hot set
//!   therefore outlasts tables that are scanned twice. The history of an evicted key is kept as a *ghost*.
//! - **One budget.** Every use stamps an entry with a tick of a shared clock. The victim comes from the partition whose
//!   coldest entry ranks lowest. This makes the eviction order global, and lets a hot partition or cache take space
//!   from a cold one. Ticks are read without locks, so uses between reading the ticks and locking the partition can
//!   cause a slightly younger entry to be evicted. With one thread the order is exact.
//! - **Shares.** A cache can limit itself to a share of the capacity ([`Cache::make_room_in_share`]). It can also have
//!   a small *shelter*, a share within which its entries outlast scans and loops ([`Cache::sheltered`]). The caches of
//!   results and metadata are sheltered.
//! - **Pins** (`pins.rs`). A pinned entry is in neither segment, so it is never evicted. Pinned entries are limited to
//!   a share of the capacity, and the policy divides the rest. Entries are unpinned if the capacity shrinks, or if a
//!   reservation could never fit beside them.
//! - **Waiting for memory.** A reservation that fits is granted immediately, even if other tasks are waiting. A waiting
//!   task holds no entries, so waiters cannot deadlock. A reader keeps its state between two batches in a [`Lease`],
//!   which is revoked if the reader pauses while other tasks wait.
//! - **Locks.** Each partition, each lease and the budget have one mutex each. A partition is never locked while
//!   another partition or the budget is locked, and the budget is locked last. No lock is held across an await. The
//!   caller's code that runs under a lock is a key's `Hash`, `Eq` and `Clone`, the predicate of [`Cache::remove_if`],
//!   and the visitor of [`Cache::for_each_resident`]. Values are dropped outside the locks.
//! - **Cancellation, errors and panics.** A load runs in its own task, which is aborted when its last waiter is gone.
//!   Dropping a permit for any reason removes its in-flight record, and the remaining waiters get an error that the
//!   load was abandoned.
//!
//! Reading order: `budget`, `entry`, `policy`, `history`, `admission`, `flight`, `partition`, `cache`, `lookup`, `evict`, `pins`,
//! `reserve`, `lease`, `walks`, `stats`.

mod admission;
mod budget;
mod cache;
mod entry;
mod evict;
mod flight;
mod history;
mod lease;
mod lookup;
mod partition;
mod pins;
mod policy;
mod reserve;
mod stats;
#[cfg(test)]
mod tests;
mod walks;

pub use budget::Usage;
pub use cache::{Cache, CacheKey, UNCOUNTED_REQUEST};
pub use entry::{Entry, Pinned};
pub use evict::Memory;
pub use flight::{LoadError, LoadGroup, SharedLoad};
pub use lease::Lease;
pub use lookup::{Lookup, Permit};
pub use policy::DiskAdmission;
pub use reserve::{Charge, Reservation, ReserveError};
pub use stats::CacheStats;
pub use walks::{Survey, WALK_PAUSE_FACTOR};
