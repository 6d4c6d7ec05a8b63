//! Collects the trace lines of one request, one for each row group that it reads.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arrow::datatypes::SchemaRef;
use parking_lot::Mutex;

use super::Recorder;

/// Approximate memory size of a line in bytes, excluding its URL and columns.
const LINE_BYTES: usize = 160;
/// Approximate memory size of each column of a line, in bytes.
const COLUMN_BYTES: usize = 32;

/// The identity of a row group in a trace.
pub struct TracedRowGroup<'a> {
    /// The canonical URL of the object that contains the row group.
    pub url: &'a str,
    pub row_group: u32,
    /// The file's schema, which supplies the column names.
    pub schema: &'a SchemaRef,
}

/// The result of a cache lookup for one column.
#[derive(Clone, Copy, Debug)]
pub struct ColumnLookup {
    /// The column's index among the file's columns.
    pub column: u32,
    /// The column chunk's size in the cache, in bytes. It is an estimate if the chunk is not cached yet.
    pub bytes: u64,
    pub hit: bool,
}

/// The trace line of one row group. It may be updated until it is finished.
pub(super) struct TraceLine {
    pub(super) at_us: u64,
    pub(super) url: String,
    pub(super) row_group: u32,
    pub(super) schema: SchemaRef,
    /// For each column index: the chunk's size in the cache in bytes, and whether the lookup was a hit.
    pub(super) columns: BTreeMap<u32, (u64, bool)>,
    pub(super) rows: u64,
    /// Whether any column of the row group was looked up. If not, the line is not written.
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
    /// Whether the request was dropped from the trace, so that no more of its lines are written.
    pub(super) dropped: Arc<AtomicBool>,
}

/// The lines of one request that have not yet been sent to the writer, in the order in which they were created.
pub(super) struct RequestLines {
    number: u64,
    waiting: VecDeque<TraceLine>,
    /// Number of lines that were already sent to the writer. Lines are numbered from zero, so this is also the line number of
    /// the first entry in `waiting`.
    handed_on: u64,
    /// Total size in bytes of the finished lines in `waiting`.
    finished_bytes: u64,
    dropped: Arc<AtomicBool>,
}

impl RequestLines {
    pub(super) fn new(number: u64) -> Self {
        Self { number, waiting: VecDeque::new(), handed_on: 0, finished_bytes: 0, dropped: Arc::default() }
    }

    /// Returns the line with this number, or `None` if it was already sent to the writer.
    fn get(&mut self, number: u64) -> Option<&mut TraceLine> {
        self.waiting.get_mut(usize::try_from(number.checked_sub(self.handed_on)?).ok()?)
    }

    /// Removes and returns all lines, whether they are finished or not.
    pub(super) fn take_all(&mut self) -> LineBatch {
        self.take(self.waiting.len())
    }

    /// Removes and returns the finished lines that precede the first unfinished line.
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

    /// Starts the record of a row group that may be read. Its line is written only if a column is looked up.
    pub fn row_group(self: &Arc<Self>, place: &TracedRowGroup<'_>) -> Arc<RowGroupRecord> {
        let mut lines = self.lines.lock();
        let number = lines.handed_on + lines.waiting.len() as u64;
        lines.waiting.push_back(TraceLine {
            // The time is taken under the lock, so that the times of a request's lines never decrease.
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
        let mut lines = self.lines.lock();
        self.recorder.hand_on(lines.take_all());
        self.recorder.live.lock().remove(&lines.number);
    }
}

/// A handle for recording the read of one row group. Its line is finished when the handle is dropped.
pub struct RowGroupRecord {
    request: Arc<RequestRecord>,
    /// The number of this row group's line within the request.
    number: u64,
}

impl RowGroupRecord {
    /// Records cache lookups of `columns`. A column that was already recorded keeps its first result.
    pub fn looked_up(&self, columns: impl Iterator<Item = ColumnLookup>) {
        self.update(|line| {
            line.is_looked_up = true;
            for ColumnLookup { column, bytes, hit } in columns {
                line.columns.entry(column).or_insert((bytes, hit));
            }
        });
    }

    /// Sets the cached sizes of `columns`. A column that was already looked up keeps its hit or miss.
    pub fn weighed(&self, columns: Vec<ColumnLookup>) {
        self.update(|line| {
            line.is_looked_up = true;
            for ColumnLookup { column, bytes, hit } in columns {
                line.columns.entry(column).or_insert((bytes, hit)).0 = bytes;
            }
        });
    }

    /// Adds to the number of rows that this row group contributed to the response.
    pub fn rows(&self, rows: u64) {
        self.update(|line| line.rows += rows);
    }

    fn update(&self, change: impl FnOnce(&mut TraceLine)) {
        self.request.lines.lock().get(self.number).map(change);
    }
}

impl Drop for RowGroupRecord {
    fn drop(&mut self) {
        let mut lines = self.request.lines.lock();
        let Some(line) = lines.get(self.number) else { return };
        line.is_finished = true;
        let bytes = line.bytes();
        lines.finished_bytes += bytes;
        if lines.finished_bytes >= self.request.recorder.bounds.batch_bytes {
            self.request.recorder.hand_on(lines.take_finished());
        }
    }
}
