//! Warming, evicting and resizing the cache.

use serde::{Deserialize, Serialize};

/// Input of [`SET_CAPACITY`](super::SET_CAPACITY).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetCapacityRequest {
    /// New capacity of the chunk cache, in bytes.
    pub capacity_bytes: u64,
}

/// Output of [`EVICT`](super::EVICT).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evicted {
    /// Number of column chunks evicted.
    pub chunks: u64,
    /// Total size of the evicted chunks, in bytes.
    pub bytes: u64,
    /// Number of footers evicted.
    pub footers: u64,
}

impl Evicted {
    /// Returns a warning for the user if `url` matched nothing in memory. Data that was only on disk is evicted, but not counted.
    ///
    /// ```
    /// let nothing = flightcache_proto::action::Evicted::default();
    /// assert!(nothing.warning("s3://lake/trip").is_some());
    /// ```
    pub fn warning(&self, url: &str) -> Option<String> {
        (self.chunks == 0 && self.footers == 0).then(|| {
            format!(
                "nothing in memory matched {url:?}: check its spelling. It has to name a whole object, directory or table; for the \
                 beginning of a name, use a glob such as s3://bucket/trips/part-*"
            )
        })
    }
}

/// Output of [`ERASE`](super::ERASE).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Erased {
    /// Number of nodes whose cache files no longer hold the bytes.
    pub nodes: u64,
    /// The nodes that were down, each as its id and its location. They erase the bytes when they return.
    pub down: Vec<String>,
}

impl Erased {
    /// Returns a warning for the user if any nodes were down.
    pub fn warning(&self) -> Option<String> {
        let down = self.down.join(", ");
        (!down.is_empty()).then(|| format!("these nodes are down, and their disks keep the bytes until they return: {down}"))
    }
}

/// Output of [`WARM`](super::WARM), once per row group and once at the end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmProgress {
    /// Number of row groups warmed so far.
    pub row_groups_done: u64,
    /// Total number of row groups to warm.
    pub row_groups_total: u64,
    /// Number of column chunks that were already cached.
    pub chunks_hit: u64,
    /// Column chunks loaded.
    pub chunks_missed: u64,
    /// Bytes read from the object store.
    pub store_bytes: u64,
}
