//! What one request reads, gathered line by line.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use arrow::datatypes::SchemaRef;

use super::{Recorder, lock};

/// Bytes a line takes in memory, apart from what follows; roughly.
const LINE_BYTES: usize = 160;
/// Bytes a column of it takes; roughly.
const COLUMN_BYTES: usize = 32;

/// A row group, as a trace names it.
pub struct TracedRowGroup<'a> {
    /// Canonical URL of its object.
    pub url: &'a str,
    pub row_group: u32,
    /// Names the file's columns.
    pub schema: &'a SchemaRef,
}

/// What a look-up found of one column.
#[derive(Clone, Copy, Debug)]
pub struct ColumnLookup {
    /// Place among the file's columns.
    pub column: u32,
    /// What it weighs in the cache, or will by estimate.
    pub bytes: u64,
    pub hit: bool,
}

/// A line that may still grow.
pub(super) struct TraceLine {
    pub(super) at_us: u64,
    pub(super) url: String,
    pub(super) row_group: u32,
    pub(super) schema: SchemaRef,
    /// By file column: bytes in the cache, and whether it was resident.
    pub(super) columns: BTreeMap<u32, (u64, bool)>,
    pub(super) rows: u64,
    /// Whether anything of it was looked up: otherwise it is no line.
    is_looked_up: bool,
    is_finished: bool,
}

impl TraceLine {
    fn bytes(&self) -> u64 {
        (LINE_BYTES + self.url.len() + COLUMN_BYTES * self.columns.len()) as u64
    }
}

pub(super) struct LineBatch {
    pub(super) request: u64,
    pub(super) lines: Vec<TraceLine>,
    pub(super) bytes: u64,
    /// Whether the request is dropped: no more of it is written.
    pub(super) dropped: Arc<AtomicBool>,
}

/// The lines of one request that are not handed on yet, in the order of the request.
pub(super) struct RequestLines {
    number: u64,
    waiting: VecDeque<TraceLine>,
    /// Lines handed on, which is the number of the first one here.
    handed_on: u64,
    /// Bytes of those that are finished.
    finished_bytes: u64,
    dropped: Arc<AtomicBool>,
}

impl RequestLines {
    pub(super) fn new(number: u64) -> Self {
        Self { number, waiting: VecDeque::new(), handed_on: 0, finished_bytes: 0, dropped: Arc::default() }
    }

    /// A line, unless it was handed on.
    fn get(&mut self, number: u64) -> Option<&mut TraceLine> {
        self.waiting.get_mut(usize::try_from(number.checked_sub(self.handed_on)?).ok()?)
    }

    /// All lines, finished or not.
    pub(super) fn take_all(&mut self) -> LineBatch {
        self.take(self.waiting.len())
    }

    /// The finished lines before the first one that is not.
    fn take_finished(&mut self) -> LineBatch {
        self.take(self.waiting.iter().take_while(|line| line.is_finished).count())
    }

    fn take(&mut self, lines: usize) -> LineBatch {
        let mut lines: Vec<TraceLine> = self.waiting.drain(..lines).collect();
        self.handed_on += lines.len() as u64;
        self.finished_bytes -= lines.iter().filter(|line| line.is_finished).map(TraceLine::bytes).sum::<u64>();
        lines.retain(|line| line.is_looked_up);
        let bytes = lines.iter().map(TraceLine::bytes).sum();
        LineBatch { request: self.number, lines, bytes, dropped: Arc::clone(&self.dropped) }
    }
}

pub struct RequestRecord {
    recorder: Arc<Recorder>,
    lines: Arc<Mutex<RequestLines>>,
}

impl RequestRecord {
    pub(super) fn new(recorder: Arc<Recorder>, lines: Arc<Mutex<RequestLines>>) -> Self {
        Self { recorder, lines }
    }

    /// A row group that may be read: it gets a line if something of it is looked up.
    pub fn row_group(self: &Arc<Self>, place: &TracedRowGroup<'_>) -> Arc<RowGroupRecord> {
        let mut lines = lock(&self.lines);
        let number = lines.handed_on + lines.waiting.len() as u64;
        lines.waiting.push_back(TraceLine {
            // Under the lock: no line is earlier than the one before.
            at_us: self.recorder.now_us(),
            url: place.url.to_owned(),
            row_group: place.row_group,
            schema: Arc::clone(place.schema),
            columns: BTreeMap::new(),
            rows: 0,
            is_looked_up: false,
            is_finished: false,
        });
        Arc::new(RowGroupRecord { request: Arc::clone(self), number })
    }
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        let mut lines = lock(&self.lines);
        self.recorder.hand_on(lines.take_all());
        lock(&self.recorder.live).remove(&lines.number);
    }
}

/// Where the reading of one row group is recorded. Its line is finished when the last of its holders drops it.
pub struct RowGroupRecord {
    request: Arc<RequestRecord>,
    /// Of its line.
    number: u64,
}

impl RowGroupRecord {
    /// Columns were looked up. What was looked up here before stays as it is.
    pub fn looked_up(&self, columns: impl Iterator<Item = ColumnLookup>) {
        self.update(|line| {
            line.is_looked_up = true;
            for ColumnLookup { column, bytes, hit } in columns {
                line.columns.entry(column).or_insert((bytes, hit));
            }
        });
    }

    /// Sets what columns take in the cache. Those that were looked up keep whether they were found then.
    #[doc(hidden)]
    pub fn weighed(&self, columns: Vec<ColumnLookup>) {
        self.update(|line| {
            line.is_looked_up = true;
            for ColumnLookup { column, bytes, hit } in columns {
                line.columns.entry(column).or_insert((bytes, hit)).0 = bytes;
            }
        });
    }

    /// Rows of the answer that came from here.
    pub fn rows(&self, rows: u64) {
        self.update(|line| line.rows += rows);
    }

    fn update(&self, change: impl FnOnce(&mut TraceLine)) {
        lock(&self.request.lines).get(self.number).map(change);
    }
}

impl Drop for RowGroupRecord {
    fn drop(&mut self) {
        let mut lines = lock(&self.request.lines);
        let Some(line) = lines.get(self.number) else { return };
        line.is_finished = true;
        let bytes = line.bytes();
        lines.finished_bytes += bytes;
        if lines.finished_bytes >= self.request.recorder.bounds.batch_bytes {
            self.request.recorder.hand_on(lines.take_finished());
        }
    }
}
