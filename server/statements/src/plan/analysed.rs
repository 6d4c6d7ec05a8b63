//! A statement's logical plan, with settled names and types. It depends on the text, the parameters, the time zone and the schemas of its tables only.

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
use flightcache_dialect::walk::PlanWalks as _;
use flightcache_dialect::{Headings, Text};
use flightcache_engine::plan::sql_schema;
use flightcache_frontend::answer_schema;
use flightcache_proto::Error;
use flightcache_proto::cause::{Cause, Result};

use super::caller_functions::CallerCalls;
use super::granted::GrantedView;
use super::key::StatementKey;
use super::scope::StatementScope;
use super::views::NameResolver;
use super::walk::{for_each_expr, for_each_node, for_each_part, last_call, scanned};
use super::{files, folder_time, granted, size};
use crate::parse::refused;
use crate::request::{StatementRequest, from_datafusion};

/// Estimated bytes of a plan's node or expression, and of each column of a node.
const NODE_BYTES: usize = 512;
const COLUMN_BYTES: usize = 192;

pub(crate) struct AnalysedStatement {
    /// If it has `tables`, its scans have only their schemas.
    pub(super) plan: LogicalPlan,
    /// The names that it resolved, with their schemas. `None` if the plan belongs to one request.
    tables: Option<Vec<(ResolvedTableReference, SchemaRef)>>,
    /// The columns of its answer.
    pub(crate) fields: Fields,
    /// One field a parameter, in order.
    pub(crate) parameters: SchemaRef,
    is_bound: bool,
    /// It asks about its session. The analyser may replace such a call by its value, so its plan no longer tells.
    is_private: bool,
    /// `None` if no two runs need have the same answer.
    key: Option<StatementKey>,
    caller_calls: CallerCalls,
    /// The analyser turns subqueries into joins, so its plan no longer tells these.
    outer_names: BTreeSet<String>,
    /// The aliases of its select lists, and of those of its plain views.
    pub(super) aliases: BTreeSet<String>,
    pub(super) type_uses: Arc<files::TypeUses>,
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
        let plan = logical_plan(state, parsed, text, scope).await?;
        let plan = match &request.predicate {
            Some(predicate) => flightcache_pipeline::with_predicate(plan, predicate).map_err(failed)?,
            None => plan,
        };
        let outer_names = files::outer_names(&plan);
        let is_private = scope.catalog.private_functions().is_some_and(|private| last_call(&plan, private).is_some());
        let aliases = files::aliases(&plan);
        let values = handle.values()?;
        let Bound { plan, parameters, inferred } = parameters::bind(plan, values.as_ref()).map_err(failed)?;
        let type_uses = Arc::new(files::TypeUses::of(&plan).map_err(failed)?);
        let plan = flightcache_pipeline::with_distinct_calls(plan, <dyn TableProvider>::is::<GrantedView>).map_err(failed)?;
        let parameters = if is_postgres { inferred } else { parameters };
        let is_bound = values.is_some() || parameters.fields().is_empty();
        let analyse = |plan| state.analyzer().execute_and_check(plan, state.config_options(), |_, _| {});
        let plan = match plan {
            // The optimizer analyses it, so that it can show each step.
            explain @ LogicalPlan::Explain(_) => explain,
            plan if is_bound => analyse(plan).map_err(failed)?,
            // A function may refuse the NULL that stands for an open parameter.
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
        })
    }

    /// Takes the request's tables out of the plan, if it is a plain query of such tables. Then other requests can use it.
    pub(super) fn shareable(
        self,
        request: &StatementRequest,
        text: &Text,
        scope: &StatementScope,
    ) -> Result<Self, DataFusionError> {
        // `PostgreSQL`'s clients ask for the types of parameters before each run.
        let is_postgres = scope.caller().postgres().is_some();
        let Some(has_table) = reads_tables(&self.plan, scope) else { return Ok(self) };
        // `PostgreSQL`'s statements without a table mostly ask about their session.
        if !(if is_postgres { has_table } else { self.is_bound }) || self.is_private {
            return Ok(self);
        }
        let plan = with_sources(self.plan, |scan| {
            let is_table =
                source_as_provider(&scan.source).is_ok_and(|table| table.is::<CachedTable>() || table.is::<GrantedView>());
            Ok(is_table.then(|| Arc::new(LogicalTableSource::new(scan.source.schema())) as _))
        })?;
        // An answer that reads no table is not worth caching.
        let key = if self.is_bound && has_table { StatementKey::new(request, text, &plan) } else { None };
        Ok(Self { plan, tables: Some(scope.schemas()), key, ..self })
    }

    /// Opens its tables by another request's names. Returns whether each is there, with the schema that it was analysed for.
    pub(super) async fn holds_for(&self, resolver: &NameResolver) -> Result<bool, DataFusionError> {
        let Some(tables) = &self.tables else { return Ok(false) };
        for (name, schema) in tables {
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

    /// The plan over the tables of a request that it [holds for](Self::holds_for), and for that request's caller. This is the one
    /// place where a shared plan gets what depends on a snapshot or a caller.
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

    /// Writes what determines its answer, besides the tables that it reads. `None` if no other run can have that answer.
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

    /// The columns of outer queries that its subqueries refer to, also within granted views.
    pub(super) fn outer_names(&self, scope: &StatementScope) -> BTreeSet<String> {
        let within = scope.granted().into_iter().flat_map(|view| view.analysed.outer_names(&view.scope));
        within.chain(self.outer_names.iter().cloned()).collect()
    }

    /// Fails unless it may run with these names.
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

    /// Whether other requests can use it.
    pub(super) fn is_shared(&self) -> bool {
        self.tables.is_some()
    }

    /// The statement of another request, whose `plan` differs only in the literals of its filters.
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
            ..*self
        }
    }
}

/// The estimated bytes of a plan.
pub(super) fn plan_bytes(plan: &LogicalPlan) -> usize {
    let mut bytes = 0;
    for_each_node(plan, |node| bytes += NODE_BYTES + COLUMN_BYTES * node.schema().fields().len());
    for_each_expr(plan, |_, expr| {
        for_each_part(expr, |part| bytes += NODE_BYTES + part.as_literal().map_or(0, ScalarValue::size));
    });
    bytes
}

/// Plans a statement or a view's query, which was parsed from `text`. The plan is bounded and changes nothing. It is not analysed.
pub(crate) async fn logical_plan(
    state: &SessionState,
    parsed: Parsed,
    text: &Text,
    scope: &StatementScope,
) -> Result<LogicalPlan> {
    let failed = |error: DataFusionError| from_datafusion(&error);
    let plan = folder_time::plan(state, parsed, text, &scope.tables).await;
    let plan = plan.map_err(|error| {
        // The error's cause does not say whether the name is this query's, or that of a view which has explained it already.
        let mut misses_name = false;
        let failure = failed(hint::for_table(error, |schema, table| {
            misses_name = true;
            scope.tables.suggestions(schema, table)
        }));
        if misses_name { scope.tables.names.explain_missing(failure.error).because(failure.cause) } else { failure }
    })?;
    size::check(&plan).because(Cause::StatementLimit).map_err(failed)?;
    let read_only = SQLOptions::new().with_allow_ddl(false).with_allow_dml(false).with_allow_statements(false);
    read_only.verify_plan(&plan).map_err(|error| refused_plan(&plan, &error))?;
    Ok(plan)
}

/// Whether a plan reads tables of the cache. `None` if it reads anything else, such as `information_schema` or a table function,
/// and for `EXPLAIN` and `DESCRIBE`.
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

/// Replaces the sources of those scans for which `source` has another.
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

/// The error of a query whose plan would change something.
fn refused_plan(plan: &LogicalPlan, error: &DataFusionError) -> Error {
    if plan.exists_dyn(|node| Ok(matches!(node, LogicalPlan::Ddl(DdlStatement::CreateMemoryTable(_))))).unwrap_or(false) {
        return refused("SELECT INTO (write CREATE TABLE name AS SELECT instead)");
    }
    refused(error.message().rsplit(':').next().unwrap_or_default().trim())
}
