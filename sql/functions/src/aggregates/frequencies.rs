//! The aggregates `mode`, `quantile_disc`, `histogram` and `mad`, which all count the occurrences of each distinct value. Their
//! partial state is a list of the values and a list of their counts.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use arrow::array::{
    Array as _, ArrayRef, AsArray as _, Int64Array, MapArray, StructArray, UInt64Array, make_comparator, new_empty_array,
};
use arrow::buffer::OffsetBuffer;
use arrow::compute::{SortOptions, take};
use arrow::datatypes::{DataType, Field, FieldRef, Fields, Int64Type};
use datafusion::common::utils::SingleRowListArrayBuilder;
use datafusion::common::{Result, ScalarValue, internal_err, plan_datafusion_err, plan_err};
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::format_state_name;
use datafusion::logical_expr::{Accumulator, AggregateUDF, AggregateUDFImpl};
use datafusion::physical_expr::expressions::Literal;
use flightcache_datafusion::scalars_to_array;
use flightcache_frontend::markers::{canonical, has_floats};

use super::{Description, described, deviation};
use crate::arguments::cast;
use crate::forms::INTERVAL;

/// Relative tolerance for rounding errors in the rank of a quantile. For example, `0.07 * 100` is slightly more than 7 in
/// floating point, but must select the 7th row.
const RANK_TOLERANCE: f64 = 1e-15;

pub(super) fn all() -> Vec<AggregateUDF> {
    let mode = Description::new(&["mode"], "value", "The most frequent value; of several, the least.");
    let quantile = Description::new(
        &["quantile_disc", "percentile_disc", "quantile"],
        "value, fraction",
        "The least value that the given fraction of the values do not exceed.",
    );
    let histogram = Description::new(&["histogram"], "value", "A map from each value, in order, to the number of its rows.");
    let mad = Description::new(&["mad"], "number or time", "The median of the distances from the median.");
    [(mode, Statistic::Mode), (quantile, Statistic::Quantile), (histogram, Statistic::Histogram), (mad, Statistic::Mad)]
        .map(|(description, statistic)| ByFrequency { description, statistic }.into())
        .into()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Statistic {
    Mode,
    Quantile,
    Histogram,
    Mad,
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct ByFrequency {
    description: Description,
    statistic: Statistic,
}

impl AggregateUDFImpl for ByFrequency {
    described!();

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        let mut types = self.description.plain_types(types, 1 + usize::from(self.statistic == Statistic::Quantile))?;
        match self.statistic {
            Statistic::Mad => types[0] = deviation::argument_type(&types[0])?,
            // The keys of a map cannot be of the type NULL.
            Statistic::Histogram if types[0].is_null() => types[0] = DataType::Int64,
            _ => {}
        }
        match types.get_mut(1) {
            Some(fraction) if fraction.is_numeric() || fraction.is_null() => *fraction = DataType::Float64,
            Some(_) => return plan_err!("it takes one fraction, such as 0.5"),
            None => {}
        }
        Ok(types)
    }

    fn return_type(&self, types: &[DataType]) -> Result<DataType> {
        Ok(match self.statistic {
            Statistic::Histogram => DataType::Map(entries(&types[0]).0, false),
            Statistic::Mad if types[0].is_temporal() => INTERVAL,
            _ => types[0].clone(),
        })
    }

    fn supports_within_group_clause(&self) -> bool {
        matches!(self.statistic, Statistic::Mode | Statistic::Quantile)
    }

    fn state_fields(&self, args: StateFieldsArgs) -> Result<Vec<FieldRef>> {
        let list = |name, items| Arc::new(Field::new(format_state_name(args.name, name), DataType::new_list(items, true), true));
        Ok(vec![list("values", args.input_fields[0].data_type().clone()), list("counts", DataType::Int64)])
    }

    fn accumulator(&self, args: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        let fraction = args.exprs.get(1).map(|fraction| match fraction.downcast_ref::<Literal>().map(Literal::value) {
            Some(ScalarValue::Float64(Some(fraction @ 0.0..=1.0))) => Ok(*fraction),
            _ => Err(plan_datafusion_err!("the fraction of {} must be a constant from 0 to 1", self.name())),
        });
        Ok(Box::new(Frequencies {
            counts: HashMap::new(),
            heap_bytes: 0,
            statistic: self.statistic,
            value_type: args.expr_fields[0].data_type().clone(),
            null: args.return_type().try_into()?,
            fraction: fraction.transpose()?,
            is_descending: self.supports_within_group_clause()
                && args.order_bys.first().is_some_and(|order| order.options.descending),
            is_distinct: args.is_distinct,
        }))
    }
}

/// Returns the `entries` field of the map that `histogram` returns, and the key and value fields inside it.
fn entries(key: &DataType) -> (FieldRef, Fields) {
    let fields = Fields::from(vec![Field::new("key", key.clone(), false), Field::new("value", DataType::UInt64, true)]);
    (Arc::new(Field::new_struct("entries", fields.clone(), false)), fields)
}

fn histogram(values: ArrayRef, counts: &ArrayRef) -> Result<ScalarValue> {
    let (field, fields) = entries(values.data_type());
    let offsets = OffsetBuffer::from_lengths([values.len()]);
    let entries = StructArray::try_new(fields, vec![values, cast(counts, &DataType::UInt64)?], None)?;
    Ok(ScalarValue::Map(Arc::new(MapArray::try_new(field, offsets, entries, None, false)?)))
}

#[derive(Debug)]
struct Frequencies {
    counts: HashMap<ScalarValue, i64>,
    /// Bytes that the keys of `counts` have allocated outside the hash table.
    heap_bytes: usize,
    statistic: Statistic,
    value_type: DataType,
    /// A NULL of the result type, which is returned if there are no input values.
    null: ScalarValue,
    /// The requested quantile, from 0 to 1. `None` if the aggregate is not a quantile.
    fraction: Option<f64>,
    is_descending: bool,
    is_distinct: bool,
}

impl Frequencies {
    /// Adds `times(row)` to the count of each row's value, skipping NULLs. A negative number retracts occurrences of the value.
    fn add(&mut self, values: &ArrayRef, times: impl Fn(usize) -> i64) -> Result<()> {
        // Count all NaNs as the same value, and likewise 0.0 and -0.0.
        let values = if has_floats(values.data_type()) { canonical(Arc::clone(values)) } else { Arc::clone(values) };
        for row in 0..values.len() {
            let value = ScalarValue::try_from_array(&values, row)?;
            if value.is_null() {
                continue;
            }
            // Compact the value, because a nested value would otherwise keep its whole batch in memory.
            match self.counts.entry(value.compacted()) {
                Entry::Vacant(entry) => {
                    self.heap_bytes += entry.key().size() - size_of::<ScalarValue>();
                    entry.insert(times(row));
                }
                Entry::Occupied(mut entry) => {
                    *entry.get_mut() += times(row);
                    if *entry.get() == 0 {
                        self.heap_bytes -= entry.remove_entry().0.size() - size_of::<ScalarValue>();
                    }
                }
            }
        }
        Ok(())
    }

    fn arrays(&self) -> Result<(ArrayRef, Int64Array)> {
        let values = if self.counts.is_empty() {
            new_empty_array(&self.value_type)
        } else {
            scalars_to_array(self.counts.keys().cloned())?
        };
        Ok((values, self.counts.values().map(|count| if self.is_distinct { 1 } else { *count }).collect()))
    }
}

impl Accumulator for Frequencies {
    fn update_batch(&mut self, columns: &[ArrayRef]) -> Result<()> {
        self.add(&columns[0], |_| 1)
    }

    fn retract_batch(&mut self, columns: &[ArrayRef]) -> Result<()> {
        self.add(&columns[0], |_| -1)
    }

    fn supports_retract_batch(&self) -> bool {
        true
    }

    fn merge_batch(&mut self, states: &[ArrayRef]) -> Result<()> {
        let [values, counts] = states else { return internal_err!("a state of frequencies has two lists") };
        for state in values.as_list::<i32>().iter().zip(counts.as_list::<i32>().iter()) {
            if let (Some(values), Some(counts)) = state {
                let counts = counts.as_primitive::<Int64Type>();
                self.add(&values, |row| counts.value(row))?;
            }
        }
        Ok(())
    }

    fn state(&mut self) -> Result<Vec<ScalarValue>> {
        let (values, counts) = self.arrays()?;
        Ok([values, Arc::new(counts)].map(|items| SingleRowListArrayBuilder::new(items).build_list_scalar()).into())
    }

    fn evaluate(&mut self) -> Result<ScalarValue> {
        let (values, counts) = self.arrays()?;
        // Arrow's sort kernel does not support structs, but its comparator does.
        let keys = canonical(Arc::clone(&values));
        let compare = make_comparator(&keys, &keys, SortOptions { descending: self.is_descending, nulls_first: false })?;
        let mut order: Vec<usize> = (0..values.len()).collect();
        order.sort_unstable_by(|a, b| compare(*a, *b));
        if matches!(self.statistic, Statistic::Histogram | Statistic::Mad) && !order.is_empty() {
            let order = UInt64Array::from_iter_values(order.into_iter().map(|row| row as u64));
            let values = take(&values, &order, None)?;
            let counts = take(&counts, &order, None)?;
            return if self.statistic == Statistic::Mad {
                deviation::median_deviation(&values, counts.as_primitive::<Int64Type>().values())
            } else {
                histogram(values, &counts)
            };
        }
        let mut rows = order.into_iter();
        let chosen = if let Some(fraction) = self.fraction {
            let mut rank = (counts.values().iter().sum::<i64>() as f64 * fraction * (1.0 - RANK_TOLERANCE)).ceil() as i64;
            rows.find(|row| {
                rank -= counts.value(*row);
                rank <= 0
            })
        } else {
            rows.min_by_key(|row| Reverse(counts.value(*row)))
        };
        chosen.map_or_else(|| Ok(self.null.clone()), |row| ScalarValue::try_from_array(&values, row))
    }

    fn size(&self) -> usize {
        // The hash table has a control byte for each slot, and keeps an eighth of its slots empty.
        let slots = self.counts.capacity().div_ceil(7) * 8;
        size_of::<Self>() + slots * (size_of::<(ScalarValue, i64)>() + 1) + self.heap_bytes
    }
}
