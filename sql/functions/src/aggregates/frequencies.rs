//! The aggregates `mode`, `quantile_disc`, `histogram` and `mad`, which all count the occurrences of each distinct value. Their
//! partial state is a list of the values and a list of their counts.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, FieldRef, TimeUnit};
use datafusion::common::{Result, plan_datafusion_err, plan_err};
use datafusion::logical_expr::function::{AccumulatorArgs, StateFieldsArgs};
use datafusion::logical_expr::utils::format_state_name;
use datafusion::logical_expr::{Accumulator, AggregateUDF, AggregateUDFImpl};
use flightcache_grouping::states::{Frequencies, Statistic, Summary, histogram_entries};

use super::{Description, described};
use crate::forms::{INTERVAL, TIMESTAMP};

pub(super) fn all() -> Vec<AggregateUDF> {
    let mode = Description::new(&["mode"], "value", "The most frequent value; of several, the least.");
    let quantile = Description::new(
        &["quantile_disc", "percentile_disc", "quantile"],
        "value, fraction",
        "The least value that the given fraction of the values do not exceed.",
    );
    let histogram = Description::new(&["histogram"], "value", "A map from each value, in order, to the number of its rows.");
    let mad = Description::new(&["mad"], "number or time", "The median of the distances from the median.");
    [mode, quantile, histogram, mad].map(|description| ByFrequency { description }.into()).into()
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct ByFrequency {
    description: Description,
}

impl AggregateUDFImpl for ByFrequency {
    described!();

    fn coerce_types(&self, types: &[DataType]) -> Result<Vec<DataType>> {
        let mut types = self.description.plain_types(types, 1 + usize::from(self.name() == "quantile_disc"))?;
        match self.name() {
            "mad" => types[0] = deviation_argument(&types[0])?,
            // The keys of a map cannot be of the type NULL.
            "histogram" if types[0].is_null() => types[0] = DataType::Int64,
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
        Ok(match self.name() {
            "histogram" => DataType::Map(histogram_entries(&types[0]).0, false),
            "mad" if types[0].is_temporal() => INTERVAL,
            _ => types[0].clone(),
        })
    }

    fn supports_within_group_clause(&self) -> bool {
        matches!(self.name(), "mode" | "quantile_disc")
    }

    fn state_fields(&self, args: StateFieldsArgs) -> Result<Vec<FieldRef>> {
        let list = |name, items| Arc::new(Field::new(format_state_name(args.name, name), DataType::new_list(items, true), true));
        Ok(vec![list("values", args.input_fields[0].data_type().clone()), list("counts", DataType::Int64)])
    }

    fn accumulator(&self, args: AccumulatorArgs) -> Result<Box<dyn Accumulator>> {
        let statistic = Statistic::of(self.name(), args.exprs, args.order_bys)
            .ok_or_else(|| plan_datafusion_err!("the fraction of {} must be a constant from 0 to 1", self.name()))?;
        Ok(Box::new(Frequencies::new(Summary::Statistic(statistic), &args)))
    }
}

/// Returns the type to which an argument of `mad` is cast, or an error if `mad` does not accept the given type.
fn deviation_argument(given: &DataType) -> Result<DataType> {
    use DataType as T;
    Ok(match given {
        T::Decimal32(digits, scale) | T::Decimal64(digits, scale) | T::Decimal128(digits, scale) => {
            T::Decimal128(*digits, *scale)
        }
        T::Float32 => T::Float32,
        T::Date32 | T::Date64 => TIMESTAMP,
        T::Timestamp(_, zone) => T::Timestamp(TimeUnit::Microsecond, zone.clone()),
        T::Time32(_) | T::Time64(_) => T::Time64(TimeUnit::Microsecond),
        _ if given.is_numeric() || given.is_null() => T::Float64,
        _ => return plan_err!("it takes numbers, dates, times or timestamps"),
    })
}
