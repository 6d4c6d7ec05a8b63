//! Resolves the names of the server's own catalog for one statement, as far as its caller may see them.
//!
//! A URL resolves to itself. Nothing here opens a table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use datafusion::common::ResolvedTableReference;
use flightcache_base::caller::{Caller, Need};
use flightcache_postgres::SCHEMA_SEPARATOR;
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, Result};
use flightcache_table::{NameKind, NamedDefinition, TableDefinition, TableRegistry, ViewDefinition, name_in_schema};
use parking_lot::Mutex;

use super::locations::RecordedLocations;
use super::snapshots::Snapshots;
use crate::SCHEMA;

/// The views that a statement reads, at any depth, by their names as the queries spell them.
pub(crate) type UsedViews = BTreeMap<String, NamedDefinition>;

/// A view that a caller may see.
pub(crate) enum FoundView {
    /// A view whose tables the caller may read.
    Plain(NamedDefinition),
    /// A view that the caller can read only through a grant.
    Granted(NamedDefinition),
}

/// The names that one query has resolved directly, each with its view nesting depth, which is 0 for a table.
/// The lock guards map operations only.
pub(crate) type ResolvedNames = Mutex<BTreeMap<ResolvedTableReference, usize>>;

/// Resolves table and view names for one statement. A view that the statement reads through a `GRANT` has its own instance.
pub(crate) struct Names {
    pub(crate) registry: Arc<TableRegistry>,
    pub(crate) caller: Caller,
    /// The table and view definitions that the client sent in the statement's handle. They take precedence over this node's own
    /// definitions.
    given: BTreeMap<String, String>,
    /// Whether names are resolved with the rights of a view's owner, because they occur in a view that the caller reads through
    /// a `GRANT`.
    pub(crate) is_of_owner: bool,
    /// Whether a table name in one of the statement's views now resolves to another location than when the view was created.
    has_displaced_name: Arc<AtomicBool>,
    /// The unknown names for which discovery has already run, so that planning a failed query again does not repeat the search.
    ///
    /// The lock guards set operations only.
    missed: Arc<Mutex<BTreeSet<Vec<String>>>>,
    /// The tables and views that the statement has resolved so far. The lock guards map operations only.
    used: Mutex<UsedNames>,
}

#[derive(Default)]
struct UsedNames {
    views: UsedViews,
    /// The definitions of those of the statement's tables and views that were created with SQL, rather than configured.
    created: BTreeMap<String, String>,
    /// The URLs that the table names in the statement's views resolved to when each view was created. Only views with an owner
    /// role are included.
    locations: RecordedLocations,
}

impl Names {
    pub(crate) fn new(registry: Arc<TableRegistry>, caller: Caller, given: BTreeMap<String, String>) -> Self {
        Self {
            registry,
            caller,
            given,
            is_of_owner: false,
            has_displaced_name: Arc::default(),
            missed: Arc::default(),
            used: Mutex::default(),
        }
    }

    /// Returns a copy that has not recorded any used name yet.
    pub(super) fn unused(&self) -> Self {
        Self {
            missed: Arc::clone(&self.missed),
            ..Self::new(Arc::clone(&self.registry), self.caller.clone(), self.given.clone())
        }
    }

    /// Returns a resolver for the names in the query of `view`, which uses the rights of the view's owner.
    ///
    /// Fails unless the caller has a grant and the owner may read the view's tables.
    pub(crate) fn within_granted(&self, view: &NamedDefinition) -> Result<Self> {
        let denied = |why: &str| self.caller.denied(&view.name, &format!("view {:?} {why}", view.name));
        let grants = ViewDefinition::parse(&view.text)?.grants.filter(|grants| grants.include(&self.caller));
        let grants = grants.ok_or_else(|| denied("needs a grant, or the right `read` on all its tables"))?;
        let owner = self.caller.as_owner(&grants.owner).filter(|owner| self.registry.may_read_tables(&view.text, owner));
        let owner = owner.ok_or_else(|| denied("cannot be read: its owner lacks the right `read` on its tables"))?;
        Ok(Self {
            is_of_owner: true,
            has_displaced_name: Arc::clone(&self.has_displaced_name),
            used: Mutex::new(UsedNames { locations: RecordedLocations::of(&view.text, &self.registry), ..UsedNames::default() }),
            // Definitions that the client sent with the statement must not apply inside a view that runs with its owner's
            // rights.
            ..Self::new(Arc::clone(&self.registry), owner, BTreeMap::new())
        })
    }

    pub(crate) fn has_displaced_name(&self) -> bool {
        self.has_displaced_name.load(Ordering::Relaxed)
    }

    /// Returns the statement's tables and views that were created at run time, with their definitions.
    pub(crate) fn created(&self) -> BTreeMap<String, String> {
        self.used.lock().created.clone()
    }

    /// Looks up a view by its name in the registry. If the caller may read the view's tables, repeated lookups within one
    /// statement return the same definition.
    pub(crate) fn view(&self, name: &str) -> Result<Option<FoundView>> {
        if let Some(known) = self.used.lock().views.get(name) {
            return Ok(Some(FoundView::Plain(known.clone())));
        }
        let Some(mut view) = self.named(name)?.filter(|named| ViewDefinition::is_view(&named.text)) else { return Ok(None) };
        let is_granted = !self.may_read_tables_of(&view);
        // Record that the request needs access to this view, so that the access can be checked again later. Skip a view whose
        // definition came only from the client, because a later check could not find it on this node.
        if !self.given.contains_key(name) || self.registry.get(name, &self.caller).is_some() {
            let granted_query = is_granted.then(|| ViewDefinition::query_only(&view.text)).transpose()?;
            self.caller.needs(|| Need::View { name: view.name.clone(), granted_query });
        }
        if is_granted {
            return Ok(Some(FoundView::Granted(view)));
        }
        // A view that runs with its owner's rights must not read an ownerless view in a writable schema. Anyone who can write
        // that schema could redefine the inner view to read whatever the owner may read.
        if self.is_of_owner && self.caller.split_schema(&view.name).is_some() && !has_owner(&view.text) {
            return Err(self.caller.denied(name, &format!("view {name:?} of a writer needs an owner")));
        }
        let is_fixed = self.is_of_owner || has_owner(&view.text);
        let locations = if is_fixed { RecordedLocations::of(&view.text, &self.registry) } else { RecordedLocations::default() };
        view.text = ViewDefinition::query_only(&view.text)?;
        let mut used = self.used.lock();
        used.locations.extend(locations);
        if view.is_created {
            used.created.insert(name.to_owned(), view.text.clone());
        }
        used.views.insert(name.to_owned(), view.clone());
        Ok(Some(FoundView::Plain(view)))
    }

    /// Returns whether the caller may read a view's tables with its own rights, and so may see the view's query.
    ///
    /// The tables of a view that is defined in the statement's handle are checked when that view is planned.
    pub(crate) fn may_read_tables_of(&self, view: &NamedDefinition) -> bool {
        self.given.contains_key(&view.name) || self.registry.may_read_tables(&view.text, &self.caller)
    }

    /// Returns the registry's name for a table in `schema`.
    /// If `schema` is a search path, uses the first schema that has the table.
    pub(crate) fn registered_name(&self, schema: &str, table: &str) -> Option<String> {
        let in_schema = |schema: &str| match schema {
            SCHEMA => Some(table.to_owned()),
            _ => self.registry.has_schema(schema, &self.caller).then(|| name_in_schema(schema, table)),
        };
        if !schema.contains(SCHEMA_SEPARATOR) {
            return in_schema(schema);
        }
        schema.split(SCHEMA_SEPARATOR).filter_map(in_schema).find(|name| !matches!(self.named(name), Ok(None)))
    }

    /// Searches the sources again if a known name may be outdated: its table may have been deleted, or an earlier schema of the
    /// search path may have gained a table of that name.
    pub(crate) async fn discover_if_outdated(&self, schema: &str, table: &str) {
        if self.registry.discovers()
            && !is_url(table)
            && let Some(name) = self.registered_name(schema, table)
        {
            self.registry.discover_if_gone(&name, &self.caller).await;
            let mut earlier = self.readings(schema, table);
            earlier.truncate(earlier.iter().position(|reading| *reading == name).unwrap_or(0));
            if !earlier.is_empty() && !matches!(self.named(&name), Ok(None)) {
                self.registry.discover_earlier(&earlier, &self.caller).await;
            }
        }
    }

    /// Returns the names in the registry that a table's name may mean, in the order of the search path. The planner puts `public` on
    /// an unqualified name while the other schemas of the path are undiscovered.
    fn readings(&self, schema: &str, table: &str) -> Vec<String> {
        let path = self.caller.postgres().filter(|_| schema == SCHEMA).into_iter().flat_map(|session| &session.search_path);
        let path = path
            .map(String::as_str)
            .chain(schema.split(SCHEMA_SEPARATOR))
            .filter(|schema| !matches!(*schema, "$user" | "pg_catalog"));
        path.map(|schema| if schema == SCHEMA { table.to_owned() } else { name_in_schema(schema, table) }).collect()
    }

    /// Searches the sources for a table of the server's own catalog, if the table's name is unknown or outdated.
    pub(crate) async fn discover(&self, schema: &str, table: &str) {
        // Do not search the object store for these built-in tables. Their names are first looked up among the users' tables, and
        // monitoring tools query them constantly.
        if schema == "system" || table == "pg_stat_activity" {
            return;
        }
        self.discover_if_outdated(schema, table).await;
        let is_known =
            |name: String| self.given.contains_key(&name) || !matches!(self.registry.find(&name, &self.caller), Ok(None));
        if self.registry.discovers() && !is_url(table) && !self.registered_name(schema, table).is_some_and(is_known) {
            let names = self.readings(schema, table);
            if !self.missed.lock().contains(&names) {
                self.registry.discover_missing(&names, &self.caller).await;
                self.missed.lock().insert(names);
            }
        }
    }

    /// Extends the error for an unknown table with the reasons why table discovery may have missed it. Adds nothing inside a
    /// view that runs with its owner's rights.
    pub(crate) fn explain_missing(&self, error: Error) -> Error {
        if self.is_of_owner { error } else { self.registry.explain_missing(error, &self.caller) }
    }

    /// Returns the views that have an owner and that the caller may see.
    pub(crate) fn owned_views(&self) -> Vec<NamedDefinition> {
        let caller = &self.caller;
        let views = self.registry.view_names(caller).into_iter().filter_map(|name| self.registry.get(&name, caller));
        views.filter(|view| has_owner(&view.text)).collect()
    }

    pub(crate) fn views(&self) -> UsedViews {
        self.used.lock().views.clone()
    }

    /// Returns whether the caller may see all `views` of an earlier request, and their definitions are unchanged.
    pub(crate) fn has_views(&self, views: &UsedViews) -> bool {
        views.iter().all(|(name, used)| matches!(self.view(name), Ok(Some(FoundView::Plain(view))) if view.text == used.text))
    }

    /// Returns the names that the caller may see, by schema. Includes empty schemas in which the caller may read or write.
    pub(crate) fn by_schema(&self) -> BTreeMap<String, BTreeSet<String>> {
        let caller = &self.caller;
        // A handle has each name as the statement spells it, which may differ from the registry's spelling.
        let is_unknown = |name: &str| self.registry.spellings(name, caller).is_empty();
        let given = self.given.iter().filter(|(name, text)| self.may_use_given(text) && is_unknown(name));
        let is_open = |url: &str| caller.may_read(url) || caller.may_write(url);
        let open = caller.schemas().filter(|schema| is_open(&format!("{SCRATCH_ROOT}{schema}/")));
        let mut schemas: BTreeMap<_, _> = open.chain([SCHEMA]).map(|schema| (schema.to_owned(), BTreeSet::new())).collect();
        for name in given.map(|(name, _)| name.clone()).chain(self.registry.names(caller)) {
            let (schema, table) = self.split(&name).unwrap_or((SCHEMA, &name));
            schemas.entry(schema.to_owned()).or_default().insert(table.to_owned());
        }
        schemas
    }

    /// Returns the text of a table's definition, or `None` if there is no such table or the name is that of a view.
    pub(crate) fn table(&self, schema: &str, name: &str) -> Result<Option<String>> {
        let Some(name) = self.registered_name(schema, name) else { return Ok(None) };
        let table = self.named(&name)?.filter(|named| NameKind::of(&named.text) == NameKind::Table);
        let Some(NamedDefinition { text, is_created, .. }) = table else { return Ok(None) };
        if is_created {
            self.used.lock().created.insert(name, text.clone());
        }
        Ok(Some(text))
    }

    /// Maps each name that a scan can read to its URL or the text of its definition. A view's definition contains only its name.
    pub(crate) fn for_scans(&self) -> BTreeMap<String, String> {
        let url = |name: String| match self.registry.get(&name, &self.caller)?.text {
            // Clients treat a name that maps to itself as a table of an external catalog, so a view's name is wrapped in JSON.
            text if ViewDefinition::is_view(&text) => Some((name.clone(), serde_json::json!({"url": name}).to_string())),
            text => Some((name, text)),
        };
        self.registry.names(&self.caller).into_iter().filter_map(url).collect()
    }

    /// Returns the view that a scan's `table` refers to, if the caller may see the view.
    pub(crate) fn scanned_view(&self, table: &str) -> Option<NamedDefinition> {
        let mut keys: BTreeMap<String, String> = serde_json::from_str(table).unwrap_or_default();
        let name = keys.remove("url").filter(|_| keys.is_empty());
        let named = self.registry.find(name.as_deref().unwrap_or(table), &self.caller).ok()??;
        ViewDefinition::is_view(&named.text).then_some(named)
    }

    /// Splits a name of the registry into its schema and its table. Returns `None` for a name in `public`.
    pub(crate) fn split<'a>(&self, name: &'a str) -> Option<(&'a str, &'a str)> {
        self.registry.split_schema(name, &self.caller)
    }

    /// Returns the definition of a URL, or of a name in the registry.
    pub(crate) fn named(&self, name: &str) -> Result<Option<NamedDefinition>> {
        let named = |text: &str, is_created| NamedDefinition { name: name.to_owned(), text: text.to_owned(), is_created };
        if is_url(name) {
            // A view is reachable only by its name, never through a definition that is passed as a URL.
            return Ok((!ViewDefinition::is_view(name)).then(|| named(name, false)));
        }
        match self.given.get(name) {
            Some(text) if self.may_use_given(text) => Ok(Some(named(text, true))),
            Some(_) => {
                self.caller.misses(name);
                Ok(None)
            }
            None => {
                let found = self.registry.find(name, &self.caller)?;
                found.iter().try_for_each(|found| self.check_location(found))?;
                if let Some((found, snapshots)) = found.as_ref().zip(Snapshots::of(&self.caller)) {
                    snapshots.check_name(found)?;
                }
                Ok(found)
            }
        }
    }

    /// Fails if the table `named` now has another location than when a view that uses it was created. Only views with an owner
    /// role are checked.
    fn check_location(&self, named: &NamedDefinition) -> Result<()> {
        let name = &named.name;
        if !self.used.lock().locations.is_taken_by(named, &self.registry, &self.caller) {
            return Ok(());
        }
        self.has_displaced_name.store(true, Ordering::Relaxed);
        let message = format!(
            "{:?} has come to mean other data, and a view with an owner keeps the data that it was created over: remove that \
             table or view, or have a manager replace the view",
            name.replace('/', ".")
        );
        Err(self.caller.denied(name, &message))
    }

    /// Returns whether the caller may use a definition that it sent in its statement handle. A table that the caller may not
    /// read is treated as unknown.
    ///
    /// A view is always allowed, because the caller could have written its query directly. Access to its tables is checked when
    /// the view is planned.
    fn may_use_given(&self, text: &str) -> bool {
        ViewDefinition::is_view(text) || TableDefinition::may_read(text, &self.caller)
    }
}

pub(crate) fn has_owner(text: &str) -> bool {
    ViewDefinition::is_view(text) && ViewDefinition::parse(text).is_ok_and(|view| view.grants.is_some())
}

pub(super) fn is_url(name: &str) -> bool {
    name.contains("://")
}

#[cfg(test)]
mod tests {
    use flightcache_base::caller::{CallerKind, Role};
    use flightcache_proto::ErrorKind;
    use flightcache_table::Grants;

    use super::*;

    fn view(over: &str, owner: Option<&str>) -> String {
        let mut view = ViewDefinition::new(format!("SELECT * FROM {over}"), Vec::new()).unwrap();
        view.names.insert(over.to_owned(), BTreeSet::new());
        view.grants = owner.map(|owner| Grants::new(owner.to_owned(), ["tenant".to_owned()].into()));
        view.to_text().unwrap()
    }

    /// Returns the names as `role` sees them.
    /// `steward` reads the whole lake, `tenant` reads one folder, and `etl` writes a schema.
    fn names(role: &str, given: &[(&str, &str)]) -> Names {
        let list = |url: &str| Vec::from_iter((!url.is_empty()).then(|| url.to_owned()));
        let roles = [("steward", "s3://lake/", ""), ("tenant", "s3://lake/open/", ""), ("etl", "", "scratch://etl/")];
        let roles = roles.map(|(name, read, write)| {
            Arc::new(Role { name: name.to_owned(), read: list(read), write: list(write), ..Role::default() })
        });
        let own = roles.iter().filter(|known| known.name == role).cloned().collect();
        let caller = Caller::new(CallerKind::Client, role.to_owned(), "", own, ()).logged_in(roles.into(), None);
        let registry = TableRegistry::default();
        let definitions = [
            ("open", "s3://lake/open/".to_owned()),
            ("pay", "s3://lake/pay/".to_owned()),
            ("plain", view("pay", None)),
            ("granted", view("pay", Some("steward"))),
            ("of_weak_owner", view("pay", Some("etl"))),
            ("of_former_role", view("pay", Some("gone"))),
        ];
        registry.configure(definitions.map(|(name, text)| (name.to_owned(), text)).into());
        Names::new(
            Arc::new(registry),
            caller,
            given.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect(),
        )
    }

    #[test]
    fn a_table_is_known_only_to_its_readers_whatever_their_handle_says() {
        let given = [("forged", "s3://lake/pay/"), ("open", "s3://lake/open/a/")];
        for (role, name, text) in [
            ("steward", "PAY", Some("s3://lake/pay/")),
            ("steward", "plain", None),
            ("tenant", "pay", None),
            ("tenant", "forged", None),
            ("tenant", "open", Some("s3://lake/open/a/")),
            ("etl", "open", None),
        ] {
            assert_eq!(names(role, &given).table(SCHEMA, name).unwrap().as_deref(), text, "{role} {name}");
        }
        let listed = names("tenant", &given).by_schema();
        assert_eq!(Vec::from_iter(&listed[SCHEMA]), ["granted", "of_former_role", "of_weak_owner", "open"]);
    }

    #[test]
    fn a_view_is_plain_for_the_readers_of_its_tables_and_granted_for_others() {
        for (role, name, is_plain) in [
            ("steward", "plain", Some(true)),
            ("steward", "granted", Some(true)),
            ("tenant", "plain", None),
            ("tenant", "granted", Some(false)),
            ("etl", "granted", None),
        ] {
            let found = names(role, &[]).view(name).unwrap();
            assert_eq!(found.map(|view| matches!(view, FoundView::Plain(_))), is_plain, "{role} {name}");
        }
    }

    #[test]
    fn a_granted_view_needs_a_grant_and_an_owner_who_may_read_and_takes_no_name_from_the_handle() {
        let steward = names("steward", &[]);
        let within =
            |role, view| names(role, &[("pay", "s3://lake/open/")]).within_granted(&steward.named(view).unwrap().unwrap());
        assert_eq!(within("tenant", "granted").unwrap().table(SCHEMA, "pay").unwrap().unwrap(), "s3://lake/pay/");
        for (role, view) in [("etl", "granted"), ("tenant", "plain"), ("tenant", "of_weak_owner"), ("tenant", "of_former_role")] {
            assert_eq!(within(role, view).err().map(|error| error.kind), Some(ErrorKind::Denied), "{role} {view}");
        }
    }
}
