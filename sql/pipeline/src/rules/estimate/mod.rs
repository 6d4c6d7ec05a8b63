//! Cardinality estimates for logical plans: how many rows an operator returns, and which values its columns have.
//!
//! Estimates start from the tables' statistics, and assume uniform values and independent columns. They choose between plans, and
//! never change a result.

mod filters;
mod joins;
#[cfg(test)]
mod tests;
mod values;

use std::collections::BTreeMap;
use std::sync::Arc;

use datafusion::common::{DFSchema, DFSchemaRef, Statistics};
use datafusion::datasource::source_as_provider;
use datafusion::logical_expr::utils::grouping_set_to_exprlist;
use datafusion::logical_expr::{Aggregate, Distinct, Expr, FetchType, LogicalPlan, TableScan};

pub(super) use self::joins::{JoinClause, UNIQUE, composite_domain, key_domains};
pub(super) use self::values::Values;

/// Row count assumed for a table without statistics. It is large, so that a table known to be small becomes the build side.
const UNKNOWN_ROWS: f64 = 1e6;
/// Upper limit on estimated row counts, which keeps their products finite.
pub(super) const MAX_ROWS: f64 = 1e30;
/// Number of rows that `unnest` is assumed to produce for each input row.
const UNNESTED_ROWS: f64 = 10.0;
/// Assumed ratio of the rows of all grouping sets to the rows of the finest set.
const GROUPING_SETS_FACTOR: f64 = 2.0;

/// The estimated output of a plan.
#[derive(Clone, Debug)]
pub(crate) struct Estimate {
    /// Estimated number of rows, which is at least 1.
    pub(crate) rows: f64,
    /// Whether every table that the plan reads has a row count in its statistics.
    pub(crate) is_known: bool,
    /// Total number of input rows of the plan's joins and aggregates.
    pub(super) work: f64,
    schema: DFSchemaRef,
    /// The estimated values of each field of the schema.
    columns: Vec<Values>,
}

/// Estimates a plan's output, in time linear in its size.
pub(crate) fn estimate(plan: &LogicalPlan) -> Estimate {
    Estimate::of_node(plan, plan.inputs().into_iter().map(estimate).collect())
}

impl Estimate {
    /// Estimates one operator, given the estimates of its inputs.
    pub(super) fn of_node(plan: &LogicalPlan, mut inputs: Vec<Self>) -> Self {
        let schema = plan.schema();
        match (plan, &inputs[..]) {
            (LogicalPlan::TableScan(scan), _) => return Self::of_scan(scan),
            (LogicalPlan::Values(values), _) => return Self::of_rows(schema, values.values.len() as f64),
            (LogicalPlan::EmptyRelation(_), _) => return Self::of_rows(schema, 1.0),
            (LogicalPlan::Join(join), [left, right]) => return left.join(right, &JoinClause::of(join)).with_schema(schema),
            (LogicalPlan::Union(_), [_, ..]) => return Self::of_union(schema, &inputs),
            _ => {}
        }
        let Some(mut input) = inputs.pop().filter(|_| inputs.is_empty()) else { return Self::unknown(schema) };
        match plan {
            LogicalPlan::Filter(filter) => input.filter(&filter.predicate),
            LogicalPlan::Projection(projection) => input.columns = projection.expr.iter().map(|e| input.values(e)).collect(),
            LogicalPlan::Aggregate(aggregate) => input.aggregate(aggregate),
            LogicalPlan::Distinct(Distinct::All(_)) => input.limit(input.combinations(&input.columns)),
            LogicalPlan::Sort(sort) => input.limit(sort.fetch.map_or(MAX_ROWS, |rows| rows as f64)),
            LogicalPlan::Limit(limit) => {
                if let Ok(FetchType::Literal(Some(rows))) = limit.get_fetch_type() {
                    input.limit(rows as f64);
                }
            }
            LogicalPlan::Unnest(_) => {
                input.rows = (input.rows * UNNESTED_ROWS).min(MAX_ROWS);
                input.columns.clear();
            }
            // The output of these nodes begins with their input's columns, so the column estimates remain valid.
            LogicalPlan::SubqueryAlias(_) | LogicalPlan::Subquery(_) | LogicalPlan::Window(_) | LogicalPlan::Repartition(_) => {}
            LogicalPlan::Extension(_) if *schema == input.schema => {}
            _ => input.columns.clear(),
        }
        input.with_schema(schema)
    }

    /// Estimates the number of distinct values of an expression over the output's columns.
    pub(crate) fn distinct(&self, expr: &Expr) -> f64 {
        self.values(expr).distinct.clamp(1.0, self.rows)
    }

    /// Estimates the number of groups that grouping by `exprs` produces.
    pub(crate) fn groups(&self, exprs: &[Expr]) -> f64 {
        match exprs {
            [expr] => self.distinct(expr),
            _ => self.combinations(&exprs.iter().map(|expr| self.values(expr)).collect::<Vec<_>>()),
        }
    }

    /// Returns the estimated size of all rows in Arrow format.
    pub(crate) fn bytes(&self) -> f64 {
        self.rows * self.row_bytes()
    }

    pub(super) fn row_bytes(&self) -> f64 {
        self.columns.iter().map(|column| column.bytes).sum()
    }

    /// Estimates the cross product of several plans, so that expressions spanning more than one plan can be estimated.
    pub(super) fn side_by_side<'a>(parts: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut all = Self::of_rows(&Arc::new(DFSchema::empty()), 1.0);
        let mut fields = Vec::new();
        for part in parts {
            let first_source = all.columns.iter().map(|column| column.source + 1).max().unwrap_or(0);
            all.columns.extend(part.columns.iter().map(|column| Values { source: first_source + column.source, ..*column }));
            fields.extend(part.schema.iter().map(|(table, field)| (table.cloned(), Arc::clone(field))));
            all.rows = (all.rows * part.rows).min(MAX_ROWS);
            all.work += part.work;
            all.is_known &= part.is_known;
        }
        // If column names conflict, the schema stays empty, and expressions get default estimates.
        if let Ok(schema) = DFSchema::new_with_metadata(fields, std::collections::HashMap::new()) {
            all.schema = Arc::new(schema);
        }
        all
    }

    fn unknown(schema: &DFSchemaRef) -> Self {
        Self { is_known: false, ..Self::of_rows(schema, UNKNOWN_ROWS) }
    }

    fn of_rows(schema: &DFSchemaRef, rows: f64) -> Self {
        let without_columns =
            Self { rows: rows.max(1.0), is_known: true, work: 0.0, schema: Arc::clone(schema), columns: Vec::new() };
        without_columns.with_schema(schema)
    }

    /// Estimates a scan without its filters. Cached tables report filter pushdown as inexact, so a `Filter` above the scan
    /// repeats them.
    fn of_scan(scan: &TableScan) -> Self {
        let schema = &scan.projected_schema;
        let Some(table) = table_statistics(scan) else { return Self::unknown(schema) };
        let mut output = Self::of_rows(schema, table.num_rows.get_value().map_or(0.0, |&rows| rows as f64));
        for (at, field) in schema.fields().iter().enumerate() {
            let in_table = scan.projection.as_ref().map_or(at, |columns| columns[at]);
            if let Some(column) = table.column_statistics.get(in_table) {
                output.columns[at] = Values::of_statistics(column, field.data_type(), output.rows);
            }
        }
        output.limit(scan.fetch.map_or(MAX_ROWS, |rows| rows as f64));
        output
    }

    fn of_union(schema: &DFSchemaRef, inputs: &[Self]) -> Self {
        let mut output = Self::of_rows(schema, inputs.iter().map(|input| input.rows).sum());
        output.is_known = inputs.iter().all(|input| input.is_known);
        output.work = inputs.iter().map(|input| input.work).sum();
        for (at, column) in output.columns.iter_mut().enumerate() {
            let of_inputs = inputs.iter().filter_map(|input| input.columns.get(at).copied());
            *column = Values { source: 0, source_rows: output.rows, ..of_inputs.reduce(Values::union).unwrap_or(*column) };
        }
        output
    }

    fn aggregate(&mut self, aggregate: &Aggregate) {
        let keys: Vec<Expr> = grouping_set_to_exprlist(&aggregate.group_expr).unwrap_or_default().into_iter().cloned().collect();
        let has_sets = matches!(aggregate.group_expr[..], [Expr::GroupingSet(_)]);
        let rows = self.groups(&keys) * if has_sets { GROUPING_SETS_FACTOR } else { 1.0 };
        self.columns = keys.iter().map(|key| Values { source: 0, source_rows: rows, ..self.values(key) }).collect();
        self.work += self.rows;
        self.rows = rows;
    }

    /// Estimates the number of distinct combinations of `columns`. Columns from the same table are capped at that table's row
    /// count.
    fn combinations(&self, columns: &[Values]) -> f64 {
        let mut by_source = BTreeMap::new();
        for column in columns {
            let product = by_source.entry(column.source).or_insert(1.0);
            *product = (*product * column.distinct).min(column.source_rows.max(*product));
        }
        let possible = by_source.values().product::<f64>().min(MAX_ROWS);
        let drawn = possible * -(-self.rows / possible).exp_m1();
        columns.iter().map(|column| column.distinct).fold(drawn, f64::max).clamp(1.0, self.rows)
    }

    fn limit(&mut self, rows: f64) {
        if rows < self.rows {
            self.sample(rows / self.rows);
        }
    }

    /// Scales the estimate as if a random fraction of the rows were kept.
    fn sample(&mut self, fraction: f64) {
        for column in &mut self.columns {
            column.sample(self.rows, fraction);
        }
        self.rows = (self.rows * fraction).max(1.0);
    }

    /// Replaces the schema, matching columns by position. Additional columns get default estimates.
    fn with_schema(mut self, schema: &DFSchemaRef) -> Self {
        self.columns.truncate(schema.fields().len());
        let added = schema.fields().iter().skip(self.columns.len());
        self.columns.extend(added.map(|field| Values::of_type(field.data_type(), self.rows)));
        for column in &mut self.columns {
            column.distinct = column.distinct.clamp(1.0, self.rows);
        }
        self.schema = Arc::clone(schema);
        self
    }
}

/// Returns the statistics of a scan's table if they include a row count.
pub(super) fn table_statistics(scan: &TableScan) -> Option<Statistics> {
    source_as_provider(&scan.source).ok()?.statistics().filter(|table| table.num_rows.get_value().is_some())
}
