//! Replacements for `min` and `max` that keep `DataFusion`'s names and states.
//!
//! `DataFusion`'s versions start each group of floats at the greatest finite value, and their result for NaN depends on the row
//! order. In lists and structs they skip NULL elements, and fail on deeper nesting. The replacements convert such values to
//! integers or bytes with the same ordering, which `DataFusion` then compares. As in `DuckDB` and `PostgreSQL`, NaN and a NULL
//! element are greater than all other values.
//!
//! These aggregates are defined here, apart from the other corrections of `DataFusion`, because scans compute them too.

use std::sync::{Arc, LazyLock};

use arrow::array::{Array as _, ArrayRef, AsArray as _, BinaryArray, new_null_array};
use arrow::compute::{SortOptions, cast};
use arrow::datatypes::{DataType, Field, Float64Type, Int64Type};
use arrow::row::{RowConverter, SortField};
use datafusion::common::{Result, ScalarValue};
use datafusion::functions_aggregate::min_max;
use datafusion::logical_expr::function::AccumulatorArgs;
use datafusion::logical_expr::utils::AggregateOrderSensitivity;
use datafusion::logical_expr::{
    Accumulator, AggregateUDF, AggregateUDFImpl, Documentation, GroupsAccumulator, ReversedUDAF, Signature, StatisticsArgs,
};
use flightcache_grouping::states::{Adapted, Adapter};

/// Returns a `min` aggregate that treats NaN and NULL elements as the greatest values.
pub fn min_udaf() -> Arc<AggregateUDF> {
    static MIN: LazyLock<Arc<AggregateUDF>> = LazyLock::new(|| Arc::new(Extreme(min_max::min_udaf()).into()));
    Arc::clone(&MIN)
}

/// Returns a `max` aggregate that treats NaN and NULL elements as the greatest values.
pub fn max_udaf() -> Arc<AggregateUDF> {
    static MAX: LazyLock<Arc<AggregateUDF>> = LazyLock::new(|| Arc::new(Extreme(min_max::max_udaf()).into()));
    Arc::clone(&MAX)
}

/// Returns the aggregate that replaces `function`, if `function` is `DataFusion`'s `min` or `max`.
pub fn replacement(function: &AggregateUDF) -> Option<Arc<AggregateUDF>> {
    let function = function.inner();
    function.is::<min_max::Min>().then(min_udaf).or_else(|| function.is::<min_max::Max>().then(max_udaf))
}

/// Returns whether a type is nested and supported by [`ordered_bytes`].
pub fn has_ordered_bytes(data_type: &DataType) -> bool {
    data_type.is_nested() && RowConverter::supports_fields(&[SortField::new(data_type.clone())])
}

/// Encodes `values` as binary values that sort in the same order. NULLs stay NULL.
pub fn ordered_bytes(values: &ArrayRef) -> Result<ArrayRef> {
    let rows = converter(values.data_type())?.convert_columns(std::slice::from_ref(values))?;
    let (offsets, bytes, _) = rows.try_into_binary()?.into_parts();
    Ok(Arc::new(BinaryArray::try_new(offsets, bytes, values.logical_nulls())?))
}

fn converter(data_type: &DataType) -> Result<RowConverter> {
    let nulls_last = SortOptions { descending: false, nulls_first: false };
    Ok(RowConverter::new(vec![SortField::new_with_options(data_type.clone(), nulls_last)])?)
}

/// Returns an integer that sorts as `value` does in `min` and `max`. It lies strictly between `i64::MIN` and `i64::MAX`.
#[inline]
pub fn key_of_float(value: f64) -> i64 {
    flip_negative(if value.is_nan() { f64::NAN.abs() } else { value }.to_bits() as i64)
}

/// Reverses [`key_of_float`].
#[inline]
pub fn float_of_key(key: i64) -> f64 {
    f64::from_bits(flip_negative(key) as u64)
}

/// Turns the bits of a float into an integer of the same order, and back.
#[inline]
fn flip_negative(bits: i64) -> i64 {
    if bits < 0 { bits ^ i64::MAX } else { bits }
}

/// Encodes values of the given type as integers or bytes of the same order.
#[derive(Debug)]
struct OverKeys(DataType);

impl Adapter for OverKeys {
    fn encode(&self, values: &ArrayRef) -> Result<ArrayRef> {
        if !values.data_type().is_floating() {
            return ordered_bytes(values);
        }
        Ok(Arc::new(cast(values, &DataType::Float64)?.as_primitive::<Float64Type>().unary::<_, Int64Type>(key_of_float)))
    }

    fn decode(&self, keys: &ArrayRef) -> Result<ArrayRef> {
        let data_type = &self.0;
        if let Some(keys) = keys.as_primitive_opt::<Int64Type>() {
            return Ok(cast(&keys.unary::<_, Float64Type>(float_of_key), data_type)?);
        }
        let converter = converter(data_type)?;
        let null = converter.convert_columns(&[new_null_array(data_type, 1)])?;
        let parser = converter.parser();
        let rows = keys.as_binary::<i32>().iter().map(|key| key.map_or(null.row(0), |key| parser.parse(key)));
        // Cast back to the original type, because the row converter returns dictionary-encoded values as plain values.
        Ok(cast(&converter.convert_rows(rows)?[0], data_type)?)
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct Extreme(Arc<AggregateUDF>);

/// Adapts `args` for an accumulator that compares order-preserving integers or bytes instead of the original values. Also
/// returns the type of the original values. Returns `None` if `DataFusion` already orders that type correctly.
fn over_keys<'a>(args: &AccumulatorArgs<'a>) -> Option<(AccumulatorArgs<'a>, DataType)> {
    let values = args.return_type();
    let keys = if values.is_floating() { DataType::Int64 } else { has_ordered_bytes(values).then_some(DataType::Binary)? };
    Some((AccumulatorArgs { return_field: Arc::new(Field::new(args.name, keys, true)), ..args.clone() }, values.clone()))
}

impl AggregateUDFImpl for Extreme {
    fn name(&self) -> &str {
        self.0.name()
    }

    fn signature(&self) -> &Signature {
        self.0.signature()
    }

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        self.0.coerce_types(types)
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        self.0.return_type(types)
    }

    fn accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        let Some((args, data_type)) = over_keys(&args) else { return self.0.accumulator(args) };
        Ok(Box::new(Adapted(self.0.accumulator(args)?, OverKeys(data_type))))
    }

    fn create_sliding_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn Accumulator>> {
        let Some((args, data_type)) = over_keys(&args) else { return self.0.create_sliding_accumulator(args) };
        Ok(Box::new(Adapted(self.0.create_sliding_accumulator(args)?, OverKeys(data_type))))
    }

    fn groups_accumulator_supported(&self, args: AccumulatorArgs<'_>) -> bool {
        over_keys(&args).is_some() || self.0.groups_accumulator_supported(args)
    }

    fn create_groups_accumulator(&self, args: AccumulatorArgs<'_>) -> Result<Box<dyn GroupsAccumulator>> {
        let Some((args, data_type)) = over_keys(&args) else { return self.0.create_groups_accumulator(args) };
        Ok(Box::new(Adapted(self.0.create_groups_accumulator(args)?, OverKeys(data_type))))
    }

    fn is_descending(&self) -> Option<bool> {
        self.0.is_descending()
    }

    fn order_sensitivity(&self) -> AggregateOrderSensitivity {
        AggregateOrderSensitivity::Insensitive
    }

    fn reverse_expr(&self) -> ReversedUDAF {
        ReversedUDAF::Identical
    }

    fn value_from_stats(&self, args: &StatisticsArgs<'_>) -> Option<ScalarValue> {
        self.0.value_from_stats(args)
    }

    fn documentation(&self) -> Option<&Documentation> {
        self.0.documentation()
    }
}
