//! Divides the cores among the responses that compute the same aggregate for one statement.
//!
//! Each computing task fills its own table of groups, and a statement has one response per partition. If every response used all
//! cores, there would be far more tables than cores. They would evict each other from the CPU caches, and each would emit every
//! group.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Weak};

use flightcache_proto::Error;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

pub(super) static CORES: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, usize::from));

/// The responses in flight, by a hash of their statement and aggregate. The lock guards map operations only.
#[derive(Default)]
pub(in crate::scan) struct CoreShares(Mutex<HashMap<u64, Weak<()>>>);

/// Limits the number of tasks of one response that compute at the same time.
pub(super) struct CoreShare {
    cores: usize,
    permits: Semaphore,
    /// A token whose reference count is the number of responses that share the cores.
    responses: Arc<()>,
}

impl CoreShares {
    /// Registers a response, which shares `cores` with the other responses of the same `key` until the result is dropped.
    pub(super) fn join(&self, key: u64, cores: usize) -> CoreShare {
        let mut all = self.0.lock();
        all.retain(|_, responses| responses.strong_count() > 0);
        let responses = all.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        all.insert(key, Arc::downgrade(&responses));
        CoreShare { cores, permits: Semaphore::new(cores), responses }
    }
}

impl CoreShare {
    /// Waits until another task may compute. A response can always run one task, so it never waits for another response.
    pub(super) async fn acquire(&self) -> Result<SemaphorePermit<'_>, Error> {
        let tasks = self.cores.div_ceil(Arc::strong_count(&self.responses));
        self.permits.acquire_many((self.cores / tasks) as u32).await.map_err(|_| Error::internal("the aggregate is shut down"))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn tasks(share: &CoreShare) -> usize {
        std::iter::from_fn(|| share.acquire().now_or_never()).collect::<Vec<_>>().len()
    }

    #[test]
    fn the_responses_of_one_statement_divide_the_cores() {
        let shares = CoreShares::default();
        let mut responses: Vec<_> = (0..9).map(|_| shares.join(1, 8)).collect();
        assert_eq!(tasks(&shares.join(2, 8)), 8);
        for (left, expected) in [(9, 1), (8, 1), (4, 2), (1, 8)] {
            responses.truncate(left);
            assert_eq!(tasks(&responses[0]), expected);
        }
    }
}
