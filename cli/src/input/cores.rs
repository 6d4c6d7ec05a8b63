//! Spreads the work on a batch of input over all cores.

use parking_lot::Mutex;

/// Calls `work` for each item on all cores. This thread first runs `meanwhile`, whose result is returned.
pub(super) fn on_all_cores<T, R>(
    items: impl Iterator<Item = T> + Send,
    work: impl Fn(T) + Sync,
    meanwhile: impl FnOnce() -> R,
) -> R {
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(items.size_hint().0 + 1);
    let items = Mutex::new(items);
    let work_off = || std::iter::from_fn(|| items.lock().next()).for_each(&work);
    std::thread::scope(|scope| {
        for _ in 1..threads {
            scope.spawn(work_off);
        }
        let result = meanwhile();
        work_off();
        result
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn each_core_works_on_an_item_at_the_same_time() {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let all_at_work = Barrier::new(cores);
        let leaders = Mutex::new(0);
        let work = |_| {
            let is_leader = all_at_work.wait().is_leader();
            *leaders.lock() += usize::from(is_leader);
        };
        on_all_cores(0..cores, work, || ());
        assert_eq!(leaders.into_inner(), 1);
    }
}
