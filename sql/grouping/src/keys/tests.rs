use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{AsArray as _, BooleanArray, Decimal128Array, Int64Array, StringArray};
use arrow::datatypes::Int64Type;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::NONE;
use crate::arrays::take;

/// Adds batches of 2,000 keys, and compares the numbers with those of a map. Returns whether each batch was indexed directly.
fn check(batches: &[fn(i64) -> Option<i64>]) -> Vec<bool> {
    let mut table = KeyTable::new(&[DataType::Int64, DataType::Boolean]);
    let mut model = HashMap::new();
    let mut modes = Vec::new();
    for key in batches {
        let keys: Int64Array = (0..2_000).map(key).collect();
        let flags: BooleanArray = (0..2_000).map(|row| (row < 1_500).then_some(row < 700)).collect();
        let mut expected = Vec::new();
        for pair in keys.iter().zip(&flags) {
            let next = model.len() as u32;
            expected.push(*model.entry(pair).or_insert(next));
        }
        assert_eq!(table.add(&[Arc::new(keys.clone()), Arc::new(flags)]).unwrap(), expected);
        assert_eq!(*table.take(&expected).unwrap()[0].as_primitive::<Int64Type>(), keys);
        modes.push(table.is_direct());
    }
    modes
}

#[test]
fn keys_keep_their_numbers_while_the_table_changes_its_index() {
    let narrow = |row: i64| (row % 9 > 0).then_some(row * 7 % 500);
    let lower = |row: i64| Some(200 - row);
    let wide = |row: i64| Some(row * 40);
    let extreme = |row: i64| Some(if row % 2 == 0 { i64::MIN + row } else { i64::MAX - row });
    assert_eq!(check(&[narrow, wide, narrow, wide, wide, extreme, wide]), [true, false, false, true, true, false, false]);
    assert_eq!(check(&[|_| None, narrow, lower, narrow]), [true; 4]);
    assert_eq!(check(&[|row| Some(i64::MIN + row)]), [true]);
    assert_eq!(check(&[|row| Some(i64::MAX - row)]), [true]);
}

#[test]
fn a_late_row_ends_its_run() {
    check(&[|row| Some(if row == 1_234 { 0 } else { (row / 100) << 40 }), |row| (row / 100 != 3).then_some((row / 50) << 40)]);
}

#[test]
fn the_value_that_stands_for_null_is_a_key_of_its_own() {
    let sparse = |row: i64| (row % 9 > 0).then_some(row << 40);
    check(&[sparse, |row| Some(layout::NULL_WORD + row), sparse]);
    check(&[Some, |row| (row % 9 > 0).then_some(layout::NULL_WORD), Some]);
}

#[test]
fn wide_decimals_differ_from_the_narrow_ones_with_their_low_bits() {
    let keys = |values: &[Option<i128>]| -> [ArrayRef; 2] {
        [
            Arc::new(Decimal128Array::from(values.to_vec())),
            Arc::new(StringArray::from(vec!["a string of some length"; values.len()])),
        ]
    };
    let all = keys(&[Some((1 << 64) - 5), Some(-5), Some(layout::NULL_WORD.into()), None]);
    let mut table = KeyTable::searchable(&[all[0].data_type().clone(), DataType::Utf8], 2);
    assert_eq!(table.find(&all).unwrap(), [NONE; 4]);
    assert_eq!(table.add(&keys(&[None, Some(-5)])).unwrap(), [0, 1]);
    assert_eq!(table.find(&all).unwrap(), [NONE, 1, NONE, 0]);
    assert_eq!(table.add(&all).unwrap(), [2, 1, 3, 0]);
    assert_eq!(&table.take(&table.find(&all).unwrap()).unwrap()[0], &all[0]);
}

/// Returns random keys from a random range, in runs of a random length.
fn random_keys(rng: &mut StdRng, rows: usize, max_bits: u32) -> Int64Array {
    let width = 1_i64 << rng.random_range(0..=max_bits);
    let run = [1, 1, 3, 40][rng.random_range(0..4)];
    let keys = std::iter::repeat_with(|| rng.random_bool(0.95).then(|| rng.random_range(-width..width)));
    keys.flat_map(|key| std::iter::repeat_n(key, run)).take(rows).collect()
}

#[test]
fn rows_share_a_group_exactly_if_their_keys_are_equal() {
    use DataType::{Decimal128, Float64, Int64, Utf8, Utf8View};
    for seed in 0..60 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let choices = [Int64, Int64, Decimal128(30, 2), Utf8, Utf8View, Float64];
        let types: Vec<_> = (0..rng.random_range(1..4)).map(|_| choices[rng.random_range(0..6)].clone()).collect();
        let mut keys = GroupKeys::of_types(&types);
        let mut model = HashMap::new();
        let mut batches = Vec::new();
        for rows in [1_500, 0, 7, 1_500] {
            let plain: Vec<_> = types.iter().map(|_| random_keys(rng, rows, if seed % 2 == 0 { 6 } else { 50 })).collect();
            let columns: Vec<_> = plain.iter().zip(&types).map(|(keys, to)| cast(keys, to).unwrap()).collect();
            let numbers = keys.add(&columns).unwrap();
            let mut values: Vec<_> = plain.iter().map(Int64Array::iter).collect();
            for &number in &numbers {
                let key: Vec<_> = values.iter_mut().map(Iterator::next).collect();
                assert_eq!(*model.entry(key).or_insert(number), number, "seed {seed}");
            }
            batches.push((columns, numbers.into()));
        }
        assert_eq!(keys.count(), model.len(), "seed {seed}");
        let distinct = keys.take().unwrap();
        for (columns, numbers) in batches {
            assert_eq!(distinct.iter().map(|keys| take(keys, &numbers).unwrap()).collect::<Vec<_>>(), columns, "seed {seed}");
        }
    }
}

#[test]
fn appended_keys_keep_their_numbers() {
    let column = |values: &[i64]| vec![Arc::new(Int64Array::from(values.to_vec())) as ArrayRef];
    let mut keys = GroupKeys::of_types(&[DataType::Int64]);
    assert_eq!(keys.append(column(&[7, 3])), 0..2);
    assert_eq!(keys.append(column(&[9])), 2..3);
    assert_eq!(keys.add(&column(&[9, 1, 7])).unwrap(), [2, 3, 0]);
    assert_eq!(keys.append(column(&[7])), 4..5);
    assert_eq!(keys.take().unwrap(), column(&[7, 3, 9, 1, 7]));
}

#[test]
fn known_keys_are_not_hashed_even_if_they_are_sparse() {
    for seed in 0..20 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let arrays = [1_200, 0, 300].map(|rows| Arc::new(random_keys(rng, rows, 22)) as ArrayRef);
        let mut range = KeyRanges::of_integer(&DataType::Int64).unwrap();
        arrays.iter().try_for_each(|keys| range.cover(keys)).unwrap();
        let mut keys = GroupKeys::of_known(&[DataType::Int64], range, &arrays).unwrap();
        let mut model = HashMap::new();
        for column in arrays.chunks(1) {
            for (number, key) in keys.add(column).unwrap().into_iter().zip(column[0].as_primitive::<Int64Type>()) {
                let next = model.len() as u32;
                assert_eq!(number, *model.entry(key).or_insert(next), "seed {seed}");
            }
            assert!(keys.is_direct(), "seed {seed}");
        }
    }
}

#[test]
fn a_value_beside_the_range_is_not_taken_for_null() {
    let mut range = KeyRanges::new(1);
    range.cover(&(Arc::new(Int64Array::from(vec![5, 6])) as _)).unwrap();
    let values = Int64Array::from(vec![Some(4), Some(5), Some(6), Some(7), None, Some(i64::MIN)]);
    assert_eq!(range.find(&(Arc::new(values) as _), &[10, 11, 12]).unwrap(), [NONE, 11, 12, NONE, 10, NONE]);
}

#[test]
fn a_direct_index_looks_each_slot_up_once() {
    let rng = &mut StdRng::seed_from_u64(1);
    for (width, slots_per_group) in [(5, 1), (5, 2), (900, 1), (900, 3)] {
        let mut index = DirectIndex::default();
        index.resize(width as usize);
        let mut model = HashMap::new();
        let mut is_known = vec![false; width as usize];
        for step in 1..=5 {
            let slots: Vec<u32> = (0..500).map(|_| rng.random_range(0..width * step / 5)).collect();
            let groups = model.len();
            let look_up = |&row: &u32| {
                assert!(!std::mem::replace(&mut is_known[slots[row as usize] as usize], true));
                let next = model.len() as u32;
                *model.entry(slots[row as usize] / slots_per_group).or_insert(next)
            };
            let found = index.groups(&slots, groups, |rows| Ok(rows.iter().map(look_up).collect())).unwrap();
            assert_eq!(found, slots.iter().map(|slot| model[&(slot / slots_per_group)]).collect::<Vec<_>>());
        }
    }
}

#[test]
fn only_long_runs_are_looked_up_as_a_whole() {
    for (run, look_ups) in [(50, 40), (2_000, 1), (3, 2_000)] {
        let values: Vec<i64> = (0..2_000).map(|row| row / run).collect();
        assert_eq!(Runs::of_values(&values).map_or(2_000, |runs| runs.starts().len()), look_ups);
        let numbers = table::by_runs(&[Arc::new(Int64Array::from(values))], |keys| Ok((0..keys[0].len() as u32).collect()));
        assert_eq!(numbers.unwrap().last(), Some(&(look_ups as u32 - 1)));
    }
}
