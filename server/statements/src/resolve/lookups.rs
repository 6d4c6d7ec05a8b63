//! The table lookups of one statement. They decide which versions of its tables the statement reads.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::{Hash as _, Hasher};
use std::sync::{Arc, Weak};

use arrow::datatypes::Schema;
use datafusion::common::ScalarValue;
use flightcache_datafusion::predicate::TypedPredicate;
use flightcache_engine::describe::OpenTable;
use flightcache_engine::describe::TableDescription;
use flightcache_engine::plan::ScanPlan;
use flightcache_proto::action::TableObject;
use flightcache_proto::{ScanRequest, Share};

/// Maximum number of scan plans that one statement caches.
///
/// Each distinct filter needs its own plan. A top-k query keeps tightening its filter while it runs, so without a limit the
/// cache would keep growing.
const MAX_BOUND: usize = 32;
/// Maximum size in bytes of the predicate in a cached scan plan. A scan with a larger predicate is planned again for each
/// request.
const MAX_BOUND_PREDICATE_BYTES: usize = 256 << 10;

/// The tables that a statement has opened and their file metadata, keyed by the URL or serialized definition with which each
/// table was requested.
#[derive(Default)]
pub(crate) struct TableLookups {
    open: HashMap<String, Arc<OpenTable>>,
    whole: HashMap<String, Arc<TableDescription>>,
    /// The schema and snapshot of each table for which only the schema was loaded, encoded as in a Flight ticket.
    schemas: BTreeMap<String, Vec<u8>>,
    /// The minima and maxima of partition columns that were derived from directory names instead of by scanning.
    ///
    /// Each entry holds the table, the column, whether the value is the maximum, and the value.
    extremes: Vec<(String, String, bool, ScalarValue)>,
    /// The file metadata that was loaded for each table. An entry covers either all files of the table, or only the files of one
    /// scan.
    descriptions: Vec<(String, Arc<TableDescription>)>,
    /// The cached scan plans, newest first. They hold a scan's columns and filter, but not yet the files to read.
    bound: VecDeque<(Arc<TableDescription>, Arc<ScanPlan>)>,
}

impl TableLookups {
    /// Returns a copy that has only the open tables.
    pub(super) fn only_open(&self) -> Self {
        Self { open: self.open.clone(), ..Self::default() }
    }

    pub(crate) fn open(&self, text: &str) -> Option<Arc<OpenTable>> {
        self.open.get(text).cloned()
    }

    /// Records an open table, and returns the table to use.
    /// A name and a URL may refer to the same table, in which case the table that was opened first wins.
    pub(super) fn add_open(&mut self, text: &str, open: OpenTable) -> Arc<OpenTable> {
        let open = Arc::clone(self.open.entry(open.table().definition().to_string()).or_insert_with(|| Arc::new(open)));
        Arc::clone(self.open.entry(text.to_owned()).or_insert(open))
    }

    /// Returns the table's loaded metadata, if it covers all files that the statement needs and not just those of one scan.
    pub(crate) fn whole(&self, text: &str) -> Option<&Arc<TableDescription>> {
        self.whole.get(text)
    }

    pub(super) fn add_schema(&mut self, text: &str, schema: &[u8]) {
        self.schemas.insert(text.to_owned(), schema.to_vec());
    }

    /// Records the minimum or maximum of a partition column for the result cache key. The result depends on this value, but the
    /// table's loaded file metadata does not reflect it.
    pub(crate) fn add_extreme(&mut self, text: &str, column: &str, is_greatest: bool, value: ScalarValue) {
        self.extremes.push((text.to_owned(), column.to_owned(), is_greatest, value));
    }

    /// Returns whether the statement has already loaded this table with columns that differ from the schema `now`.
    pub(super) fn has_other_columns(&self, text: &str, now: &Schema) -> bool {
        self.descriptions.iter().any(|(other, before)| other == text && before.table_schema().fields != now.fields)
    }

    /// Records a table's loaded file metadata, and returns the metadata to use. If metadata for the whole table is loaded twice,
    /// the first copy is used.
    ///
    /// Fails with a file's URL if the statement has already seen a different version of that file.
    pub(super) fn add_description(
        &mut self,
        text: &str,
        table: Arc<TableDescription>,
        is_whole: bool,
    ) -> Result<Arc<TableDescription>, String> {
        if let Some(first) = self.whole.get(text) {
            return Ok(Arc::clone(first));
        }
        let mut others = self.descriptions.iter().filter(|(_, other)| !Arc::ptr_eq(other, &table));
        let overwritten = others.find_map(|(_, other)| table.disagreement(other)).map(str::to_owned);
        // Record the table's metadata even if one of its files was overwritten and this call fails. After the failure, only the
        // files of recorded tables are invalidated in the cache.
        self.descriptions.push((text.to_owned(), Arc::clone(&table)));
        if let Some(url) = overwritten {
            return Err(url);
        }
        if is_whole {
            self.whole.insert(text.to_owned(), Arc::clone(&table));
        }
        Ok(table)
    }

    /// Returns the loaded table metadata that covers the files of `share`, which is one part of a scan.
    pub(super) fn covering(&self, share: &Share) -> Option<Arc<TableDescription>> {
        self.descriptions.iter().map(|(_, table)| table).find(|table| table.covers(share)).cloned()
    }

    /// Returns a description of the table that includes all of `objects`.
    pub(super) fn with_objects(&self, text: &str, objects: &[Arc<TableObject>]) -> Option<Arc<TableDescription>> {
        let mut of_table = self.descriptions.iter().filter(|(other, _)| other == text).map(|(_, table)| table);
        of_table.find(|table| objects.iter().all(|object| table.has_object(&object.url))).cloned()
    }

    /// Returns the cached plan of an earlier request with the same columns, predicate and aggregation.
    pub(super) fn bound(
        &self,
        table: &Arc<TableDescription>,
        request: &ScanRequest,
        typed: Option<&TypedPredicate>,
    ) -> Option<Arc<ScanPlan>> {
        let is_alike = |other: &ScanRequest| {
            (&other.columns, &other.predicate, &other.aggregation) == (&request.columns, &request.predicate, &request.aggregation)
                && (&other.filter, other.limit, &other.rows) == (&request.filter, request.limit, &request.rows)
        };
        let mut plans = self.bound.iter().filter(|(of, _)| Arc::ptr_eq(of, table)).map(|(_, plan)| plan);
        plans.find(|plan| is_alike(&plan.request) && plan.typed_predicate() == typed).cloned()
    }

    pub(super) fn add_bound(&mut self, table: &Arc<TableDescription>, plan: &Arc<ScanPlan>) {
        if plan.typed_predicate().is_none_or(|typed| typed.estimated_bytes() <= MAX_BOUND_PREDICATE_BYTES) {
            self.bound.push_front((Arc::clone(table), Arc::clone(plan)));
            self.bound.truncate(MAX_BOUND);
        }
    }

    /// Returns the URLs of all files whose metadata the statement has loaded, possibly with duplicates.
    pub(super) fn object_urls(&self) -> impl Iterator<Item = &Arc<str>> {
        self.descriptions.iter().flat_map(|(_, table)| table.urls())
    }

    /// Hashes the snapshot, schema and object versions of each table into `key`.
    /// Returns the objects' URLs, or `None` if an object has no version.
    pub(crate) fn identify(&self, key: &mut impl Hasher) -> Option<Vec<Weak<Vec<Arc<str>>>>> {
        // Sort the entries before hashing them, because scans are planned concurrently and record their tables in any order.
        let described = self.descriptions.iter().map(|(text, table)| Some((text, table.fingerprint()?)));
        (&self.schemas, &self.extremes, described.collect::<Option<BTreeSet<_>>>()?).hash(key);
        Some(self.descriptions.iter().map(|(_, table)| Arc::downgrade(table.shared_urls())).collect())
    }
}
