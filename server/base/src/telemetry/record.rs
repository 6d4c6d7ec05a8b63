//! Records an access trace, with one line for each row group that a request reads, in the format of
//! [`flightcache_traces::trace`]. A line has the time, the columns, their bytes, the rows and the cache hits. It has no data
//! and no filters.
//!
//! ```text
//!  scan: look-ups, rows --> RequestRecord --batches--> queue --> writer --> file
//!                           (its lines)             (bounded)  (a thread)
//! ```
//!
//! - **A request** is one ticket's stream, one row read or one warming. Its lines are sent to the writer when it ends for any
//!   reason, or in batches once they take 256 KiB. So the file has requests in the order in which they ended, and the batches
//!   of a long request are interleaved with other requests. Reading a trace restores the order.
//! - **Serving never waits.** The queue has a limit in bytes. A request that finds the queue full is dropped from the trace,
//!   except for batches that were already written. After a failed write, all requests are dropped: the file is truncated to its
//!   last whole batch, and recording ends.
//! - **Memory** is limited to the queue, plus one batch and the lines of the row groups in flight for each request.
//!
//! Read `request` first, and then `writer`.

mod request;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use flightcache_proto::{Error, Result};
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::sync::oneshot;

pub use self::request::{ColumnLookup, RequestRecord, RowGroupRecord, TracedRowGroup};
use self::request::{LineBatch, RequestLines};
use self::writer::{Output, TraceWriter, WriterCommand};

/// How long [`Recorder::close`] waits for the writer.
const CLOSE_WAIT: Duration = Duration::from_secs(5);
/// Minimum time between two warnings about a full queue.
const WARN_EVERY: Duration = Duration::from_secs(10);

/// What a recorder may hold in memory, and for how long.
#[derive(Clone, Copy, Debug)]
struct RecorderLimits {
    /// Size in bytes at which a request sends its finished lines to the writer.
    batch_bytes: u64,
    /// Maximum bytes of the batches that wait for the writer. Each request may exceed this limit by one batch.
    queue_bytes: u64,
    /// Maximum time that the writer buffers a line before writing it to the file.
    flush_every: Duration,
}

impl Default for RecorderLimits {
    fn default() -> Self {
        Self { batch_bytes: 256 << 10, queue_bytes: 16 << 20, flush_every: Duration::from_secs(1) }
    }
}

pub struct Recorder {
    started_at: Instant,
    bounds: RecorderLimits,
    messages: mpsc::Sender<WriterCommand>,
    queue: Arc<Queue>,
    warned_at: Mutex<Option<Instant>>,
    /// The pending lines of each request that has not ended, by request number.
    live: Mutex<HashMap<u64, Arc<Mutex<RequestLines>>>>,
}

/// The queue's state, shared between the recorder and the writer thread.
struct Queue {
    bytes: AtomicU64,
    /// Whether a write has failed, after which no more lines are accepted.
    failed: AtomicBool,
    /// Whether the recorder was closed, after which no more lines are accepted.
    closed: AtomicBool,
    dropped: IntCounter,
}

impl Queue {
    /// Marks a request as dropped, and counts it unless it was already marked.
    fn drop_request(&self, dropped: &AtomicBool) {
        if !dropped.swap(true, Ordering::AcqRel) {
            self.dropped.inc();
        }
    }
}

impl Recorder {
    /// Starts recording to `path`, which must be missing or an empty file. `dropped` counts the requests that could not be
    /// recorded.
    ///
    /// # Errors
    /// Fails if the file cannot be written or is not empty. A file holds only one recording, because times are relative to its
    /// start.
    pub fn create(path: &Path, dropped: IntCounter) -> Result<Arc<Self>> {
        let refused = |why: &dyn std::fmt::Display| Error::invalid(format!("cannot record to {}: {why}", path.display()));
        // Check before opening, because opening something other than a file, such as a pipe, might block forever.
        if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
            return Err(refused(&"it is not a regular file"));
        }
        let file = File::options().append(true).create(true).open(path).map_err(|e| refused(&e))?;
        match file.metadata().map_err(|e| refused(&e))?.len() {
            0 => {
                crate::private_files::restrict(path);
                Self::over(file, dropped, RecorderLimits::default()).map_err(|e| refused(&e))
            }
            bytes => Err(refused(&format!("it already holds {bytes} bytes; move it away or name another file"))),
        }
    }

    fn over(output: impl Output, dropped: IntCounter, bounds: RecorderLimits) -> io::Result<Arc<Self>> {
        let (messages, received) = mpsc::channel();
        let queue =
            Arc::new(Queue { bytes: AtomicU64::new(0), failed: AtomicBool::new(false), closed: AtomicBool::new(false), dropped });
        let writer = TraceWriter::new(output, Arc::clone(&queue), bounds.flush_every);
        std::thread::Builder::new().name("record".to_owned()).spawn(move || writer.run(&received))?;
        let (warned_at, live) = (Mutex::default(), Mutex::default());
        Ok(Arc::new(Self { started_at: Instant::now(), bounds, messages, queue, warned_at, live }))
    }

    /// Starts recording a request with the unique id `number`. The request ends when the returned record and all its row group
    /// records have been dropped.
    pub fn request(self: &Arc<Self>, number: u64) -> Arc<RequestRecord> {
        let lines = Arc::new(Mutex::new(RequestLines::new(number)));
        self.live.lock().insert(number, Arc::clone(&lines));
        Arc::new(RequestRecord::new(Arc::clone(self), lines))
    }

    /// Writes all pending lines, including those of unfinished requests, and stops recording. Waits at most five seconds for
    /// the write.
    pub async fn close(&self) {
        let live: Vec<_> = self.live.lock().values().cloned().collect();
        for lines in live {
            self.hand_on(lines.lock().take_all());
        }
        self.queue.closed.store(true, Ordering::Release);
        let (written, done) = oneshot::channel();
        // If the writer has already exited, there is nothing to wait for.
        if self.messages.send(WriterCommand::Close(written)).is_ok() && tokio::time::timeout(CLOSE_WAIT, done).await.is_err() {
            crate::log!(warn, "the end of the access trace could not be written in time");
        }
    }

    fn now_us(&self) -> u64 {
        self.started_at.elapsed().as_micros() as u64
    }

    /// Sends a batch to the writer, or drops the batch's request from the trace if the queue is full or a write has failed.
    fn hand_on(&self, batch: LineBatch) {
        let queue = &self.queue;
        if batch.lines.is_empty() || batch.dropped.load(Ordering::Acquire) || queue.closed.load(Ordering::Acquire) {
            return;
        }
        if queue.failed.load(Ordering::Acquire) {
            return queue.drop_request(&batch.dropped);
        }
        let bytes = batch.bytes;
        // The last batch may exceed the limit, which is acceptable because the size of a batch is limited too.
        if queue.bytes.fetch_add(bytes, Ordering::AcqRel) >= self.bounds.queue_bytes {
            queue.bytes.fetch_sub(bytes, Ordering::AcqRel);
            queue.drop_request(&batch.dropped);
            return self.warn();
        }
        // Sending fails only if the writer has exited because the recorder was closed.
        let _ = self.messages.send(WriterCommand::Lines(batch));
    }

    fn warn(&self) {
        let mut warned_at = self.warned_at.lock();
        if warned_at.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            *warned_at = Some(Instant::now());
            crate::log!(warn, dropped = self.queue.dropped.get(), "the access trace cannot be written as fast as requests come");
        }
    }
}
