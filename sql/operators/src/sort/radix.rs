//! A radix sort of records of a few words, from the most significant bits down.
//!
//! Each pass skips the bits that all records of a range share, and distributes the records into buckets by the next bits. After
//! one or two passes, a range fits in the CPU caches. Small ranges are sorted by comparison.

use std::ops::Range;

/// Minimum number of records for a radix pass. Fewer records are sorted by comparison.
const MIN_RADIX_RECORDS: usize = 48;
/// Maximum number of bits per digit. A pass writes to one bucket per digit value, and more buckets would miss the CPU caches.
const MAX_DIGIT_BITS: u32 = 11;
/// Number of records that are moved between two yields to the runtime.
const SLICE_RECORDS: usize = 256 << 10;

/// Sorts `records`. Only the first `wanted` records are guaranteed to end up in their sorted positions.
pub(super) async fn sort<const N: usize>(records: &mut [[u64; N]], wanted: usize) {
    let mut scratch = Vec::new();
    let mut ends = Vec::new();
    let mut pending: Vec<Range<usize>> = Vec::new();
    pending.push(0..records.len());
    let mut moved = 0;
    while let Some(range) = pending.pop() {
        moved += range.len();
        if distribute(&mut records[range.clone()], &mut scratch, &mut ends) {
            let mut start = range.start;
            for end in ends.iter().map(|&end| range.start + end as usize) {
                match end - start {
                    _ if start >= wanted => break,
                    0 | 1 => {}
                    2..MIN_RADIX_RECORDS => records[start..end].sort_unstable(),
                    _ => pending.push(start..end),
                }
                start = end;
            }
        }
        if moved >= SLICE_RECORDS {
            moved = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// Distributes the records into buckets by the first digit in which they differ, and stores the end of each bucket in `ends`.
/// Returns false if the records were completely sorted instead.
fn distribute<const N: usize>(records: &mut [[u64; N]], scratch: &mut Vec<[u64; N]>, ends: &mut Vec<u32>) -> bool {
    if records.len() < MIN_RADIX_RECORDS {
        records.sort_unstable();
        return false;
    }
    if records.is_sorted() {
        return false;
    }
    let first = records[0];
    let differing =
        records.iter().fold([0; N], |bits, record| std::array::from_fn(|word| bits[word] | (record[word] ^ first[word])));
    // The records are not yet sorted, so they must differ in at least one word.
    let word = differing.iter().position(|&bits| bits != 0).unwrap_or(0);
    let top = differing[word].ilog2() + 1;
    let bits = records.len().ilog2().min(MAX_DIGIT_BITS).min(top);
    let digit = |record: &[u64; N]| (record[word] >> (top - bits)) as usize & ((1 << bits) - 1);
    ends.clear();
    ends.resize(1 << bits, 0);
    for record in &*records {
        ends[digit(record)] += 1;
    }
    let mut start = 0;
    for count in &mut *ends {
        start += std::mem::replace(count, start);
    }
    scratch.clear();
    scratch.extend_from_slice(records);
    for record in &*scratch {
        let next = &mut ends[digit(record)];
        records[*next as usize] = *record;
        *next += 1;
    }
    true
}
