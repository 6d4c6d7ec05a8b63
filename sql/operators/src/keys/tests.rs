use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{AsArray as _, BooleanArray, Decimal128Array, Int64Array, StringArray};
use arrow::datatypes::Int64Type;

use super::*;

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
