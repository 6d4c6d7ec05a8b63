//! The part of a ticket that selects some rows of a statement. `run/partitions.rs` creates and applies partitions.

use chrono::{DateTime, Utc};
use flightcache_proto::{Error, Result, Slot};

/// The rows of a statement that one ticket covers.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Partition {
    /// A bitmap of the hash slots whose row groups this partition reads. Slot 0 is the lowest bit of the first byte.
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) slots: Vec<u8>,
    /// The value of `now()`, in microseconds since 1970.
    #[prost(int64, tag = "2")]
    pub(crate) now_us: i64,
    /// For an Iceberg or Delta table, a serialized table definition that pins the snapshot to read.
    #[prost(string, optional, tag = "3")]
    pub(crate) pinned: Option<String>,
    /// For a table without snapshots, identifies the files to read. Holds a hash of the URL and version of each file that has a
    /// row group in this partition.
    #[prost(fixed64, repeated, tag = "4")]
    pub(crate) objects: Vec<u64>,
    /// The hash of the result's column names and types. An object that was added after planning may change the columns.
    #[prost(fixed64, tag = "5")]
    pub(crate) columns_hash: u64,
}

impl Partition {
    pub(crate) fn now(&self) -> Result<DateTime<Utc>> {
        DateTime::from_timestamp_micros(self.now_us)
            .ok_or_else(|| Error::invalid("the time of a partition's ticket is out of range"))
    }

    pub(crate) fn has(&self, slot: Slot) -> bool {
        self.slots.get(usize::from(slot.get() / 8)).is_some_and(|byte| byte >> (slot.get() % 8) & 1 == 1)
    }

    pub(crate) fn add(&mut self, slot: Slot) {
        let byte = usize::from(slot.get() / 8);
        self.slots.resize(self.slots.len().max(byte + 1), 0);
        self.slots[byte] |= 1 << (slot.get() % 8);
    }
}
