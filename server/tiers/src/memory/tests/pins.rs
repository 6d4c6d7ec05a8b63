//! Tests that pinned entries survive other work, stay within their share, and never block a load.

use super::*;

/// Returns a cache of 100 bytes in which the entries 0 to 4 are pinned, and take 50 bytes.
fn half_pinned() -> Arc<TestCache> {
    let cache = cache(100, 0, 4, 0.8);
    cache.memory().set_pin_share(0.5);
    for key in 0..6 {
        get(&cache, key, 0, 10);
        assert_eq!(cache.pin(&Key(key)), key < 5);
    }
    cache
}

#[test]
fn pinned_entries_outlast_reused_ones_until_they_are_unpinned() {
    let cache = half_pinned();
    let scan_twice =
        |keys: std::ops::Range<u64>| keys.for_each(|key| (1..3).for_each(|request| drop(get(&cache, key, request, 10))));
    scan_twice(10..60);
    assert_eq!(resident(&cache), [0, 1, 2, 3, 4, 55, 56, 57, 58, 59]);
    assert!(!get(&cache, 99, 0, 51).0 && cache.peek(&Key(99)).is_none(), "what cannot fit beside pins is served detached");
    cache.unpin(&Key(0));
    assert!(cache.remove(&Key(1)));
    scan_twice(60..110);
    assert_eq!(resident(&cache)[..4], [2, 3, 4, 103]);
    assert_eq!(cache.memory().pinned_bytes(), 30);
}

#[test]
fn another_form_keeps_the_pin_unless_it_exceeds_the_share() {
    let cache = half_pinned();
    let replace = |key: u64, weight: u64| {
        cache.replace(&Key(key), &cache.peek(&Key(key)).unwrap(), key, weight, None);
        cache.residency(&Key(key)).unwrap()
    };
    assert_eq!([replace(0, 11), replace(1, 4), replace(0, 16)], [(10, true), (4, true), (16, true)]);
    assert_eq!(cache.memory().pinned_bytes(), 50);
}

#[tokio::test]
async fn pins_yield_to_a_load_that_cannot_fit_beside_them_and_to_a_smaller_capacity() {
    let cache = half_pinned();
    drop(cache.memory().reserve(50).await.unwrap());
    assert_eq!(cache.memory().pinned_bytes(), 50);
    drop(cache.memory().reserve(70).await.unwrap());
    assert_eq!(cache.memory().pinned_bytes(), 30);
    cache.memory().set_capacity(20);
    assert_eq!((cache.memory().pinned_bytes(), cache.memory().usage()), (10, usage(20, 0, 0)));
}
