//! Runs CPU-bound work on blocking threads, under the scheduler of the cores.

use std::sync::Arc;

use flightcache_base::eager_task;
use flightcache_guard::{Core, Payer};
use flightcache_proto::Result;
use tokio::sync::Semaphore;
use tokio::task::JoinError;
use tokio_util::task::AbortOnDropHandle;

pub struct Cores {
    pub(crate) count: usize,
    /// A hard limit on the number of threads that do CPU-bound work, which applies in addition to the scheduler's own limit.
    pub cpu: Arc<Semaphore>,
}

impl Cores {
    pub(crate) fn new() -> Arc<Self> {
        let count = flightcache_base::cores::count();
        flightcache_guard::set_cores(count);
        Arc::new(Self { count, cpu: Arc::new(Semaphore::new(4 * count)) })
    }

    /// Returns the number of cores on which no blocking thread is computing.
    pub(crate) fn idle_cores(&self) -> usize {
        self.cpu.available_permits().saturating_sub(3 * self.count)
    }

    /// Runs CPU-bound work on a blocking thread, once the scheduler grants `payer` a core.
    ///
    /// The work proceeds whether or not the returned future is polled. Dropping the future cancels work that has not started.
    pub fn compute<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
        &self,
        payer: Payer,
        work: F,
    ) -> impl Future<Output = Result<T, JoinError>> + Send + use<T, F> {
        let cpu = Arc::clone(&self.cpu);
        let begun = eager_task::begin(async move {
            let core = Core::request(payer).granted().await;
            let permit = cpu.acquire_owned().await;
            let task = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                core.run(work)
            });
            [AbortOnDropHandle::new(task)]
        });
        async {
            let [task] = begun.await?;
            task.await
        }
    }
}
