//! Reports the chunks in memory, grouped by table.
//!
//! A chunk's key names only its object. The object is attributed to the innermost named table that contains it, or else to the
//! innermost table that was read, or else to its directory. Partition directories never count as tables.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::table_key;
use flightcache_table::TableDefinition;
use serde::Serialize;

use super::Reports;
use crate::footers::PackedFooter;

/// The most used tables and columns in memory, in descending order of use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Hottest {
    /// Tables, with all of their columns.
    pub objects: Vec<HotObject>,
    /// Single columns.
    pub columns: Vec<HotColumn>,
}

/// A table, and how much it is used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HotObject {
    /// The URL of the table.
    pub url: String,
    /// Number of uses of the table's resident chunks.
    pub uses: u64,
    /// Size of the table's resident chunks, in bytes.
    pub bytes: u64,
}

/// A column of a table, and how much it is used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HotColumn {
    /// The URL of the table.
    pub url: String,
    /// The name of the column.
    pub column: String,
    /// Number of uses of the column's resident chunks.
    pub uses: u64,
    /// Size of the column's resident chunks, in bytes.
    pub bytes: u64,
}

struct KnownTables {
    named: HashSet<String>,
    read: HashSet<String>,
}

impl KnownTables {
    fn table_of<'a>(&self, object: &'a str) -> &'a str {
        let parent = |url: &'a str| url.rsplit_once('/').map(|(parent, _)| parent).filter(|parent| parent.contains("://"));
        let directory = parent(object).unwrap_or(object);
        let above_partitions = directory.find('=').and_then(|at| parent(&directory[..at]));
        let within = |tables: &HashSet<String>, start: &'a str| {
            std::iter::successors(Some(start), |url| parent(url)).find(|url| tables.contains(*url))
        };
        let known = within(&self.named, object).or_else(|| within(&self.read, above_partitions.unwrap_or(object)));
        known.or(above_partitions).unwrap_or(directory)
    }
}

impl Reports {
    /// Returns the names of the tables that the caller may read, keyed by location.
    pub fn table_names_by_url(&self, caller: &Caller) -> HashMap<String, String> {
        let registry = self.parts.tables.names();
        let located = |name: String| {
            let definition = TableDefinition::parse(&registry.get(&name, caller)?.text).ok()?;
            let is_discovered = registry.is_discovered(&name, caller);
            let name = if is_discovered { name.replace('/', ".") } else { name };
            Some((is_discovered, (table_key(definition.url()).to_owned(), name)))
        };
        let mut named: Vec<_> = registry.names(caller).into_iter().filter_map(located).collect();
        // If a location has several names, the first declared one is kept.
        named.sort_by_key(|(is_discovered, _)| *is_discovered);
        let opened = self.parts.tables.known().visible(registry, caller).into_iter();
        let of_catalogs = opened.filter_map(|table| Some((table_key(&table.url).to_owned(), table.name?)));
        of_catalogs.chain(named.into_iter().rev().map(|(_, located)| located)).collect()
    }

    fn known_tables(&self, caller: &Caller) -> KnownTables {
        let read = self.ledger.rows().into_iter().filter_map(|(row, _)| row.url).filter(|url| caller.may_read_table(url));
        KnownTables { named: self.table_names_by_url(caller).into_keys().collect(), read: read.collect() }
    }

    /// Returns the tables with resident chunks, most used first. Only objects that the caller may read are counted.
    pub fn resident_tables(&self, caller: &Caller) -> Vec<HotObject> {
        let known = self.known_tables(caller);
        let uses = self.parts.store.tiers.uses();
        let readable = uses.iter().filter(|(object, _)| caller.may_read(&object.url));
        let tables = most_used(readable.flat_map(|(object, columns)| {
            let table = known.table_of(&object.url);
            columns.values().map(move |figures| (table, *figures))
        }));
        tables.map(|(url, (uses, bytes))| HotObject { url: url.to_owned(), uses, bytes }).collect()
    }

    /// Returns the most used tables and columns in memory, at most `most` of each. Only objects that the caller may read are
    /// counted.
    pub fn hottest(&self, most: usize, caller: &Caller) -> Hottest {
        let known = self.known_tables(caller);
        let uses = self.parts.store.tiers.uses();
        let mut columns = HashMap::<_, (u64, u64)>::new();
        for (object, of_object) in uses.iter().filter(|(object, _)| caller.may_read(&object.url)) {
            let table = known.table_of(&object.url);
            let footer = self.parts.footers.resident_of(&object.url);
            for (&column, (uses, bytes)) in of_object {
                let name = footer.as_ref().and_then(|(footer, _)| Some(footer.schema.field(column as usize)?.name().clone()));
                let sum = columns.entry((table, name.unwrap_or_else(|| format!("column {column}")))).or_default();
                *sum = (sum.0 + uses, sum.1 + bytes);
            }
        }
        let tables = most_used(columns.iter().map(|((url, _), figures)| (*url, *figures))).take(most);
        let objects = tables.map(|(url, (uses, bytes))| HotObject { url: url.to_owned(), uses, bytes }).collect();
        let column = |((url, column), (uses, bytes)): ((&str, String), _)| HotColumn { url: url.to_owned(), column, uses, bytes };
        Hottest { objects, columns: most_used(columns).take(most).map(column).collect() }
    }

    /// Returns the footer and the number of cached bytes of each object with chunks in memory. Only objects that the caller may
    /// read are included.
    ///
    /// Objects whose footers were evicted are omitted.
    pub fn resident_objects(&self, caller: &Caller) -> Vec<(Arc<PackedFooter>, u64)> {
        let resident = self.parts.store.tiers.uses();
        let footers = self.parts.footers.resident().into_iter().filter(|footer| caller.may_read(footer.object.url()));
        let bytes = |footer: &Arc<PackedFooter>| Some(resident.get(footer.id.as_ref()?)?.values().map(|(_, bytes)| bytes).sum());
        let mut objects: Vec<_> = footers.filter_map(|footer| bytes(&footer).map(|bytes| (footer, bytes))).collect();
        objects.sort_by(|(a, _), (b, _)| a.object.url().cmp(b.object.url()));
        objects
    }
}

/// Sums uses and bytes by key. The most used keys come first, and ties are in key order.
fn most_used<K: Ord>(all: impl IntoIterator<Item = (K, (u64, u64))>) -> impl Iterator<Item = (K, (u64, u64))> {
    let mut sums = std::collections::BTreeMap::<K, (u64, u64)>::new();
    for (key, (uses, bytes)) in all {
        let sum = sums.entry(key).or_default();
        *sum = (sum.0 + uses, sum.1 + bytes);
    }
    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.sort_by_key(|(_, (uses, _))| std::cmp::Reverse(*uses));
    sums.into_iter()
}
