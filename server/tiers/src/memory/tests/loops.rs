//! Tests looping scans, which repeatedly read more data than the cache holds.

use std::ops::Range;
use std::sync::Arc;

use super::{Key, TestCache, cache, get, resident};

/// Reads entries of one byte, each in a separate request.
struct Reader {
    cache: Arc<TestCache>,
    requests: u64,
}

impl Reader {
    fn new(capacity_bytes: u64, partitions: usize) -> Self {
        Self { cache: cache(capacity_bytes, 1_000, partitions, 0.8), requests: 0 }
    }

    /// Reads all `keys` in order, `rounds` times. Returns the number of hits in the last round.
    fn rounds(&mut self, keys: Range<u64>, rounds: usize) -> u64 {
        let mut round = || {
            let hits = keys.clone().filter(|&key| {
                self.requests += 1;
                get(&self.cache, key, self.requests, 1).0
            });
            hits.count() as u64
        };
        (0..rounds).fold(0, |_, _| round())
    }
}

#[test]
fn a_loop_hits_a_whole_capacity_from_its_third_round() {
    for (keys, partitions) in [(101, 1), (110, 4), (150, 16), (300, 4), (2_000, 1)] {
        let mut reader = Reader::new(100, partitions);
        assert_eq!(reader.rounds(0..keys, 3), 100, "{keys} keys");
        assert_eq!(reader.rounds(0..keys, 5), 100, "{keys} keys");
        // A repeated scan of different keys takes over the cache just as quickly.
        assert_eq!(reader.rounds(10_000..10_000 + keys, 3), 100, "{keys} keys");
    }
}

#[test]
fn a_loop_of_more_keys_than_ghosts_still_fills_the_protected_share() {
    assert!(Reader::new(1_000, 1).rounds(0..12_000, 4) >= 800);
}

#[test]
fn an_entry_that_passes_through_a_loop_displaces_no_more_than_one() {
    let mut reader = Reader::new(100, 4);
    reader.rounds(0..150, 3);
    for key in 1_000..1_010 {
        reader.rounds(key..key + 1, 1);
        reader.cache.remove(&Key(key));
        assert!(reader.rounds(0..150, 1) >= 99);
    }
}

#[test]
fn a_loop_takes_back_what_a_scan_has_displaced() {
    let mut reader = Reader::new(100, 4);
    reader.rounds(0..150, 4);
    reader.rounds(1_000..2_000, 1);
    assert_eq!(reader.rounds(0..150, 1), 80);
    assert_eq!(reader.rounds(0..150, 2), 100);
}

#[test]
fn a_hot_set_outlasts_tables_that_are_scanned_twice_and_a_loop() {
    let mut reader = Reader::new(100, 4);
    reader.rounds(0..25, 4);
    for table in 1..=7 {
        reader.rounds(1_000 * table..1_000 * table + 50, 2);
    }
    assert_eq!(reader.rounds(0..25, 1), 25);
    reader.rounds(0..25, 3);
    assert_eq!(reader.rounds(20_000..20_150, 6), 75);
    // The 25 frequently used keys stay cached, even though large scans now run between their uses.
    for _ in 0..6 {
        assert_eq!(reader.rounds(0..25, 1), 25);
        reader.rounds(20_000..20_150, 2);
    }
}

#[test]
fn a_hot_set_that_is_not_used_any_more_goes() {
    let mut reader = Reader::new(100, 4);
    reader.rounds(0..50, 10);
    // The 50 frequently used keys are protected from eviction, but only until twelve times the cache's capacity has been read
    // without them. The new keys then fill the whole cache.
    assert_eq!(reader.rounds(1_000..1_200, 12), 100);
}

#[test]
fn a_futile_key_is_admitted_when_it_is_expected_or_returns_soon() {
    let mut reader = Reader::new(100, 1);
    reader.rounds(0..150, 4);
    let mut missing = (0..150).filter(|key| !resident(&reader.cache).contains(key));
    let [first, second] = [missing.next().unwrap(), missing.next().unwrap()];
    reader.rounds(0..first, 1);
    assert_eq!(reader.rounds(first..first + 1, 2), 0);
    assert_eq!(reader.rounds(first..first + 1, 1), 1);
    reader.cache.expect(&Key(second));
    assert_eq!(reader.rounds(second..second + 1, 2), 1);
}

#[test]
fn coming_back_in_the_same_request_is_no_reuse() {
    let cache = cache(10, 0, 1, 0.8);
    (0..20).chain(0..20).for_each(|key| assert!(!get(&cache, key, 7, 1).0));
    assert_eq!(cache.stats().returned, 0);
}

#[test]
fn beyond_their_share_the_protected_leave_in_the_order_of_use() {
    let cache = cache(100, 0, 3, 0.5);
    for request in 0..2 {
        (0..5).for_each(|key| assert_eq!(get(&cache, key, request, 10).0, request > 0));
    }
    for key in 5..8 {
        (2..4).for_each(|request| drop(get(&cache, key, request, 10)));
        get(&cache, key, 4, 10);
    }
    (3_000..3_100).for_each(|key| assert!(!get(&cache, key, 5, 10).0));
    assert_eq!(resident(&cache), [3, 4, 5, 6, 7, 3_095, 3_096, 3_097, 3_098, 3_099]);
}

#[test]
fn only_a_hot_entry_may_grow_in_a_full_cache() {
    let mut reader = Reader::new(100, 1);
    reader.rounds(0..90, 2);
    assert!(reader.cache.may_grow(&Key(0), 4) && !reader.cache.may_grow(&Key(0), 5));
    reader.rounds(0..1, 3);
    assert!(reader.cache.may_grow(&Key(0), 11));
}
