//! The views of the configuration file. They are configured names, like its tables, and no statement changes them.
//!
//! `CREATE VIEW` finds a view's sources by planning the view. A server has to start while its stores are down, so the sources of
//! a declared view come from its syntax instead. A declared view may therefore name only URLs, the tables of catalogs, and the
//! tables and views that the file declares.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use datafusion::execution::SessionState;
use flightcache_base::caller::Caller;
use flightcache_frontend::identifiers::{table_spelling, tables_to_open};
use flightcache_frontend::time_travel;
use flightcache_proto::{Error, Result};
use flightcache_table::{CatalogTableName, Grants, TableDefinition, ViewDefinition};

use super::Definitions;
use crate::catalog::identifier;
use crate::parse::{Definition, NameChange, Statement, is_query, own_name};
use crate::plan::SessionStates;
use crate::request::from_datafusion;
use crate::{CATALOG, SqlConfig};

/// Stack size in bytes of the thread that parses views, since syntax trees are walked by recursion.
/// Statements have the same stack size.
const STACK_BYTES: usize = 64 << 20;

/// Returns the definition text of each declared view, by name.
///
/// Each view is given as its query and its grants, and may read `config.tables` and the other views.
/// An error comes with the name of the view that caused it. This function blocks, and makes no request.
pub fn declare_views(
    config: &SqlConfig,
    views: &BTreeMap<String, (String, Option<Grants>)>,
) -> Result<BTreeMap<String, String>, (Option<String>, Error)> {
    on_large_stack(|| declare_all(config, views)).map_err(|error| (None, error))?
}

pub(super) fn on_large_stack<T: Send>(work: impl FnOnce() -> T + Send) -> Result<T> {
    let failed = |cause: String| Error::internal(format!("reading the views: {cause}"));
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work);
        thread.map_err(|error| failed(error.to_string()))?.join().map_err(|_| failed("it panicked".to_owned()))
    })
}

fn declare_all(
    config: &SqlConfig,
    views: &BTreeMap<String, (String, Option<Grants>)>,
) -> Result<BTreeMap<String, String>, (Option<String>, Error)> {
    let states = SessionStates::new(config, &Arc::default()).map_err(|error| (None, error))?;
    let known: BTreeSet<String> = config.tables.keys().chain(views.keys()).cloned().collect();
    let mut pending = BTreeMap::new();
    let mut texts = BTreeMap::new();
    for (name, (query, grants)) in views {
        let failed = |error| (Some(name.clone()), error);
        if config.tables.contains_key(name) {
            return Err(failed(Error::invalid("[tables] has this name too")));
        }
        let mut view = define(name, query, &known, states.base()).map_err(failed)?;
        view.grants.clone_from(grants);
        texts.insert(name.clone(), view.to_text().map_err(failed)?);
        pending.insert(name.clone(), view);
    }
    take_in_order(&mut pending);
    let Some(name) = pending.into_keys().next() else { return Ok(texts) };
    Err((Some(name), Error::invalid("the view, or one that it reads, refers to itself")))
}

fn define(name: &str, query: &str, known: &BTreeSet<String>, state: &SessionState) -> Result<ViewDefinition> {
    let no_query = || Error::invalid("a view is defined by a query, such as SELECT");
    // Parse the query on its own first, so that an error's position is relative to the query.
    let Statement::Query(parsed) = Statement::parse(query)? else { return Err(no_query()) };
    let Statement::Name(NameChange::Create { definition: Definition::View(mut view), .. }) =
        Statement::parse(&format!("CREATE VIEW {} AS {query}", identifier(name)))?
    else {
        return Err(no_query());
    };
    if !is_query(&parsed) {
        return Err(no_query());
    }
    for reference in tables_to_open(state, *parsed).map_err(|error| from_datafusion(&error))? {
        let table = time_travel::split_name(reference.table()).0;
        if let Some((catalog, schema)) = reference.catalog().filter(|catalog| *catalog != CATALOG).zip(reference.schema()) {
            let namespace = schema.split('.').map(str::to_owned).collect();
            let text = CatalogTableName { catalog: catalog.to_owned(), namespace, table: table.to_owned() }.to_string();
            // Record the table's name in place of its URL, because finding the URL would take a request to the external catalog.
            view.names.insert(format!("{}{text}", ViewDefinition::OF_CATALOG), [text].into());
        } else if table.contains("://") {
            view.urls.insert(TableDefinition::parse(table)?.url().to_owned());
        } else {
            let read = own_name(&reference)?;
            let read = time_travel::split_name(&read).0;
            if let Some(read) = known.get(read).map_or_else(|| table_spelling(known, read), |exact| Ok(Some(exact)))? {
                view.names.insert(read.clone(), BTreeSet::new());
            } else if !state.table_functions().contains_key(table) {
                let message = "is not in [tables] or [views]: declare it there, or write its URL in single quotes";
                return Err(Error::invalid(format!("{:?} {message}", reference.to_string())));
            }
        }
    }
    Ok(view)
}

/// Removes the views from `pending`, and returns them in dependency order. Views that are in a cycle, or depend on one, remain.
pub(super) fn take_in_order(pending: &mut BTreeMap<String, ViewDefinition>) -> Vec<(String, ViewDefinition)> {
    let mut ordered = Vec::new();
    loop {
        let ready = pending.iter().filter(|(_, view)| !view.names.keys().any(|read| pending.contains_key(read)));
        let ready: Vec<String> = ready.map(|(name, _)| name.clone()).collect();
        if ready.is_empty() {
            return ordered;
        }
        ordered.extend(ready.iter().filter_map(|name| pending.remove_entry(name)));
    }
}

impl Definitions {
    /// Fails if `change` would alter a view that the configuration file declares, or the grants of such a view.
    pub(super) fn check_undeclared(&self, change: &NameChange, caller: &Caller) -> Result<()> {
        let named = match change {
            NameChange::Create { if_not_exists: true, .. } | NameChange::WarmRule(_) => None,
            NameChange::Create { name, .. } | NameChange::Drop { name, .. } => self.tables.get(name, &caller.unrestricted()),
            NameChange::Grants { name, .. } => self.tables.find(name, caller)?,
        };
        let Some(view) = named.filter(|named| !named.is_created && ViewDefinition::is_view(&named.text)) else { return Ok(()) };
        let message =
            format!("view {:?} and its grants are declared in [views] of the configuration file: change them there", view.name);
        Err(caller.denied(&view.name, &message))
    }
}
