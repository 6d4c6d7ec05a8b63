//! `width_bucket`, as `PostgreSQL` defines it.

use arrow::array::{ArrayRef, AsArray as _, Int32Array, make_comparator};
use arrow::compute::SortOptions;
use arrow::datatypes::{DataType, Decimal256Type, Float64Type, i256};
use datafusion::common::{Result, exec_datafusion_err, exec_err};
use datafusion::logical_expr::binary::comparison_coercion;
use flightcache_dialect::parameters::decimal;
use flightcache_frontend::error::{Because as _, Cause};

use crate::arguments::{Arguments, position};
use crate::forms::Form::Computed;
use crate::forms::{Resolved, plain};
use crate::function::Function;

pub(crate) const FUNCTIONS: &[Function] = &[Function::new(
    &["width_bucket"],
    "value, low, high, count or value, sorted list",
    "The number of a value's bucket, from 1. It is 0 before the first bucket.",
    &[Computed(of_range), Computed(of_list)],
)
.kernel(|arguments| if arguments.count() == 2 { in_list(arguments) } else { in_range(arguments) })];

/// Resolves the types of `width_bucket(value, low, high, count)`. Unless an argument is a float, the bucket is computed exactly
/// in decimals: with doubles, 0.29 would fall just below the 30th of 100 buckets between 0 and 1.
fn of_range(types: &[DataType]) -> Resolved {
    let types: Vec<_> = types.iter().map(plain).collect();
    let [numbers @ .., count] = &types[..] else { return None };
    (numbers.len() == 3 && (count.is_integer() || count.is_null())).then_some(())?;
    let places = |of: &DataType| decimal(of).map(|(_, places)| places).or((of.is_integer() || of.is_null()).then_some(0));
    numbers.iter().all(|of| of.is_numeric() || of.is_null()).then_some(())?;
    let most = numbers.iter().try_fold(0, |most, of| Some(places(of)?.max(most)));
    let number = most.map_or(DataType::Float64, |places| DataType::Decimal256(76, places));
    Some((vec![number.clone(), number.clone(), number, DataType::Int32], DataType::Int32))
}

fn of_list(types: &[DataType]) -> Resolved {
    let [value, DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _)] = types else { return None };
    let common = comparison_coercion(plain(value), plain(item.data_type()))?;
    Some((vec![common.clone(), DataType::new_list(common, true)], DataType::Int32))
}

fn in_range(arguments: &Arguments) -> Result<ArrayRef> {
    let counts = arguments.integers(3)?;
    arguments.map::<_, Int32Array>(|row| {
        let rows = [0, 1, 2].map(|at| position(arguments.array(at), row));
        let ([Some(value), Some(low), Some(high)], Some(count)) = (rows, counts.get(row)) else { return Ok(None) };
        let cells = [(0, value), (1, low), (2, high)].map(|(at, row)| (arguments.array(at), row));
        let found = if arguments.array(0).data_type().is_floating() {
            let [value, low, high] = cells.map(|(array, row)| array.as_primitive::<Float64Type>().value(row));
            if value.is_nan() || !low.is_finite() || !high.is_finite() {
                return exec_err!("width_bucket takes no NaN, and no infinite bound");
            }
            let before = || Some(count as f64 * (value - low) / (high - low)).filter(|before| before.is_finite());
            bucket([value, low, high], count, || before().map(|before| before as i64))?
        } else {
            let [value, low, high] = cells.map(|(array, row)| array.as_primitive::<Decimal256Type>().value(row));
            let before = || value.checked_sub(low)?.checked_mul(i256::from(count))?.checked_div(high.checked_sub(low)?);
            bucket([value, low, high], count, || before().map(|before| before.as_i128() as i64))?
        };
        let found = found.and_then(|found| i32::try_from(found).ok());
        found.map(Some).ok_or_else(|| exec_datafusion_err!("width_bucket is out of range").because(Cause::OutOfRange))
    })
}

/// Returns the number of the bucket that contains `value`, or `None` on overflow. `before` is called only for a value between
/// the bounds. It must return the number of whole buckets below the value, or `None` on overflow.
fn bucket<T: PartialOrd>([value, low, high]: [T; 3], count: i64, before: impl Fn() -> Option<i64>) -> Result<Option<i64>> {
    if count <= 0 || low == high {
        return exec_err!("width_bucket takes two different bounds, and a count above 0");
    }
    Ok(if (low < high && value < low) || (low > high && value > low) {
        Some(0)
    } else if (low < high && value >= high) || (low > high && value <= high) {
        Some(count + 1)
    } else {
        before().map(|before| count.min(before + 1))
    })
}

fn in_list(arguments: &Arguments) -> Result<ArrayRef> {
    let values = arguments.array(0);
    let lists = arguments.array(1).as_list::<i32>();
    let compare = make_comparator(lists.values(), values, SortOptions::default())?;
    arguments.map::<_, Int32Array>(|row| {
        let Some((value, list)) = position(values, row).zip(position(lists, row)) else { return Ok(None) };
        let items = lists.offsets()[list] as usize..lists.offsets()[list + 1] as usize;
        if items.clone().any(|item| lists.values().is_null(item)) {
            return exec_err!("the list of width_bucket must not have a NULL");
        }
        Ok(Some(items.take_while(|item| compare(*item, value).is_le()).count() as i32))
    })
}
