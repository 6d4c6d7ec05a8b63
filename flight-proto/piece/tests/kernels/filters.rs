use std::ops::Bound;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, Datum, Int64Array, Scalar, StringArray, UInt32Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::kernels::cmp;
use arrow::compute::{and, cast, concat, is_null, like, nlike, not, or_kleene, take};
use arrow::datatypes::{DataType, Int64Type};
use arrow::error::ArrowError;
use flightcache_piece::{Comparison, KeySet, Piece, PieceList, expand_mask};
use flightcache_proto::{Error, Result};

use crate::columns::{self, Column, ROWS, Random, assert_same};

type Kernel = fn(&dyn Datum, &dyn Datum) -> std::result::Result<BooleanArray, ArrowError>;

const ORDERS: [(Comparison, Kernel); 6] = [
    (Comparison::Eq, cmp::eq),
    (Comparison::NotEq, cmp::neq),
    (Comparison::Lt, cmp::lt),
    (Comparison::LtEq, cmp::lt_eq),
    (Comparison::Gt, cmp::gt),
    (Comparison::GtEq, cmp::gt_eq),
];

/// Checks a filter on a column twice: stored as one array, and split into three. Each check starts from a random selection of
/// rows.
#[track_caller]
fn check(
    column: &Column,
    random: &mut Random,
    expected: &BooleanArray,
    what: &str,
    filter: impl Fn(&PieceList, Option<&BooleanBuffer>) -> Result<BooleanBuffer>,
) {
    let expected = expected.nulls().map_or_else(|| expected.values().clone(), |nulls| expected.values() & nulls.inner());
    for list in column.lists() {
        let within = random.mask(ROWS);
        let expected = within.as_ref().map_or_else(|| expected.clone(), |within| within & &expected);
        let found = filter(&list, within.as_ref()).unwrap();
        assert_same(&BooleanArray::new(found, None), &BooleanArray::new(expected, None), &format!("{what} of {}", column.name()));
    }
}

fn some_values(column: &Column, random: &mut Random, len: usize) -> ArrayRef {
    take(&column.array, &UInt32Array::from_iter_values((0..len).map(|_| random.below(ROWS) as u32)), None).unwrap()
}

#[test]
fn comparisons_and_ranges_are_those_of_arrays() {
    let mut random = Random::new();
    let columns = columns::all(&mut random);
    for column in &columns {
        // Values taken from other columns can lie outside this column's bounds, or between two of its values.
        let alike: Vec<&Column> = columns.iter().filter(|other| other.array.data_type() == column.array.data_type()).collect();
        let value = |random: &mut Random| {
            let source = if random.below(4) == 0 { alike[random.below(alike.len())] } else { column };
            some_values(source, random, 1)
        };
        for (comparison, kernel) in ORDERS {
            let value = value(&mut random);
            let expected = kernel(&column.array, &Scalar::new(&value)).unwrap();
            check(column, &mut random, &expected, &format!("{comparison:?}"), |list, within| {
                list.rows_comparing(comparison, &value, within)
            });
        }
        let low = value(&mut random);
        let high = value(&mut random);
        for (low, high) in [(&low, &high), (&high, &low)] {
            let above = cmp::gt_eq(&column.array, &Scalar::new(low)).unwrap();
            let expected = and(&above, &cmp::lt(&column.array, &Scalar::new(high)).unwrap()).unwrap();
            let between =
                |list: &PieceList, within: Option<&_>| list.rows_between(Bound::Included(low), Bound::Excluded(high), within);
            check(column, &mut random, &expected, "a range", between);
        }
    }
}

#[test]
fn the_ends_of_i64_bound_nothing() {
    let mut random = Random::new();
    let arrays = columns::integers(&mut random).into_iter().filter(|array| *array.data_type() == DataType::Int64).collect();
    for column in columns::columns(arrays, &mut random) {
        for (key, (comparison, kernel)) in [i64::MIN, i64::MAX].into_iter().flat_map(|key| ORDERS.map(|order| (key, order))) {
            let value: ArrayRef = Arc::new(Int64Array::from(vec![key]));
            let expected = kernel(&column.array, &Scalar::new(&value)).unwrap();
            check(&column, &mut random, &expected, "an end", |list, within| list.rows_comparing(comparison, &value, within));
        }
    }
}

#[test]
fn lists_are_as_in_sql() {
    let mut random = Random::new();
    for column in columns::all(&mut random) {
        for len in [3, 14] {
            let values = some_values(&column, &mut random, len);
            let equal = (0..len).map(|at| cmp::eq(&column.array, &Scalar::new(values.slice(at, 1))).unwrap());
            let listed = equal.reduce(|any, equal| or_kleene(&any, &equal).unwrap()).unwrap();
            check(&column, &mut random, &listed, "IN", |list, within| list.rows_in_list(&values, false, within));
            check(&column, &mut random, &not(&listed).unwrap(), "NOT IN", |list, within| {
                list.rows_in_list(&values, true, within)
            });
        }
    }
}

#[test]
fn key_sets_keep_their_members() {
    let mut random = Random::new();
    let mut sets = 0;
    for column in columns::columns(columns::integers(&mut random), &mut random) {
        for len in [0, 1, 30, 3_000] {
            let values = some_values(&column, &mut random, len);
            let Some(set) = KeySet::from_arrays(&[Arc::clone(&values)], 1 << 20) else { continue };
            sets += 1;
            // `contains` can serve as the reference here, because `key_sets.rs` tests it separately.
            let expected = BooleanArray::new(set.contains(&column.array), None);
            assert!(expected.true_count() >= set.len());
            check(&column, &mut random, &expected, "a set", |list, within| list.rows_in_set(&set, values.data_type(), within));
        }
    }
    assert!(sets > 200, "{sets}");
}

#[test]
fn columns_compare_as_arrays() {
    let mut random = Random::new();
    let columns = columns::all(&mut random);
    for (column, (comparison, kernel)) in columns.iter().flat_map(|column| [column; 2]).zip(ORDERS.into_iter().cycle().skip(1)) {
        let data_type = column.array.data_type();
        let alike: Vec<&Column> = columns.iter().filter(|other| other.array.data_type() == data_type).collect();
        let other = if random.below(2) == 0 {
            &Column::new(concat(&[&column.array.slice(3, ROWS - 3), &column.array.slice(0, 3)]).unwrap())
        } else {
            alike[random.below(alike.len())]
        };
        let expected = kernel(&column.array, &other.array).unwrap();
        let other = &other.lists()[random.below(2)];
        check(column, &mut random, &expected, &format!("{comparison:?}"), |list, within| {
            list.rows_comparing_column(comparison, other, data_type, within)
        });
    }
}

#[test]
fn patterns_match_as_on_arrays() {
    let patterns = [
        "%",
        "%%",
        "",
        "a",
        "a%",
        "%a",
        "%special%requests%",
        "%aba%ab%",
        "ab%ab",
        "a%a%a",
        "%ßе%",
        "%ö%本",
        "%s a%",
        "%aa%",
        "%sa%",
        "%e\nb%",
        "line%k",
        "%50\\%%",
        "%x\\_y",
        "_b%",
        "%nowhere%",
    ];
    let mut random = Random::new();
    let arrays = columns::texts(&mut random).into_iter().filter(|array| array.data_type().is_string()).collect();
    for column in columns::columns(arrays, &mut random) {
        // Types other than `Utf8` mostly use Arrow's kernel, so they are tested with fewer patterns.
        for pattern in patterns.iter().step_by(if *column.array.data_type() == DataType::Utf8 { 1 } else { 3 }) {
            let value = cast(&StringArray::from(vec![*pattern]), column.array.data_type()).unwrap();
            let (comparison, kernel) = [(Comparison::Like, like as Kernel), (Comparison::NotLike, nlike)][random.below(2)];
            let expected = kernel(&column.array, &Scalar::new(&value)).unwrap();
            check(&column, &mut random, &expected, pattern, |list, within| list.rows_comparing(comparison, &value, within));
        }
    }
}

#[test]
fn functions_see_nulls() {
    let mut random = Random::new();
    for column in columns::all(&mut random) {
        let value = Scalar::new(some_values(&column, &mut random, 1));
        let function = |array: &ArrayRef| or_kleene(&is_null(array).unwrap(), &cmp::lt(array, &value).unwrap()).unwrap();
        check(&column, &mut random, &function(&column.array), "a function", |list, within| {
            list.rows_where(column.array.data_type(), within, &mut |array| {
                Ok(function(array).iter().map(|it| it == Some(true)).collect())
            })
        });
    }
}

fn list_of(array: impl arrow::array::Array + 'static) -> PieceList {
    PieceList::from_iter([Piece::new(Arc::new(array))])
}

#[test]
fn a_function_sees_each_distinct_value_once() {
    let words = list_of(StringArray::from_iter_values((0..ROWS).map(|row| ["one", "two", "three"][row % 3])));
    let digits = list_of(Int64Array::from_iter_values((0..ROWS as i64).map(|row| row * 7 % 10)));
    let runs = list_of(Int64Array::from_iter_values((0..ROWS as i64).map(|row| (row / 1_000) << 40)));
    for (list, data_type, distinct) in [(words, DataType::Utf8, 3), (digits, DataType::Int64, 10), (runs, DataType::Int64, 10)] {
        let mut seen = Vec::new();
        let mut test = |array: &ArrayRef| {
            seen.push(array.len());
            Ok(BooleanBuffer::new_set(array.len()))
        };
        assert_eq!(list.rows_where(&data_type, None, &mut test).unwrap().count_set_bits(), ROWS);
        assert_eq!(seen, [distinct]);
    }
}

#[test]
fn only_errors_of_rows_in_question_count() {
    let list = list_of(Int64Array::from_iter_values((0..ROWS as i64).map(|row| row * 7 % 10)));
    let mut divide = |array: &ArrayRef| {
        let quotients = array.as_primitive::<Int64Type>().values().iter().map(|&key| 10_i64.checked_div(key).map(|it| it == 10));
        quotients.collect::<Option<BooleanBuffer>>().ok_or_else(|| Error::internal("division by zero"))
    };
    let not_zero: BooleanBuffer = (0..ROWS).map(|row| row % 10 != 0).collect();
    assert_eq!(list.rows_where(&DataType::Int64, Some(&not_zero), &mut divide).unwrap().count_set_bits(), ROWS / 10);
    assert!(list.rows_where(&DataType::Int64, None, &mut divide).is_err());
}

#[test]
fn masks_expand() {
    let mut random = Random::new();
    for _ in 0..40 {
        let Some(mask) = random.mask(ROWS) else { continue };
        let Some(found) = random.mask(mask.count_set_bits()) else { continue };
        let mut bits = found.iter();
        assert_eq!(expand_mask(&mask, &found), mask.iter().map(|is_set| is_set && bits.next().unwrap()).collect());
    }
}
