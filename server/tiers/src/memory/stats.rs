//! The counters of a cache.

use std::sync::atomic::{AtomicU64, Ordering};

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident),*) => {
        /// A snapshot of the counters that have accumulated since a cache was created.
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
        pub struct CacheStats { $($(#[$doc])* pub $name: u64,)* }

        #[derive(Debug, Default)]
        pub(super) struct Counters { $(pub(super) $name: AtomicU64,)* }

        impl Counters {
            pub(super) fn snapshot(&self) -> CacheStats {
                CacheStats { $($name: self.$name.load(Ordering::Relaxed),)* }
            }
        }
    };
}

counters!(
    /// Number of lookups that found an entry.
    hits,
    /// Number of lookups that found no entry, including lookups that joined an in-flight load.
    misses,
    /// Number of lookups that joined an in-flight load.
    joined,
    /// Number of entries inserted.
    inserts,
    /// Number of loaded values that were not cached, because they were too large, were loaded without `populate`,
    /// belonged to a looping scan, or were invalidated during the load.
    rejected,
    /// Number of entries evicted to make room.
    evictions,
    /// Total bytes of the evicted entries.
    evicted_bytes,
    /// Number of entries inserted directly into the protected segment, because an earlier use of their key qualified
    /// them.
    returned
);
