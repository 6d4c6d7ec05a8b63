//! Memory in bytes: one budget, caches that share it, what goes when it is full, and one load a key. Knows neither object stores nor Parquet.
//!
//! ```text
//!             lookup(key)                      permit.complete(value)
//!  request ------------------> Partition <--------------------------- load task
//!            Hit | Wait | Lead  probation, protected LRU, ghosts, in-flight records
//!                                   |  all partitions of all caches, one
//!                                 Memory: resident + in-flight + streaming bytes
//! ```
//!
//! - **Order** (`policy.rs`). Segmented LRU (Karedla, Love, Wherry: *Caching Strategies to Improve Disk System Performance*, 1994).
//!   A new entry is on probation. Victims come from probation while the protected entries hold no more than a share of the capacity;
//!   beyond that the older of the two tails goes. A protected share of 0 makes it plain LRU.
//! - **Admission** (`admission.rs`). A key that a second request uses is protected if that share has room, or if its previous use
//!   ranks well above the last use of the coldest protected entry (as in LIRS; Jiang, Zhang, SIGMETRICS 2002). In a loop it never does, so
//!   the same part of the loop stays. A key that was used twice without a quick reuse does not displace entries on probation either.
//! - **Heat and ghosts** (`history.rs`). Quick reuses raise a key's rank for a while, so a hot set outlasts tables that are scanned
//!   twice. Evicted keys keep their history as ghosts.
//! - **One budget.** Every use stamps an entry with a tick of one clock. A victim is taken from the partition whose coldest entry
//!   ranks lowest, which makes the order global, and lets a hot partition, or another cache, take space from a cold one. Ticks are
//!   read without locks: a victim may be younger than the globally oldest entry only by uses that happened between reading the
//!   ticks and locking the partition. With one thread the order is exact.
//! - **Shares.** A cache may keep itself within a share of the capacity ([`Cache::make_room_in_share`]), and may have a small shelter in
//!   which its entries outlast scans and loops ([`Cache::sheltered`]). Results and metadata have one.
//! - **Pins** (`pins.rs`). A pinned entry is in neither segment, so it is never a victim. Pins take a share of the capacity at most, and the
//!   policy divides the rest. They yield to a smaller capacity, and to a reservation that could never fit beside them.
//! - **Waiting for memory.** What fits is granted at once, whoever waits. Who waits holds no entries, so that none waits for
//!   what another waiter holds. What a reader keeps between two turns is a [`Lease`]: it is revoked when others wait and the reader pauses.
//! - **Locks.** Each partition has one mutex, the budget has one, and so has each lease. A partition's is never taken while another
//!   partition's or the budget's is held; the budget's is taken last. None is held across an await. What runs of the caller's code under
//!   one: a key's `Hash`, `Eq` and `Clone`, the predicate of [`Cache::remove_if`], the visitor of
//!   [`Cache::for_each_resident`]. Values are dropped outside.
//! - **Cancel, error, panic.** A load runs in a task of its own that only those who wait for it keep alive. When the last
//!   one leaves it is aborted. A permit that is dropped for whatever reason removes its record, and whoever still waits
//!   learns that the load was abandoned.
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
pub use cache::{Cache, CacheKey};
pub use entry::{Entry, Pinned};
pub use evict::{Memory, MemoryConfig};
pub use flight::{LoadError, LoadGroup, SharedLoad};
pub use lease::Lease;
pub use lookup::{Lookup, Permit};
pub use policy::{DiskAdmission, EvictionCandidates, Policy, Segment, SegmentedLru};
pub use reserve::{Charge, Reservation, ReserveError};
pub use stats::CacheStats;
pub use walks::{Survey, WALK_PAUSE_FACTOR};
