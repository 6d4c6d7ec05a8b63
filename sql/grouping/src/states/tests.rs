//! Compares the accumulators with naive computations over each group's values.

use std::collections::BTreeMap;

use arrow::array::{AsArray as _, Decimal128Array, Float64Array, Int64Array, ListArray};
use arrow::buffer::{BooleanBuffer, OffsetBuffer};
use arrow::compute::{SortOptions, cast};
use arrow::datatypes::{DataType, Field, Float64Type, Int64Type, Schema, UInt64Type};
use datafusion::functions_aggregate::all_default_aggregate_functions;
use datafusion::physical_expr::aggregate::AggregateExprBuilder;
use datafusion::physical_expr::expressions::col;
use flightcache_piece::Integers;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::keys::{GroupKeys, Runs};
use crate::{GroupIds, Groups, Targets};

fn integers(values: impl IntoIterator<Item = i64>) -> ArrayRef {
    Arc::new(Int64Array::from_iter_values(values))
}

fn doubles(array: &ArrayRef) -> Vec<Option<f64>> {
    cast(array, &DataType::Float64).unwrap().as_primitive::<Float64Type>().iter().collect()
}

#[test]
fn sums_counts_and_extremes_do_not_depend_on_the_form_of_the_rows() {
    const ROWS: usize = 900;
    for seed in 0..60 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let groups = [1, 5, 200][seed as usize % 3];
        let mut model = vec![Vec::new(); groups];
        let mut sums = Sums::default();
        let mut least = Extremes::new(false);
        for _ in 0..6 {
            let run = [1, 1, 30, ROWS][rng.random_range(0..4)];
            // The first group has half of the rows, so that its count outgrows a byte.
            let ids = std::iter::repeat_with(|| rng.random_range(0..groups as u32) * rng.random_range(0..2));
            let ids: Vec<u32> = ids.flat_map(|id| std::iter::repeat_n(id, run)).take(ROWS).collect();
            let ranges = [-3..=90, 7..=7, -70_000..=0, i64::MAX - 9..=i64::MAX, i64::MIN..=i64::MIN + 1, i64::MIN..=i64::MAX];
            let range = &ranges[rng.random_range(0..6)];
            let values: Vec<i64> = (0..ROWS).map(|_| rng.random_range(range.clone())).collect();
            let share = [None, Some(0.9), Some(0.1)][rng.random_range(0..3)];
            let mask = share.map(|share| BooleanBuffer::collect_bool(ROWS + 3, |_| rng.random_bool(share)).slice(3, ROWS));
            for row in (0..ROWS).filter(|&row| mask.as_ref().is_none_or(|mask| mask.value(row))) {
                model[ids[row] as usize].push(values[row]);
            }
            let ids = match Runs::of_values(&ids).map(|runs| (crate::arrays::gather(&ids, runs.starts()), runs)) {
                _ if run == ROWS => GroupIds::One(ids[0]),
                Some((ids, runs)) => GroupIds::Runs(runs, ids),
                None => GroupIds::Each(ids),
            };
            let targets = &mut Targets::new(ids, groups, ROWS);
            assert!(groups == 200 || targets.of_many_groups().is_none(), "few groups have lanes");
            if rng.random() {
                sums.add(&values, mask.as_ref(), targets);
                least.add(&values, mask.as_ref(), targets);
            } else {
                let encoded = Integers::of_array(&integers(values)).unwrap();
                sums.add_integers(&encoded, mask.as_ref(), targets);
                least.add_integers(&encoded, mask.as_ref(), targets);
            }
        }
        let totals = sums.take_integers(groups);
        let least = least.values(groups, &DataType::Int64).unwrap();
        for (group, (values, least)) in model.iter().zip(least.as_primitive::<Int64Type>()).enumerate() {
            let right = (values.iter().copied().map(i128::from).sum(), values.len() as u64, values.iter().copied().min());
            assert_eq!((totals.values[group], totals.counts[group], least), right, "seed {seed}");
        }
    }
}

#[test]
fn an_overflow_depends_only_on_the_total() {
    let huge = 9 * 10_i128.pow(37);
    let data_type = DataType::Decimal128(38, 0);
    for (terms, right) in [([huge, huge, -huge, -huge], Some(0)), ([huge, -huge, huge, -huge], Some(0)), ([huge; 4], None)] {
        for repeats in [1, 40] {
            let terms: [ArrayRef; 1] = [Arc::new(Decimal128Array::from(terms.repeat(repeats)).with_data_type(data_type.clone()))];
            let new = || checked_sum(&data_type, false, false).unwrap();
            for mut states in [States::Single(new()), States::Grouped(new())] {
                states.update(&terms, &vec![0; 4 * repeats], None, 1).unwrap();
                assert_eq!(states.results().ok().and_then(|results| doubles(&results[0])[0]), right.map(f64::from));
            }
        }
    }
}

#[test]
fn a_sum_emits_its_first_groups_and_knows_which_have_no_value() {
    let mut sums: Box<dyn GroupsAccumulator> = checked_sum(&DataType::Int64, false, false).unwrap();
    sums.update_batch(&[integers([1, 2, 3])], &[0, 1, 1], None, 2).unwrap();
    assert_eq!(doubles(&sums.evaluate(EmitTo::First(1)).unwrap()), [Some(1.0)]);
    sums.update_batch(&[integers([6])], &[2], Some(&vec![true].into()), 3).unwrap();
    sums.update_batch(&[integers([0])], &[3], None, 4).unwrap();
    assert_eq!(doubles(&sums.state(EmitTo::First(2)).unwrap()[0]), [Some(5.0), None]);
    assert_eq!(doubles(&sums.evaluate(EmitTo::All).unwrap()), [Some(6.0), Some(0.0)]);
}

#[test]
fn a_sum_slides_with_and_without_distinct() {
    let rng = &mut StdRng::seed_from_u64(1);
    let values: Vec<i64> = (0..200).map(|_| rng.random_range(-3..5)).collect();
    for is_distinct in [false, true] {
        let mut sum: Box<dyn Accumulator> = checked_sum(&DataType::Int64, false, is_distinct).unwrap();
        sum.update_batch(&[integers(values[..4].to_vec())]).unwrap();
        for frame in values.windows(5) {
            sum.update_batch(&[integers([frame[4]])]).unwrap();
            let terms = (0..5).filter(|&at| !is_distinct || !frame[..at].contains(&frame[at])).map(|at| frame[at]);
            assert_eq!(sum.evaluate().unwrap(), terms.sum::<i64>().into());
            sum.retract_batch(&[integers([frame[0]])]).unwrap();
        }
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) / 2].midpoint(values[values.len() / 2])
}

#[test]
fn statistics_equal_those_of_the_sorted_rows() {
    let ascending = SortOptions::default();
    for seed in 0..100 {
        let rng = &mut StdRng::seed_from_u64(seed);
        // All values have three digits, so that they have the same order as texts.
        let pairs = (0..rng.random_range(1..9)).map(|_| (rng.random_range(100..140), rng.random_range(1..=1 + seed as i64 % 3)));
        let counted: BTreeMap<i64, i64> = pairs.collect();
        let sorted: Vec<f64> = counted.iter().flat_map(|(&value, &count)| vec![value as f64; count as usize]).collect();
        let counts: Vec<i64> = counted.values().rev().copied().collect();
        let results = |statistic: Statistic, data_type: &DataType| {
            let values = cast(&integers(counted.keys().rev().copied()), data_type).unwrap();
            statistic.results(&OffsetBuffer::from_lengths([0, counts.len(), 0]), &values, &counts).unwrap()
        };
        let check = |statistic, data_type: &DataType, right: f64| {
            assert_eq!(
                doubles(&results(statistic, data_type)),
                [None, Some(right), None],
                "{statistic:?} of {data_type} {sorted:?}"
            );
        };
        let last = sorted.len() - 1;
        let middle = median(sorted.clone());
        let quartile = sorted[last / 4] + (sorted[last.div_ceil(4)] - sorted[last / 4]) * (last % 4) as f64 / 4.0;
        check(Statistic::Median, &DataType::Float32, middle);
        check(Statistic::Continuous(0.25), &DataType::Float64, quartile);
        for data_type in &[DataType::Float64, DataType::Decimal128(9, 2)] {
            check(Statistic::Deviation, data_type, median(sorted.iter().map(|value| (value - middle).abs()).collect()));
        }
        for data_type in &[DataType::Int16, DataType::Float64, DataType::Utf8View, DataType::Decimal256(50, 1)] {
            check(Statistic::Discrete(0.25, ascending), data_type, sorted[last / 4]);
            check(Statistic::Discrete(0.25, !ascending), data_type, sorted[last - last / 4]);
            check(Statistic::Discrete(0.0, ascending), data_type, sorted[0]);
            check(Statistic::Discrete(1.0, ascending), data_type, sorted[last]);
            check(Statistic::Mode(ascending), data_type, *counted.iter().min_by_key(|pair| -pair.1).unwrap().0 as f64);
            check(Statistic::Mode(!ascending), data_type, *counted.iter().max_by_key(|pair| pair.1).unwrap().0 as f64);
            let map = results(Statistic::Histogram, data_type);
            let entries = doubles(map.as_map().keys()).into_iter().zip(map.as_map().values().as_primitive::<UInt64Type>());
            assert!(entries.eq(counted.iter().map(|(&value, &count)| (Some(value as f64), Some(count as u64)))));
        }
    }
}

#[test]
fn huge_and_infinite_neighbours_do_not_overflow() {
    let inf = f64::INFINITY;
    let ends: ArrayRef = Arc::new(Float64Array::from(vec![-inf, 5.0, 5.0, inf, -1e308, 1e308, 1e308, 1.7e308]));
    for quantile in [Statistic::Median, Statistic::Continuous(0.5)] {
        let results = quantile.results(&OffsetBuffer::from_lengths([2; 4]), &ends, &[]).unwrap();
        assert_eq!(doubles(&results), [-inf, inf, 0.0, 1.35e308].map(Some));
    }
}

#[test]
fn a_null_item_is_the_greatest() {
    let lists: ArrayRef = Arc::new(ListArray::from_iter_primitive::<Int64Type, _, _>([Some([None]), Some([Some(1)])]));
    let result = |statistic: Statistic| statistic.results(&OffsetBuffer::from_lengths([2]), &lists, &[1, 1]).unwrap();
    for order in [false, true].into_iter().flat_map(|descending| [false, true].map(|first| SortOptions::new(descending, first))) {
        let first = lists.slice(usize::from(!order.descending), 1);
        assert_eq!([&result(Statistic::Mode(order)), &result(Statistic::Discrete(0.5, order))], [&first; 2]);
    }
    assert_eq!(&result(Statistic::Histogram).as_map().keys().slice(0, 1), &lists.slice(1, 1));
}

fn naive(function: &str, mut values: Vec<f64>) -> Option<f64> {
    let count = values.len() as f64;
    let mean = values.iter().sum::<f64>() / count;
    match function {
        "first_value" => return values.first().copied(),
        "last_value" => return values.last().copied(),
        "var_pop" => return values.iter().map(|value| (value - mean).powi(2) / count).reduce(|a, b| a + b),
        _ => values.sort_by(f64::total_cmp),
    }
    values.dedup();
    if function == "count" { Some(values.len() as f64) } else { values.into_iter().reduce(|a, b| a + b) }
}

#[test]
fn merged_states_give_the_results_of_all_rows() {
    let functions = all_default_aggregate_functions();
    for (seed, name) in (0..40).zip(["count", "sum", "first_value", "last_value", "var_pop"].into_iter().cycle()) {
        let rng = &mut StdRng::seed_from_u64(seed);
        let data_type = if name == "var_pop" { DataType::Float64 } else { DataType::Int64 };
        let schema = Arc::new(Schema::new(vec![Field::new("x", data_type.clone(), true)]));
        let function = Arc::clone(functions.iter().find(|function| function.name() == name).unwrap());
        let call = AggregateExprBuilder::new(function, vec![col("x", &schema).unwrap()]).schema(schema).alias("y");
        let calls = [Arc::new(call.with_distinct(matches!(name, "count" | "sum")).build().unwrap())];
        assert!(own_accumulator(&calls[0]).is_some(), "{name} keeps its states in arrays");
        let (width, groups) = [(0, 1), (1, 1), (1, 4), (1, 300)][seed as usize % 4];
        let new = || Groups::new(GroupKeys::of_types(&[DataType::Int64][..width]), &calls).unwrap();
        let mut whole = new();
        let mut model: BTreeMap<i64, Vec<f64>> = BTreeMap::new();
        for share in [1.0, 0.0, 0.5] {
            let row = |_| (rng.random_range(0..groups), rng.random_range(-50..50), rng.random_bool(share));
            let (keys, values, passes): (Vec<i64>, Vec<i64>, Vec<bool>) = (0..200).map(row).collect();
            (0..200).for_each(|row| model.entry(keys[row]).or_default().extend(passes[row].then_some(values[row] as f64)));
            let inputs = (vec![cast(&integers(values), &data_type).unwrap()], Some(Arc::new(BooleanArray::from(passes)) as _));
            let mut part = new();
            part.update(&[integers(keys)][..width], |_| Ok(inputs.clone())).unwrap();
            whole.merge(&part.into_states().unwrap()).unwrap();
        }
        let (mut keys, results) = whole.finish(States::results).unwrap();
        let keys = keys.take().unwrap().pop().unwrap_or_else(|| integers([0]));
        for (key, found) in keys.as_primitive::<Int64Type>().values().iter().zip(doubles(&results[0])) {
            let right = naive(name, model.remove(key).unwrap());
            assert!(found == right || (found.unwrap() - right.unwrap()).abs() < 1e-9, "{name}, seed {seed}: {found:?} {right:?}");
        }
        assert!(model.is_empty());
    }
}
