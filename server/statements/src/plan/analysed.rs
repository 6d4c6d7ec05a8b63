//! A statement's logical plan, with resolved names and types.
//!
//! The plan depends only on the text, the parameters, the time zone and the schemas of the statement's tables.

use std::collections::BTreeSet;
use std::hash::{Hash as _, Hasher};
use std::sync::Arc;

use arrow::datatypes::{Fields, SchemaRef};
use chrono::{DateTime, Utc};
use datafusion::catalog::TableProvider;
use datafusion::common::config::{ConfigOptions, Dialect};
use datafusion::common::tree_node::{Transformed, TransformedResult as _};
use datafusion::common::{DataFusionError, ResolvedTableReference, ScalarValue, internal_err};
use datafusion::datasource::cte_worktable::CteWorkTable;
use datafusion::datasource::{provider_as_source, source_as_provider};
use datafusion::execution::SessionState;
use datafusion::execution::context::SQLOptions;
use datafusion::logical_expr::builder::LogicalTableSource;
use datafusion::logical_expr::{DdlStatement, LogicalPlan, TableScan, TableSource};
use datafusion::sql::parser::Statement as Parsed;
use flightcache_datafusion::CachedTable;
use flightcache_datafusion::error::{Because as _, hint};
use flightcache_dialect::parameters::{self, Bound};
use flightcache_dialect::walk::{PlanWalks as _, for_each_node, for_each_subexpression};
use flightcache_dialect::{Headings, Text};
use flightcache_engine::footers::sql_schema;
use flightcache_frontend::identifiers::hidden_alias_warnings;
use flightcache_frontend::literals::WrittenNumbers;
use flightcache_frontend::{answer_schema, drop_unused_columns};
use flightcache_proto::cause::Cause;
use flightcache_proto::{Error, Result, Warning};

use super::caller_functions::CallerCalls;
use super::granted::GrantedView;
use super::key::StatementKey;
use super::scope::StatementScope;
use super::views::NameResolver;
use super::walk::{last_call, scanned};
use super::{files, folder_time, granted, size};
use crate::parse::refused;
use crate::request::{StatementRequest, from_datafusion};

/// Estimated bytes of one node or expression of a plan. `COLUMN_BYTES` is added for each column of a node.
const NODE_BYTES: usize = 512;
const COLUMN_BYTES: usize = 192;

pub(crate) struct AnalysedStatement {
    /// The analysed plan. If `tables` is set, the plan's scans hold only schemas instead of open tables.
    pub(super) plan: LogicalPlan,
    /// The names that the statement resolved, with their schemas. `None` if the plan cannot be shared between requests.
    tables: Option<Vec<(ResolvedTableReference, SchemaRef)>>,
    /// The columns of the result.
    pub(crate) fields: Fields,
    /// One field for each parameter, in order.
    pub(crate) parameters: SchemaRef,
    is_bound: bool,
    /// Whether the statement calls a function that depends on its session.
    ///
    /// The analyser may replace such a call by its value, so the plan no longer shows the call.
    is_private: bool,
    /// The part of the result cache key that comes from the statement itself, as opposed to its tables. `None` if the result is
    /// never cached.
    key: Option<StatementKey>,
    caller_calls: CallerCalls,
    /// The outer columns that subqueries refer to.
    /// The analyser turns subqueries into joins, so the plan no longer shows these names.
    outer_names: BTreeSet<String>,
    /// The column aliases in the select lists of the statement, and of the views that are inlined into it.
    pub(super) aliases: BTreeSet<String>,
    pub(super) type_uses: Arc<files::TypeUses>,
    /// The warnings about the statement's text, which each request that uses this analysis repeats.
    pub(super) warnings: Vec<Warning>,
}

impl AnalysedStatement {
    pub(crate) async fn new(
        state: &SessionState,
        parsed: Parsed,
        text: &Text,
        request: &StatementRequest,
        scope: &StatementScope,
    ) -> Result<Self> {
        let failed = |error: DataFusionError| from_datafusion(&error);
        let handle = &request.handle;
        let is_postgres = state.config_options().sql_parser.dialect == Dialect::PostgreSQL;
        let headings = if is_postgres { Headings::default() } else { Headings::of(&parsed, text) };
        let values = handle.values()?;
        let numbers = (values.is_some() && !is_postgres).then(|| WrittenNumbers::of_statement(&mut parsed.clone(), state));
        let plan = logical_plan(state, parsed, text, scope).await?;
        let plan = match &request.predicate {
            Some(predicate) => flightcache_pipeline::with_predicate(plan, predicate).map_err(failed)?,
            None => plan,
        };
        let outer_names = files::outer_names(&plan);
        let is_private = scope.catalog.private_functions().is_some_and(|private| last_call(&plan, private).is_some());
        let aliases = files::aliases(&plan);
        let plan = drop_unused_columns(plan).map_err(failed)?;
        let Bound { mut plan, parameters, inferred } = parameters::bind(plan, values.as_ref()).map_err(failed)?;
        if let Some(numbers) = numbers.filter(|_| !parameters.fields().is_empty()) {
            plan = numbers.settle_plan(plan, state).map_err(failed)?;
        }
        let type_uses = Arc::new(files::TypeUses::of(&plan).map_err(failed)?);
        let plan = flightcache_pipeline::with_distinct_calls(plan, <dyn TableProvider>::is::<GrantedView>).map_err(failed)?;
        let parameters = if is_postgres { inferred } else { parameters };
        let is_bound = values.is_some() || parameters.fields().is_empty();
        let analyse = |plan| state.analyzer().execute_and_check(plan, state.config_options(), |_, _| {});
        let plan = match plan {
            // The optimizer analyses an `EXPLAIN` itself, so that it can show each step.
            explain @ LogicalPlan::Explain(_) => explain,
            plan if is_bound => analyse(plan).map_err(failed)?,
            // Fall back to the unanalysed plan on an error. Unbound parameters are represented by NULL, which some functions
            // reject.
            plan => analyse(plan.clone()).unwrap_or(plan),
        };
        let fields = headings.apply(sql_schema(&answer_schema(&plan)).fields());
        let caller_calls = CallerCalls::of(&plan);
        Ok(Self {
            plan,
            tables: None,
            fields,
            parameters,
            is_bound,
            is_private,
            key: None,
            caller_calls,
            outer_names,
            aliases,
            type_uses,
            warnings: scope.text_warnings.lock().clone(),
        })
    }

    /// Replaces the request's open tables in the plan by their schemas, so that other requests can share the plan.
    ///
    /// This applies only to an ordinary query that reads nothing but cached tables and views to which the caller has a `GRANT`.
    pub(super) fn shareable(
        self,
        request: &StatementRequest,
        text: &Text,
        scope: &StatementScope,
    ) -> Result<Self, DataFusionError> {
        // For `PostgreSQL` clients, cache even plans with unbound parameters, because these clients request the parameter types
        // before each execution.
        let is_postgres = scope.caller().postgres().is_some();
        let Some(has_table) = reads_tables(&self.plan, scope) else { return Ok(self) };
        // In `PostgreSQL`'s dialect, do not cache the plan of a statement that reads no table, because such statements mostly
        // query session state.
        if !(if is_postgres { has_table } else { self.is_bound }) || self.is_private {
            return Ok(self);
        }
        let plan = with_sources(self.plan, |scan| {
            let is_table =
                source_as_provider(&scan.source).is_ok_and(|table| table.is::<CachedTable>() || table.is::<GrantedView>());
            Ok(is_table.then(|| Arc::new(LogicalTableSource::new(scan.source.schema())) as _))
        })?;
        // A result that reads no table is not worth caching.
        let key = if self.is_bound && has_table { StatementKey::new(request, text, &plan) } else { None };
        Ok(Self { plan, tables: Some(scope.schemas()), key, ..self })
    }

    /// Opens the statement's tables for another request.
    /// Returns whether each table exists and has the schema that the analysis saw.
    pub(super) async fn holds_for(&self, resolver: &NameResolver) -> Result<bool, DataFusionError> {
        let Some(tables) = &self.tables else { return Ok(false) };
        for (name, schema) in tables {
            resolver.scope.tables.names.discover_if_outdated(&name.schema, &name.table).await;
            let table = match resolver.scope.tables.table(name).await? {
                Some(table) => Some(table.provider()),
                None => Box::pin(resolver.table(name)).await?.filter(|view| view.is::<GrantedView>()),
            };
            if table.is_none_or(|table| table.schema() != *schema) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns a copy of the cached plan that uses the current request's open tables and caller. The plan must be [valid for
    /// that request](Self::holds_for).
    ///
    /// This is the only place where a shared plan receives anything that depends on a snapshot or a caller.
    pub(crate) fn bind(&self, scope: &StatementScope) -> Result<LogicalPlan, DataFusionError> {
        let plan = self.caller_calls.bind(self.plan.clone(), scope.caller())?;
        if self.tables.is_none() {
            return Ok(plan);
        }
        with_sources(plan, |scan| match scope.opened(&scan.table_name) {
            _ if source_as_provider(&scan.source).is_ok() => Ok(None),
            Some(table) => Ok(Some(provider_as_source(table))),
            None => internal_err!("table {} was not opened", scan.table_name),
        })
    }

    /// Hashes everything that determines the result into `key`, except the tables read.
    /// Returns `None` if the result cannot be reused.
    pub(crate) fn identify(
        &self,
        scope: &StatementScope,
        now: DateTime<Utc>,
        options: &Arc<ConfigOptions>,
        key: &mut impl Hasher,
    ) -> Option<()> {
        (self.key.as_ref()?.at(now, options)?, self.caller_calls.values(scope.caller()).ok()?).hash(key);
        scope.granted().iter().try_for_each(|view| {
            (&view.definition.columns, view.definition.is_postgres()).hash(key);
            view.analysed.identify(&view.scope, now, options, key)
        })
    }

    /// Returns the columns of outer queries that the statement's subqueries refer to, including the subqueries of views that are
    /// read through a `GRANT`.
    pub(super) fn outer_names(&self, scope: &StatementScope) -> BTreeSet<String> {
        let within = scope.granted().into_iter().flat_map(|view| view.analysed.outer_names(&view.scope));
        within.chain(self.outer_names.iter().cloned()).collect()
    }

    /// Fails if a parameter is unbound, if a function such as `claim()` cannot be evaluated for the caller, or if the plan would
    /// reveal the tables behind a view that the caller may read only through a `GRANT`.
    pub(crate) fn check_runnable(&self, scope: &StatementScope) -> Result<()> {
        self.check_bound()?;
        self.caller_calls.values(scope.caller()).map_err(|error| from_datafusion(&error))?;
        if scope.granted().is_empty() { Ok(()) } else { Ok(granted::check(&self.plan)?) }
    }

    pub(crate) fn check_bound(&self) -> Result<()> {
        if self.is_bound {
            return Ok(());
        }
        let names: Vec<&str> = self.parameters.fields().iter().map(|field| field.name().as_str()).collect();
        Err(Error::invalid(format!("parameters are not bound: {}", names.join(", "))).because(Cause::UnboundParameter))
    }

    /// Returns whether other requests can use this analysis.
    pub(super) fn is_shared(&self) -> bool {
        self.tables.is_some()
    }

    /// Returns a copy of this analysed statement with `plan` as its plan, for use by another request. `plan` must differ from
    /// the original plan only in the literals of its filters.
    pub(super) fn with_plan(&self, plan: LogicalPlan, request: &StatementRequest, text: &Text) -> Self {
        Self {
            key: self.key.as_ref().and_then(|_| StatementKey::new(request, text, &plan)),
            caller_calls: CallerCalls::of(&plan),
            plan,
            tables: self.tables.clone(),
            fields: self.fields.clone(),
            parameters: Arc::clone(&self.parameters),
            outer_names: self.outer_names.clone(),
            aliases: self.aliases.clone(),
            type_uses: Arc::clone(&self.type_uses),
            warnings: self.warnings.clone(),
            ..*self
        }
    }
}

/// Returns the estimated bytes of a plan.
pub(super) fn plan_bytes(plan: &LogicalPlan) -> usize {
    let mut bytes = 0;
    for_each_node(plan, |node| bytes += NODE_BYTES + COLUMN_BYTES * node.schema().fields().len());
    for_each_subexpression(plan, |part| bytes += NODE_BYTES + part.as_literal().map_or(0, ScalarValue::size));
    bytes
}

/// Builds the logical plan of a statement or a view's query, which was parsed from `text`.
///
/// Fails unless the plan is read-only and within the size limits. The returned plan is not analysed yet.
pub(crate) async fn logical_plan(
    state: &SessionState,
    parsed: Parsed,
    text: &Text,
    scope: &StatementScope,
) -> Result<LogicalPlan> {
    let failed = |error: DataFusionError| from_datafusion(&error);
    let plan = folder_time::plan(state, parsed, text, &scope.tables).await;
    let plan = plan.map_err(|error| {
        // Add hints about a missing table only if this query names the table directly. If a nested view names the table, the
        // error already has these hints.
        let mut misses_name = false;
        let failure = failed(hint::for_table(error, |schema, table| {
            misses_name = true;
            scope.tables.suggestions(schema, table)
        }));
        if misses_name { scope.tables.names.explain_missing(failure) } else { failure }
    })?;
    size::check(&plan).because(Cause::StatementLimit).map_err(failed)?;
    let read_only = SQLOptions::new().with_allow_ddl(false).with_allow_dml(false).with_allow_statements(false);
    read_only.verify_plan(&plan).map_err(|error| refused_plan(&plan, &error))?;
    let warnings = hidden_alias_warnings(state, text, &plan).map_err(failed)?;
    scope.text_warnings.lock().extend(warnings);
    Ok(plan)
}

/// Returns whether a plan reads cached tables.
///
/// Returns `None` for `EXPLAIN` and `DESCRIBE`, and if the plan reads anything else, such as `information_schema`
/// or a table function.
fn reads_tables(plan: &LogicalPlan, scope: &StatementScope) -> Option<bool> {
    let mut has_table = false;
    let mut has_other = false;
    for_each_node(plan, |node| match node {
        LogicalPlan::TableScan(scan) => match (scanned(node), scope.opened(&scan.table_name)) {
            (Some(table), Some(named)) if Arc::ptr_eq(&table, &named) => has_table = true,
            (table, _) => has_other |= !table.is_some_and(|table| table.is::<CteWorkTable>()),
        },
        LogicalPlan::Explain(_) | LogicalPlan::Analyze(_) | LogicalPlan::DescribeTable(_) | LogicalPlan::Extension(_) => {
            has_other = true;
        }
        _ => {}
    });
    (!has_other).then_some(has_table)
}

/// Replaces the source of each scan for which `source` returns a new source.
pub(super) fn with_sources(
    plan: LogicalPlan,
    source: impl Fn(&TableScan) -> Result<Option<Arc<dyn TableSource>>, DataFusionError>,
) -> Result<LogicalPlan, DataFusionError> {
    plan.transform_up_with_subqueries(|node| {
        let LogicalPlan::TableScan(mut scan) = node else { return Ok(Transformed::no(node)) };
        let Some(source) = source(&scan)? else { return Ok(Transformed::no(LogicalPlan::TableScan(scan))) };
        scan.source = source;
        Ok(Transformed::yes(LogicalPlan::TableScan(scan)))
    })
    .data()
}

/// Returns the error for a query whose plan is not read-only.
fn refused_plan(plan: &LogicalPlan, error: &DataFusionError) -> Error {
    if plan.exists_dyn(|node| Ok(matches!(node, LogicalPlan::Ddl(DdlStatement::CreateMemoryTable(_))))).unwrap_or(false) {
        return refused("SELECT INTO (write CREATE TABLE name AS SELECT instead)");
    }
    refused(error.message().rsplit(':').next().unwrap_or_default().trim())
}
