//! Exposes discovered tables as names, and their parent folders as schemas.
//!
//! Tests: `server/engine/src/engine/discovery_tests.rs`, `ci/tests/test_discovery.py`.

use flightcache_base::caller::Caller;
use flightcache_guard::{exempt, exempt_future};
use flightcache_proto::{Error, ErrorKind, Result};

use super::TableRegistry;
use crate::definition::{MAX_NAME_BYTES, name_in_schema};
use crate::discovery::DiscoveryReport;

impl TableRegistry {
    pub fn discovers(&self) -> bool {
        self.discovery.is_on()
    }

    /// Searches the sources for new and deleted tables if a search is due, and waits at most a few seconds for the result.
    pub async fn discover(&self, caller: &Caller) {
        if self.discovers() {
            exempt_future(self.discovery.refresh(false, caller)).await;
        }
    }

    /// Searches the sources again if `name` is a discovered table that may have been deleted since the last search.
    pub async fn discover_if_gone(&self, name: &str, caller: &Caller) {
        if self.discovers() && exempt(|| self.discovery.may_be_gone(&name.to_lowercase().replace('.', "/"))) {
            self.discover(caller).await;
        }
    }

    /// Searches the sources for a table whose name is unknown. `names` holds each possible reading of that name, in the form
    /// `table`, `schema.table` or `schema/table`.
    pub async fn discover_missing(&self, names: &[String], caller: &Caller) {
        if self.discovers() {
            let names = names.iter().filter(|name| name.len() <= MAX_NAME_BYTES);
            let names = exempt(|| names.map(|name| name.to_lowercase().replace('.', "/")).collect());
            exempt_future(self.discovery.look_up(names, caller)).await;
        }
    }

    /// Looks for tables that would take precedence over a known table, if the last look is older than the source's freshness bound.
    pub async fn discover_earlier(&self, names: &[String], caller: &Caller) {
        let names = names.iter().filter(|name| name.len() <= MAX_NAME_BYTES);
        let names = exempt(|| names.map(|name| name.to_lowercase()).collect());
        exempt_future(self.discovery.look_up_earlier(names, caller)).await;
    }

    /// Fails if a source in which the caller may read has never been listed, so that a list of tables would lack all of its tables.
    pub fn check_searched(&self, caller: &Caller) -> Result<()> {
        let unsearched = exempt(|| self.discovery.gaps(true));
        let Some(gap) = unsearched.into_iter().find_map(|gap| gap_message(gap, caller)) else { return Ok(()) };
        Err(Error::new(ErrorKind::Unavailable, format!("the tables cannot be listed: {gap}")))
    }

    /// Waits until the searches in flight have ended.
    pub async fn finish_discovery(&self) {
        self.discovery.finish().await;
    }

    pub fn discovery_report(&self) -> DiscoveryReport {
        self.discovery.report()
    }

    /// Returns whether exactly this name refers to a discovered table. The caller's rights are not checked.
    pub fn is_discovered(&self, name: &str, caller: &Caller) -> bool {
        self.discovered_url(name, caller).is_some()
    }

    /// Returns the definition of the discovered table with exactly this name, unless another name hides that table.
    pub(super) fn discovered_url(&self, name: &str, caller: &Caller) -> Option<String> {
        let url = self.discovery.names().get(name)?.text();
        let is_same = |other: &String| other.chars().flat_map(char::to_lowercase).eq(name.chars());
        let is_hidden = self.configured().keys().any(is_same)
            || self.created().tables().any(|(other, _)| is_same(other))
            || self.datasets.tables(caller).iter().any(|(other, _)| is_same(other));
        (!is_hidden).then_some(url)
    }

    /// Returns the names and definitions of the discovered tables that the caller may read but that table lists omit.
    pub fn unlisted(&self, caller: &Caller) -> Vec<(String, String)> {
        let names = self.discovery.names();
        let unlisted = names.iter().filter(|(_, table)| !table.verdict.is_listed() && caller.may_read(&table.url));
        unlisted.filter_map(|(name, _)| Some((name.clone(), self.discovered_url(name, caller)?))).collect()
    }

    /// Returns whether a role or a discovered table gives rise to this schema. The result is the same for all callers.
    pub fn has_schema(&self, schema: &str, caller: &Caller) -> bool {
        let prefix = name_in_schema(&schema.to_lowercase(), "");
        caller.has_schema(schema)
            || self.discovery.names().range(prefix.clone()..).next().is_some_and(|(name, _)| name.starts_with(&prefix))
    }

    /// Splits a name such as `shop/orders` into schema and table, if that schema exists. All other names are in `public`.
    pub fn split_schema<'a>(&self, name: &'a str, caller: &Caller) -> Option<(&'a str, &'a str)> {
        name.split_once('/').filter(|(schema, table)| !table.contains('/') && self.has_schema(schema, caller))
    }

    /// Returns the URL and a message for each discovered path that has a name collision, or that holds the outputs of several
    /// job runs. A path is omitted unless the caller may read every URL that its message mentions.
    pub fn ambiguous_names(&self, caller: &Caller) -> Vec<(String, String)> {
        let names = self.discovery.names();
        let visible = self.discovery.report().paths.into_iter().filter(|path| {
            let other = || names.get(path.name.as_ref()?)?.beaten_by.as_ref();
            path.problem.is_some() && caller.may_read(&path.url) && other().is_none_or(|other| caller.may_read(other))
        });
        visible.filter_map(|path| Some((path.url, path.problem?))).collect()
    }

    /// Returns warnings that explain why discovery may have missed tables that the caller may read.
    pub fn search_gaps(&self, caller: &Caller) -> Vec<String> {
        exempt(|| self.discovery.gaps(false)).into_iter().filter_map(|gap| gap_message(gap, caller)).collect()
    }

    /// Extends the error for an unknown name with the reasons why discovery may have missed the table. The error keeps its kind.
    pub fn explain_missing(&self, error: Error, caller: &Caller) -> Error {
        error.with_search_gaps(&self.search_gaps(caller))
    }

    /// Returns the warnings for a caller who lists tables: why the list is empty, why tables may be missing, and which names
    /// clash.
    pub fn listing_warnings(&self, is_empty: bool, caller: &Caller) -> Vec<String> {
        let mut gaps = self.search_gaps(caller);
        let names = self.discovery.names();
        let beaten = names.iter().filter(|(_, table)| table.beaten_by.as_ref().is_some_and(|other| caller.may_read(other)));
        gaps.extend(beaten.filter(|(_, table)| caller.may_read(&table.url)).filter_map(|(name, table)| table.clash(name)));
        match (is_empty && gaps.is_empty(), self.discovers()) {
            (false, _) => gaps,
            (true, false) => vec![NO_TABLES.to_owned()],
            (true, true) => {
                let none = "there are no tables: the sources have no Parquet, Iceberg or Delta table that you may read";
                let advice = exempt(|| self.discovery.ducklake_advice(|url| caller.may_read(url)));
                std::iter::once(none.to_owned()).chain(advice).collect()
            }
        }
    }
}

fn gap_message((root, cause): (String, String), caller: &Caller) -> Option<String> {
    // The cause may mention any folder of the source, so only callers who may read the whole source see it.
    let cause = if caller.may_read(&root) { &cause } else { "the server's log says why" };
    let readable = caller.readable_within(&root);
    (!readable.is_empty()).then(|| format!("tables of {} may be missing: {cause}", readable.join(", ")))
}

const NO_TABLES: &str = "there are no tables: start the server with --discover to find those in its sources, or query a URL in \
                         single quotes";
