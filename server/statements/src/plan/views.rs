//! Plans the views that a statement names, with the caller's rights. `granted.rs` plans the views that need a grant.
//!
//! 1. The planner asks for a name, and `resolve` finds a view that the caller may see.
//! 2. The view's query is planned as a statement of its own, so it sees none of the outer statement's names. The query opens
//!    its tables through the same [`StatementScope`], so it has the outer statement's rights, snapshots and result key.
//! 3. The planner inlines that plan like a subquery. Filters and columns then move through it.
//!
//! Tests: `ci/tests/test_views.py`, `ci/tests/test_grants.py`.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use arrow::datatypes::{Schema, SchemaRef};
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::{DataFusionError, ResolvedTableReference, Result as PlanResult, internal_err};
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder, TableType};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::sql::parser::Statement as Parsed;
use flightcache_base::telemetry::log::excerpt;
use flightcache_datafusion::error::labelled;
use flightcache_dialect::Text;
use flightcache_engine::footers::sql_schema;
use flightcache_frontend::{answer_schema, time_travel};
use flightcache_macros::async_impl;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::ViewDefinition;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::analysed::logical_plan;
use super::granted::GrantedView;
use super::providers::StatementCatalogs;
use super::scope::StatementScope;
use super::sessions::{Spilling, StatementState};
use super::transaction_start;
use crate::CATALOG;
use crate::catalog::{ListingScope, Relations};
use crate::parse::{Grammar, Statement, is_query};
use crate::request::from_datafusion;
use crate::resolve::{FoundView, ResolvedNames, restore_locations};

/// Maximum nesting depth of views, which are planned by recursion.
const MAX_DEPTH: usize = 32;

/// Resolves the names of one query: a statement's, or a view's.
#[derive(Clone, Debug)]
pub(crate) struct NameResolver {
    pub(crate) scope: Arc<StatementScope>,
    /// The planned views of the whole statement.
    ///
    /// Failures are cached too, because a failed query is planned again, which would otherwise repeat the planning
    /// of each view below it.
    ///
    /// The lock guards map operations only. It is not held while a view is planned.
    planned: Arc<Mutex<HashMap<String, Result<PlannedView>>>>,
    /// The views that are being planned, the outermost first.
    path: Vec<String>,
    pub(crate) resolved: Arc<ResolvedNames>,
}

/// A planned view, and its nesting depth.
type PlannedView = (Arc<dyn TableProvider>, usize);

impl NameResolver {
    pub(crate) fn new(scope: Arc<StatementScope>) -> Self {
        Self::below(scope, Vec::new())
    }

    /// Creates the name resolver for the query of a view that is read through a `GRANT`. `path` lists the views being planned,
    /// and ends with that view.
    pub(super) fn below(scope: Arc<StatementScope>, path: Vec<String>) -> Self {
        Self { scope, planned: Arc::default(), path, resolved: Arc::default() }
    }

    /// Opens a table, or plans a view. Returns `None` if the caller can see no such name.
    pub(crate) async fn table(&self, name: &ResolvedTableReference) -> PlanResult<Option<Arc<dyn TableProvider>>> {
        let (table, depth) = if let Some(view) = self.find_view(name).await.map_err(labelled)? {
            self.view(&view, name).await.map_err(labelled)?
        } else {
            let Some(table) = self.scope.tables.table(name).await? else { return Ok(None) };
            (table.provider(), 0)
        };
        self.resolved.lock().insert(name.clone(), depth);
        Ok(Some(table))
    }

    /// Returns the list of a table's snapshots. The table counts as a source of the view that is being planned.
    pub(super) async fn snapshots(&self, name: &ResolvedTableReference) -> PlanResult<Option<Arc<dyn TableProvider>>> {
        if self.find_view(name).await.map_err(labelled)?.is_some() {
            return Err(labelled(Error::invalid(format!("{:?} is a view, which has no snapshots", name.table))));
        }
        let list = self.scope.catalog.snapshots(name).await?;
        Ok(list.inspect(|_| _ = self.resolved.lock().insert(name.clone(), 0)))
    }

    async fn find_view(&self, reference: &ResolvedTableReference) -> Result<Option<FoundView>> {
        if &*reference.catalog != CATALOG {
            return Ok(None);
        }
        let names = &self.scope.tables.names;
        let (table, as_of) = time_travel::split_name(&reference.table);
        if !self.scope.planner.sessions.base().table_functions().contains_key(table) {
            names.discover(&reference.schema, table).await;
        }
        let Some(name) = names.registered_name(&reference.schema, table) else { return Ok(None) };
        // Check for a cycle even if the name is unknown, because a view that is being created is not registered yet and may
        // refer to itself.
        self.check_cycle(&name)?;
        let view = names.view(&name)?;
        if view.is_some() && as_of.is_some() {
            return Err(Error::invalid(format!("{name:?} is a view, which has no versions")));
        }
        Ok(view)
    }

    /// Plans a new view, and records its sources in `definition`.
    /// If `definition` names only some columns, adds the remaining names.
    pub(crate) async fn define(&self, name: &str, definition: &mut ViewDefinition) -> Result<()> {
        if self.scope.caller().postgres().is_some() {
            definition.set_postgres();
        }
        let stated = std::mem::take(&mut definition.names);
        let inner = self.within(name);
        let view = inner.plan(definition, true).await?;
        if !definition.columns.is_empty() {
            definition.columns = view.schema.fields().iter().map(|field| field.name().clone()).collect();
        }
        let resolved = inner.resolved.lock().clone();
        for reference in resolved.keys() {
            self.scope.tables.add_source(reference, definition)?;
        }
        if self.scope.caller().may_manage() {
            restore_locations(definition, stated);
        }
        Ok(())
    }

    async fn view(&self, found: &FoundView, reference: &ResolvedTableReference) -> Result<PlannedView> {
        let (FoundView::Plain(named) | FoundView::Granted(named)) = found;
        self.check_cycle(&named.name)?;
        if self.path.len() >= MAX_DEPTH {
            return Err(too_deep());
        }
        // A view that is read through a `GRANT` is cached under the name by which the statement refers to it, instead of its
        // registered name.
        let key = if matches!(found, FoundView::Granted(_)) { format!("{reference:?}") } else { named.name.clone() };
        let known = self.planned.lock().get(&key).cloned();
        if let Some(known) = known {
            return known;
        }
        let inner = self.within(&named.name);
        let view: Result<PlannedView> = match (found, ViewDefinition::parse(&named.text)) {
            (_, Err(error)) => Err(error),
            (FoundView::Plain(_), Ok(definition)) => {
                inner.plan(&definition, false).await.map(|view| (Arc::new(view) as _, inner.depth()))
            }
            (FoundView::Granted(_), Ok(definition)) => {
                let view = GrantedView::open(named, definition, &self.scope, inner.path.clone()).await;
                view.map(|view| (self.scope.add_granted(reference.clone(), view) as _, 1))
            }
        };
        // Add a view's name to the error only for the innermost view that failed. The error of a view that is read through a
        // `GRANT` already includes the name.
        let is_named = matches!(found, FoundView::Granted(_)) || self.planned.lock().values().any(Result::is_err);
        let view =
            view.map_err(|error| if is_named { error } else { error.about(format!("view {:?} cannot be read", named.name)) });
        self.planned.lock().insert(key, view.clone());
        view
    }

    /// Returns the resolver for a view's query.
    fn within(&self, view: &str) -> Self {
        let mut inner = Self { resolved: Arc::default(), ..self.clone() };
        inner.path.push(view.to_owned());
        inner
    }

    /// Returns the nesting depth of the view whose names this resolver has resolved.
    /// The depth is 1 if the view reads no other view.
    fn depth(&self) -> usize {
        self.resolved.lock().values().max().map_or(1, |below| below + 1)
    }

    fn check_cycle(&self, name: &str) -> Result<()> {
        let Some(at) = self.path.iter().position(|view| view == name) else { return Ok(()) };
        let cycle = self.path[at..].join(" -> ");
        Err(Error::invalid(format!("view {name:?} refers to itself: {cycle} -> {name}")))
    }

    /// Parses a view's query. Returns the session state that plans the query with this resolver, the parsed query, and its text.
    pub(crate) async fn parse(&self, definition: &ViewDefinition) -> Result<(StatementState, Parsed, Text)> {
        let grammar = if definition.is_postgres() { Grammar::Postgres } else { Grammar::Own };
        let text = Text::new(&definition.query);
        let parsed = Statement::parse_query(&text, grammar)?;
        if !is_query(&parsed) {
            return Err(Error::invalid("a view is defined by a query, such as SELECT"));
        }
        let mut state = self.scope.state_in(grammar, Spilling::AsEstimated, transaction_start(self.scope.caller()), 1)?;
        if grammar == Grammar::Postgres {
            state.add_functions(self.scope.catalog.postgres_functions(&definition.query).await)?;
        }
        state.register_catalog_list(Arc::new(StatementCatalogs::new(self.clone(), ListingScope::All)));
        Ok((state, parsed, text))
    }

    /// Plans the query of the view that this resolver belongs to. The view's column list may be shorter than the query's only if
    /// the view is being created (`is_new`).
    async fn plan(&self, definition: &ViewDefinition, is_new: bool) -> Result<View> {
        let failed = |error: DataFusionError| from_datafusion(&error);
        let (state, parsed, text) = self.parse(definition).await?;
        let plan = logical_plan(&state, parsed, &text, &self.scope).await?;
        if self.depth() > MAX_DEPTH {
            return Err(too_deep());
        }
        let names = column_names(&answer_schema(&plan), &definition.columns, is_new)?;
        let plan = with_names(plan, &names).map_err(failed)?;
        // Analyse a copy of the plan just to determine its column types, which coercion can change, as in a `UNION`. The plan
        // itself is analysed later, as part of the outer statement.
        let analysed = state.analyzer().execute_and_check(plan.clone(), state.config_options(), |_, _| {}).map_err(failed)?;
        let fields = analysed.schema().fields().iter().zip(names).map(|(field, name)| field.as_ref().clone().with_name(name));
        let schema = Arc::new(sql_schema(&Schema::new(fields.collect::<Vec<_>>())));
        Ok(View { plan, schema })
    }
}

impl Relations for StatementScope {
    fn open_listed(self: Arc<Self>, name: ResolvedTableReference) -> BoxFuture<'static, Option<Arc<dyn TableProvider>>> {
        async move {
            NameResolver::new(self).table(&name).await.unwrap_or_else(|error| {
                let [catalog, schema, name] = [&*name.catalog, &*name.schema, &*name.table];
                let error = from_datafusion(&error);
                flightcache_base::log!(warn, catalog, schema, name, cause = excerpt(&error.message), "a table cannot be read");
                None
            })
        }
        .boxed()
    }
}

/// Returns a view's column names: the `given` names, followed by the names of the query's remaining columns.
pub(super) fn column_names(query: &Schema, given: &[String], is_new: bool) -> Result<Vec<String>, Error> {
    let count = query.fields().len();
    // Reject more names than columns. For an existing view, also reject fewer names: its `SELECT *` has gained columns since
    // the view was created, so the names could land on the wrong columns.
    if given.len() > count || (!is_new && !given.is_empty() && given.len() < count) {
        return Err(Error::invalid(format!("the view names {} columns, and its query has {count}", given.len())));
    }
    let names: Vec<String> =
        given.iter().chain(query.fields().iter().skip(given.len()).map(|field| field.name())).cloned().collect();
    let mut seen = HashSet::new();
    if let Some(name) = names.iter().find(|name| !seen.insert(*name)) {
        return Err(Error::invalid(format!("the view has two columns named {name:?}: rename one with AS")));
    }
    Ok(names)
}

fn with_names(plan: LogicalPlan, names: &[String]) -> PlanResult<LogicalPlan> {
    let columns = plan.schema().columns();
    if columns.iter().map(|column| &column.name).eq(names) {
        return Ok(plan);
    }
    let renamed = columns.into_iter().zip(names).map(|(column, name)| Expr::Column(column).alias(name));
    LogicalPlanBuilder::from(plan).project(renamed)?.build()
}

fn too_deep() -> Error {
    Error::new(ErrorKind::ResourceExhausted, format!("views are nested more than {MAX_DEPTH} deep"))
}

#[derive(Debug)]
struct View {
    /// The plan of the view's query, which is not analysed yet.
    plan: LogicalPlan,
    /// The view's columns, with the types that a query on the view returns.
    schema: SchemaRef,
}

#[async_impl]
impl TableProvider for View {
    fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    fn table_type(&self) -> TableType {
        TableType::View
    }

    fn get_logical_plan(&self) -> Option<Cow<'_, LogicalPlan>> {
        Some(Cow::Borrowed(&self.plan))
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
