//! Counts the occurrences of each value of a single group. Unlike the tables for many groups, this accumulator takes any type, and
//! can retract the rows that leave a window's frame. Its state is a list of the values and a list of their counts.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, Int64Array, new_empty_array};
use arrow::buffer::OffsetBuffer;
use arrow::datatypes::{DataType, Int64Type};
use datafusion::common::utils::SingleRowListArrayBuilder;
use datafusion::common::{Result, ScalarValue, internal_err};
use datafusion::logical_expr::Accumulator;
use datafusion::logical_expr::function::AccumulatorArgs;
use datafusion::physical_expr::aggregate::AggregateFunctionExpr;
use flightcache_frontend::markers::{canonical, has_floats};

use super::Statistic;
use crate::arrays::scalars_to_array;

/// The result that [`Frequencies`] computes.
#[derive(Debug)]
pub enum Summary {
    Statistic(Statistic),
    /// An aggregate of the distinct values, which is recomputed for each result.
    Aggregate(Box<AggregateFunctionExpr>),
}

#[derive(Debug)]
pub struct Frequencies {
    counts: HashMap<ScalarValue, i64>,
    /// Bytes that the keys of `counts` have allocated outside the hash table.
    heap_bytes: usize,
    summary: Summary,
    value_type: DataType,
    is_distinct: bool,
}

impl Frequencies {
    pub fn new(summary: Summary, args: &AccumulatorArgs<'_>) -> Self {
        let value_type = args.expr_fields[0].data_type().clone();
        Self { counts: HashMap::new(), heap_bytes: 0, summary, value_type, is_distinct: args.is_distinct }
    }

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
        match &self.summary {
            Summary::Statistic(statistic) => {
                let offsets = OffsetBuffer::from_lengths([values.len()]);
                ScalarValue::try_from_array(&statistic.results(&offsets, &values, counts.values())?, 0)
            }
            Summary::Aggregate(aggregate) => {
                let mut whole = aggregate.create_accumulator()?;
                whole.update_batch(&[values])?;
                whole.evaluate()
            }
        }
    }

    fn size(&self) -> usize {
        // The hash table has a control byte for each slot, and keeps an eighth of its slots empty.
        let slots = self.counts.capacity().div_ceil(7) * 8;
        size_of::<Self>() + slots * (size_of::<(ScalarValue, i64)>() + 1) + self.heap_bytes
    }
}
