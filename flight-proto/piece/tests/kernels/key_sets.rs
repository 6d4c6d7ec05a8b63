use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::array::{ArrayRef, Decimal128Array, Int8Array, Int64Array, StringArray, UInt32Array, UInt64Array};
use arrow::compute::cast;
use arrow::datatypes::DataType;
use flightcache_piece::{KeySet, KeySetBuilder};

use crate::columns::Random;

fn set_of(keys: &[i64]) -> KeySet {
    KeySet::from_keys(keys.iter().copied(), usize::MAX).unwrap()
}

#[test]
fn a_set_is_its_keys() {
    let mut random = Random::new();
    for round in 0..200 {
        let span = [1, 70, 300, 50_000][round % 4];
        let least = [i64::MIN, -100, 0, 1 << 40, i64::MAX - span][round % 5];
        let key = |random: &mut Random| least + random.below(span as usize + 1) as i64;
        let batch =
            |random: &mut Random| (0..random.below(150)).map(|at| (at % 9 != 4).then(|| key(random))).collect::<Int64Array>();
        let batches: Vec<Int64Array> = (0..random.below(5)).map(|_| batch(&mut random)).collect();
        let model: BTreeSet<i64> = batches.iter().flatten().flatten().collect();
        let set = KeySet::from_keys(model.iter().copied(), usize::MAX).unwrap();
        assert!(set.keys().eq(model.iter().copied()));
        assert_eq!((set.len(), set.min(), set.max()), (model.len(), model.first().copied(), model.last().copied()));
        assert_eq!(KeySet::from_bytes(&set.to_bytes()).unwrap(), set);

        let mut builder = KeySetBuilder::new(8_000);
        assert!(batches.iter().all(|batch| builder.add(batch)));
        assert_eq!(builder.finish().unwrap(), set);

        let near = |random: &mut Random| key(random).wrapping_add(random.below(200) as i64 - 100);
        let probes: Int64Array =
            (0..300).map(|at| (at % 7 != 0).then(|| near(&mut random))).chain([i64::MIN, i64::MAX].map(Some)).collect();
        let probes = probes.slice(3, probes.len() - 3);
        let is_member = |key: Option<i64>| key.is_some_and(|key| model.contains(&key));
        assert_eq!(set.contains(&probes), probes.iter().map(is_member).collect());
        for min in probes.iter().flatten() {
            let longest = [3, 200][random.below(2)];
            let max = min.saturating_add(random.below(longest) as i64);
            let inside = model.range(min..=max).count();
            assert_eq!((set.contains_key(min), set.overlaps(min, max)), (model.contains(&min), inside > 0));
            assert_eq!(set.covers(min, max), inside as i64 == max - min + 1);
        }
    }
}

#[test]
fn keys_are_values_whatever_the_type() {
    let set = set_of(&[-1, 5]);
    let found = |array: ArrayRef| set.contains(&array).iter().collect::<Vec<_>>();
    assert_eq!(found(Arc::new(Int8Array::from(vec![-1, 5, 6]))), [true, true, false]);
    assert_eq!(found(Arc::new(UInt32Array::from(vec![u32::MAX, 5]))), [false, true]);
    assert_eq!(found(Arc::new(UInt64Array::from(vec![u64::MAX, 5]))), [false, true]);
    assert_eq!(found(Arc::new(Decimal128Array::from(vec![(1 << 64) + 5, -1]))), [false, true]);
    let dictionary = DataType::Dictionary(Box::new(DataType::Int8), Box::new(DataType::Int64));
    assert_eq!(found(cast(&Int64Array::from(vec![Some(4), None, Some(5)]), &dictionary).unwrap()), [false, false, true]);
    assert_eq!(found(Arc::new(StringArray::from(vec![Some("any"), None]))), [true, false]);
}

#[test]
fn only_affordable_sets_are_built() {
    let of = |array: ArrayRef, max_bytes| KeySet::from_arrays(&[array], max_bytes);
    assert!(of(Arc::new(Int64Array::from(vec![1, 60_000_000])), usize::MAX).is_some());
    assert!(of(Arc::new(Int64Array::from(vec![1, 60_000_000])), 1 << 20).is_none());
    assert!(of(Arc::new(Int64Array::from(vec![i64::MIN, i64::MAX])), usize::MAX).is_none());
    assert!(of(Arc::new(UInt64Array::from(vec![u64::MAX])), usize::MAX).is_none());
    assert!(of(Arc::new(StringArray::from(vec!["1"])), usize::MAX).is_none());
}

#[test]
fn recorded_bytes_are_read_and_damaged_ones_are_safe() {
    let header = |form: u8, max: i64| [&[1, form][..], &3_i64.to_le_bytes(), &max.to_le_bytes()].concat();
    let samples = [
        (set_of(&[]), vec![1, 0]),
        (set_of(&[3, 4, 304]), [header(2, 304), vec![1, 0xac, 2]].concat()),
        (set_of(&(3..16).collect::<Vec<_>>()), [header(1, 15), vec![0xf8, 0xff, 0, 0, 0, 0, 0, 0]].concat()),
    ];
    for (set, bytes) in samples {
        assert_eq!(set.to_bytes(), bytes);
        assert_eq!(KeySet::from_bytes(&bytes).unwrap(), set);
        assert_eq!(KeySet::from_bytes_within(&bytes, 7).is_ok(), set.is_empty());
        for at in 0..bytes.len() {
            assert!(KeySet::from_bytes(&bytes[..at]).is_err());
            for bit in 0..8 {
                let mut damaged = bytes.clone();
                damaged[at] ^= 1 << bit;
                if let Ok(read) = KeySet::from_bytes(&damaged) {
                    assert_eq!(read, set_of(&read.keys().collect::<Vec<_>>()));
                }
            }
        }
    }
}
