//! `PostgreSQL`'s catalog over the names that a statement's caller may read, and the functions that query the connection.
//!
//! Names are listed once per statement. Only the catalog tables that list columns open any table (`pg_columns.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field, FieldRef, Schema};
use chrono::{DateTime, SecondsFormat, Utc};
use datafusion::catalog::{MemTable, TableProvider};
use datafusion::common::{Result as PlanResult, exec_err};
use datafusion::logical_expr::{ScalarUDF, Volatility};
use datafusion::prelude::SessionConfig;
use flightcache_base::caller::{PostgresSession, Session, StartTimes};
use flightcache_datafusion::error::{Because as _, Cause, to_datafusion};
use flightcache_postgres::catalog::{self, LOOKUP, Listing};
use flightcache_postgres::{Scope, text_function};
use flightcache_table::ViewDefinition;

use super::pg_columns::ColumnsTable;
use super::{Relations, StatementCatalog};
use crate::activity::SIGNAL_BACKEND;
use crate::resolve::Names;
use crate::{CATALOG, SCHEMA};

const CURRENT_SETTING: &str = "current_setting";
const SET_CONFIG: &str = "set_config";
const TIME: &str = "_pg_time";
/// Maximum number of calls of `set_config` in one statement.
const MAX_REQUESTS: usize = 100;

/// Returns the default database and search path, with which all views are planned.
pub(crate) fn default_scope() -> Scope {
    Scope { database: CATALOG.to_owned(), search_path: vec![SCHEMA.to_owned()], is_default: true }
}

/// Casts the `bigint` columns to `integer`, which fits all OIDs. pgAdmin reads a `bigint` as text, and then fails
/// to compare OIDs.
fn with_narrow_oids(rows: &RecordBatch) -> PlanResult<RecordBatch> {
    let narrow = |field: &FieldRef| match field.data_type() {
        DataType::Int64 => Arc::new(Field::new(field.name(), DataType::Int32, true)),
        _ => Arc::clone(field),
    };
    let schema = Schema::new(rows.schema().fields().iter().map(narrow).collect::<Vec<_>>());
    let columns = rows.columns().iter().zip(schema.fields()).map(|(column, field)| cast(column, field.data_type()));
    let columns = columns.collect::<std::result::Result<_, _>>()?;
    Ok(RecordBatch::try_new(Arc::new(schema), columns)?)
}

impl StatementCatalog {
    /// Returns the table of `pg_catalog` with this name, if there is one.
    pub(crate) async fn pg_table(&self, name: &str, relations: Arc<dyn Relations>) -> PlanResult<Option<Arc<dyn TableProvider>>> {
        let Some(table) = catalog::table(name) else { return Ok(None) };
        let listing = self.listing().await;
        // Drivers join `pg_class` to `pg_type` when they connect, and need no table then.
        if let Some(failure) =
            self.listing_failure.get().filter(|_| matches!(name, "pg_class" | "pg_tables") && self.reads_types.get().is_none())
        {
            return Err(to_datafusion(failure.clone()));
        }
        Ok(Some(if table.relation_keys().is_empty() {
            let mut rows = table.rows(&listing)?;
            if listing.settings.get("application_name").is_some_and(|name| name.starts_with("pgAdmin")) {
                rows = with_narrow_oids(&rows)?;
            }
            Arc::new(MemTable::try_new(rows.schema(), vec![vec![rows]])?)
        } else {
            Arc::new(ColumnsTable { table, listing, database: self.scope().database, relations, joined: Vec::new() })
        }))
    }

    pub(crate) fn scope(&self) -> Scope {
        self.tables.names.caller.postgres().map_or_else(default_scope, |session| Scope {
            database: session.database.clone(),
            search_path: session.search_path.clone(),
            is_default: self.has_default_scope(),
        })
    }

    /// Returns whether the statement resolves unqualified table names in the schema `public` only. This is true if none of the
    /// other schemas on the search path exists. The result is computed once per statement, and does not change if a schema is
    /// discovered later.
    pub(crate) fn has_default_scope(&self) -> bool {
        *self.has_default_scope.get_or_init(|| self.has_default_scope_now())
    }

    /// Returns what [`Self::has_default_scope`] would return for a statement that begins now.
    pub(crate) fn has_default_scope_now(&self) -> bool {
        let Names { registry, caller, .. } = &self.tables.names;
        caller.postgres().is_none_or(|session| {
            session.database == CATALOG
                && session.search_path.iter().any(|schema| schema == SCHEMA)
                && !session.search_path.iter().any(|schema| registry.has_schema(schema, caller))
        })
    }

    /// Returns the functions that depend on the caller, for planning `sql` in `PostgreSQL`'s dialect.
    pub(crate) async fn postgres_functions(&self, sql: &str) -> Vec<ScalarUDF> {
        let caller = &self.tables.names.caller;
        if sql.contains("pg_type") {
            self.reads_types.get_or_init(|| ());
        }
        let times = caller.session().and_then(Session::start_times);
        let mut functions = caller.postgres().map_or_else(Vec::new, |session| setting_functions(session, times.is_some()).into());
        functions.extend(caller.postgres().map(|_| self.activity.signal_function()));
        functions.push(time_function(times));
        if Listing::is_asked_by(sql) {
            functions.push(self.listing().await.lookup());
        }
        functions
    }

    /// Passes the caller's table names to the `PostgreSQL` dialect, if `sql` names a `pg_catalog` table that a user's table
    /// could shadow.
    ///
    /// This is not done for a view's query, so that the view reads the same tables for all callers.
    pub(crate) async fn list_for_dialect(&self, config: &mut SessionConfig, sql: &str) {
        if catalog::may_be_hidden_in(sql) {
            config.set_extension(self.listing().await);
        }
    }

    /// Returns the names of the functions whose results are private to this caller, or `None` if the statement's
    /// session has none.
    pub(crate) fn private_functions(&self) -> Option<&'static [&'static str]> {
        let has_any = self.tables.names.caller.postgres().is_some() || self.listing.initialized();
        has_any.then_some(&[LOOKUP, CURRENT_SETTING, SET_CONFIG, SIGNAL_BACKEND, TIME])
    }

    async fn listing(&self) -> Arc<Listing> {
        let list = async || {
            let scope = self.scope();
            let names = &self.tables.names;
            let fail = |error| drop(self.listing_failure.set(error));
            let tables = if scope.database == CATALOG {
                names.registry.discover(&names.caller).await;
                names.registry.check_searched(&names.caller).unwrap_or_else(fail);
                let query = |schema: &str, name: &str| {
                    let named = names.named(&names.registered_name(schema, name)?).ok()??;
                    let view = ViewDefinition::parse(&named.text).ok()?;
                    Some(if names.may_read_tables_of(&named) { view.query } else { String::new() })
                };
                let with_queries = |(schema, names): (String, BTreeSet<String>)| {
                    let tables: BTreeMap<_, _> = names.into_iter().map(|name| (name.clone(), query(&schema, &name))).collect();
                    (schema, tables)
                };
                names.by_schema().into_iter().map(with_queries).collect()
            } else {
                let schemas = self.tables.catalogs.table_names(|name| name == scope.database).await.map_err(fail);
                let schemas = schemas.unwrap_or_default().remove(&scope.database).unwrap_or_default();
                schemas
                    .into_iter()
                    .map(|(schema, tables)| (schema, tables.into_iter().map(|name| (name, None)).collect()))
                    .collect()
            };
            let mut listing = Listing::new(&scope, &tables);
            listing.databases = std::iter::once(CATALOG.to_owned()).chain(self.tables.catalogs.names()).collect();
            listing.settings = names.caller.postgres().map_or_default(|session| session.settings.clone());
            Arc::new(listing)
        };
        Arc::clone(self.listing.get_or_init(list).await)
    }
}

/// Returns the SQL function `_pg_time(now(), kind)`.
///
/// The kind `statement` gives the statement's arrival time, and `clock` its planning time. Without `times`, both give `now()`.
fn time_function(times: Option<StartTimes>) -> ScalarUDF {
    let planned_at = Utc::now();
    text_function(TIME, Volatility::Immutable, move |arguments| {
        let Some(times) = times else { return Ok(arguments[0].map(str::to_owned)) };
        let time: DateTime<Utc> = if arguments.last() == Some(&Some("clock")) { planned_at } else { times.statement.into() };
        Ok(Some(time.to_rfc3339_opts(SecondsFormat::Micros, false)))
    })
}

/// Returns the SQL functions `current_setting(name[, missing_ok])` and `set_config(name, value, is_local)`.
///
/// The latter takes effect when its statement has ended.
fn setting_functions(session: &Arc<PostgresSession>, is_of_port: bool) -> [ScalarUDF; 2] {
    let read = Arc::clone(session);
    let current_setting = text_function(CURRENT_SETTING, Volatility::Immutable, move |arguments| {
        let Some(name) = arguments[0] else { return Ok(None) };
        match read.settings.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)) {
            None if arguments.get(1) != Some(&Some("true")) => {
                exec_err!("unrecognized configuration parameter \"{name:.100}\"").because(Cause::UnknownObject)
            }
            found => Ok(found.map(|(_, value)| value.clone())),
        }
    });
    let written = Arc::clone(session);
    let set_config = text_function(SET_CONFIG, Volatility::Volatile, move |arguments| {
        if !is_of_port {
            return exec_err!("set_config works only on the PostgreSQL port: write SET");
        }
        let [Some(name), Some(value), Some(is_local)] = *arguments else {
            return exec_err!("set_config takes a name, a value and a boolean");
        };
        // The requested setting change outlives the statement, so its allocation is not charged to the statement's memory limit.
        flightcache_guard::exempt(|| {
            let mut requests = written.requests.lock();
            if requests.len() == MAX_REQUESTS || name.len() + value.len() > 64 << 10 {
                return exec_err!("a statement takes {MAX_REQUESTS} calls of set_config, each of up to 64 KiB");
            }
            requests.push((name.to_owned(), value.to_owned(), is_local.starts_with('t')));
            Ok(Some(value.to_owned()))
        })
    });
    [current_setting, set_config]
}
