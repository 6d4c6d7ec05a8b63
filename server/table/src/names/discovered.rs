//! Discovered tables as names, and the schemas that their folders make.
//!
//! Tests: `ci/tests/test_discovery.py`.

use flightcache_base::caller::Caller;
use flightcache_guard::{exempt, exempt_future};

use super::{TableRegistry, name_in_schema};

impl TableRegistry {
    #[doc(hidden)]
    pub fn discovers(&self) -> bool {
        self.discovery.is_on()
    }

    /// Looks for new and deleted tables in the sources if that is due, and waits a few seconds at most.
    #[doc(hidden)]
    pub async fn discover(&self, caller: &Caller) {
        if self.discovers() {
            exempt_future(self.discovery.refresh(false, caller)).await;
        }
    }

    /// Looks for a table whose name is unknown. That search is due sooner than one for a list.
    #[doc(hidden)]
    pub async fn discover_missing(&self, caller: &Caller) {
        if self.discovers() {
            exempt_future(self.discovery.refresh(true, caller)).await;
        }
    }

    /// Whether exactly this name stands for a discovered table. The caller's rights do not count.
    #[doc(hidden)]
    pub fn is_discovered(&self, name: &str, caller: &Caller) -> bool {
        self.discovered_url(name, caller).is_some()
    }

    /// The URL of the discovered table of exactly this name, unless another name hides it.
    pub(super) fn discovered_url(&self, name: &str, caller: &Caller) -> Option<String> {
        let url = self.discovery.names().get(name)?.clone();
        let is_same = |other: &String| other.chars().flat_map(char::to_lowercase).eq(name.chars());
        let is_hidden = self.configured().keys().any(is_same)
            || self.created().tables().any(|(other, _)| is_same(other))
            || self.datasets.tables(caller).iter().any(|(other, _)| is_same(other));
        (!is_hidden).then_some(url)
    }

    /// Whether a role or a discovered table makes this schema, whoever asks.
    #[doc(hidden)]
    pub fn has_schema(&self, schema: &str, caller: &Caller) -> bool {
        let prefix = name_in_schema(&schema.to_lowercase(), "");
        caller.has_schema(schema)
            || self.discovery.names().range(prefix.clone()..).next().is_some_and(|(name, _)| name.starts_with(&prefix))
    }

    /// The schema and the table of a name such as `shop/orders`, if there is that schema. All other names are in `public`.
    #[doc(hidden)]
    pub fn split_schema<'a>(&self, name: &'a str, caller: &Caller) -> Option<(&'a str, &'a str)> {
        name.split_once('/').filter(|(schema, table)| !table.contains('/') && self.has_schema(schema, caller))
    }

    /// The warnings for a caller who lists tables: why there are none, or why some may be missing.
    #[doc(hidden)]
    pub fn listing_warnings(&self, is_empty: bool, caller: &Caller) -> Vec<String> {
        let warning = |(root, cause): (String, String)| {
            // A cause may name any folder of its source.
            let cause = if caller.may_read(&root) { &cause } else { "the server's log says why" };
            let readable = caller.readable_within(&root);
            (!readable.is_empty()).then(|| format!("tables of {} may be missing: {cause}", readable.join(", ")))
        };
        let gaps: Vec<String> = exempt(|| self.discovery.gaps()).into_iter().filter_map(warning).collect();
        match (is_empty && gaps.is_empty(), self.discovers()) {
            (false, _) => gaps,
            (true, false) => vec![NO_TABLES.to_owned()],
            (true, true) => {
                vec!["there are no tables: the sources have no Parquet, Iceberg or Delta table that you may read".to_owned()]
            }
        }
    }
}

const NO_TABLES: &str = "there are no tables: start the server with --discover to find those in its sources, or query a URL in \
                         single quotes";
