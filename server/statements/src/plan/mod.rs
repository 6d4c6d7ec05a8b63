//! Step 3: analyses a statement, chooses the files that it needs, and plans its operators.
//!
//! ```text
//!  Query --analysed.rs, views.rs--> AnalysedStatement --files/--> PlannedStatement --physical.rs--> PhysicalPlan
//!                                       ^  |                                                            ^  |
//!                                 cache.rs, shapes/                                                   generic/
//! ```
//!
//! A client's statement arrives two or three times: to be prepared, to get its flight, and to be run. Its names are
//! resolved each time, which checks rights and freshness. The statement is analysed again only if a table's schema
//! or a view's definition has changed.

mod analysed;
pub(crate) mod assign;
mod cache;
mod caller_functions;
mod comparison;
mod concealed_errors;
mod early_subqueries;
mod files;
mod folded_values;
mod folder_time;
mod generic;
mod granted;
mod key;
mod physical;
mod providers;
mod scope;
mod sessions;
mod setting_functions;
mod shapes;
mod size;
mod views;
mod walk;

use std::sync::Arc;
use std::time::Instant;

use arrow::datatypes::{Schema, SchemaRef};
use chrono::{DateTime, SubsecRound as _, Utc};
use datafusion::common::{ResolvedTableReference, TableReference};
use datafusion::execution::runtime_env::RuntimeEnv;
use datafusion::logical_expr::{Expr, LogicalPlan};
use datafusion::sql::parser::Statement as Parsed;
use flightcache_base::caller::{Caller, Session};
use flightcache_dialect::Text;
use flightcache_engine::engine::Engine;
use flightcache_engine::footers::sql_schema;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::{ViewDefinition, metadata_of_part};
use prometheus::IntCounter;
use tokio::runtime::Handle as IoHandle;

use self::analysed::AnalysedStatement;
use self::cache::{CachedStatement, StatementCache};
pub(crate) use self::concealed_errors::concealed_error;
use self::files::FileSearch;
pub(crate) use self::files::may_depend_on_files;
use self::generic::GenericPlans;
pub(crate) use self::key::AnswerKey;
pub(crate) use self::physical::{Operators, PhysicalPlan, SubqueryValues};
use self::providers::StatementCatalogs;
use self::scope::StatementScope;
pub(crate) use self::sessions::{SessionStates, Spilling};
use self::shapes::{StatementShape, StatementShapes};
pub(crate) use self::views::NameResolver;
use crate::SqlConfig;
use crate::activity::Activity;
use crate::catalog::{ListingScope, show_query};
use crate::parse::{Grammar, NameChange, SessionStatement, Show, Statement, constants, fold_long_values};
use crate::request::{Handle, Partition, StatementRequest, from_datafusion};
use crate::resolve::{FileChoice, LocalCache, Tables, candidates};

/// Plans the statements of a server.
pub(crate) struct Planner {
    engine: Arc<Engine>,
    io: IoHandle,
    activity: Activity,
    pub(crate) sessions: Arc<SessionStates>,
    /// The cached logical plans of recent statements, and of views that are read through a `GRANT`.
    cache: StatementCache,
    shapes: StatementShapes,
    generic_plans: GenericPlans,
    analyses_reused: IntCounter,
    operators_reused: IntCounter,
    is_cluster: bool,
}

/// The kind of statement that a request's text holds.
pub(crate) enum Asked {
    Query(Query),
    Name(NameChange),
    /// `REFRESH TABLE`, with the names that the table may have.
    Refresh(Vec<String>),
    Session(SessionStatement),
    Write,
}

pub(crate) enum Query {
    Parsed(Box<Parsed>, Text, Option<StatementShape>),
    /// An earlier request had the same text and parameters. The text is tokenised only if it has to be analysed again.
    Analysed(CachedStatement, Text),
    Show(Show),
}

/// How a request opens the tables of its statement.
#[derive(Clone, Copy)]
pub(crate) struct Opening {
    /// The reference time for freshness checks. Cached table metadata is used only if it was within its source's maximum age at
    /// this time.
    pub(crate) arrived_at: tokio::time::Instant,
    /// Whether directories are opened with all their files, regardless of which files the statement needs.
    pub(crate) has_all_files: bool,
}

/// An analysed statement with the tables that one request has opened.
pub(crate) struct PlannedStatement {
    pub(crate) analysed: Arc<AnalysedStatement>,
    pub(crate) scope: Arc<StatementScope>,
    /// The value of `now()` in the statement.
    pub(crate) now: DateTime<Utc>,
    /// The requested partition, or `None` if all rows are requested.
    pub(crate) partition: Option<Box<Partition>>,
}

impl Planner {
    pub(crate) fn new(
        config: &SqlConfig,
        runtime_env: &Arc<RuntimeEnv>,
        engine: Arc<Engine>,
        io: IoHandle,
        activity: Activity,
    ) -> flightcache_proto::Result<Self> {
        let sessions = Arc::new(SessionStates::new(config, runtime_env)?);
        let reused = |step: &str| engine.metrics().plans_reused.with_label_values(&[step]);
        Ok(Self {
            analyses_reused: reused("analysis"),
            operators_reused: reused("operators"),
            engine,
            io,
            activity,
            sessions,
            cache: StatementCache::default(),
            shapes: StatementShapes::default(),
            generic_plans: GenericPlans::default(),
            is_cluster: config.is_cluster,
        })
    }

    /// Parses a request's text, unless the same statement is cached. Long `VALUES` lists in `request` are rewritten in place to a
    /// form that is cheaper to plan.
    pub(crate) fn read(&self, request: &mut StatementRequest) -> Result<Asked> {
        request.handle.sql = fold_long_values(std::mem::take(&mut request.handle.sql));
        if let Some(parameters) = request.handle.parameters.take_if(|_| request.caller.postgres().is_some()) {
            request.handle.sql = constants::with_values(&request.handle.sql, &parameters.values()?)?;
        }
        // Ignore the error if the session's settings were lost, for example by expiry. Only statements that need the settings
        // should fail.
        let context = request.caller.plan_context().ok();
        let cached = context.as_ref().and_then(|context| self.cache.get(request, context));
        let text = Text::new(&request.handle.sql);
        let query = match cached {
            Some(analysed) => Query::Analysed(analysed, text),
            None => match Statement::parse_in(&text, Grammar::of(&request.caller))? {
                Statement::Query(parsed) => {
                    crate::parse::check_value_count(&text, &request.handle)?;
                    let context = context.filter(|_| request.predicate.is_none());
                    let shape = context.and_then(|context| StatementShape::of(&request.handle, &text, &context));
                    Query::Parsed(parsed, text, shape)
                }
                Statement::Show(show) => Query::Show(show),
                Statement::Name(change) => return Ok(Asked::Name(change)),
                Statement::Refresh(table) => return Ok(Asked::Refresh(candidates(&table, &request.caller))),
                Statement::Session(statement) => return Ok(Asked::Session(statement)),
                Statement::Write => return Ok(Asked::Write),
            },
        };
        // Add the SQL text to the trace only after it was accepted, because a rejected statement may contain secrets.
        request.meter.describe("flightcache.sql", &request.handle.sql);
        Ok(Asked::Query(query))
    }

    /// Opens a query's tables for its caller, and analyses the query unless an analysis for the same schemas is cached.
    pub(crate) async fn plan(
        self: &Arc<Self>,
        request: &StatementRequest,
        query: &Query,
        opening: Opening,
    ) -> Result<PlannedStatement> {
        let started = Instant::now();
        let StatementRequest { handle, caller, meter, .. } = request;
        let context = caller.plan_context()?;
        let now = handle.partition.as_deref().map_or_else(|| Ok(transaction_start(caller)), Partition::now)?;
        let scope = self.scope(request, opening.arrived_at);
        let (analysed, scope) = match query {
            Query::Show(show) => {
                let request = StatementRequest::new(Handle::of(show_query(show, &scope.tables).await?), caller, meter);
                let text = Text::new(&request.handle.sql);
                let parsed = Statement::parse_query(&text, Grammar::Own)?;
                (Arc::new(analyse(&request, parsed, &text, Grammar::Own, &scope, now).await?), scope)
            }
            Query::Parsed(_, text, _) | Query::Analysed(_, text) => {
                let search =
                    |scope| FileSearch { request, query, text, context: context.clone(), now, scope, has_invalid_plan: false };
                let had_default_scope = scope.catalog.has_default_scope();
                let found = search(Arc::clone(&scope)).run(opening.has_all_files).await;
                // Looking for an unknown table may have discovered a new schema that is on the search path, which changes how
                // unqualified names resolve.
                if had_default_scope && !scope.catalog.has_default_scope_now() {
                    Box::pin(search(self.scope(request, opening.arrived_at)).run(opening.has_all_files)).await?
                } else {
                    found?
                }
            }
        };
        scope.urls().iter().for_each(|url| meter.reads(url));
        for warning in &analysed.warnings {
            meter.warn(&warning.code, &warning.message, &warning.message);
        }
        meter.stage("plan statement", started, &[]);
        Ok(PlannedStatement { analysed, scope, now, partition: handle.partition.clone() })
    }

    /// Returns the schema of a table or view. A view is planned for that.
    pub(crate) async fn columns_of(
        self: &Arc<Self>,
        name: &ResolvedTableReference,
        request: &StatementRequest,
    ) -> Result<SchemaRef> {
        let resolver = NameResolver::new(self.scope(request, tokio::time::Instant::now()));
        let table = resolver.table(name).await.map_err(|error| from_datafusion(&error))?;
        let table = table.ok_or_else(|| Error::new(ErrorKind::NotFound, format!("no table {:?}", name.table)))?;
        Ok(Arc::new(sql_schema(&table.schema())))
    }

    /// Creates the context in which a statement resolves its names. The age of cached table metadata is measured at
    /// `arrived_at`.
    pub(crate) fn scope(self: &Arc<Self>, request: &StatementRequest, arrived_at: tokio::time::Instant) -> Arc<StatementScope> {
        let StatementRequest { handle, caller, meter, .. } = request;
        let cache = LocalCache::new(Arc::clone(&self.engine), caller.clone(), self.io.clone(), Arc::clone(meter));
        let cache = cache.opening_at(arrived_at, handle.partition.as_ref().and_then(|partition| partition.pinned.as_deref()));
        StatementScope::new(self, Tables::new(cache, handle.tables.clone()), self.activity.for_caller(caller))
    }
}

/// Returns the value of `now()` for a caller, which is the start of its transaction.
///
/// Outside the `PostgreSQL` port, each statement is its own transaction.
/// The time is truncated to microseconds, so that it can be stored.
pub(super) fn transaction_start(caller: &Caller) -> DateTime<Utc> {
    caller.session().and_then(Session::start_times).map_or_else(Utc::now, |times| times.transaction.into()).trunc_subsecs(6)
}

/// Analyses the query of a view that is read through a `GRANT`. Reuses a cached analysis if the schemas of the view's tables are
/// unchanged.
pub(super) async fn analyse_view(view: &ViewDefinition, resolver: NameResolver) -> Result<Arc<AnalysedStatement>> {
    let scope = &resolver.scope;
    let request = StatementRequest::new(Handle::of(&view.query), scope.caller(), scope.tables.cache.meter());
    let context = format!("view {} {}", view.is_postgres(), scope.caller().plan_context()?);
    if let Some(cached) = scope.planner.cache.get(&request, &context)
        && cached.holds_for(&resolver).await?
    {
        return Ok(cached.analysed);
    }
    let (state, parsed, text) = resolver.parse(view).await?;
    let statement =
        CachedStatement::new(AnalysedStatement::new(&state, parsed, &text, &request, scope).await?, &request, &text, scope)?;
    Ok(statement.keep(&request, &context, scope))
}

impl CachedStatement {
    fn new(analysed: AnalysedStatement, request: &StatementRequest, text: &Text, scope: &StatementScope) -> Result<Self> {
        let analysed = Arc::new(analysed.shareable(request, text, scope).map_err(|error| from_datafusion(&error))?);
        Ok(Self {
            analysed,
            views: Arc::new(scope.tables.names.views()),
            has_default_scope: scope.catalog.has_default_scope(),
            files: FileChoice::default(),
            needs_key: None,
        })
    }

    /// Caches the statement if other requests can use it, and returns its analysis.
    fn keep(self, request: &StatementRequest, context: &str, scope: &StatementScope) -> Arc<AnalysedStatement> {
        let analysed = Arc::clone(&self.analysed);
        if self.is_shared_in(scope) {
            flightcache_guard::exempt(|| scope.planner.cache.keep(request, context, self));
        }
        analysed
    }

    /// Returns whether other requests can use this statement, which was analysed in `scope`.
    fn is_shared_in(&self, scope: &StatementScope) -> bool {
        // Do not share a plan whose views were resolved along a search path. For another caller, the same name may resolve to a
        // different view that only that caller can see.
        self.analysed.is_shared() && (self.views.is_empty() || scope.catalog.has_default_scope())
    }

    /// Opens the statement's tables for another request.
    /// Returns whether the schemas, the views and the name lookup are the same as during the analysis.
    async fn holds_for(&self, resolver: &NameResolver) -> Result<bool> {
        Ok(resolver.scope.catalog.has_default_scope() == self.has_default_scope
            && resolver.scope.tables.names.has_views(&self.views)
            && self.analysed.holds_for(resolver).await.map_err(|error| from_datafusion(&error))?)
    }
}

async fn analyse(
    request: &StatementRequest,
    parsed: Parsed,
    text: &Text,
    grammar: Grammar,
    scope: &Arc<StatementScope>,
    now: DateTime<Utc>,
) -> Result<AnalysedStatement> {
    let mut state = scope.state_in(grammar, Spilling::AsEstimated, now, 1)?;
    if grammar == Grammar::Postgres {
        flightcache_postgres::set_scope(state.config_mut(), scope.catalog.scope());
        state.add_functions(scope.catalog.postgres_functions(&request.handle.sql).await)?;
        scope.catalog.list_for_dialect(state.config_mut(), &request.handle.sql).await;
    }
    let resolver = NameResolver::new(Arc::clone(scope));
    state.register_catalog_list(Arc::new(StatementCatalogs::new(resolver, ListingScope::of(&parsed))));
    AnalysedStatement::new(&state, parsed, text, request, scope).await
}

impl PlannedStatement {
    /// Returns the schema of the result.
    pub(crate) fn schema(&self) -> SchemaRef {
        let fields = self.analysed.fields.clone();
        // Keep the files' key-value metadata only if the query returns a table's rows unchanged. Even then, omit the metadata
        // that depends on row order, which the result does not preserve.
        let metadata = source_of_rows(&self.analysed.plan).and_then(|name| self.scope.file_metadata(name));
        let metadata = metadata_of_part(metadata.unwrap_or_default(), Some(&fields), false);
        Arc::new(Schema::new_with_metadata(fields, metadata))
    }
}

/// Returns the name of the scanned table, if a plan only selects columns, and filters, sorts or limits rows.
fn source_of_rows(plan: &LogicalPlan) -> Option<&TableReference> {
    match plan {
        LogicalPlan::TableScan(scan) => Some(&scan.table_name),
        LogicalPlan::Projection(projection) if projection.expr.iter().all(|expr| matches!(expr, Expr::Column(_))) => {
            source_of_rows(&projection.input)
        }
        LogicalPlan::Filter(_) | LogicalPlan::Sort(_) | LogicalPlan::Limit(_) | LogicalPlan::SubqueryAlias(_) => {
            source_of_rows(plan.inputs()[0])
        }
        _ => None,
    }
}
