//! Views that a caller may read without their tables.
//!
//! 1. The view's query is analysed as a statement of its own, with names of its own and the rights of the view's owner.
//! 2. The caller's statement sees the view as a table: [`GrantedView`] exposes only its columns. So no part of the view's query
//!    appears in a planner error, `EXPLAIN`, a cached plan or a ticket. Each request reopens the view, which checks the grant.
//! 3. Just before the optimizer runs, [`inline`] replaces that table by the view's plan, behind barriers (`barrier.rs`).
//! 4. Later errors lose their details (`concealed_errors.rs`), and the response has no statistics.
//!
//! `resolve/names.rs` checks the grant. `run/view_scans.rs` turns scans of a view into statements.
//!
//! Tests: `ci/tests/test_two_lakes.py`, `ci/tests/test_grants.py`.

use std::sync::Arc;

use arrow::datatypes::{Schema, SchemaRef};
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchema, Result as PlanResult, internal_err};
use datafusion::logical_expr::expr_rewriter::unnormalize_col;
use datafusion::logical_expr::{Expr, LogicalPlan, Projection, SubqueryAlias, TableProviderFilterPushDown, TableType};
use datafusion::physical_plan::ExecutionPlan;
use flightcache_corrections::prefix_repeated;
use flightcache_datafusion::{FILE_FUNCTIONS, ROW_INDEX_COLUMN};
use flightcache_dialect::walk::{PlanWalks as _, has_node};
use flightcache_frontend::answer_schema;
use flightcache_macros::async_impl;
use flightcache_pipeline::barrier::{is_harmless, with_barriers, without_cast_to_day};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::{NamedDefinition, ViewDefinition};
use futures::future::BoxFuture;

use super::analyse_view;
use super::analysed::AnalysedStatement;
use super::concealed_errors::concealed_view_error;
use super::scope::StatementScope;
use super::views::{NameResolver, column_names};
use super::walk::{last_call, scanned};

/// An open view that the caller may read through a `GRANT`, without access to the view's tables. It belongs to one request.
pub(crate) struct GrantedView {
    name: String,
    pub(super) definition: ViewDefinition,
    schema: SchemaRef,
    pub(super) analysed: Arc<AnalysedStatement>,
    /// The scope in which the names of the view's query are resolved.
    pub(super) scope: Arc<StatementScope>,
}

impl GrantedView {
    /// Plans a view that is granted to the caller of `outer`.
    /// `path` lists the views that are being planned, ending with this view.
    /// The future is boxed because the view may read other views.
    pub(super) fn open<'a>(
        named: &'a NamedDefinition,
        definition: ViewDefinition,
        outer: &'a StatementScope,
        path: Vec<String>,
    ) -> BoxFuture<'a, Result<Self>> {
        Box::pin(async move {
            let name = &named.name;
            let scope = outer.within_granted(named)?;
            let hidden = |error: &Error| concealed_view_error(name, error, scope.tables.names.has_displaced_name());
            let analysed =
                analyse_view(&definition, NameResolver::below(Arc::clone(&scope), path)).await.map_err(|error| hidden(&error))?;
            // This check fails if the view uses token claims that the caller's login cannot provide. Only the caller can fix
            // that, so this error keeps its details, unlike other errors from the view.
            analysed.check_runnable(&scope)?;
            let query = answer_schema(&analysed.plan);
            let columns = column_names(&query, &definition.columns, false).map_err(|error| hidden(&error))?;
            // Make all columns nullable, because their real nullability could reveal something about files whose rows the view
            // hides.
            let fields = query
                .fields()
                .iter()
                .zip(columns)
                .map(|(field, name)| field.as_ref().clone().with_name(name).with_nullable(true));
            let schema = Arc::new(Schema::new(fields.collect::<Vec<_>>()));
            Ok(Self { name: name.clone(), definition, schema, analysed, scope })
        })
    }

    pub(super) fn query(&self) -> &str {
        &self.definition.query
    }

    /// Returns the view's plan, with its columns named as in the view's schema.
    fn plan(&self) -> PlanResult<LogicalPlan> {
        let plan = inline(with_barriers(self.analysed.bind(&self.scope)?, true)?)?;
        // Prefix the names of the view's shared subplans. Subplans with the same name share their output, and the outer
        // statement chose its names independently, so they could collide.
        let plan = prefix_repeated(plan, &format!("view {:?} ", self.name))?;
        let columns = plan.schema().columns().into_iter().zip(self.schema.fields());
        let columns = columns.map(|(column, field)| Expr::Column(column).alias(field.name())).collect();
        Projection::try_new(columns, Arc::new(plan)).map(LogicalPlan::Projection)
    }
}

/// Checks the plan of a statement that reads a view through a `GRANT`. Fails if the plan would reveal details of the view's
/// tables, as `EXPLAIN ANALYZE` or `input_file_name()` would.
pub(super) fn check(plan: &LogicalPlan) -> Result<()> {
    let analyze = matches!(plan, LogicalPlan::Analyze(_)).then(|| "EXPLAIN ANALYZE".to_owned());
    // For tables that the caller may read, the analyser has already replaced `input_file_name()` and `file_row_index()` with
    // columns, so look for those too.
    let has_columns = has_node(plan, |node| node.schema().has_column_with_unqualified_name(ROW_INDEX_COLUMN));
    let called = last_call(plan, &FILE_FUNCTIONS.map(|(function, _)| function)).map(|name| format!("{name}()"));
    let refused = called.or_else(|| has_columns.then(|| "input_file_name() or file_row_index()".to_owned())).or(analyze);
    refused.map_or(Ok(()), |what| {
        Err(Error::new(ErrorKind::Denied, format!("{what} needs the right `read` on the tables of all views in the statement")))
    })
}

/// Inlines the views that the caller reads through a `GRANT`: each scan of such a view in an analysed plan is replaced with the
/// view's own plan.
pub(super) fn inline(plan: LogicalPlan) -> PlanResult<LogicalPlan> {
    let inlined = plan.transform_up_with_subqueries_dyn(|node| {
        let LogicalPlan::TableScan(scan) = &node else { return Ok(Transformed::no(node)) };
        let table = scanned(&node);
        let Some(view) = table.as_ref().and_then(|table| table.downcast_ref::<GrantedView>()) else {
            return Ok(Transformed::no(node));
        };
        if scan.projection.is_some() || !scan.filters.is_empty() || scan.fetch.is_some() {
            return internal_err!("a view is inlined after its scan was optimised");
        }
        let alias = SubqueryAlias::try_new(Arc::new(view.plan()?), scan.table_name.clone())?;
        Ok(Transformed::yes(LogicalPlan::SubqueryAlias(alias)))
    });
    Ok(inlined?.data)
}

impl std::fmt::Debug for GrantedView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("GrantedView").field(&self.name).finish()
    }
}

#[async_impl]
impl TableProvider for GrantedView {
    fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    fn table_type(&self) -> TableType {
        TableType::View
    }

    /// Reports which filters are safe to push through the view's security barrier. This matters only for `EXPLAIN`, because
    /// other statements inline the view before they are optimised.
    fn supports_filters_pushdown(&self, filters: &[&Expr]) -> PlanResult<Vec<TableProviderFilterPushDown>> {
        use TableProviderFilterPushDown::{Inexact, Unsupported};
        let schema = DFSchema::try_from(self.schema())?;
        let passes = |filter: &Expr| {
            let filter = unnormalize_col(filter.clone());
            is_harmless(&without_cast_to_day(&filter, &schema).unwrap_or(filter), &schema)
        };
        Ok(filters.iter().map(|filter| if passes(filter) { Inexact } else { Unsupported }).collect())
    }

    async fn scan(
        &self,
        _: &dyn Session,
        _: Option<&Vec<usize>>,
        _: &[Expr],
        _: Option<usize>,
    ) -> PlanResult<Arc<dyn ExecutionPlan>> {
        internal_err!("a view was not inlined")
    }
}
