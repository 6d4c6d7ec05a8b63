//! `TABLESAMPLE` and `USING SAMPLE`. Sampling calls `random()` for each row, so a sampled result is never reused from the cache.

use datafusion::common::{Result, plan_err};
use datafusion::logical_expr::{LogicalPlan, LogicalPlanBuilder, lit};
use datafusion::sql::sqlparser::ast::{
    Expr, TableFactor, TableSample, TableSampleKind, TableSampleModifier, TableSampleQuantity, TableSampleUnit, TableWithJoins,
    Value,
};

use super::{Planning, column, columns_of};
use crate::tokens::SAMPLE_ALIAS;
use crate::{refuse, refuse_any};

const DRAW: &str = "flightcache.draw";

#[derive(Clone, Copy, Debug)]
pub(crate) enum SampleSize {
    /// Each row is taken with this probability.
    Fraction(f64),
    /// Exactly this many rows are taken, or all rows if the input has fewer.
    Rows(u32),
}

impl SampleSize {
    pub(crate) fn new(sample: &TableSampleKind) -> Result<Self> {
        let (TableSampleKind::BeforeTableAlias(sample) | TableSampleKind::AfterTableAlias(sample)) = sample;
        // The sampling method is ignored. We always sample individual rows, which block-based methods only approximate.
        let TableSample { modifier, name: _, quantity, seed, bucket, offset } = &**sample;
        refuse_any([
            (seed.is_some(), "a sample with a seed (REPEATABLE)"),
            (bucket.is_some(), "a sample by BUCKET"),
            (offset.is_some(), "OFFSET right after a sample"),
            (*modifier == TableSampleModifier::Sample, "SAMPLE (write TABLESAMPLE or USING SAMPLE)"),
        ])?;
        // The rewrite in `tokens/` has added `ROWS` or `PERCENT` to each sample size.
        let Some(TableSampleQuantity { parenthesized: _, value: Expr::Value(value), unit: Some(unit) }) = quantity else {
            return refuse("a sample whose size is not a number of rows or a percentage");
        };
        let digits = if let Value::Number(digits, _) = &value.value { digits.as_str() } else { "" };
        match (unit, digits.parse::<u32>(), digits.parse::<f64>()) {
            (TableSampleUnit::Rows, Ok(rows), _) => Ok(Self::Rows(rows)),
            (TableSampleUnit::Percent, _, Ok(percent @ 0.0..=100.0)) => Ok(Self::Fraction(percent / 100.0)),
            _ => plan_err!("a sample takes 0 to 100 PERCENT or 0 to {} ROWS, not {value} {unit}", u32::MAX),
        }
    }
}

/// Returns a query's `USING SAMPLE` clause, which the rewrite in `tokens/` has encoded as the last item of `FROM`.
pub(crate) fn sample_of_from(from: &[TableWithJoins]) -> Option<&TableSampleKind> {
    from.iter().find_map(|item| match &item.relation {
        TableFactor::Derived { alias: Some(alias), sample, .. } if alias.name.value == SAMPLE_ALIAS => sample.as_ref(),
        _ => None,
    })
}

impl Planning<'_> {
    pub(super) fn sample(&self, input: LogicalPlan, size: SampleSize) -> Result<LogicalPlan> {
        let columns = columns_of(&input);
        // The random number is projected as a column, since a filter without columns would be pushed below aggregates and joins.
        let draw = self.scalar("random", Vec::new())?.alias(DRAW);
        let drawn = LogicalPlanBuilder::from(input).project(columns.iter().cloned().chain([draw]))?;
        let sampled = match size {
            SampleSize::Fraction(fraction) => drawn.filter(column(DRAW).lt(lit(fraction)))?,
            SampleSize::Rows(rows) => drawn.sort([column(DRAW).sort(true, false)])?.limit(0, Some(rows as usize))?,
        };
        sampled.project(columns)?.build()
    }
}
