//! Planning a statement.
//!
//! ```text
//!  text --parse, resolve names, analyse--> AnalysedStatement --with its tables--> PlannedStatement --physical.rs--> operators
//!                                             ^  |
//!                                           cache.rs
//! ```
//!
//! A client's statement arrives two or three times: to be prepared, for its flight, and to be run. Its names are resolved each time, with
//! their rights and freshness. It is analysed again only if a table has another schema, or a view another definition.
//! `analysis.rs` also finds the files that it needs.

mod analysed;
mod analysis;
mod cache;
mod early_subqueries;
mod physical;

use std::sync::Arc;
use std::time::Instant;

use arrow::datatypes::{Schema, SchemaRef};
use chrono::{DateTime, SubsecRound as _, Utc};
use datafusion::sql::parser::Statement as Parsed;
use flightcache_base::caller::{Caller, Session};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::cause::Result;
use flightcache_table::{ViewDefinition, metadata_of_part};

pub(super) use self::analysed::{AnalysedStatement, logical_plan};
use self::analysis::Analysis;
pub(super) use self::analysis::may_depend_on_files;
use self::cache::CachedStatement;
pub(super) use self::cache::StatementCache;
pub(super) use self::physical::PhysicalPlan;
use super::catalog::{StatementCatalogs, StatementSchema};
use super::error::from_datafusion;
use super::files::FileChoice;
use super::handle::Handle;
use super::information_schema::ListingScope;
use super::partitions::Partition;
use super::session::Sql;
use super::show;
use super::state::Spilling;
use super::statement::{Grammar, Show, Statement};
use super::views::NameResolver;

/// What a handle's text asks for.
pub(super) enum StatementRequest {
    Query(Query),
    Change(Statement),
}

pub(super) enum Query {
    Parsed(Box<Parsed>),
    /// An earlier request had the same text and parameters.
    Analysed(CachedStatement),
    Show(Show),
}

/// How a request opens the tables of its statement.
#[derive(Clone, Copy)]
pub(super) struct Opening {
    /// They are as fresh as their sources ask at this time.
    pub(super) arrived_at: tokio::time::Instant,
    /// Directories have all their files, whichever the statement needs.
    pub(super) has_all_files: bool,
}

impl Opening {
    pub(super) fn since(arrived_at: tokio::time::Instant) -> Self {
        Self { arrived_at, has_all_files: false }
    }
}

/// An analysed statement with the tables that one request has opened.
pub(super) struct PlannedStatement {
    pub(super) analysed: Arc<AnalysedStatement>,
    pub(super) names: Arc<StatementSchema>,
    /// What `now()` means in it.
    pub(super) now: DateTime<Utc>,
    /// The rows that are asked for, if not all.
    pub(super) partition: Option<Box<Partition>>,
    meter: Arc<ScanMeter>,
}

impl Sql {
    pub(super) fn read(&self, handle: &Handle, caller: &Caller, meter: &ScanMeter) -> Result<StatementRequest> {
        // A lost session fails only the statements that need it.
        let cached =
            caller.plan_context().ok().and_then(|context| flightcache_guard::exempt(|| self.states.plans.get(handle, &context)));
        let query = match cached {
            Some(analysed) => Query::Analysed(analysed),
            None => match Statement::parse_in(&handle.sql, Grammar::of(caller))? {
                Statement::Query(parsed) => Query::Parsed(parsed),
                Statement::Show(show) => Query::Show(show),
                change => return Ok(StatementRequest::Change(change)),
            },
        };
        // Not before: what is refused may hold secrets.
        meter.describe("flightcache.sql", &handle.sql);
        Ok(StatementRequest::Query(query))
    }

    /// Opens a query's tables for a caller, and analyses it unless that was done for the same schemas.
    pub(super) async fn plan(
        &self,
        handle: &Handle,
        query: &Query,
        opening: Opening,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<PlannedStatement> {
        let started = Instant::now();
        let context = caller.plan_context()?;
        let now = handle.partition.as_deref().map_or_else(|| Ok(transaction_start(caller)), Partition::now)?;
        let names = Arc::new(self.names_since(handle, opening.arrived_at, caller, meter));
        let (analysed, names) = match query {
            Query::Show(show) => {
                let handle = Handle::of(show::query(show, &names).await?);
                let parsed = Statement::parse_query(&handle.sql, Grammar::Own)?;
                (Arc::new(analyse(&handle, parsed, Grammar::Own, &names, now).await?), names)
            }
            _ => Analysis { handle, query, context, now, names }.run(opening.has_all_files).await?,
        };
        names.urls().iter().for_each(|url| meter.reads(url));
        analysed.warn_of_mixed_types(&names);
        meter.stage("plan statement", started, &[]);
        Ok(PlannedStatement { analysed, names, now, partition: handle.partition.clone(), meter: Arc::clone(meter) })
    }
}

/// What `now()` means for a caller. Outside the `PostgreSQL` port, each statement is a transaction. It has whole microseconds, so
/// that it can be stored.
pub(super) fn transaction_start(caller: &Caller) -> DateTime<Utc> {
    caller.session().and_then(Session::start_times).map_or_else(Utc::now, |times| times.transaction.into()).trunc_subsecs(6)
}

/// Analyses the query of a granted view, unless that was done for the same schemas.
pub(super) async fn analyse_view(view: &ViewDefinition, resolver: NameResolver) -> Result<Arc<AnalysedStatement>> {
    let names = resolver.names();
    let handle = Handle::of(&view.query);
    let context = format!("view {} {}", view.is_postgres(), names.cache().caller().plan_context()?);
    if let Some(cached) = flightcache_guard::exempt(|| names.states.plans.get(&handle, &context))
        && cached.holds_for(&resolver).await?
    {
        return Ok(cached.analysed);
    }
    let (state, parsed) = resolver.parse(view).await?;
    let statement = CachedStatement::new(AnalysedStatement::new(&state, parsed, &handle, names).await?, &handle, names)?;
    Ok(statement.keep(&handle, &context, names))
}

impl CachedStatement {
    fn new(analysed: AnalysedStatement, handle: &Handle, names: &StatementSchema) -> Result<Self> {
        let analysed = Arc::new(analysed.shareable(handle, names).map_err(|error| from_datafusion(&error))?);
        Ok(Self { analysed, views: Arc::new(names.views()), files: FileChoice::default(), basis: None })
    }

    /// Caches it, if other requests can use it.
    fn keep(self, handle: &Handle, context: &str, names: &StatementSchema) -> Arc<AnalysedStatement> {
        let analysed = Arc::clone(&self.analysed);
        // On a search path, a view may be hidden by one that only another caller sees.
        if self.views.is_empty() || names.scope().is_default {
            flightcache_guard::exempt(|| names.states.plans.keep(handle, context, self));
        }
        analysed
    }

    /// Opens its tables for another request. Returns whether those and its views are as it was analysed with.
    async fn holds_for(&self, resolver: &NameResolver) -> Result<bool> {
        Ok(resolver.names().has_views(&self.views)
            && self.analysed.holds_for(resolver).await.map_err(|error| from_datafusion(&error))?)
    }
}

async fn analyse(
    handle: &Handle,
    parsed: Parsed,
    grammar: Grammar,
    names: &Arc<StatementSchema>,
    now: DateTime<Utc>,
) -> Result<AnalysedStatement> {
    let mut state = names.state(Spilling::AsEstimated, now, 1)?;
    if grammar == Grammar::Postgres {
        names.use_postgres(state.make_private(), names.scope(), &handle.sql).await?;
        names.list_for_dialect(state.make_private(), &handle.sql).await;
    }
    state
        .register_catalog_list(Arc::new(StatementCatalogs::new(NameResolver::new(Arc::clone(names)), ListingScope::of(&parsed))));
    AnalysedStatement::new(&state, parsed, handle, names).await
}

impl PlannedStatement {
    /// Of the answer.
    pub(super) fn schema(&self) -> SchemaRef {
        let fields = self.analysed.fields.clone();
        // Only a table's own rows keep their files' metadata. Their order is not that of a file.
        let metadata = self.analysed.source_of_rows().and_then(|name| self.names.file_metadata(name));
        let metadata = metadata_of_part(metadata.unwrap_or_default(), Some(&fields), false);
        Arc::new(Schema::new_with_metadata(fields, metadata))
    }
}
