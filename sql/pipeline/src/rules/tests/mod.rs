//! Tests of the rules on in-memory tables, with statistics that each test specifies.

mod random_joins;
mod repeated;
mod shapes;

use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::stats::Precision;
use datafusion::common::{ColumnStatistics, Result, ScalarValue, Statistics};
use datafusion::datasource::MemTable;
use datafusion::logical_expr::{Expr, LogicalPlan, TableType};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::prelude::{SessionConfig, SessionContext};
use flightcache_macros::async_impl;

/// A table whose statistics have nothing to do with its rows.
#[derive(Debug)]
struct StatedTable {
    rows: MemTable,
    statistics: Statistics,
}

#[async_impl]
impl TableProvider for StatedTable {
    fn schema(&self) -> SchemaRef {
        self.rows.schema()
    }

    fn table_type(&self) -> TableType {
        TableType::Base
    }

    fn statistics(&self) -> Option<Statistics> {
        Some(self.statistics.clone())
    }

    async fn scan(
        &self,
        state: &dyn Session,
        projection: Option<&Vec<usize>>,
        filters: &[Expr],
        limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        self.rows.scan(state, projection, filters, limit).await
    }
}

/// Builds statistics for columns whose values are the integers from 1 to their distinct count.
fn statistics(rows: usize, distinct: impl IntoIterator<Item = usize>) -> Statistics {
    let column = |distinct: usize| ColumnStatistics {
        min_value: Precision::Inexact(ScalarValue::from(1_i64)),
        max_value: Precision::Inexact(ScalarValue::from(distinct as i64)),
        distinct_count: Precision::Inexact(distinct),
        ..ColumnStatistics::new_unknown()
    };
    let column_statistics = distinct.into_iter().map(column).collect();
    Statistics { num_rows: Precision::Inexact(rows), total_byte_size: Precision::Absent, column_statistics }
}

fn integers<'a>(names: impl IntoIterator<Item = &'a str>) -> SchemaRef {
    Arc::new(Schema::new(names.into_iter().map(|name| Field::new(name, DataType::Int64, true)).collect::<Vec<_>>()))
}

fn with_rules(partitions: usize, is_cluster: bool) -> SessionContext {
    let config = SessionConfig::new().with_target_partitions(partitions);
    // This is how a large cluster plans a statement that has run out of memory.
    let stages = flightcache_datafusion::spread::InStages { nodes: 8, spare_bytes: 0 };
    let config = if is_cluster { config.with_option_extension(stages) } else { config };
    crate::session(crate::Profile::Server { spills: false }, config, Arc::default()).unwrap().into()
}

/// Creates a session with the tables of an example shop, which have statistics but no rows.
pub(super) fn shop(partitions: usize, is_cluster: bool) -> SessionContext {
    let context = with_rules(partitions, is_cluster);
    let add = |name: &str, rows: usize, columns: &[(&str, usize)]| {
        let table = StatedTable {
            rows: MemTable::try_new(integers(columns.iter().map(|(name, _)| *name)), vec![Vec::new(); partitions]).unwrap(),
            statistics: statistics(rows, columns.iter().map(|(_, distinct)| *distinct)),
        };
        context.register_table(name, Arc::new(table)).unwrap();
    };
    add(
        "sales",
        8_000_000,
        &[("s_order", 2_000_000), ("s_item", 100_000), ("s_shop", 1_000), ("s_day", 1_800), ("s_amount", 50)],
    );
    add("orders", 2_000_000, &[("o_id", 2_000_000), ("o_customer", 200_000), ("o_state", 4)]);
    add("customers", 200_000, &[("c_id", 200_000), ("c_country", 20)]);
    add("items", 100_000, &[("i_id", 100_000), ("i_brand", 1_000)]);
    add("shops", 1_000, &[("h_id", 1_000), ("h_country", 20)]);
    add("stock", 500_000, &[("k_item", 100_000), ("k_shop", 1_000)]);
    add("days", 72_000, &[("d_id", 72_000), ("d_year", 200), ("d_month", 12)]);
    context
}

pub(super) async fn optimised(context: &SessionContext, sql: &str) -> LogicalPlan {
    let state = context.state();
    let plan = state.create_logical_plan(sql).await.unwrap();
    let plan = state.analyzer().execute_and_check(plan, state.config_options(), |_, _| {}).unwrap();
    super::optimize(plan, &state).await.unwrap_or_else(|error| panic!("{sql}: {error}"))
}

async fn physical(context: &SessionContext, plan: &LogicalPlan) -> Arc<dyn ExecutionPlan> {
    let state = context.state();
    state.query_planner().create_physical_plan(plan, &state).await.unwrap_or_else(|error| panic!("{error}\n{plan}"))
}
