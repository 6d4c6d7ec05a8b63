//! Pure functions that decide which rows a shard has, in which order, and in which batches.
//!
//! Row groups of 4, 4 and 3 rows become two shards of 5 and 6 rows:
//!
//! 1. A seed shuffles the row groups.
//! 2. Their rows are cut into ranges. The first shard has the first row group, and one row of the second.
//! 3. With a filter, a row group stays whole, because the number of its matching rows is unknown.
//!
//! Saved checkpoints depend on this order. So this module has its own random number generator, whose output must never change
//! between releases.

use std::ops::Range;

use flightcache_proto::layout::LayoutObject;
use serde::{Deserialize, Serialize};

/// Consecutive rows of one row group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Run {
    pub(super) object: usize,
    pub(super) row_group: u32,
    /// The row numbers, within the object, of the whole row group. Deleted rows are not counted.
    pub(super) group_rows: Range<u64>,
    pub(super) rows: Range<u64>,
    /// Estimated bytes of one row as Arrow.
    pub(super) row_bytes: u64,
}

impl Run {
    pub(super) fn len(&self) -> u64 {
        self.rows.end.saturating_sub(self.rows.start)
    }
}

/// Distributes the rows of `objects` over `n` shards, and returns the row ranges of each shard.
pub(super) fn cut(objects: &[LayoutObject], n: usize, seed: Option<u64>, keeps_row_groups: bool) -> Vec<Vec<Run>> {
    let mut groups = Vec::new();
    for (object, layout) in objects.iter().enumerate() {
        let mut end = 0;
        for group in layout.row_groups.iter().filter(|group| group.rows > 0) {
            let rows = end..end + group.rows;
            end = rows.end;
            let row_bytes = (group.bytes / group.rows).max(1);
            groups.push(Run { object, row_group: group.number, group_rows: rows.clone(), rows, row_bytes });
        }
    }
    if let Some(seed) = seed {
        shuffle(&mut groups, &[seed]);
    }
    let total: u64 = groups.iter().map(Run::len).sum();
    let end_of = |shard: usize| (u128::from(total) * (shard as u128 + 1) / n as u128) as u64;
    let mut shards = vec![Vec::new(); n];
    let mut shard = 0;
    let mut placed = 0;
    for mut group in groups {
        while !group.rows.is_empty() {
            // If row groups must not be split, each one is assigned to the shard that would contain its middle row.
            let row = if keeps_row_groups { placed + group.len() / 2 } else { placed };
            while end_of(shard) <= row {
                shard += 1;
            }
            let rows = if keeps_row_groups { group.len() } else { group.len().min(end_of(shard) - placed) };
            shards[shard].push(Run { rows: group.rows.start..group.rows.start + rows, ..group.clone() });
            group.rows.start += rows;
            placed += rows;
        }
    }
    shards
}

/// The sizes of a shard's batches.
#[derive(Clone, Copy)]
pub(super) struct BatchSizes {
    pub(super) batch_rows: u64,
    /// The shard's total numbers of rows and batches. `None` if the scan has a filter, which makes them unknown.
    pub(super) rows_and_batches: Option<(u64, u64)>,
}

impl BatchSizes {
    /// Returns the total number of rows in the first `batches` batches of this shard.
    ///
    /// All shards of a scan must yield the same number of batches. A shard that would run out of rows early holds back one row
    /// for its last batch. For example, 8 rows in three batches of at most 4 rows are split as 4, 3 and 1.
    pub(super) fn rows_of(self, batches: u64) -> u64 {
        let full = batches.saturating_mul(self.batch_rows);
        match self.rows_and_batches {
            Some((rows, all)) if batches >= all => rows,
            Some((rows, _)) => full.min(rows.saturating_sub(1)),
            None => full,
        }
    }
}

/// One step of `SplitMix64` (Steele, Lea and Flood, 2014).
fn mix(state: u64) -> u64 {
    let z = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

fn hash(words: impl IntoIterator<Item = u64>) -> u64 {
    words.into_iter().fold(0, |hash, word| mix(mix(hash) ^ word))
}

/// Applies a Fisher-Yates shuffle, with random numbers that are derived from `key`.
pub(super) fn shuffle<T>(items: &mut [T], key: &[u64]) {
    let key = hash(key.iter().copied());
    for last in 1..items.len() {
        let random = mix(key ^ mix(last as u64));
        items.swap(last, ((u128::from(random) * (last as u128 + 1)) >> 64) as usize);
    }
}

/// Returns a hash of the objects' URLs, versions and row groups, and of the predicate. It detects whether a checkpoint belongs
/// to different data. Size estimates are not hashed, nor are the options that a checkpoint stores directly.
pub(super) fn digest(objects: &[LayoutObject], predicate: &[u8]) -> u64 {
    let of_bytes = |bytes: &[u8]| hash(bytes.iter().copied().map(u64::from));
    let of_object = |object: &LayoutObject| {
        let names = [&object.url, object.version.as_deref().unwrap_or_default()].map(|name| of_bytes(name.as_bytes()));
        hash(names.into_iter().chain(object.row_groups.iter().flat_map(|group| [group.number.into(), group.rows])))
    };
    hash(objects.iter().map(of_object).chain([of_bytes(predicate)]))
}

#[cfg(test)]
mod tests {
    use flightcache_proto::layout::LayoutRowGroup;
    use proptest::prelude::*;

    use super::*;

    fn objects(rows: &[Vec<u64>]) -> Vec<LayoutObject> {
        let group = |(number, &rows): (u32, &u64)| LayoutRowGroup { number, rows, bytes: 8 * rows };
        let object = |rows: &Vec<u64>| LayoutObject {
            url: String::new(),
            version: None,
            row_groups: (0..).zip(rows).map(group).collect(),
        };
        rows.iter().map(object).collect()
    }

    proptest! {
        #[test]
        fn shards_have_each_row_once_in_equally_many_batches(
            rows in proptest::collection::vec(proptest::collection::vec(0..40_u64, 0..4), 0..5),
            n in 1..9_usize,
            seed in any::<Option<u64>>(),
            keeps_row_groups in any::<bool>(),
            batch_rows in 1..9_u64,
        ) {
            let shards = cut(&objects(&rows), n, seed, keeps_row_groups);
            let runs = || shards.iter().flatten();
            let mut found: Vec<_> = runs().flat_map(|run| run.rows.clone().map(|row| (run.object, row))).collect();
            if seed.is_some() {
                found.sort_unstable();
            }
            let all = rows.iter().enumerate().flat_map(|(object, rows)| (0..rows.iter().sum()).map(move |row| (object, row)));
            prop_assert_eq!(&found, &all.collect::<Vec<_>>());
            if keeps_row_groups {
                prop_assert!(runs().all(|run| run.rows == run.group_rows));
                return Ok(());
            }
            let total = found.len() as u64;
            let batches = total.div_ceil(n as u64).div_ceil(batch_rows);
            for shard in &shards {
                let rows: u64 = shard.iter().map(Run::len).sum();
                prop_assert!(rows == total / n as u64 || rows == total.div_ceil(n as u64));
                let sizes = BatchSizes { batch_rows, rows_and_batches: Some((rows, batches)) };
                let sizes: Vec<u64> = (0..batches).map(|batch| sizes.rows_of(batch + 1) - sizes.rows_of(batch)).collect();
                prop_assert_eq!(sizes.iter().sum::<u64>(), rows);
                prop_assert!(sizes.iter().all(|&size| size <= batch_rows && (size > 0 || rows < batches)), "{:?}", sizes);
            }
        }
    }

    #[test]
    fn each_order_is_about_as_likely() {
        // The algorithm's reference code gives this first number for the seed 0.
        assert_eq!(mix(0), 0xe220_a839_7b1d_cdaf);
        let mut counts = std::collections::HashMap::new();
        for seed in 0..24_000 {
            let mut items = [0, 1, 2, 3];
            shuffle(&mut items, &[seed]);
            *counts.entry(items).or_insert(0) += 1;
        }
        // Each of the 24 permutations is expected 1,000 times, with a standard deviation of 31.
        assert!(counts.len() == 24 && counts.values().all(|count| (850..1_150).contains(count)), "{counts:?}");
    }
}
