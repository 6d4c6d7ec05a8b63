//! Plans the views that a statement names, with its caller's rights. If those are not enough, `granted/` does.
//!
//! 1. The planner asks for a name, and [`StatementSchema`] finds a view that the caller may see.
//! 2. The view's query is planned as a statement of its own, so it sees none of the outer statement's names. It opens its tables through the
//!    same [`StatementSchema`]: rights, snapshots and the answer's key are those of the outer statement.
//! 3. The planner inlines that plan like a subquery. Filters and columns then move through it.
//!
//! Tests: `ci/tests/test_views.py`, `ci/tests/test_grants.py`.

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arrow::datatypes::{Schema, SchemaRef};
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::{DataFusionError, ResolvedTableReference, Result as PlanResult, internal_err};
use datafusion::logical_expr::{Expr, LogicalPlan, LogicalPlanBuilder, TableType};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::sql::parser::Statement as Parsed;
use datafusion::sql::sqlparser::ast::Statement as Sql;
use flightcache_base::telemetry::log::excerpt;
use flightcache_datafusion::error::labelled;
use flightcache_datafusion::to_datafusion;
use flightcache_engine::plan::sql_schema;
use flightcache_frontend::{answer_schema, time_travel};
use flightcache_macros::async_impl;
use flightcache_proto::cause::Result;
use flightcache_proto::{Error, ErrorKind};
use flightcache_table::ViewDefinition;

use super::CATALOG;
use super::catalog::{FoundView, StatementCatalogs, StatementSchema};
use super::error::from_datafusion;
use super::granted::GrantedView;
use super::information_schema::ListingScope;
use super::pg_catalog::default_scope;
use super::plan::logical_plan;
use super::state::{Spilling, StatementState};
use super::statement::{Grammar, Statement};

/// Views over views are planned by recursion, to this depth.
const MAX_DEPTH: usize = 32;

/// Resolves the names of one query: a statement's, or a view's. Both locks guard map operations only.
#[derive(Clone, Debug)]
pub(super) struct NameResolver {
    names: Arc<StatementSchema>,
    /// The views of the whole statement. Failures are kept too: a query that fails is planned again, and so would be each view below it.
    /// The lock guards map operations only. It is not held while a view is planned.
    planned: Arc<Mutex<HashMap<String, Result<PlannedView>>>>,
    /// The views that are being planned, the outermost first.
    path: Vec<String>,
    resolved: Arc<ResolvedNames>,
}

/// A view, and its depth.
type PlannedView = (Arc<dyn TableProvider>, usize);

/// The names that one query has resolved itself, each with the depth of its view: 0 for a table.
#[derive(Debug, Default)]
pub(super) struct ResolvedNames(Mutex<HashMap<ResolvedTableReference, usize>>);

impl ResolvedNames {
    pub(super) fn names(&self) -> BTreeSet<ResolvedTableReference> {
        lock(&self.0).keys().cloned().collect()
    }

    fn depth(&self) -> usize {
        lock(&self.0).values().copied().max().unwrap_or(0)
    }
}

impl NameResolver {
    pub(super) fn new(names: Arc<StatementSchema>) -> Self {
        Self::below(names, Vec::new())
    }

    /// The resolver for a granted view, which is the last of `path`.
    pub(super) fn below(names: Arc<StatementSchema>, path: Vec<String>) -> Self {
        Self { names, planned: Arc::default(), path, resolved: Arc::default() }
    }

    pub(super) fn names(&self) -> &Arc<StatementSchema> {
        &self.names
    }

    pub(super) fn resolved(&self) -> &Arc<ResolvedNames> {
        &self.resolved
    }

    /// Opens a table, or plans a view. `None` if the caller knows no such name.
    pub(super) async fn table(&self, catalog: &str, schema: &str, name: &str) -> PlanResult<Option<Arc<dyn TableProvider>>> {
        let mut view = None;
        let reference = ResolvedTableReference { catalog: catalog.into(), schema: schema.into(), table: name.into() };
        let (unversioned, as_of) = time_travel::split_name(name);
        if catalog == CATALOG {
            self.names.discover(schema, unversioned).await;
        }
        if catalog == CATALOG
            && let Some(name) = self.names.registered_name(schema, unversioned)
        {
            // A view that is being created is not among the names yet.
            self.check_cycle(&name).map_err(labelled)?;
            view = self.names.view(&name)?;
            if view.is_some() && as_of.is_some() {
                return Err(to_datafusion(Error::invalid(format!("{name:?} is a view, which has no versions"))));
            }
        }
        let (table, depth) = if let Some(view) = view {
            self.view(&view, &reference).await.map_err(labelled)?
        } else {
            let Some(table) = self.names.table(catalog, schema, name).await? else { return Ok(None) };
            (table, 0)
        };
        lock(&self.resolved.0).insert(reference, depth);
        Ok(Some(table))
    }

    /// A table or view of a listing. One that cannot be read is logged, and has no columns.
    pub(super) async fn listed(
        names: &Arc<StatementSchema>,
        [catalog, schema, name]: [&str; 3],
    ) -> Option<Arc<dyn TableProvider>> {
        Self::new(Arc::clone(names)).table(catalog, schema, name).await.unwrap_or_else(|error| {
            flightcache_base::log!(
                warn,
                catalog,
                schema,
                name,
                cause = excerpt(&from_datafusion(&error).message),
                "a table cannot be read"
            );
            None
        })
    }

    /// Plans a new view. Adds to its definition what it reads, and all its columns if it names some.
    pub(super) async fn define(&self, name: &str, definition: &mut ViewDefinition) -> Result<()> {
        if self.names.cache().caller().postgres().is_some() {
            definition.set_postgres();
        }
        let inner = self.within(name);
        let view = inner.plan(definition, true).await?;
        if !definition.columns.is_empty() {
            definition.columns = view.schema.fields().iter().map(|field| field.name().clone()).collect();
        }
        for reference in inner.resolved.names() {
            self.names.add_source(&reference, definition)?;
        }
        Ok(())
    }

    async fn view(&self, found: &FoundView, reference: &ResolvedTableReference) -> Result<PlannedView> {
        let (FoundView::Plain(named) | FoundView::Granted(named)) = found;
        self.check_cycle(&named.name)?;
        if self.path.len() >= MAX_DEPTH {
            return Err(too_deep().into());
        }
        // A granted view is recorded by the name that the statement has for it.
        let key = if matches!(found, FoundView::Granted(_)) { format!("{reference:?}") } else { named.name.clone() };
        let known = lock(&self.planned).get(&key).cloned();
        if let Some(known) = known {
            return known;
        }
        let inner = self.within(&named.name);
        let view: Result<PlannedView> = match (found, ViewDefinition::parse(&named.text)) {
            (_, Err(error)) => Err(error.into()),
            (FoundView::Plain(_), Ok(definition)) => inner.plan(&definition, false).await.map(|view| {
                let depth = view.depth;
                (Arc::new(view) as _, depth)
            }),
            (FoundView::Granted(_), Ok(_)) => {
                let view = GrantedView::open(named, &self.names, inner.path.clone()).await.map_err(Into::into);
                view.map(|view| (self.names.add_granted(reference.clone(), Arc::new(view)) as _, 1))
            }
        };
        // An error names only the innermost view that failed. That of a granted view has its name already.
        let is_named = matches!(found, FoundView::Granted(_)) || lock(&self.planned).values().any(Result::is_err);
        let view =
            view.map_err(|error| if is_named { error } else { error.about(&format!("view {:?} cannot be read", named.name)) });
        lock(&self.planned).insert(key, view.clone());
        view
    }

    /// The resolver for a view's query.
    fn within(&self, view: &str) -> Self {
        let mut inner = Self { resolved: Arc::default(), ..self.clone() };
        inner.path.push(view.to_owned());
        inner
    }

    fn check_cycle(&self, name: &str) -> Result<()> {
        let Some(at) = self.path.iter().position(|view| view == name) else { return Ok(()) };
        let cycle = self.path[at..].join(" -> ");
        Err(Error::invalid(format!("view {name:?} refers to itself: {cycle} -> {name}")).into())
    }

    /// A view's query, and the session that plans it with these names.
    pub(super) async fn parse(&self, definition: &ViewDefinition) -> Result<(StatementState, Parsed)> {
        let grammar = if definition.is_postgres() { Grammar::Postgres } else { Grammar::Own };
        let parsed = Statement::parse_query(&definition.query, grammar)?;
        if !is_query(&parsed) {
            return Err(Error::invalid("a view is defined by a query, such as SELECT").into());
        }
        let mut state =
            self.names.state(Spilling::AsEstimated, super::plan::transaction_start(self.names.cache().caller()), 1)?;
        if grammar == Grammar::Postgres {
            self.names.use_postgres(state.make_private(), default_scope(), &definition.query).await?;
        }
        state.register_catalog_list(Arc::new(StatementCatalogs::new(self.clone(), ListingScope::All)));
        Ok((state, parsed))
    }

    /// Plans the last view of the path. Only a new view may name fewer columns than its query has.
    async fn plan(&self, definition: &ViewDefinition, is_new: bool) -> Result<View> {
        let failed = |error: DataFusionError| from_datafusion(&error);
        let (state, parsed) = self.parse(definition).await?;
        let plan = logical_plan(&state, parsed, &definition.query, &self.names).await?;
        let depth = self.resolved.depth() + 1;
        if depth > MAX_DEPTH {
            return Err(too_deep().into());
        }
        let names = column_names(&answer_schema(&plan), &definition.columns, is_new)?;
        let plan = with_names(plan, &names).map_err(failed)?;
        // The plan is analysed with the outer statement. This copy only settles the types, of a `UNION` for example.
        let analysed = state.analyzer().execute_and_check(plan.clone(), state.config_options(), |_, _| {}).map_err(failed)?;
        let fields = analysed.schema().fields().iter().zip(names).map(|(field, name)| field.as_ref().clone().with_name(name));
        let schema = Arc::new(sql_schema(&Schema::new(fields.collect::<Vec<_>>())));
        Ok(View { plan, schema, depth })
    }
}

pub(super) fn is_query(parsed: &Parsed) -> bool {
    matches!(parsed, Parsed::Statement(sql) if matches!(**sql, Sql::Query(_)))
}

/// The given names, and then those of the query's other columns.
pub(super) fn column_names(query: &Schema, given: &[String], is_new: bool) -> Result<Vec<String>, Error> {
    let count = query.fields().len();
    // If `*` stands for other columns by now, the names might land on the wrong ones.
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug)]
struct View {
    /// Not analysed.
    plan: LogicalPlan,
    /// The columns as a query returns them.
    schema: SchemaRef,
    /// 1 if it reads no other view.
    depth: usize,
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
