//! Background work that no request waits for. It starts only while the server is idle, so that it does not slow down scans.
//!
//! Work that has started runs to its end, so it must be short. A panic ends only its own task.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// The server counts as idle once no scan has started a row group for this long. This is longer than the gaps between the
/// queries of one dashboard refresh.
const QUIET: Duration = Duration::from_millis(50);
/// Maximum time that work waits for the server to become idle before the work is dropped.
const PATIENCE: Duration = Duration::from_secs(30);
/// Maximum number of waiting or running tasks. Further work is dropped.
const MAX_WAITING: usize = 8 << 10;

pub(super) struct IdleWork {
    /// Number of row groups that scans have started. `idle_at` holds this number as it was when the server was last found idle.
    units: AtomicU64,
    idle_at: AtomicU64,
    waiting: Arc<Semaphore>,
    /// One permit per core. A task holds its permit while it waits for idle time and while it works.
    cores: Semaphore,
}

impl IdleWork {
    pub(super) fn new(cores: usize) -> Arc<Self> {
        let waiting = Arc::new(Semaphore::new(MAX_WAITING));
        Arc::new(Self { units: AtomicU64::new(1), idle_at: AtomicU64::new(0), waiting, cores: Semaphore::new(cores) })
    }

    pub(super) fn note_unit(&self) {
        self.units.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn spawn(self: &Arc<Self>, work: impl Future<Output = ()> + Send + 'static) {
        let Ok(place) = Arc::clone(&self.waiting).try_acquire_owned() else { return };
        let idle = Arc::clone(self);
        tokio::spawn(async move {
            let turn = async {
                let core = idle.cores.acquire().await;
                idle.until_idle().await;
                core
            };
            if let Ok(_core) = timeout(PATIENCE, turn).await {
                work.await;
            }
            drop(place);
        });
    }

    pub(super) async fn until_idle(&self) {
        loop {
            let units = self.units.load(Ordering::Relaxed);
            if units == self.idle_at.load(Ordering::Relaxed) {
                return;
            }
            sleep(QUIET).await;
            self.idle_at.fetch_max(units, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn work_waits_for_idle_time_and_gives_up_on_a_busy_server() {
        for (busy, runs) in [(PATIENCE / 2, 1), (PATIENCE * 2, 0)] {
            let (idle, ran) = (IdleWork::new(1), Arc::new(AtomicU64::new(0)));
            let count = Arc::clone(&ran);
            idle.spawn(async move { count.store(1, Ordering::Relaxed) });
            for _ in 0..busy.as_millis() / 20 {
                idle.note_unit();
                sleep(Duration::from_millis(20)).await;
            }
            assert_eq!(ran.load(Ordering::Relaxed), 0);
            sleep(QUIET * 3).await;
            assert_eq!(ran.load(Ordering::Relaxed), runs);
        }
    }
}
