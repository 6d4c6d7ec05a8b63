//! Tests that a replaced entry keeps its eviction rank, and that resident bytes stay within the capacity during the
//! replacement.

use std::sync::Arc;

use super::{Cache, Key, Memory, cache, get, resident, usage};

/// A value that asserts, when it is dropped, that the resident bytes are within the capacity.
struct Witness(Arc<Memory>);

impl Drop for Witness {
    fn drop(&mut self) {
        assert!(std::thread::panicking() || self.0.budget.usage().resident <= 100);
    }
}

#[test]
fn room_is_made_before_a_larger_form_is_admitted() {
    let chunks = cache(100, 100, 4, 0.8);
    let memory = &chunks.memory;
    let others = Cache::<Key, Witness, String>::new(memory, 4);
    for key in 0..9 {
        others.put(&Key(key), key, Witness(Arc::clone(memory)), 10);
    }
    let (_, old) = get(&chunks, 1, 9, 10);
    chunks.replace(&Key(1), &old, 7, 40, None).unwrap();
    assert_eq!((chunks.resident_bytes(), others.resident_bytes(), memory.budget.usage()), (40, 60, usage(100, 0, 10)));
    assert!(chunks.replace(&Key(1), &old, 8, 40, None).is_none(), "the old entry is gone");
    drop(old);
    assert_eq!(memory.budget.usage(), usage(100, 0, 0));
    assert_eq!(**chunks.get(&Key(1), 10).unwrap(), 7);
}

#[test]
fn the_coldest_entry_stays_the_coldest_and_evicts_no_other() {
    let cache = cache(100, 100, 4, 0.8);
    let (_, old) = get(&cache, 1, 1, 50);
    get(&cache, 2, 2, 50);
    let smaller = cache.replace(&Key(1), &old, 7, 20, None).unwrap();
    drop(old);
    assert_eq!((resident(&cache), cache.memory.budget.usage()), (vec![1, 2], usage(70, 0, 0)));
    let larger = cache.replace(&Key(1), &smaller, 8, 60, None).unwrap();
    drop(smaller);
    assert_eq!((**larger, resident(&cache), cache.memory.budget.usage()), (8, vec![2], usage(50, 0, 60)));
}
