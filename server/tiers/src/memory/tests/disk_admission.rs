//! Tests that an entry is admitted to disk if it is loaded again before the disk would have evicted it.

use crate::memory::DiskAdmission;

const MIB: u64 = 1 << 20;

/// Returns a hash of `key` whose high and low bits both vary.
fn hash(key: u64) -> u64 {
    (key + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[test]
fn a_load_is_remembered_until_a_capacity_of_others_was_loaded() {
    for others in [0, 50, 98, 101, 150] {
        let mut admission = DiskAdmission::new(100 * MIB);
        assert!(!admission.on_load(hash(0), MIB, false));
        assert!((1..=others).all(|key| !admission.on_load(hash(key), MIB, false)), "each is loaded once");
        assert_eq!(admission.on_load(hash(0), MIB, false), others < 100, "after {others} others");
    }
}

#[test]
fn a_disk_with_room_takes_everything_and_remembers_it() {
    let mut admission = DiskAdmission::new(100 * MIB);
    assert!((0..50).all(|key| admission.on_load(hash(key), MIB, true)));
    assert!(admission.on_load(hash(7), MIB, false));
    assert!(!admission.on_load(hash(50), MIB, false));
}
