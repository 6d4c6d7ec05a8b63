//! The scans that recur, for each table. This file does no I/O and reads no clock.
//!
//! Times are in milliseconds since 1970, because nodes exchange and store them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::num::NonZeroUsize;
use std::sync::Arc;

use flightcache_object::{fixed_beginning, fixed_folder};
use lru::LruCache;
use serde::{Deserialize, Serialize};

use super::occurrence::{Occurrence, Scan, Sighting};
use super::schedule::{DAY_MS, Progress};
use super::window::{Span, Window};

const MAX_TABLES: usize = 256;
const MAX_SCANS: usize = 64;
/// Number of occurrences from which a scan is remembered.
const RECURS_AT: u8 = 3;
/// Number of different bounds that are kept for a scan's windows.
const MAX_SPANS: usize = 4;
/// Occurrences are counted for this many scans without their filters, with `MAX_FILTERS` filters each. So an application's
/// look-ups displace only each other.
const MAX_SHAPES: NonZeroUsize = NonZeroUsize::new(4 << 10).unwrap();
const MAX_FILTERS: usize = 2 * MAX_SCANS;
const MAX_RECENT: usize = 256;
const MAX_REMOVALS: usize = 1_024;
/// A scan is dropped once it has not occurred for this long. A weekly report stays.
const LIFETIME_MS: u64 = 8 * DAY_MS;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Remembered {
    pub(super) scan: Scan,
    /// The latest different bounds, newest first. Each item has one span for each window.
    spans: Vec<Vec<Span>>,
    pub(super) spared_after: Option<usize>,
    /// When the scan was remembered. A removal applies to the scans from before it.
    since_ms: u64,
    pub(super) used_ms: u64,
    /// Number of row groups that this node has prefetched for the scan since its last occurrence.
    #[serde(skip)]
    pub(super) prefetched: u64,
    /// Number of prefetches since the scan's last occurrence.
    #[serde(skip)]
    pub(super) unused: u32,
}

/// What nodes exchange and store about a table.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct TableRecord {
    pub(super) definition: String,
    pub(super) location: String,
    pub(super) is_versioned: bool,
    pub(super) used_ms: u64,
    pub(super) scans: Vec<Remembered>,
}

#[derive(Default)]
pub(super) struct Table {
    pub(super) record: TableRecord,
    pub(super) progress: Progress,
}

/// The time of the last eviction or erasure of each URL.
pub(super) type Removals = BTreeMap<String, u64>;

#[derive(Default)]
struct Counts {
    /// The table's location. It is empty until the scan has occurred on this node.
    location: String,
    /// The second hash of each [`Sighting`], with its count.
    filters: Vec<(u64, u8)>,
}

pub(super) struct History {
    /// The tables by their definitions.
    pub(super) tables: BTreeMap<String, Table>,
    /// The counts of the scans that do not recur yet, by the first hash of a [`Sighting`].
    counts: LruCache<u64, Counts>,
    /// This node's latest occurrences of those scans. They are neither stored nor sent.
    recent: VecDeque<Arc<Occurrence>>,
    /// The sightings that other nodes have not been sent yet.
    pub(super) unsent: Vec<Sighting>,
    pub(super) removals: Removals,
    /// Whether anything has changed since the history was stored.
    pub(super) is_unstored: bool,
    /// Number of prefetched row groups whose scan has occurred again.
    pub(super) used_row_groups: u64,
}

/// Returns whether two objects, folders or globs may have an object in common. The empty URL covers everything.
pub(super) fn overlap(a: &str, b: &str) -> bool {
    let begin_alike = fixed_beginning(a).bytes().zip(fixed_beginning(b).bytes()).all(|(a, b)| a == b);
    let [a, b] = [a, b].map(|url| fixed_folder(url).trim_end_matches('/'));
    a.is_empty() || b.is_empty() || begin_alike && a.split('/').zip(b.split('/')).all(|(a, b)| a == b)
}

fn removed_ms(removals: &Removals, location: &str) -> u64 {
    removals.iter().filter(|(url, _)| overlap(url, location)).map(|(_, at_ms)| *at_ms).max().unwrap_or(0)
}

impl Remembered {
    fn of(occurrence: &Occurrence, now_ms: u64) -> Self {
        let Occurrence { scan, spans, spared_after, .. } = occurrence;
        let spans = vec![spans.clone()];
        Self {
            scan: scan.clone(),
            spans,
            spared_after: *spared_after,
            since_ms: now_ms,
            used_ms: now_ms,
            prefetched: 0,
            unused: 0,
        }
    }

    pub(super) fn windows(&self) -> Vec<Window<'_>> {
        let window = |(at, column)| Window { column, spans: self.spans.iter().map(|spans: &Vec<Span>| spans[at]).collect() };
        self.scan.windows.iter().enumerate().map(window).collect()
    }

    /// Adds the spans of occurrences up to `used_ms`. Returns the number of prefetched row groups that they have used.
    fn add(&mut self, spans: &[Vec<Span>], spared_after: Option<usize>, used_ms: u64) -> u64 {
        let own = std::mem::take(&mut self.spans);
        let all = if used_ms >= self.used_ms { spans.iter().chain(&own) } else { own.iter().chain(spans) };
        for spans in all {
            let is_known = self.spans.iter().any(|known| known.iter().zip(spans).all(|(a, b)| a.has_bounds_of(b)));
            if !is_known && self.spans.len() < MAX_SPANS {
                self.spans.push(spans.clone());
            }
        }
        self.spared_after = self.spared_after.zip(spared_after).map(|(a, b)| a.max(b));
        let is_later = used_ms > self.used_ms;
        self.used_ms = self.used_ms.max(used_ms);
        self.unused *= u32::from(!is_later);
        if is_later { std::mem::take(&mut self.prefetched) } else { 0 }
    }
}

impl History {
    pub(super) fn new() -> Self {
        Self {
            tables: BTreeMap::new(),
            counts: LruCache::sparse(MAX_SHAPES),
            recent: VecDeque::new(),
            unsent: Vec::new(),
            removals: Removals::new(),
            is_unstored: false,
            used_row_groups: 0,
        }
    }

    /// Adds the scans of one request. A scan that the request ran twice counts once.
    pub(super) fn observe(&mut self, occurrences: &[Arc<Occurrence>], now_ms: u64) {
        let mut counted = HashSet::new();
        for occurrence in occurrences {
            if let Some(Table { record, progress }) = self.tables.get_mut(&occurrence.scan.request.url) {
                record.used_ms = record.used_ms.max(now_ms);
                record.location.clone_from(&occurrence.location);
                record.is_versioned = occurrence.is_versioned;
                progress.is_unsent = true;
                self.is_unstored = true;
                if let Some(known) = record.scans.iter_mut().find(|known| known.scan == occurrence.scan) {
                    self.used_row_groups += known.add(std::slice::from_ref(&occurrence.spans), occurrence.spared_after, now_ms);
                    continue;
                }
            }
            self.recent.truncate(MAX_RECENT - 1);
            self.recent.push_front(Arc::clone(occurrence));
            if counted.insert(occurrence.sighting) {
                self.unsent.extend((self.unsent.len() < MAX_RECENT).then_some(occurrence.sighting));
                self.counts.get_or_insert_mut(occurrence.sighting.0, Counts::default).location.clone_from(&occurrence.location);
                self.count(occurrence.sighting, now_ms);
            }
        }
    }

    /// Counts an occurrence on any node, and remembers the scan if it recurs and has occurred here.
    pub(super) fn count(&mut self, sighting @ (shape, hash): Sighting, now_ms: u64) {
        let filters = &mut self.counts.get_or_insert_mut(shape, Counts::default).filters;
        let before = filters.iter().position(|(known, _)| *known == hash).map(|at| filters.swap_remove(at));
        let count = before.map_or(1, |(_, count)| count.saturating_add(1));
        // Dropping the oldest count would drop each of many tenants just before its next turn.
        if filters.len() >= MAX_FILTERS {
            filters.swap_remove(hash as usize % MAX_FILTERS);
        }
        filters.push((hash, count));
        if count < RECURS_AT {
            return;
        }
        let own: Vec<_> = self.recent.iter().rev().filter(|it| it.sighting == sighting).cloned().collect();
        let Some(first) = own.first() else { return };
        let definition = first.scan.request.url.clone();
        let scans = own.iter().map(|occurrence| Remembered::of(occurrence, now_ms)).collect();
        let record = TableRecord {
            definition,
            location: first.location.clone(),
            is_versioned: first.is_versioned,
            used_ms: now_ms,
            scans,
        };
        if let Some(progress) = self.merge(record) {
            progress.is_unsent = true;
            progress.sent_at = None;
        }
    }

    /// Adds a record from any node or from the file, without its removed scans. Returns the table's progress if it is kept.
    pub(super) fn merge(
        &mut self,
        TableRecord { definition, location, is_versioned, used_ms, mut scans }: TableRecord,
    ) -> Option<&mut Progress> {
        let removed_ms = removed_ms(&self.removals, &location);
        let has_spans =
            |it: &Remembered| !it.spans.is_empty() && it.spans.iter().all(|spans| spans.len() == it.scan.windows.len());
        scans.retain(|it| it.since_ms > removed_ms && it.scan.request.url == definition && has_spans(it));
        scans.first()?;
        self.is_unstored = true;
        let own = &mut self.tables.entry(definition.clone()).or_default().record;
        if used_ms >= own.used_ms {
            *own = TableRecord {
                definition: definition.clone(),
                location,
                is_versioned,
                used_ms,
                scans: std::mem::take(&mut own.scans),
            };
        }
        for new in scans {
            match own.scans.iter_mut().find(|known| known.scan == new.scan) {
                Some(known) => self.used_row_groups += known.add(&new.spans, new.spared_after, new.used_ms),
                None => own.scans.push(new),
            }
        }
        // Aggregates and top rows come first, because their results are cached.
        own.scans.sort_by_key(|it| Reverse((it.scan.request.aggregation.is_some() || it.scan.top.is_some(), it.used_ms)));
        own.scans.truncate(MAX_SCANS);
        if self.tables.len() > MAX_TABLES {
            let oldest = self.tables.iter().min_by_key(|(_, table)| table.record.used_ms)?.0.clone();
            self.tables.remove(&oldest);
        }
        self.tables.get_mut(&definition).map(|table| &mut table.progress)
    }

    /// Removes the scans that were remembered before an overlapping removal. Returns the progress of the affected tables.
    pub(super) fn remove(&mut self, mut new: Removals) -> Vec<Progress> {
        new.retain(|url, at_ms| self.removals.get(url).is_none_or(|known| known < at_ms));
        let mut cancelled = Vec::new();
        for Table { record, progress } in self.tables.values_mut() {
            let removed_ms = removed_ms(&new, &record.location);
            if record.scans.extract_if(.., |it| it.since_ms <= removed_ms).count() > 0 {
                cancelled.push(std::mem::take(progress));
            }
        }
        self.tables.retain(|_, table| !table.record.scans.is_empty());
        if !new.is_empty() {
            self.recent.retain(|it| removed_ms(&new, &it.location) == 0);
            self.counts.iter_mut().filter(|(_, it)| removed_ms(&new, &it.location) > 0).for_each(|(_, it)| it.filters.clear());
            self.unsent.clear();
            self.is_unstored = true;
        }
        self.removals.extend(new);
        if self.removals.len() > MAX_REMOVALS {
            // The older half becomes one removal of everything.
            let mut times: Vec<u64> = self.removals.values().copied().collect();
            let middle = *times.select_nth_unstable_by_key(MAX_REMOVALS / 2, |at_ms| Reverse(*at_ms)).1;
            self.removals.retain(|_, at_ms| *at_ms > middle);
            self.removals.entry(String::new()).or_insert(middle);
        }
        cancelled
    }

    pub(super) fn expire(&mut self, now_ms: u64) {
        let oldest_ms = now_ms.saturating_sub(LIFETIME_MS);
        for table in self.tables.values_mut() {
            self.is_unstored |= table.record.scans.extract_if(.., |it| it.used_ms < oldest_ms).count() > 0;
        }
        self.tables.retain(|_, table| !table.record.scans.is_empty());
        self.removals.retain(|_, at_ms| *at_ms >= oldest_ms);
    }
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::{DataType, Field, Schema};
    use datafusion::logical_expr::Operator;
    use datafusion::physical_expr::expressions::{binary, col, lit};
    use flightcache_datafusion::ScanOutline;
    use flightcache_proto::ScanRequest;
    use flightcache_table::TableDefinition;

    use super::*;

    fn scan(table: &str, column: &str, id: i64) -> [Arc<Occurrence>; 1] {
        let schema = Schema::new(vec![Field::new("id", DataType::Int64, true)]);
        let filter = binary(col("id", &schema).unwrap(), Operator::Eq, lit(id), &schema).unwrap();
        let request = ScanRequest { columns: Some(vec![column.to_owned()]), ..ScanRequest::default() };
        let outline = ScanOutline::new(request, vec![filter], Arc::new(schema));
        [Occurrence::of(&outline, &TableDefinition::parse(table).unwrap(), None).unwrap()]
    }

    fn remember(history: &mut History, table: &str, id: i64, now_ms: u64) {
        (0..3).for_each(|_| history.observe(&scan(table, "a", id), now_ms));
    }

    fn scans(history: &History) -> usize {
        history.tables.values().map(|table| table.record.scans.len()).sum()
    }

    #[test]
    fn a_scan_recurs_at_its_third_occurrence_among_any_number_of_look_ups() {
        let mut history = History::new();
        for (round, expected) in [(0, 0), (1, 0), (2, 1)] {
            history.observe(&[scan("s3://b/t/", "a", 1), scan("s3://b/t/", "a", 1)].concat(), 1);
            (0..300).for_each(|id| history.observe(&scan("s3://b/t/", "b", round * 300 + id), 1));
            assert_eq!(scans(&history), expected);
        }
    }

    #[test]
    fn tables_and_scans_are_bounded_and_expire() {
        let mut history = History::new();
        (1..300).for_each(|at| remember(&mut history, &format!("s3://b/{at}/"), 0, at));
        (0..70).for_each(|id| remember(&mut history, "s3://b/t/", id, 500));
        assert_eq!((history.tables.len(), scans(&history)), (256, 255 + 64));
        assert!(!history.tables.contains_key("s3://b/1/"));
        history.expire(LIFETIME_MS + 400);
        assert_eq!(scans(&history), 64);
    }

    #[test]
    fn a_removal_covers_overlapping_urls_and_older_copies() {
        let overlapping = ["", "s3://b/", "s3://b/t", "s3://b/t/day=1/a.parquet", "s3://b/*/a.parquet"].map(|url| (url, 0));
        for (url, left) in overlapping.into_iter().chain([("s3://b/t2/", 1), ("s3://c/t/", 1), ("s3://b/u*/a.parquet", 1)]) {
            let mut history = History::new();
            remember(&mut history, "s3://b/t/", 0, 10);
            let copy = history.tables["s3://b/t/"].record.clone();
            history.remove([(url.to_owned(), 20)].into());
            history.remove((0..2_000).map(|at| (format!("s3://d/{at}"), 21)).collect());
            history.merge(copy);
            history.observe(&scan("s3://b/t/", "a", 0), 30);
            assert_eq!(scans(&history), left, "{url}");
            remember(&mut history, "s3://b/t/", 0, 40);
            assert_eq!(scans(&history), 1);
        }
    }
}
