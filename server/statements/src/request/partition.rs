//! The part of a ticket that says which rows of a statement it stands for. `run/partitions.rs` makes and applies it.

use chrono::{DateTime, Utc};
use flightcache_proto::{Error, Result, Slot};

/// Which rows of a statement a ticket stands for.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct Partition {
    /// A bit for each slot, from the lowest of the first byte.
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) slots: Vec<u8>,
    /// What `now()` means, in microseconds since 1970.
    #[prost(int64, tag = "2")]
    pub(crate) now_us: i64,
    /// The text that names the snapshot of an Iceberg or Delta table.
    #[prost(string, optional, tag = "3")]
    pub(crate) pinned: Option<String>,
    /// Of any other table: the hash of the URL and the version of each object that has a row group in these slots.
    #[prost(fixed64, repeated, tag = "4")]
    pub(crate) objects: Vec<u64>,
    /// Of the result's columns. An object that was added may bring others.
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
