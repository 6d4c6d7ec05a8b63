//! The records of this node's finished statements and scans, within a limit in bytes.
//!
//! The oldest records go first. A costly one then moves to a second queue, so that a flood of quick statements does not hide it.
//! A request only adds its record to memory, and a background task appends it to the file (`file.rs`).
//!
//! Tests: `ci/tests/test_history.py`.

mod file;

use std::collections::{HashMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::action::{FinishedRequest, HistoryRequest};
use parking_lot::Mutex;

use self::file::HistoryFile;

/// A request is costly if its elapsed time or its CPU time is at least this many microseconds.
const COSTLY_US: u64 = 1_000_000;
/// Costly records that have left the main queue take at most `1 / COSTLY_SHARE` of the history.
const COSTLY_SHARE: usize = 4;
/// Maximum number of prepared statements whose planning awaits their first run.
const MAX_PLANNED: usize = 4_096;
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

type Record = Arc<FinishedRequest>;

/// Each lock guards its field. The lock of `file` is held during I/O, and is taken before that of `records`.
#[derive(Default)]
pub struct RequestHistory {
    pub(super) node: String,
    records: Mutex<Records>,
    /// The planning costs of statements that have not run yet. The key is a hash of the user and the text.
    planned: Mutex<HashMap<u64, FinishedRequest>>,
    file: Mutex<Option<HistoryFile>>,
}

#[derive(Default)]
struct Records {
    max_bytes: usize,
    costly: Queue,
    recent: Queue,
    /// Number of the latest records that are not in the file.
    unwritten: usize,
    /// A digest of the erasures that were applied to the texts.
    erasures: u64,
    /// When the texts were last blanked, in milliseconds since 1970.
    erased_ms: u64,
}

#[derive(Default)]
struct Queue {
    records: VecDeque<Record>,
    bytes: usize,
}

fn weight_bytes(record: &FinishedRequest) -> usize {
    let tables = record.tables.iter().map(|table| size_of_val(table) + table.0.len() + table.1.as_ref().map_or(0, String::len));
    let texts = [&record.id, &record.node, &record.user, &record.application, &record.text, &record.outcome];
    size_of_val(record) + texts.map(String::capacity).iter().sum::<usize>() + tables.sum::<usize>()
}

impl Queue {
    fn push(&mut self, record: Record) {
        self.bytes += weight_bytes(&record);
        self.records.push_back(record);
    }

    fn pop_above(&mut self, max_bytes: usize) -> Option<Record> {
        self.records.pop_front_if(|_| self.bytes > max_bytes).inspect(|record| self.bytes -= weight_bytes(record))
    }
}

impl Records {
    fn add(&mut self, record: Record) {
        self.recent.push(record);
        self.unwritten += 1;
        while let Some(old) = self.recent.pop_above(self.max_bytes.saturating_sub(self.costly.bytes)) {
            if old.elapsed_us.max(old.stats.cpu_us) >= COSTLY_US {
                self.costly.push(old);
                while self.costly.pop_above(self.max_bytes / COSTLY_SHARE).is_some() {}
            }
        }
    }

    /// Returns all records, the oldest first.
    fn all(&self) -> impl DoubleEndedIterator<Item = &Record> {
        self.costly.records.iter().chain(&self.recent.records)
    }
}

impl RequestHistory {
    /// Creates a history that keeps nothing until it is [opened](Self::open).
    pub fn of_node(node: &str) -> Self {
        Self { node: node.to_owned(), ..Self::default() }
    }

    /// Sets the size, and reads the records that are stored in `directory`. This call blocks.
    pub fn open(&self, max_bytes: u64, directory: Option<&Path>) {
        let mut records = Records { max_bytes: max_bytes as usize, ..Records::default() };
        if let Some(directory) = directory {
            let (file, erasures) = HistoryFile::open(directory, |record| records.add(Arc::new(record)));
            records = Records { unwritten: 0, erasures, ..records };
            *self.file.lock() = file;
        }
        *self.records.lock() = records;
    }

    pub(super) fn add(&self, mut record: FinishedRequest) {
        let mut records = self.records.lock();
        if record.began_ms < records.erased_ms {
            record.text = String::new();
        }
        records.add(Arc::new(record));
    }

    /// Returns the records that a request selects, whoever may see them.
    pub fn select(&self, request: &HistoryRequest) -> Vec<FinishedRequest> {
        let mut selected: Vec<Record> = self.records.lock().all().filter(|record| request.selects(record)).cloned().collect();
        request.arrange(&mut selected);
        selected.into_iter().map(Arc::unwrap_or_clone).collect()
    }

    pub(super) fn note_planning(&self, key: u64, spent: FinishedRequest) {
        let mut planned = self.planned.lock();
        if planned.len() >= MAX_PLANNED {
            planned.clear();
        }
        planned.insert(key, spent);
    }

    pub(super) fn take_planning(&self, key: u64) -> Option<FinishedRequest> {
        self.planned.lock().remove(&key)
    }

    /// Blanks all texts, in the file too, unless that was done for the erasures with this digest.
    pub async fn erase(self: &Arc<Self>, erasures: u64) {
        {
            let mut records = self.records.lock();
            if records.erasures == erasures {
                return;
            }
            let mut blank =
                Records { max_bytes: records.max_bytes, erasures, erased_ms: crate::clock::now_ms(), ..Records::default() };
            records
                .all()
                .for_each(|old| blank.add(Arc::new(FinishedRequest { text: String::new(), ..FinishedRequest::clone(old) })));
            *records = blank;
        }
        self.store().await;
    }

    /// Stores new records for as long as it is polled.
    pub async fn follow(self: &Arc<Self>) {
        // Whoever holds the lock is writing the file, and may take long.
        while self.file.try_lock().is_none_or(|file| file.is_some()) {
            tokio::time::sleep(WRITE_INTERVAL).await;
            self.store().await;
        }
    }

    /// Brings the file up to date.
    pub async fn store(self: &Arc<Self>) {
        let history = Arc::clone(self);
        let store = move || {
            let mut file = history.file.lock();
            let Some(file) = file.as_mut() else { return };
            let mut records = history.records.lock();
            let (erasures, unwritten) = (records.erasures, std::mem::take(&mut records.unwritten));
            let is_whole = file.is_outdated(erasures, records.max_bytes);
            let new: Vec<Record> = records.all().rev().take(if is_whole { usize::MAX } else { unwritten }).cloned().collect();
            drop(records);
            file.write(is_whole.then_some(erasures), new.iter().rev().map(AsRef::as_ref));
        };
        // The task fails only if the server is stopping.
        let _stopping = tokio::task::spawn_blocking(store).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(number: u64) -> FinishedRequest {
        let elapsed_us = if number == 3 { COSTLY_US } else { 1 };
        FinishedRequest { text: "x".repeat(1_000), began_ms: number, elapsed_us, ..FinishedRequest::default() }
    }

    #[tokio::test]
    async fn a_flood_keeps_the_costly_and_the_latest_records_within_the_size() {
        let directory = tempfile::tempdir().unwrap();
        let opened = || {
            let history = Arc::new(RequestHistory::default());
            history.open(8 * weight_bytes(&record(0)) as u64, Some(directory.path()));
            history
        };
        let history = opened();
        for number in 0..200 {
            history.add(record(number));
            history.store().await;
        }
        let kept: Vec<u64> = opened().select(&HistoryRequest::default()).iter().map(|record| record.began_ms).collect();
        assert_eq!(kept, [199, 198, 197, 196, 195, 194, 193, 3]);
        let stored = || std::fs::read_to_string(directory.path().join(file::NAME)).unwrap();
        assert!(stored().lines().count() < 30);
        history.erase(7).await;
        assert!(!stored().contains("xxx"));
        // The first of these was running during the erasure.
        history.add(record(200));
        history.add(record(u64::MAX));
        history.store().await;
        let history = opened();
        history.erase(7).await;
        assert_eq!(history.select(&HistoryRequest::default()).iter().filter(|record| !record.text.is_empty()).count(), 1);
    }
}
