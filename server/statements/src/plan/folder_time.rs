//! Resolves the name `folder_time` in tables whose settings hide this column.
//!
//! 1. A query is planned without the column. If that works, the name means something else, such as an alias.
//! 2. Otherwise each table with dated folders is opened a second time, with the column (`resolve/tables.rs`).
//! 3. The query is planned again. Its `SELECT`s read those second tables, and leave the column out of `*`.
//!
//! A statement and each of its views take these steps separately, so none of them changes the meaning of another.
//!
//! Tests: `ci/tests/test_folder_time.py`.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::datasource::provider_as_source;
use datafusion::execution::SessionState;
use datafusion::logical_expr::{LogicalPlan, LogicalPlanBuilder};
use datafusion::sql::parser::Statement as Parsed;
use flightcache_dialect::{HiddenColumn, Text};
use flightcache_engine::describe::mentions_folder_time;
use flightcache_frontend::identifiers::plan_text;
use flightcache_table::FOLDER_TIME;

use crate::resolve::{Tables, dated_name};

/// Plans a statement or a view's query, which was parsed from `text`.
pub(super) async fn plan(state: &SessionState, parsed: Parsed, text: &Text, tables: &Tables) -> Result<LogicalPlan> {
    if !mentions_folder_time(text.sql().as_bytes()) {
        return plan_text(state, parsed, text).await;
    }
    tables.cache.files().expect_folder_time();
    let error = match Box::pin(plan_text(state, parsed.clone(), text)).await {
        Ok(plan) => return Ok(plan),
        Err(error) => error,
    };
    let mut scans = Vec::new();
    for (name, table) in tables.resolved() {
        let name = dated_name(&name);
        if let Some(dated) = Box::pin(tables.table(&name)).await? {
            scans.push((table.provider(), LogicalPlanBuilder::scan(name, provider_as_source(dated.provider()), None)?.build()?));
        }
    }
    if scans.is_empty() {
        return Err(error);
    }
    let mut state = Box::new(state.clone());
    state.config_mut().set_extension(Arc::new(HiddenColumn { name: FOLDER_TIME, scans }));
    Box::pin(plan_text(&state, parsed, text)).await
}
