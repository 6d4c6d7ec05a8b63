//! Tests of the mappings and the resident memory of large blocks. Both are global to the process, so the tests run one at a time.
#![cfg(target_os = "linux")]

use std::fs::read_to_string;
use std::hint::black_box;
use std::sync::{Mutex, PoisonError};

use flightcache_allocator as _;

const MIB: usize = 1 << 20;

static TURN: Mutex<()> = Mutex::new(());

fn mappings() -> usize {
    read_to_string("/proc/self/maps").unwrap().lines().count()
}

fn resident_bytes() -> usize {
    let rollup = read_to_string("/proc/self/smaps_rollup").unwrap();
    let line = rollup.lines().find_map(|line| line.strip_prefix("Anonymous:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<usize>().unwrap() << 10
}

fn is_advised(address: usize) -> bool {
    let smaps = read_to_string("/proc/self/smaps").unwrap();
    let range = |line: &str| {
        let (start, end) = line.split_once(' ')?.0.split_once('-')?;
        Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
    };
    let mut lines = smaps.lines().skip_while(|line| range(line).is_none_or(|range| !range.contains(&address)));
    lines.find(|line| line.starts_with("VmFlags:")).unwrap().contains(" hg")
}

/// Pins the thread to its current core. The allocator limits huge page ranges per core, so the number of memory mappings is
/// predictable only for a pinned thread.
#[allow(unsafe_code)]
fn stay_on_this_core() {
    // SAFETY: an empty set is all zeros, and the size is the set's.
    unsafe {
        let mut cores = std::mem::zeroed();
        libc::CPU_SET(libc::sched_getcpu().try_into().unwrap(), &mut cores);
        assert_eq!(libc::sched_setaffinity(0, size_of_val(&cores), &raw const cores), 0);
    }
}

#[test]
fn mappings_do_not_grow_with_blocks() {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    stay_on_this_core();
    let before = mappings();
    let mut state = 1_usize;
    let mut random = |below: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) % below
    };
    let mut blocks: Vec<Vec<u8>> = Vec::new();
    let mut small = Vec::new();
    for step in 0..600 {
        let bytes = [2 * MIB + MIB / 10, 4 * MIB, 2 * MIB + random(7 * MIB)][step % 3];
        let mut block = if step % 2 == 0 { vec![0; bytes] } else { Vec::with_capacity(bytes) };
        // Touch the middle of the block first, which is the part marked for huge pages.
        block.spare_capacity_mut().get_mut(bytes / 2).map(|byte| byte.write(1));
        block.get_mut(bytes / 2).into_iter().for_each(|byte| *byte = 1);
        blocks.push(black_box(block));
        small.push(black_box(vec![1_u8; random(100_000)]));
        let other = random(blocks.len());
        match random(16) {
            0..4 => drop(blocks.swap_remove(other)),
            4 => blocks[other].reserve_exact(5 * MIB),
            5 => blocks[other].shrink_to(3 * MIB),
            _ => {}
        }
    }
    // Each of the eight ranges marked for huge pages adds two mappings. The rest belong to threads and to jemalloc, whose
    // mappings grow in size.
    assert!(blocks.len() > 400 && mappings() <= before + 64, "{} blocks: {before} mappings became {}", blocks.len(), mappings());
}

#[test]
fn no_more_than_the_requested_bytes_become_resident() {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let mut kept = Vec::new();
    for bytes in [2 * MIB + MIB / 10, 4 * MIB + MIB / 10, 9 * MIB] {
        let before = resident_bytes();
        kept.extend((0..12).map(|_| black_box(vec![1_u8; bytes])));
        let grown = resident_bytes().saturating_sub(before);
        assert!(grown <= 12 * bytes + MIB, "12 blocks of {bytes} bytes took {grown}");
    }
}

#[test]
fn a_new_block_is_advised_however_many_are_alive_and_until_it_is_freed() {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let is_offered = read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").is_ok_and(|mode| !mode.contains("[never]"));
    let mut blocks: Vec<Vec<u8>> = (0..100).map(|_| black_box(Vec::with_capacity(6 * MIB))).collect();
    let middle = blocks[99].as_ptr().addr() + 3 * MIB;
    assert_eq!(is_advised(middle), is_offered);
    blocks.clear();
    assert!(!is_advised(middle));
}

#[test]
fn reallocation_keeps_the_last_byte() {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let mut block = black_box(vec![7_u8; 6 * MIB]);
    block.reserve_exact(1);
    block.shrink_to_fit();
    assert_eq!(black_box(block).last(), Some(&7));
}
