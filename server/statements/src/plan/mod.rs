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

mod analysed;
mod cache;
mod early_subqueries;
mod physical;

use std::sync::Arc;
use std::time::Instant;

use arrow::datatypes::{Schema, SchemaRef};
use chrono::{DateTime, SubsecRound as _, Utc};
use datafusion::sql::parser::Statement as Parsed;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::ErrorKind;
use flightcache_proto::cause::Result;
use flightcache_table::{ViewDefinition, metadata_of_part};

pub(super) use self::analysed::{AnalysedStatement, logical_plan};
use self::cache::CachedStatement;
pub(super) use self::cache::StatementCache;
pub(super) use self::physical::PhysicalPlan;
use super::bare_limit::bare_limit;
use super::catalog::{StatementCatalogs, StatementSchema};
use super::error::from_datafusion;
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
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<PlannedStatement> {
        let started = Instant::now();
        let context = caller.plan_context()?;
        let grammar = Grammar::of(caller);
        // So `now()` can be stored in microseconds.
        let now = handle.partition.as_deref().map_or_else(|| Ok(Utc::now().trunc_subsecs(6)), Partition::now)?;
        let open = |limit| Arc::new(self.names(handle, limit, caller, meter));
        let planned = |analysed, names: Arc<StatementSchema>| {
            names.urls().iter().for_each(|url| meter.reads(url));
            meter.stage("plan statement", started, &[]);
            PlannedStatement { analysed, names, now, partition: handle.partition.clone(), meter: Arc::clone(meter) }
        };
        let names = open(None);
        let parsed = match query {
            Query::Parsed(parsed) => Parsed::clone(parsed),
            Query::Analysed(cached) if cached.holds_for(&NameResolver::new(Arc::clone(&names))).await? => {
                return Ok(planned(Arc::clone(&cached.analysed), names));
            }
            Query::Analysed(_) => Statement::parse_query(&handle.sql, grammar)?,
            Query::Show(show) => {
                let handle = Handle::of(show::query(show, &names).await?);
                let analysed =
                    analyse(&handle, Statement::parse_query(&handle.sql, Grammar::Own)?, Grammar::Own, &names, now).await?;
                return Ok(planned(Arc::new(analysed), names));
            }
        };
        if let Some(limit) = bare_limit(&handle.sql) {
            let names = open(Some(limit));
            match analyse(handle, parsed.clone(), grammar, &names, now).await {
                // Later objects may have a column that the first ones lack, and no view is found with a limit.
                Err(error) if error.kind == ErrorKind::NotFound => {}
                analysed => return Ok(planned(Arc::new(analysed?), names)),
            }
        }
        let analysed = analyse(handle, parsed, grammar, &names, now).await?;
        Ok(planned(keep(analysed, handle, &context, &names, self.engine.results().is_on())?, names))
    }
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
    keep(AnalysedStatement::new(&state, parsed, &handle).await?, &handle, &context, names, true)
}

/// Caches a statement, if other requests can use it.
fn keep(
    analysed: AnalysedStatement,
    handle: &Handle,
    context: &str,
    names: &StatementSchema,
    is_reuse_on: bool,
) -> Result<Arc<AnalysedStatement>> {
    let analysed = Arc::new(analysed.shareable(handle, names, is_reuse_on).map_err(|error| from_datafusion(&error))?);
    // On a search path, a view may be hidden by one that only another caller sees.
    if names.views().is_empty() || names.scope().is_default {
        flightcache_guard::exempt(|| {
            names.states.plans.keep(
                handle,
                context,
                CachedStatement { analysed: Arc::clone(&analysed), views: Arc::new(names.views()) },
            );
        });
    }
    Ok(analysed)
}

impl CachedStatement {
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
        names.use_postgres(&mut state, names.scope(), &handle.sql).await?;
    }
    state
        .register_catalog_list(Arc::new(StatementCatalogs::new(NameResolver::new(Arc::clone(names)), ListingScope::of(&parsed))));
    AnalysedStatement::new(&state, parsed, handle).await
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
