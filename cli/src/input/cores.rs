//! Spreads the work on a batch of input over all cores.

use parking_lot::Mutex;

/// Maximum number of threads, which bounds the batches in memory on a host with many cores.
const MAX_THREADS: usize = 16;

pub(super) fn threads() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from).min(MAX_THREADS)
}

/// Calls `work` for each item on all cores, and returns the results in order. This thread first runs `meanwhile`, whose result is
/// returned too.
pub(super) fn on_all_cores<T, R: Send, M>(
    items: impl ExactSizeIterator<Item = T> + Send,
    work: impl Fn(T) -> R + Sync,
    meanwhile: impl FnOnce() -> M,
) -> (Vec<R>, M) {
    let threads = threads().min(items.len() + 1);
    let mut results: Vec<Option<R>> = (0..items.len()).map(|_| None).collect();
    let tasks = Mutex::new(items.zip(&mut results));
    let work_off = || std::iter::from_fn(|| tasks.lock().next()).for_each(|(item, result)| *result = Some(work(item)));
    let other = std::thread::scope(|scope| {
        for _ in 1..threads {
            scope.spawn(work_off);
        }
        let other = meanwhile();
        work_off();
        other
    });
    drop(tasks);
    (results.into_iter().flatten().collect(), other)
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn each_core_works_on_an_item_at_the_same_time() {
        let all_at_work = Barrier::new(threads());
        let work = |item| {
            all_at_work.wait();
            item
        };
        assert_eq!(on_all_cores(0..threads(), work, || 7), ((0..threads()).collect(), 7));
    }
}
