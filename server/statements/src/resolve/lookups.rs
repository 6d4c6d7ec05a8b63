//! What one statement has looked up of its tables. It decides which versions the statement reads.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::{Hash as _, Hasher};
use std::sync::{Arc, Weak};

use arrow::datatypes::Schema;
use datafusion::common::ScalarValue;
use flightcache_datafusion::predicate::TypedPredicate;
use flightcache_engine::plan::{OpenTable, ScanPlan, TableDescription};
use flightcache_proto::action::TableObject;
use flightcache_proto::{ScanRequest, Share};

/// Bound requests that a statement keeps. A top-k's filter changes with each request, so there may be any number.
const MAX_BOUND: usize = 32;
/// A request with a longer predicate is bound each time.
const MAX_BOUND_PREDICATE_BYTES: usize = 256 << 10;

/// Tables are known by the text that they were asked for with.
#[derive(Default)]
pub(crate) struct TableLookups {
    open: HashMap<String, Arc<OpenTable>>,
    whole: HashMap<String, Arc<TableDescription>>,
    /// The schema and snapshot of tables that were described without objects, as tickets have them.
    schemas: BTreeMap<String, Vec<u8>>,
    /// The extremes of partition columns that replace scans: the table, the column, whether it is the greatest value, and the value.
    extremes: Vec<(String, String, bool, ScalarValue)>,
    /// Every description, of all objects or of those that one scan reads.
    descriptions: Vec<(String, Arc<TableDescription>)>,
    /// Plans without objects, the newest first.
    bound: VecDeque<(Arc<TableDescription>, Arc<ScanPlan>)>,
}

impl TableLookups {
    /// The open tables alone.
    pub(super) fn only_open(&self) -> Self {
        Self { open: self.open.clone(), ..Self::default() }
    }

    pub(crate) fn open(&self, text: &str) -> Option<Arc<OpenTable>> {
        self.open.get(text).cloned()
    }

    /// Returns the table to use: a name and a URL may stand for the same one, and then the first that was opened holds.
    pub(super) fn add_open(&mut self, text: &str, open: OpenTable) -> Arc<OpenTable> {
        let open = Arc::clone(self.open.entry(open.table().definition().to_string()).or_insert_with(|| Arc::new(open)));
        Arc::clone(self.open.entry(text.to_owned()).or_insert(open))
    }

    /// The description of a table with all the objects that the statement needs.
    pub(crate) fn whole(&self, text: &str) -> Option<&Arc<TableDescription>> {
        self.whole.get(text)
    }

    pub(super) fn add_schema(&mut self, text: &str, schema: &[u8]) {
        self.schemas.insert(text.to_owned(), schema.to_vec());
    }

    /// Notes a value on which the statement's result depends, although no description of its table shows that value.
    pub(crate) fn add_extreme(&mut self, text: &str, column: &str, is_greatest: bool, value: ScalarValue) {
        self.extremes.push((text.to_owned(), column.to_owned(), is_greatest, value));
    }

    /// Whether a table was described before, with other columns than these.
    pub(super) fn has_other_columns(&self, text: &str, now: &Schema) -> bool {
        self.descriptions.iter().any(|(other, before)| other == text && before.table_schema().fields != now.fields)
    }

    /// Returns the description to use: of a whole table, the first one holds. Fails with the URL of an object that another table of the
    /// statement has in another version.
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
        // Also if it disagrees, so that its objects are invalidated with the others.
        self.descriptions.push((text.to_owned(), Arc::clone(&table)));
        if let Some(url) = overwritten {
            return Err(url);
        }
        if is_whole {
            self.whole.insert(text.to_owned(), Arc::clone(&table));
        }
        Ok(table)
    }

    /// The description that a share was made from.
    pub(super) fn covering(&self, share: &Share) -> Option<Arc<TableDescription>> {
        self.descriptions.iter().map(|(_, table)| table).find(|table| table.covers(share)).cloned()
    }

    /// A description of a table that has all these objects.
    pub(super) fn with_objects(&self, text: &str, objects: &[Arc<TableObject>]) -> Option<Arc<TableDescription>> {
        let mut of_table = self.descriptions.iter().filter(|(other, _)| other == text).map(|(_, table)| table);
        of_table.find(|table| objects.iter().all(|object| table.has_object(&object.url))).cloned()
    }

    /// The plan of an earlier request with the same columns, predicate and aggregation.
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

    /// The described tables whose files disagree on the type of a column.
    pub(crate) fn with_mixed_types(&self) -> Vec<Arc<TableDescription>> {
        self.descriptions.iter().map(|(_, table)| table).filter(|table| table.has_mixed_types()).cloned().collect()
    }

    /// The URLs of all described objects. Some may come twice.
    pub(super) fn object_urls(&self) -> impl Iterator<Item = &Arc<str>> {
        self.descriptions.iter().flat_map(|(_, table)| table.urls())
    }

    /// Writes the snapshot, schema and object versions of each table. Returns the objects' URLs, or `None` if one has no version.
    pub(crate) fn identify(&self, key: &mut impl Hasher) -> Option<Vec<Weak<Vec<Arc<str>>>>> {
        // Scans are planned concurrently, in any order.
        let described = self.descriptions.iter().map(|(text, table)| Some((text, table.fingerprint()?)));
        (&self.schemas, &self.extremes, described.collect::<Option<BTreeSet<_>>>()?).hash(key);
        Some(self.descriptions.iter().map(|(_, table)| Arc::downgrade(table.shared_urls())).collect())
    }
}
