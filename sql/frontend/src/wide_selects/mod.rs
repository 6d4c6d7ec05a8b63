//! Plans `SELECT *`, long select lists and long unions in time that is linear in their length.
//!
//! `DataFusion` takes quadratic time here: its planner compares each select item with all earlier items and with all aggregates,
//! and its optimizer searches the schema for each projected column. This module hides long select lists from the planner, and
//! omits projections that change nothing:
//!
//! 1. `narrow.rs` replaces each run of select items by one constant, its *marker*: `SELECT *, a + 1 FROM t ORDER BY b` becomes
//!    `SELECT 'marker 0' AS "marker 0", a + 1 FROM t ORDER BY b`.
//! 2. `DataFusion` plans that.
//! 3. `items.rs` plans each hidden item against only the columns that it names, and `widen.rs` puts them in the markers' places.
//! 4. `unused.rs` drops the columns that the finished plan only passes on.
//!
//! The planner offers us only the subqueries in `FROM`. So the statement and each common table expression are *enclosed* in a
//! query that has them as such a subquery, and that is removed again.
//!
//! If a step fails, the statement is planned as it was written. So `DataFusion` still determines the errors and resolves
//! ambiguous names.
//!
//! A test in `sql/pipeline/src/faults/other_crates.rs` fails once the planner is linear.
//! Upstream: <https://github.com/apache/datafusion/issues/7698>.

mod items;
mod narrow;
#[cfg(test)]
mod tests;
mod unused;
mod widen;

use std::sync::Arc;

use datafusion::common::{DataFusionError, Result, SchemaError, plan_datafusion_err};
use datafusion::execution::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::parser::Statement;
use futures::FutureExt as _;
use futures::future::BoxFuture;

pub(crate) use self::narrow::query_of;
pub use self::unused::drop_unused_columns;
use self::widen::Widener;

/// Minimum number of columns in a select list or a table, or of branches in a union, for the fast path.
const MIN_COLUMNS: usize = 64;
/// The prefix of the placeholder constants that replace consecutive select items during planning. `POSITION` is the prefix of
/// the placeholders for positions in `ORDER BY`. Each prefix is followed by a number.
const MARKER: &str = "flightcache:columns:";
const POSITION: &str = "flightcache:columns:position:";
/// The only select item of an enclosing query.
const ENCLOSED: &str = "flightcache:columns:enclosed";

/// Plans a statement like [`SessionState::statement_to_plan`], but in linear time for wide select lists.
pub(crate) fn statement_to_plan(state: &SessionState, mut statement: Statement) -> BoxFuture<'_, Result<LogicalPlan>> {
    async move {
        let lists = narrow::survey(&mut statement);
        if lists.longest >= MIN_COLUMNS || (lists.has_wildcard && reads_wide_table(state, &statement).await?) {
            let mut narrowed = statement.clone();
            narrow::enclose_statement(&mut narrowed);
            let mut state = state.clone();
            // An enclosed query must keep its order.
            state.config_mut().options_mut().sql_parser.enable_subquery_sort_elimination = false;
            state.register_relation_planner(Arc::new(Widener::default()))?;
            match state.statement_to_plan(narrowed).await.and_then(widen::statement) {
                Ok(plan) => return Ok(plan),
                Err(error) if error.iter().all(is_certain) => return Err(error),
                Err(_) => {}
            }
        }
        state.statement_to_plan(statement).await
    }
    .boxed()
}

/// Returns whether `error`, which came from planning with shortened select lists, would certainly also occur with the original
/// statement. If so, the slow planning of the original is skipped.
fn is_certain(error: &DataFusionError) -> bool {
    match error.find_root() {
        // An external error means that a table cannot be opened, which does not depend on the select list.
        DataFusionError::External(_) => true,
        // The name differs from a column only in letter case. The caller corrects that and retries.
        DataFusionError::SchemaError(error, _) => match &**error {
            SchemaError::FieldNotFound { field, valid_fields } => {
                valid_fields.iter().any(|valid| valid.name != field.name && valid.name.to_lowercase() == field.name)
            }
            _ => false,
        },
        _ => false,
    }
}

/// Returns whether the statement reads a table with at least `MIN_COLUMNS` columns. Opens only tables that planning would open
/// anyway.
async fn reads_wide_table(state: &SessionState, statement: &Statement) -> Result<bool> {
    for name in state.resolve_table_references(statement)? {
        if let Ok(schema) = state.schema_for_ref(name.clone())
            && let Some(table) = schema.table(name.table()).await?
            && table.schema().fields().len() >= MIN_COLUMNS
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the error that makes the statement be planned as it was written.
fn unfit() -> DataFusionError {
    plan_datafusion_err!("the select list cannot be widened")
}
