//! Summarises the values of a join key in the form that filters best.

use std::sync::{Arc, LazyLock};

use arrow::array::{Array, ArrayRef};
use arrow::compute::{CastOptions, cast, cast_with_options, concat};
use arrow::datatypes::{DataType, Field, Schema};
use datafusion::common::ScalarValue;
use datafusion::common::config::ConfigOptions;
use datafusion::execution::memory_pool::MemoryReservation;
use datafusion::functions_aggregate::min_max::{MaxAccumulator, MinAccumulator};
use datafusion::logical_expr::{Accumulator, Operator, ScalarUDF};
use datafusion::physical_expr::expressions::{BinaryExpr, Column, InListExpr, lit};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use flightcache_frontend::schema::plain;
use flightcache_piece::{KeySet, KeySetBuilder, compact, is_integer_like};

use crate::wire::predicate::{InBloom, InKeySet};

/// Maximum number of build rows whose keys are sent as a list. The server plans each item as an expression.
const MAX_LISTED_ROWS: usize = 32;
/// Maximum number of build rows whose keys are sent as a Bloom filter. The filter then takes at most 256 KiB.
const MAX_BLOOM_ROWS: usize = 128 << 10;
/// Bytes reserved per row for a Bloom filter, which is held both parsed and encoded.
const BLOOM_ROW_BYTES: usize = 6;

/// Returns whether keys of a type can be used as a filter. Floats cannot, because a join and a comparison may disagree on zeros
/// and NaN.
pub(crate) fn is_supported(data_type: &DataType) -> bool {
    let data_type = plain(data_type);
    is_integer_like(data_type) || data_type.is_string() || is_binary(data_type)
}

fn is_binary(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Binary | DataType::LargeBinary | DataType::BinaryView)
}

/// A summary of the non-NULL values of a join key.
#[derive(Debug)]
pub(crate) struct Keys {
    /// The type of the values, which is never a dictionary.
    pub(crate) data_type: DataType,
    /// Upper bound on the number of distinct values.
    pub(crate) count: usize,
    /// The least and the greatest value. `None` if there are no values.
    pub(crate) bounds: Option<(ScalarValue, ScalarValue)>,
    pub(crate) members: Members,
    _reservation: MemoryReservation,
}

#[derive(Debug)]
pub(crate) enum Members {
    /// Integers whose range fits a bitmap, and the function that tests for them.
    Set(Arc<KeySet>, Arc<ScalarUDF>),
    List(ArrayRef),
    Bloom(Arc<ScalarUDF>),
    /// Only the bounds are known, because there are too many keys.
    Unknown,
}

/// Collects the values of a join key. It fills the bitmap while the build side still runs, because scans wait for all later work.
pub(crate) struct KeysBuilder {
    /// The type of the values, which is never a dictionary.
    data_type: DataType,
    /// The arrays of a plain column share their buffers with the join's batches.
    arrays: Vec<ArrayRef>,
    set: KeySetBuilder,
}

impl KeysBuilder {
    /// Creates a builder whose bitmap takes at most `max_bytes`.
    pub(crate) fn new(data_type: &DataType, max_bytes: usize) -> Self {
        Self { data_type: plain(data_type).clone(), arrays: Vec::new(), set: KeySetBuilder::new(max_bytes) }
    }

    /// Adds the values of `array`. Returns false if they cannot be converted, in which case the builder must be dropped.
    pub(crate) fn add(&mut self, array: ArrayRef) -> bool {
        let Ok(values) = cast(&array, &self.data_type) else { return false };
        self.set.add(&values);
        self.arrays.push(array);
        true
    }

    pub(crate) fn finish(self, reservation: MemoryReservation) -> Option<Keys> {
        let Self { data_type, arrays, set } = self;
        let arrays = arrays.iter().map(|array| cast(array, &data_type).ok()).collect::<Option<Vec<_>>>()?;
        let rows: usize = arrays.iter().map(|array| array.len() - array.logical_null_count()).sum();
        if rows == 0 {
            return Some(Keys { data_type, count: 0, bounds: None, members: Members::Unknown, _reservation: reservation });
        }
        let set = set.finish().filter(|set| reservation.try_grow(set.weight_bytes()).is_ok());
        let integers = set.as_ref().filter(|_| data_type.is_signed_integer());
        let typed = |value: i64| ScalarValue::from(value).cast_to(&data_type).ok();
        let (least, greatest) = match integers {
            Some(set) => (typed(KeySet::min(set)?)?, typed(KeySet::max(set)?)?),
            None => (
                bound(MinAccumulator::try_new(&data_type).ok()?, &arrays)?,
                bound(MaxAccumulator::try_new(&data_type).ok()?, &arrays)?,
            ),
        };
        let count = set.as_ref().map_or(rows, KeySet::len);
        let members = match set.map(Arc::new) {
            Some(set) => Members::Set(Arc::clone(&set), Arc::new(ScalarUDF::new_from_impl(InKeySet::new(set)))),
            None => sparse_members(&arrays, &reservation).unwrap_or(Members::Unknown),
        };
        Some(Keys { data_type, count, bounds: Some((least, greatest)), members, _reservation: reservation })
    }
}

impl Keys {
    /// Returns the conditions `column >= least` and `column <= greatest`, omitting a bound that does not fit the column's type.
    pub(crate) fn bound_conditions(&self, column: &Column, table: &Schema) -> Vec<Arc<dyn PhysicalExpr>> {
        let Some((least, greatest)) = &self.bounds else { return Vec::new() };
        let data_type = plain(table.field(column.index()).data_type());
        let compare = |(operator, bound): (Operator, &ScalarValue)| -> Option<Arc<dyn PhysicalExpr>> {
            let bound = bound.cast_to(data_type).ok().filter(|bound| !bound.is_null())?;
            Some(Arc::new(BinaryExpr::new(Arc::new(column.clone()), operator, lit(bound))))
        };
        [(Operator::GtEq, least), (Operator::LtEq, greatest)].into_iter().filter_map(compare).collect()
    }

    /// Returns a condition that tests whether `column` holds one of the keys. It may have false positives, but no false
    /// negatives. The column's type may be wider or narrower than the keys' type.
    pub(crate) fn member_condition(&self, column: &Column, table: &Schema) -> Option<Arc<dyn PhysicalExpr>> {
        let data_type = plain(table.field(column.index()).data_type());
        let column: Arc<dyn PhysicalExpr> = Arc::new(column.clone());
        let function = match &self.members {
            Members::Set(_, function) => function,
            // The filter hashes a value's bytes, which differ between the widths of integers.
            Members::Bloom(function) if *data_type == self.data_type || !is_integer_like(data_type) => function,
            Members::List(list) => {
                let list = cast_with_options(list, data_type, &CastOptions { safe: false, ..CastOptions::default() }).ok()?;
                return Some(Arc::new(InListExpr::try_new_from_array(column, list, false, table).ok()?));
            }
            Members::Bloom(_) | Members::Unknown => return None,
        };
        let result = Arc::new(Field::new(function.name(), DataType::Boolean, true));
        Some(Arc::new(ScalarFunctionExpr::new(function.name(), Arc::clone(function), vec![column], result, Arc::clone(&OPTIONS))))
    }
}

/// Default options for calls of the membership functions, which read no option.
static OPTIONS: LazyLock<Arc<ConfigOptions>> = LazyLock::new(Arc::default);

fn bound(mut accumulator: impl Accumulator, arrays: &[ArrayRef]) -> Option<ScalarValue> {
    for array in arrays {
        accumulator.update_batch(std::slice::from_ref(array)).ok()?;
    }
    accumulator.evaluate().ok()
}

/// Builds a list or a Bloom filter for keys that do not fit a bitmap.
fn sparse_members(arrays: &[ArrayRef], reservation: &MemoryReservation) -> Option<Members> {
    let rows: usize = arrays.iter().map(Array::len).sum();
    if rows > MAX_BLOOM_ROWS {
        return None;
    }
    let all = concat(&arrays.iter().map(AsRef::as_ref).collect::<Vec<_>>()).ok()?;
    if rows <= MAX_LISTED_ROWS {
        let list = compact(all);
        reservation.try_grow(list.get_array_memory_size()).ok()?;
        return Some(Members::List(list));
    }
    reservation.try_grow(rows * BLOOM_ROW_BYTES).ok()?;
    Some(Members::Bloom(Arc::new(ScalarUDF::new_from_impl(InBloom::of(&all)?))))
}
