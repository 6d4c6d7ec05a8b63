//! Everything that one statement can name during planning: its tables, the server's catalog, and the views that it reads through
//! a `GRANT`.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use chrono::{DateTime, Utc};
use datafusion::catalog::TableProvider;
use datafusion::common::config::ConfigOptions;
use datafusion::common::{ResolvedTableReference, TableReference};
use flightcache_base::caller::Caller;
use flightcache_frontend::identifiers::KeywordsAreCalls;
use flightcache_proto::{Result, Warning};
use flightcache_table::{NamedDefinition, ViewDefinition};
use parking_lot::Mutex;

use super::Planner;
use super::granted::GrantedView;
use super::sessions::{Spilling, StatementState};
use crate::activity::Activity;
use crate::catalog::StatementCatalog;
use crate::parse::Grammar;
use crate::resolve::{FileChoice, Tables};
use crate::{CATALOG, SCHEMA};

/// The context in which one statement resolves names. A view that the statement reads through a `GRANT` has its own context.
pub(crate) struct StatementScope {
    pub(crate) planner: Arc<Planner>,
    pub(crate) tables: Arc<Tables>,
    pub(crate) catalog: StatementCatalog,
    /// The open views that the statement reads through a `GRANT`, by name. The lock guards map operations only.
    granted: Mutex<BTreeMap<ResolvedTableReference, Arc<GrantedView>>>,
    /// The warnings about the texts of the statement and of the views that were inlined into it. The lock guards only the list.
    pub(super) text_warnings: Mutex<Vec<Warning>>,
}

impl StatementScope {
    pub(crate) fn new(planner: &Arc<Planner>, tables: Tables, activity: Activity) -> Arc<Self> {
        let tables = Arc::new(tables);
        let catalog = StatementCatalog::new(Arc::clone(&tables), activity);
        Arc::new(Self {
            planner: Arc::clone(planner),
            tables,
            catalog,
            granted: Mutex::default(),
            text_warnings: Mutex::default(),
        })
    }

    /// Returns a copy of this scope that opens directories with the files in `choice`. See [`Tables::with_files`].
    pub(crate) fn with_files(&self, choice: FileChoice) -> Arc<Self> {
        Self::new(&self.planner, self.tables.with_files(choice), self.catalog.activity.clone())
    }

    /// Returns the scope for planning the query of `view` with the rights of the view's owner. See [`Tables::within_granted`].
    pub(crate) fn within_granted(&self, view: &NamedDefinition) -> Result<Arc<Self>> {
        Ok(Self::new(&self.planner, self.tables.within_granted(view)?, self.catalog.activity.clone()))
    }

    pub(crate) fn caller(&self) -> &Caller {
        &self.tables.names.caller
    }

    /// Returns the views that the statement names directly and reads through a `GRANT`.
    pub(crate) fn granted(&self) -> Vec<Arc<GrantedView>> {
        self.granted.lock().values().cloned().collect()
    }

    /// Records an open view that is read through a `GRANT`, and returns it. If a view is already recorded under `name`, returns
    /// that view instead.
    pub(super) fn add_granted(&self, name: ResolvedTableReference, view: GrantedView) -> Arc<GrantedView> {
        Arc::clone(self.granted.lock().entry(name).or_insert_with(|| Arc::new(view)))
    }

    /// Returns the statement's own tables, followed by the tables behind the views that it reads through a `GRANT`, at any
    /// depth.
    pub(crate) fn all_tables(&self) -> Vec<Arc<Tables>> {
        let within = self.granted().into_iter().flat_map(|view| view.scope.all_tables());
        std::iter::once(Arc::clone(&self.tables)).chain(within).collect()
    }

    /// Returns whether every view that the statement reads through a `GRANT` has a plan that other requests can reuse.
    pub(super) fn shares_granted(&self) -> bool {
        self.granted().iter().all(|view| view.analysed.is_shared() && view.scope.shares_granted())
    }

    /// Returns the URLs of all tables that the statement reads. They are only for logs, because they include tables that a view
    /// hides from the caller.
    pub(crate) fn urls(&self) -> Vec<String> {
        let resolved = self.all_tables().into_iter().flat_map(|tables| tables.resolved().into_values());
        resolved.map(|table| table.url.clone()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns the table or granted view that a name was resolved to.
    pub(crate) fn opened(&self, name: &TableReference) -> Option<Arc<dyn TableProvider>> {
        let name = name.clone().resolve(CATALOG, SCHEMA);
        let table = self.tables.get(&name).map(|table| table.provider());
        table.or_else(|| self.granted.lock().get(&name).map(|view| Arc::clone(view) as _))
    }

    /// Returns the resolved names, each with the schema of its table or granted view.
    pub(crate) fn schemas(&self) -> Vec<(ResolvedTableReference, SchemaRef)> {
        let tables = self.tables.resolved().into_iter().map(|(name, table)| (name, table.provider().schema()));
        tables.chain(self.granted.lock().iter().map(|(name, view)| (name.clone(), view.schema()))).collect()
    }

    /// Returns the queries of all views that were opened, including those nested in views that are read through a `GRANT`.
    pub(super) fn view_queries(&self) -> Vec<String> {
        let plain =
            self.tables.names.views().into_values().filter_map(|view| Some(ViewDefinition::parse(&view.text).ok()?.query));
        let granted =
            self.granted().into_iter().flat_map(|view| [vec![view.query().to_owned()], view.scope.view_queries()].concat());
        plain.chain(granted).collect()
    }

    /// Returns the metadata of the files of a table that the statement has opened.
    pub(super) fn file_metadata(&self, name: &TableReference) -> Option<HashMap<String, String>> {
        let table = self.tables.get(&name.clone().resolve(CATALOG, SCHEMA))?;
        Some(self.tables.cache.lookups().whole(&table.text)?.table_schema().metadata().clone())
    }

    /// Returns a session state in the caller's time zone. See `SessionStates::of_statement`.
    pub(crate) fn state(&self, spilling: Spilling, now: DateTime<Utc>, nodes: usize) -> Result<StatementState> {
        self.state_in(Grammar::Own, spilling, now, nodes)
    }

    /// Like `state`, but for the SQL dialect `grammar`. In `PostgreSQL`'s dialect, the session state has the default database
    /// and search path.
    pub(super) fn state_in(
        &self,
        grammar: Grammar,
        spilling: Spilling,
        now: DateTime<Utc>,
        nodes: usize,
    ) -> Result<StatementState> {
        let interval_style = crate::request::settings::interval_style(self.caller());
        let mut state =
            self.planner.sessions.of_statement(spilling, now, nodes, self.caller().time_zone()?, interval_style, grammar)?;
        // In a view that runs with its owner's rights, always treat `current_user` as a function. Otherwise anyone who can write
        // the table could bypass the view's row filter by adding a column with that name.
        if self.tables.names.is_of_owner {
            state.config_mut().set_extension(Arc::new(KeywordsAreCalls));
        }
        Ok(state)
    }

    /// Returns the session options, with the caller's time zone.
    pub(crate) fn options(&self) -> Result<Arc<ConfigOptions>> {
        let mut options = Arc::clone(self.planner.sessions.base().config_options());
        if let Some(zone) = self.caller().time_zone()? {
            Arc::make_mut(&mut options).execution.time_zone = Some(zone.to_string());
        }
        Ok(options)
    }
}

impl std::fmt::Debug for StatementScope {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("StatementScope")
    }
}
