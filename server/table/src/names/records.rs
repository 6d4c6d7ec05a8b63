//! Stores created tables in a last-writer-wins map. A dropped table leaves a tombstone, which overrides the older record of a
//! node that was offline.
//!
//! The number of tombstones is bounded, and a time called the *horizon* replaces the evicted tombstones:
//!
//! 1. A node evicts its oldest tombstones. The time of the latest evicted tombstone becomes the node's horizon.
//! 2. The node ignores a record from before its horizon, unless it already has a record of that name.
//! 3. When two nodes connect, they [merge](Records::merge) each other's history. Each node removes its records that are from
//!    before the other node's horizon and that the other node lacks.
//!
//! For example, `t` is created at time 5, node B stops, and `t` is dropped at 7. Later node A evicts that tombstone, and its horizon is 7. When B
//! returns, A ignores B's record of `t`, and B removes it.
//!
//! Grants are the exception: concurrent records of grants are joined, and neither replaces the other (`grants.rs`).

mod erasures;
mod grants;
mod ledger;
#[cfg(test)]
mod model;
mod warm_rules;

use std::collections::{BTreeMap, HashSet};

use flightcache_base::clock::now_ms;
use flightcache_proto::action::NamedTable;
use flightcache_proto::{Error, Result};
use serde::{Deserialize, Serialize};

pub use self::erasures::{Erasure, MAX_ERASURES};
use self::grants::{Run, is_ledger, unmarked};
use crate::definition::{MAX_DEFINITION_BYTES, MAX_NAME_BYTES, ViewDefinition};

/// Maximum number of tables, views and warm rules that users may create, counted together.
pub(super) const MAX_CREATED: usize = 1_000;
/// Maximum number of tables, views and warm rules after merging the records of nodes that were partitioned from each other.
pub(super) const MAX_REPLICATED: usize = 4 * MAX_CREATED;
pub(super) const MAX_TOMBSTONES: usize = 10_000;
/// Maximum number of records that hold a view's grants and revocations. Each view has such a record, and so do some dropped
/// views.
const MAX_LEDGERS: usize = 2 * MAX_REPLICATED;
/// Minimum number of milliseconds by which a user's change advances the timestamp of a view's record. The record with the
/// latest timestamp wins in replication. An automatic update advances the timestamp by only 1 ms, so a user's change wins over
/// concurrent automatic updates.
const VIEW_STEP_MS: u64 = 100;
/// Exclusive upper bound on the time of a record, which ensures that JSON numbers represent times exactly.
const MAX_AT: u64 = 1 << 53;
/// Maximum length of a table's URL, in bytes. Keys in S3 have at most 1,024 bytes.
const MAX_URL_BYTES: usize = 4 << 10;

/// All of a node's records of created and dropped tables, in the form that is stored and sent to other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    pub horizon: Option<u64>,
    pub tables: Vec<NamedTable>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Records {
    by_name: BTreeMap<String, Record>,
    /// Number of live records, which excludes tombstones.
    count: usize,
    /// Number of live records that hold a view's grants and revocations.
    ledgers: usize,
    /// The timestamp of the newest tombstone that was evicted. If a peer sends an unknown table with an older timestamp, the
    /// table is assumed to have been dropped.
    ///
    /// This is `None` until the first merge with another node. Before that merge, a table may be unknown just because it has
    /// not been replicated yet.
    horizon: Option<u64>,
    /// The latest time of any record.
    latest: u64,
    version: u64,
    run: Run,
    #[cfg(test)]
    clock_ms: Option<u64>,
}

#[derive(Clone, Debug)]
struct Record {
    /// The definition's text; `None` for a tombstone.
    text: Option<String>,
    at: u64,
    /// The local version at which this node learned of the record.
    version: u64,
}

impl Records {
    pub(super) fn restore(history: &History) -> Result<Self> {
        let mut records = Self::default();
        records.take(&history.tables)?;
        if let Some(horizon) = history.horizon {
            check_time(horizon)?;
            records.raise_horizon(horizon);
        }
        Ok(records)
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        let text = self.by_name.get(name).filter(|_| is_table(name))?.text.as_deref()?;
        Some(unmarked(text).unwrap_or(text))
    }

    /// Returns the names of all records, including tombstones.
    pub(super) fn names(&self) -> impl Iterator<Item = &String> {
        self.by_name.keys()
    }

    /// Returns the names and definitions of tables and views. Tombstones and all other kinds of records (cache warming rules,
    /// erase requests and grants) are skipped.
    pub(crate) fn tables(&self) -> impl Iterator<Item = (&String, &String)> {
        self.live().filter(|(name, _)| is_table(name))
    }

    fn live(&self) -> impl Iterator<Item = (&String, &String)> {
        self.by_name.iter().filter_map(|(name, record)| Some((name, record.text.as_ref()?)))
    }

    pub(super) fn count(&self) -> usize {
        self.count - self.ledgers - self.erasures().count()
    }

    /// Returns the local version, which increases with each change.
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Writes a record, or a tombstone if `text` is `None`. Its time is later than all known records, even if the clock is
    /// behind.
    pub(super) fn write(&mut self, name: &str, text: Option<&str>) {
        let view = self.by_name.get(name).filter(|known| known.text.as_deref().is_some_and(ViewDefinition::is_view));
        let earliest = view.map_or(0, |view| view.at + VIEW_STEP_MS);
        self.set(name, text, self.next_at().max(earliest).min(MAX_AT - 1));
        self.evict_tombstones();
    }

    fn next_at(&self) -> u64 {
        let now = now_ms();
        #[cfg(test)]
        let now = self.clock_ms.unwrap_or(now);
        now.max(self.latest + 1).min(MAX_AT - 1)
    }

    /// Applies the records that are newer than the known records of the same name. If any record is invalid, none is applied.
    pub(super) fn take(&mut self, tables: &[NamedTable]) -> Result<()> {
        check(tables)?;
        // Apply the tombstones first, so that dropped tables make room for new ones within the limit on the number of tables.
        let tombstones = tables.iter().filter(|table| table.url.is_none());
        let mut taken = Vec::new();
        for table in tombstones.chain(tables.iter().filter(|table| table.url.is_some())) {
            let joined = self.joined(table);
            let NamedTable { name, url, at } = joined.as_ref().unwrap_or(table);
            let was_marked = self.by_name.get(name).is_some_and(|known| known.text.as_deref().and_then(unmarked).is_some());
            let is_later = match self.by_name.get(name) {
                Some(known) => (known.at, &known.text) < (*at, url),
                None => !is_before(*at, self.horizon),
            };
            let is_one_more = url.is_some() && self.by_name.get(name).is_none_or(|known| known.text.is_none());
            let is_full = if is_ledger(name) { self.ledgers >= MAX_LEDGERS } else { self.count() >= MAX_REPLICATED };
            if is_later && is_one_more && is_full {
                flightcache_base::log!(
                    warn,
                    name,
                    "a table that was created on another server cannot be added here: the limit of names is reached"
                );
            } else if is_later {
                self.set(name, url.as_deref(), *at);
            }
            taken.push((table, is_later && was_marked));
        }
        self.settle_taken(&taken);
        self.evict_tombstones();
        Ok(())
    }

    /// Applies another node's records. Also removes the local records of tables that the other node dropped so long ago that it
    /// no longer has their tombstones.
    pub(super) fn merge(&mut self, other: &History) -> Result<()> {
        let horizon = other.horizon.unwrap_or_default();
        check_time(horizon)?;
        self.take(&other.tables)?;
        let known: HashSet<&String> = other.tables.iter().map(|table| &table.name).collect();
        let before = self.by_name.len();
        self.by_name.retain(|name, record| {
            let is_kept = known.contains(name) || !is_before(record.at, other.horizon);
            if let Some(definition) = record.text.as_ref().filter(|_| !is_kept) {
                flightcache_base::log!(
                    warn,
                    name,
                    definition,
                    "dropping a table that is older than the tombstones of a node that lacks it"
                );
            }
            is_kept
        });
        self.count = self.live().count();
        self.ledgers = self.live().filter(|(name, _)| is_ledger(name)).count();
        if self.by_name.len() < before {
            self.version += 1;
            for name in self.tables().map(|(name, _)| name.clone()).collect::<Vec<_>>() {
                self.settle(&name);
            }
        }
        self.raise_horizon(horizon);
        Ok(())
    }

    /// Returns the records that changed after `version`, with tombstones last. The order matters because new tombstones can
    /// make the receiver evict old ones. After an eviction, the receiver ignores unknown tables that are older than the evicted
    /// tombstone.
    pub(super) fn since(&self, version: u64) -> Vec<NamedTable> {
        let later = self.by_name.iter().filter(|(_, record)| record.version > version);
        let mut tables: Vec<NamedTable> =
            later.map(|(name, record)| NamedTable { name: name.clone(), url: record.text.clone(), at: record.at }).collect();
        tables.sort_by_key(|table| table.url.is_none());
        tables
    }

    pub(super) fn history(&self) -> History {
        History { horizon: self.horizon, tables: self.since(0) }
    }

    fn set(&mut self, name: &str, text: Option<&str>, at: u64) {
        self.latest = self.latest.max(at);
        self.version += 1;
        self.count += usize::from(text.is_some());
        let before = self.by_name.insert(name.to_owned(), Record { text: text.map(str::to_owned), at, version: self.version });
        let was_live = usize::from(before.is_some_and(|before| before.text.is_some()));
        self.count -= was_live;
        if is_ledger(name) {
            self.ledgers = self.ledgers + usize::from(text.is_some()) - was_live;
        }
    }

    fn evict_tombstones(&mut self) {
        let excess = (self.by_name.len() - self.count).saturating_sub(MAX_TOMBSTONES);
        if excess == 0 {
            return;
        }
        let tombstones = self.by_name.iter().filter(|(_, record)| record.text.is_none());
        let mut oldest: Vec<(u64, String)> = tombstones.map(|(name, record)| (record.at, name.clone())).collect();
        oldest.sort_unstable();
        for (at, name) in &oldest[..excess] {
            self.by_name.remove(name);
            if self.horizon.is_some() {
                self.raise_horizon(*at);
            }
        }
    }

    fn raise_horizon(&mut self, at: u64) {
        if self.horizon < Some(at) {
            self.horizon = Some(at);
            self.latest = self.latest.max(at);
            self.version += 1;
        }
    }
}

fn is_table(record: &str) -> bool {
    !warm_rules::is_rule(record) && !record.starts_with(erasures::PREFIX) && !is_ledger(record)
}

/// Returns whether a tombstone for a record with the time `at` may have been evicted. `horizon` is the time of the latest
/// evicted tombstone, or 0 if none was evicted.
fn is_before(at: u64, horizon: Option<u64>) -> bool {
    horizon.is_some_and(|horizon| horizon > 0 && at <= horizon)
}

fn check(tables: &[NamedTable]) -> Result<()> {
    let most = MAX_REPLICATED + MAX_LEDGERS + MAX_TOMBSTONES + MAX_ERASURES;
    if tables.len() > most {
        return Err(Error::invalid(format!("{} names of tables; at most {most}", tables.len())));
    }
    tables.iter().try_for_each(|table| check_lengths(&table.name, table.url.as_deref()).and_then(|()| check_time(table.at)))
}

fn check_time(at: u64) -> Result<()> {
    if at < MAX_AT {
        Ok(())
    } else {
        Err(Error::invalid(format!("a table was made or dropped at {at}, which is not a valid time")))
    }
}

pub(super) fn check_lengths(name: &str, url: Option<&str>) -> Result<()> {
    if name.len() > MAX_NAME_BYTES {
        return Err(Error::invalid(format!("a table's name of {} bytes; at most {MAX_NAME_BYTES}", name.len())));
    }
    match url {
        Some(text) if text.len() > MAX_DEFINITION_BYTES => {
            Err(Error::invalid(format!("a table's definition of {} bytes; at most {MAX_DEFINITION_BYTES}", text.len())))
        }
        Some(url) if url.len() > MAX_URL_BYTES && !url.starts_with('{') => {
            Err(Error::invalid(format!("a URL of {} bytes; at most {MAX_URL_BYTES}", url.len())))
        }
        _ => Ok(()),
    }
}
