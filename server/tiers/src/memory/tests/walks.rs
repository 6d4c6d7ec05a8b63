//! Tests iteration over large caches: which partitions it visits, on which thread it runs, and how often.

use std::cell::Cell;
use std::sync::mpsc;

use super::*;
use crate::memory::Survey;
use crate::memory::walks::LONG_WALK_ENTRIES;

fn filled(entries: usize, partitions: usize) -> Arc<TestCache> {
    let cache = cache(1 << 30, 0, partitions, 0.8);
    for key in 0..entries as u64 {
        cache.put(&Key(key), 0, key, 1);
    }
    cache
}

#[test]
fn partitions_grow_with_the_capacity() {
    let partitions = |capacity_bytes, divisor| cache(capacity_bytes, 0, 1, 0.8).memory().partitions(divisor, 16);
    assert_eq!([1 << 30, 512 << 30, 1 << 60].map(|bytes| partitions(bytes, 1)), [16, 512, 1_024]);
    assert_eq!(partitions(512 << 30, 8), 64);
}

#[test]
fn a_removal_visits_only_the_partitions_of_its_hashes_and_each_once() {
    let cache = filled(1_000, 100);
    let visits = Cell::new(0);
    let removed = cache.remove_among([7, 107, 8].into_iter(), |key| {
        visits.set(visits.get() + 1);
        key.0 == 107
    });
    assert_eq!((removed, visits.get(), cache.len()), ((1, 1), 20, 999));
}

#[test]
fn only_a_large_cache_reuses_a_survey() {
    let cache = filled(LONG_WALK_ENTRIES + 1, 4);
    let survey = Survey::default();
    // Make the computation slow. Its result is reused for a multiple of its duration, which must outlast this test.
    let slow_walk = || (0..20).map(|_| resident(&cache).len()).max();
    assert_eq!(survey.get(&cache, slow_walk), Some(LONG_WALK_ENTRIES + 1));
    assert_eq!(survey.get(&cache, || None), Some(LONG_WALK_ENTRIES + 1));
    cache.remove(&Key(0));
    assert_eq!(survey.get(&cache, || Some(1)), Some(1));
    assert_eq!(survey.get(&cache, || Some(2)), Some(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn other_tasks_run_during_a_long_walk() {
    let cache = filled(LONG_WALK_ENTRIES + 1, 4);
    let walk = tokio::spawn(async move {
        let (sender, receiver) = mpsc::channel();
        tokio::spawn(async move { sender.send(()) });
        cache.remove_if(|key| key.0 == 0 && receiver.recv_timeout(Duration::from_secs(10)).is_ok())
    });
    assert_eq!(walk.await.unwrap(), (1, 1));
}
