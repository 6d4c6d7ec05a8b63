//! Frees the plans of tasks that have ended. Until then a plan keeps its buffered rows and its share of `sql_memory`.
//!
//! `datafusion-distributed` keeps plans in a private `moka` cache, which delays freeing a removed entry in two ways:
//!
//! - It drops entries only while it is used, and only once no thread is pinned to an older `crossbeam-epoch`. No fixed number of uses is
//!   enough, so [`sweep`] runs an empty task again and again while any plan is alive.
//! - When two calls race for one entry, it may leave a reference in the garbage of the losing thread, which no other thread can collect.
//!   So the threads of jobs hand their garbage over before they park: [`share_garbage`].
//!
//! Upstream, <https://github.com/datafusion-contrib/datafusion-distributed/issues/551> asks for control over that cache.
//! A test in `sql/pipeline/src/faults/other_crates.rs` fails with a new version of the library: try that version without this
//! module.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arrow::datatypes::Schema;
use datafusion::common::Result;
use datafusion::physical_plan::empty::EmptyExec;
use datafusion_distributed::{MaybeEncoded, SetPlanRequest, TaskKey, Worker};
use futures::{FutureExt as _, StreamExt as _};
use http::HeaderMap;
use prometheus::IntGauge;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::placement;

/// Pause between accesses that make the worker's plan cache free its removed entries. The cache does that only when it is
/// accessed at least 300 ms after its previous cleanup.
const PAUSE: Duration = Duration::from_millis(350);

/// Counts the plans of tasks that are in this node's memory.
pub(super) struct TaskPlans {
    count: IntGauge,
    added: Notify,
}

/// A guard that counts one task's plan in a gauge while the plan is in memory. It is stored in the task's session, which is
/// dropped together with the plan.
pub(super) struct CountedPlan(IntGauge);

impl TaskPlans {
    pub(super) fn new(count: IntGauge) -> Self {
        Self { count, added: Notify::new() }
    }

    pub(super) fn add(&self) -> CountedPlan {
        self.count.inc();
        let counted = CountedPlan(self.count.clone());
        self.added.notify_one();
        counted
    }
}

impl Drop for CountedPlan {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Installs a process-wide hook that makes the threads of jobs flush their `crossbeam-epoch` garbage before they park.
///
/// Call this before a job uses the plan cache. It is not called at start-up, so a server that runs no stages does not pay for it.
pub(super) fn share_garbage() {
    // A flush may drop plans, and a panic there would end the thread.
    flightcache_guard::before_parking(|| drop(std::panic::catch_unwind(|| crossbeam_epoch::pin().flush())));
}

/// Periodically runs an empty task while any task's plan is in memory, because the worker's plan cache frees removed entries
/// only when it is accessed.
///
/// This continues even after `stopped` is cancelled. Plans hold references to the cache, so dropping the worker would not free
/// them.
pub(super) async fn sweep(plans: Arc<TaskPlans>, worker: Weak<Worker>, stopped: CancellationToken) {
    while stopped.run_until_cancelled(plans.added.notified()).await.is_some()
        && let Some(worker) = worker.upgrade()
    {
        while plans.count.get() > 0 {
            tokio::time::sleep(PAUSE).await;
            // Run an empty task to make the worker's cache free old plans. Pass a task count of 0, so that neither the metrics
            // nor `plans` count this task. Dropping a plan may panic, so catch panics to keep this loop running.
            if let Ok(Err(error)) = AssertUnwindSafe(run_empty_task(&worker, 0)).catch_unwind().await {
                flightcache_base::log!(debug, %error, "a cleanup failed, so plans of tasks are freed later");
            }
        }
    }
}

async fn run_empty_task(worker: &Worker, task_count: usize) -> Result<()> {
    let request = SetPlanRequest {
        task_key: TaskKey { query_id: Uuid::new_v4(), stage_id: 0, task_number: 0 },
        task_count,
        plan: MaybeEncoded::Decoded(Arc::new(EmptyExec::new(Arc::new(Schema::empty())))),
        work_unit_feed_declarations: Vec::new(),
        target_worker_url: placement::url("nobody")?,
        query_start_time_ns: 0,
    };
    let messages = worker.coordinator_channel(HeaderMap::new(), request, futures::stream::empty().boxed()).await?;
    messages.for_each(|_| std::future::ready(())).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use datafusion_distributed::{DistributedTaskContext, WorkerQueryContext};
    use flightcache_guard::{Purpose, Threads};

    use super::*;

    /// A timeout against hangs, not a bound on speed.
    const PATIENCE: Duration = Duration::from_mins(1);

    fn counting_worker(plans: Arc<TaskPlans>) -> Worker {
        Worker::from_session_builder(move |WorkerQueryContext { mut builder, .. }| {
            let config = builder.config().get_or_insert_default();
            if config.get_extension::<DistributedTaskContext>().unwrap().task_count > 0 {
                config.set_extension(Arc::new(plans.add()));
            }
            std::future::ready(Ok(builder.build()))
        })
    }

    #[tokio::test(start_paused = true)]
    async fn a_plan_is_freed_however_long_a_thread_was_pinned() {
        let plans = Arc::new(TaskPlans::new(IntGauge::new("plans", "Plans").unwrap()));
        let worker = Arc::new(counting_worker(Arc::clone(&plans)));
        let stopped = CancellationToken::new();
        #[expect(clippy::disallowed_methods, reason = "the sweep runs outside all jobs")]
        let sweeping = tokio::spawn(sweep(Arc::clone(&plans), Arc::downgrade(&worker), stopped.clone()));
        for stops in [false, true] {
            // Simulates a thread that is preempted while it pins a `crossbeam-epoch`, which delays the freeing of removed
            // entries.
            let pinned = crossbeam_epoch::pin();
            run_empty_task(&worker, 1).await.unwrap();
            tokio::time::sleep(70 * PAUSE).await;
            assert_eq!(plans.count.get(), 1);
            if stops {
                stopped.cancel();
            }
            drop(pinned);
            let began = Instant::now();
            while plans.count.get() > 0 {
                assert!(began.elapsed() < PATIENCE, "the plan is never freed");
                tokio::time::sleep(PAUSE).await;
            }
            // Wait until the cleanup task is idle, to test that the next plan wakes it.
            tokio::time::sleep(3 * PAUSE).await;
            assert_eq!(sweeping.is_finished(), stops);
        }
    }

    #[test]
    fn garbage_of_an_idle_thread_is_collected() {
        share_garbage();
        let threads = Threads::lease(Purpose::Statement, 2).unwrap();
        let plan = Arc::new(());
        let freed = Arc::downgrade(&plan);
        threads.handle().spawn(async move { crossbeam_epoch::pin().defer(move || drop(plan)) });
        let began = Instant::now();
        while freed.strong_count() > 0 {
            assert!(began.elapsed() < PATIENCE, "the thread keeps its garbage");
            crossbeam_epoch::pin().flush();
            std::thread::yield_now();
        }
    }
}
