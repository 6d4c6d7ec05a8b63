//! `SUMMARIZE`: a row of statistics for each column, with the columns that `DuckDB` gives.
//!
//! 1. One aggregate computes all statistics in one pass. It groups by a constant: `DataFusion` tracks each result of an aggregate without groups,
//!    which makes planning quadratic in the number of columns.
//! 2. Its row becomes a list for each statistic.
//! 3. An aggregate without groups passes that row on, or gives NULLs if the input was empty.
//! 4. The lists are unnested, beside those of the columns' names and types.

use arrow::compute::can_cast_types;
use arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::{Column, Result, ScalarValue, UnnestOptions, plan_err};
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder, cast, lit, try_cast, when};

use super::{Planning, column};

const DESCRIPTIONS: [&str; 2] = ["column_name", "column_type"];
const STATISTICS: [&str; 10] = ["min", "max", "approx_unique", "avg", "std", "q25", "q50", "q75", "count", "null_percentage"];
const MICROSECONDS_A_DAY: f64 = 86_400e6;

/// Collects the aggregate calls of a `SUMMARIZE`, so that a single plan node computes them all.
struct Summary<'a, 'b> {
    planning: &'a Planning<'b>,
    calls: Vec<Expr>,
}

impl Planning<'_> {
    pub(super) fn summarize(&self, input: LogicalPlan) -> Result<LogicalPlan> {
        if input.schema().fields().is_empty() {
            return plan_err!("SUMMARIZE needs at least one column");
        }
        let mut summary = Summary { planning: self, calls: Vec::new() };
        let rows = summary.call("count", vec![lit(1_i64)])?;
        let mut lists = STATISTICS.map(|_| Vec::new());
        let mut names = Vec::new();
        let mut types = Vec::new();
        for (of, field) in input.schema().columns().into_iter().zip(input.schema().fields()) {
            names.push(lit(of.name()));
            types.push(self.type_name(field.data_type())?);
            for (list, statistic) in lists.iter_mut().zip(summary.statistics(of, field.data_type(), &rows)?) {
                list.push(statistic);
            }
        }
        let list = |(items, name): (Vec<Expr>, &str)| Ok(self.scalar("make_array", items)?.alias(name));
        let statistics = lists.into_iter().zip(STATISTICS).map(list).collect::<Result<Vec<_>>>()?;
        let only_row = STATISTICS.iter().map(|&name| Ok(self.aggregate("first_value", vec![column(name)])?.alias(name)));
        let all_lists = [names, types].into_iter().zip(DESCRIPTIONS).map(list).chain(STATISTICS.map(|name| Ok(column(name))));
        let all_names = DESCRIPTIONS.into_iter().chain(STATISTICS);
        let outputs = all_names.clone().map(|name| match name {
            "count" | "approx_unique" => Ok(when(column("count").is_null(), lit(0_i64)).otherwise(column(name))?.alias(name)),
            _ => Ok(column(name)),
        });
        LogicalPlanBuilder::from(input)
            .aggregate([lit(true).alias("all")], summary.calls)?
            .project(statistics)?
            .aggregate(Vec::<Expr>::new(), only_row.collect::<Result<Vec<_>>>()?)?
            .project(all_lists.collect::<Result<Vec<_>>>()?)?
            .unnest_columns_with_options(all_names.map(Column::new_unqualified).collect(), UnnestOptions::new())?
            .project(outputs.collect::<Result<Vec<_>>>()?)?
            .build()
    }

    /// Returns an expression for the SQL name of a type. Falls back to Arrow's name if the session has no `typeof` function.
    fn type_name(&self, data_type: &DataType) -> Result<Expr> {
        let name = self.scalar("typeof", vec![lit(ScalarValue::try_new_null(data_type)?)]);
        Ok(cast(name.unwrap_or_else(|_| lit(data_type.to_string())), DataType::Utf8))
    }
}

impl Summary<'_, '_> {
    /// Adds an aggregate call, and returns the column that will hold its result.
    fn call(&mut self, function: &str, args: Vec<Expr>) -> Result<Expr> {
        let name = format!("statistic{}", self.calls.len());
        self.calls.push(self.planning.aggregate(function, args)?.alias(&name));
        Ok(column(&name))
    }

    /// Returns the statistics of the column `of`, in the order of [`STATISTICS`]. Those that do not apply to its type are NULL.
    fn statistics(&mut self, of: Column, data_type: &DataType, rows: &Expr) -> Result<[Expr; 10]> {
        let (value, data_type) = match data_type {
            DataType::Dictionary(_, values) => (cast(Expr::Column(of), (**values).clone()), &**values),
            other => (Expr::Column(of), other),
        };
        let [min, max] = self.extremes(&value, data_type)?;
        let distinct = self.distinct(&value, data_type)?;
        let [avg, std, q25, q50, q75] = self.distribution(&value, data_type)?;
        let double = |count: &Expr| cast(count.clone(), DataType::Float64);
        let nulls = double(rows) - double(&self.call("count", vec![value])?);
        let percentage = nulls * lit(100.0) / double(rows);
        Ok([min, max, distinct, avg, std, q25, q50, q75, rows.clone(), cast(percentage, DataType::Decimal128(9, 2))])
    }

    fn extremes(&mut self, value: &Expr, data_type: &DataType) -> Result<[Expr; 2]> {
        if data_type.is_null() || data_type.is_nested() || !can_cast_types(data_type, &DataType::Utf8) {
            return Ok([no_text(), no_text()]);
        }
        let min = self.call("min", vec![value.clone()])?;
        let max = self.call("max", vec![value.clone()])?;
        Ok([self.text(min, data_type)?, self.text(max, data_type)?])
    }

    fn distinct(&mut self, value: &Expr, data_type: &DataType) -> Result<Expr> {
        let counted = match data_type {
            DataType::Null => return Ok(lit(0_i64)),
            DataType::FixedSizeBinary(_) => cast(value.clone(), DataType::Binary),
            _ if !data_type.is_floating() && !data_type.is_nested() => value.clone(),
            _ if can_cast_types(data_type, &DataType::Utf8) => try_cast(value.clone(), DataType::Utf8),
            _ => return Ok(lit(ScalarValue::Int64(None))),
        };
        Ok(cast(self.call("approx_distinct", vec![counted])?, DataType::Int64))
    }

    /// Returns expressions for the mean, the standard deviation and the three quartiles of `value`.
    fn distribution(&mut self, value: &Expr, data_type: &DataType) -> Result<[Expr; 5]> {
        // `ticks` is the integer type in which a date or a time is stored.
        let ticks = match data_type {
            DataType::Date32 | DataType::Time32(_) => Some(DataType::Int32),
            DataType::Date64 | DataType::Time64(_) | DataType::Timestamp(..) => Some(DataType::Int64),
            _ if data_type.is_numeric() => None,
            _ => return Ok(std::array::from_fn(|_| no_text())),
        };
        let number = cast(ticks.iter().fold(value.clone(), |value, ticks| cast(value, ticks.clone())), DataType::Float64);
        let mean = self.call("avg", vec![number.clone()])?;
        let (mean, deviation) = match (data_type, &ticks) {
            (DataType::Date32, _) => {
                let timestamp = DataType::Timestamp(TimeUnit::Microsecond, None);
                (self.in_type(mean * lit(MICROSECONDS_A_DAY), Some(&DataType::Int64), &timestamp)?, no_text())
            }
            (_, Some(ticks)) => (self.in_type(mean, Some(ticks), data_type)?, no_text()),
            (_, None) => (cast(mean, DataType::Utf8), cast(self.call("stddev", vec![number.clone()])?, DataType::Utf8)),
        };
        // The sketch of quantiles cannot hold NaN or infinity.
        let finite = if data_type.is_floating() {
            when(self.planning.scalar("abs", vec![number.clone()])?.lt(lit(f64::INFINITY)), number).end()?
        } else {
            number
        };
        let mut quantile = |fraction: f64| {
            let quantile = self.call("approx_percentile_cont", vec![finite.clone(), lit(fraction)])?;
            self.in_type(quantile, ticks.as_ref(), data_type)
        };
        Ok([mean, deviation, quantile(0.25)?, quantile(0.5)?, quantile(0.75)?])
    }

    /// Rounds the double `number` to the nearest value of `data_type`, and formats that value as text. For a temporal type,
    /// `ticks` is the underlying integer type.
    fn in_type(&self, mut number: Expr, ticks: Option<&DataType>, data_type: &DataType) -> Result<Expr> {
        if ticks.is_some() || data_type.is_integer() {
            number = self.planning.scalar("round", vec![number])?;
        }
        self.text(ticks.into_iter().chain([data_type]).cloned().fold(number, try_cast), data_type)
    }

    fn text(&self, value: Expr, data_type: &DataType) -> Result<Expr> {
        let text = try_cast(value, DataType::Utf8);
        if matches!(data_type, DataType::Timestamp(..)) {
            self.planning.scalar("replace", vec![text, lit("T"), lit(" ")])
        } else {
            Ok(text)
        }
    }
}

fn no_text() -> Expr {
    lit(ScalarValue::Utf8(None))
}
