//! The state in which this node last opened each table, for `system.tables`.

use std::collections::{HashMap, HashSet};
use std::num::NonZeroUsize;

use flightcache_base::caller::Caller;
use flightcache_base::clock::now_ms;
use flightcache_base::telemetry::meter::table_key;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::table::{Table, TableFiles};
use crate::definition::TableDefinition;
use crate::names::{NameKind, TableRegistry};

const MAX_TABLES: NonZeroUsize = NonZeroUsize::new(16_384).unwrap();

/// What a node knows of a table without opening it. Of a table that it has not opened, it knows only the name and the URL.
#[derive(Clone, Debug, Default)]
pub struct KnownTable {
    pub name: Option<String>,
    pub url: String,
    pub format: Option<String>,
    pub snapshot: Option<String>,
    pub committed_at_ms: Option<i64>,
    checked_at: Option<Instant>,
}

impl KnownTable {
    /// Returns when the store or the catalog last confirmed the state, in milliseconds since 1970.
    pub fn checked_at_ms(&self) -> Option<i64> {
        Some(now_ms().cast_signed() - self.checked_at?.elapsed().as_millis() as i64)
    }
}

/// The tables by their URL, or by their name in a catalog. The lock guards map operations only.
pub struct KnownTables(Mutex<LruCache<String, KnownTable>>);

impl KnownTables {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::sparse(MAX_TABLES)))
    }

    /// Records the state of a table that was just opened.
    pub fn note(&self, table: &Table) {
        let key = table.definition.url().trim_end_matches('/');
        let (format, location) = table.format_and_location();
        let (summary, checked_at) = match &table.files {
            TableFiles::Versioned(table) => (Some(&table.state.header().summary), table.reader.checked_at),
            TableFiles::Directory(_) => (None, table.versioned_listing().map(|(_, at)| at)),
        };
        let mut tables = self.0.lock();
        // A slow request must not hide the state that a later request has seen.
        if table.definition.is_latest() && tables.get(key).is_none_or(|known| known.checked_at < checked_at) {
            let known = KnownTable {
                name: (!key.contains("://")).then(|| key.to_owned()),
                url: location.to_owned(),
                format: Some(format.to_lowercase()),
                snapshot: summary.and_then(|summary| summary.snapshot.clone()),
                committed_at_ms: summary.and_then(|summary| summary.committed_at_ms),
                checked_at,
            };
            tables.put(key.to_owned(), known);
        }
    }

    /// Returns the named tables that the caller may read, and then the other opened ones.
    pub fn visible(&self, names: &TableRegistry, caller: &Caller) -> Vec<KnownTable> {
        let mut known: HashMap<_, _> = self.0.lock().iter().map(|(key, table)| (key.clone(), table.clone())).collect();
        let mut named = HashSet::new();
        let with_name = |name: String| {
            let text = names.get(&name, caller).filter(|found| NameKind::of(&found.text) == NameKind::Table)?.text;
            let url = TableDefinition::parse(&text).ok()?.url().to_owned();
            let key = url.trim_end_matches('/').to_owned();
            let table = known.get(&key).cloned().unwrap_or(KnownTable { url, ..KnownTable::default() });
            named.insert(key);
            Some(KnownTable { name: Some(name.replace('/', ".")), ..table })
        };
        let mut tables: Vec<KnownTable> = names.names(caller).into_iter().filter_map(with_name).collect();
        known.retain(|key, table| {
            !named.contains(key) && (TableDefinition::may_read(key, caller) || caller.may_read_table(table_key(&table.url)))
        });
        tables.extend(known.into_values());
        tables
    }
}
