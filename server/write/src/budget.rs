//! The resources that all puts of a server share: admission permits, memory and cores.
//!
//! A running put never waits for another put's input. The other client may have stalled, or may share a connection whose
//! flow-control window is filled by the waiting puts. The memory for buffering rows is therefore divided among the puts, and
//! more large puts mean smaller row groups. A put waits only for the memory to encode a complete row group. Every permit is
//! released on drop.

use std::sync::Arc;
use std::time::Duration;

use flightcache_engine::footers::task_panicked;
use flightcache_proto::{Error, ErrorKind, Result};
use prometheus::IntGauge;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::about;

const MAX_PUTS: usize = 64;
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(10);
/// Total Arrow bytes that all puts may use for the row groups that they are gathering.
const GATHERED_BYTES: usize = 192 << 20;
/// Maximum total Arrow bytes of the row groups that are being encoded or sent to their destinations.
const ROW_GROUP_BYTES: usize = 160 << 20;
/// Maximum time that a row group waits for memory before it is encoded anyway. A put to another, slower store may be holding the
/// memory.
const ROW_GROUP_TIMEOUT: Duration = Duration::from_secs(10);
const UPLOAD_BYTES: usize = 128 << 20;
const SPOOL_MEMORY_BYTES: usize = 64 << 20;
const SPOOL_FILE_BYTES: usize = 8 << 30;
const FILLED_ROW_GROUPS: usize = 2;

pub(super) struct Budget {
    puts: Semaphore,
    active_puts: IntGauge,
    gatherers: Arc<()>,
    row_group_bytes: Arc<Semaphore>,
    /// Permits for encoding. They are separate from the permits of scans, since a scan may be a put's input and wait for the put.
    cores: Arc<Semaphore>,
    pub(super) upload_bytes: Arc<Semaphore>,
    pub(super) spool_memory_bytes: Arc<Semaphore>,
    pub(super) spool_file_bytes: Arc<Semaphore>,
    /// Limits how many row groups of newly written objects are loaded into this node's cache concurrently.
    pub(super) fills: Semaphore,
}

pub(super) struct Admitted<'a> {
    active_puts: &'a IntGauge,
    _place: SemaphorePermit<'a>,
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.active_puts.dec();
    }
}

/// A handle that entitles one write to an equal part of the memory for buffering rows.
pub(super) struct GatheringShare(Arc<()>);

impl GatheringShare {
    pub(super) fn bytes(&self) -> usize {
        // Each active write holds one reference. Subtract the extra reference that the budget itself holds.
        GATHERED_BYTES / (Arc::strong_count(&self.0) - 1).max(1)
    }
}

impl Budget {
    pub(super) fn new(active_puts: IntGauge) -> Self {
        let shared = |permits| Arc::new(Semaphore::new(permits));
        Self {
            puts: Semaphore::new(MAX_PUTS),
            active_puts,
            gatherers: Arc::default(),
            row_group_bytes: shared(ROW_GROUP_BYTES),
            cores: shared(flightcache_base::cores::count()),
            upload_bytes: shared(UPLOAD_BYTES),
            spool_memory_bytes: shared(SPOOL_MEMORY_BYTES),
            spool_file_bytes: shared(SPOOL_FILE_BYTES),
            fills: Semaphore::new(FILLED_ROW_GROUPS),
        }
    }

    pub(super) async fn admit(&self, url: &str) -> Result<Admitted<'_>> {
        let Ok(Ok(place)) = timeout(ADMISSION_TIMEOUT, self.puts.acquire()).await else {
            let message = format!("{url}: this server is running {MAX_PUTS} puts, which is its limit; retry later");
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        };
        self.active_puts.inc();
        Ok(Admitted { active_puts: &self.active_puts, _place: place })
    }

    pub(super) async fn reserve_row_group(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let reserve = Arc::clone(&self.row_group_bytes).acquire_many_owned(bytes.min(ROW_GROUP_BYTES) as u32);
        timeout(ROW_GROUP_TIMEOUT, reserve).await.ok()?.ok()
    }

    pub(super) fn gathering_share(&self) -> GatheringShare {
        GatheringShare(Arc::clone(&self.gatherers))
    }

    /// Starts work off the async threads, as soon as a core is free. Its error, or its panic, becomes an error that names the URL.
    /// Dropping the returned future cancels work that has not started.
    pub(super) fn compute<T: Send + 'static, W: FnOnce() -> Result<T> + Send + 'static>(
        &self,
        url: &str,
        work: W,
    ) -> impl Future<Output = Result<T>> + use<T, W> {
        let cores = Arc::clone(&self.cores);
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            let core = cores.acquire_owned().await;
            let holding_core = move || {
                let _core = core;
                work()
            };
            tokio::task::spawn_blocking(holding_core).await
        }));
        let url = url.to_owned();
        async move {
            task.await.flatten().map_err(|panic| task_panicked(&url, "encoding", panic))?.map_err(|error| about(&url, &error))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_starts_before_its_result_is_awaited() {
        let (started, has_started) = tokio::sync::oneshot::channel();
        let budget = Budget::new(IntGauge::new("puts", "Active puts").unwrap());
        let result = budget.compute("s3://lake/t.parquet", move || Ok(started.send(()).is_ok()));
        has_started.await.unwrap();
        assert!(result.await.unwrap());
    }
}
