use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{AsArray as _, BooleanArray, Int64Array};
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
