//! An in-memory cache that applies optional filters (hints) to only some row groups, as a real server may.

use std::sync::Arc;

use arrow::array::{ArrayRef, DictionaryArray, Int32Array, Int64Array, RecordBatch, StringArray, UInt16Array};
use arrow::datatypes::Int32Type;
use datafusion::common::{DFSchema, Statistics};
use datafusion::physical_plan::filter::batch_filter;
use datafusion::prelude::SessionContext;
use flightcache_frontend::schema;
use flightcache_proto::action::{TableInfo, TableObject};
use flightcache_proto::predicate::{self, Predicate};
use flightcache_proto::{Error, Result, Share};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;

use crate::metadata::statistics;
use crate::scan::cache::{Cache, SharedScanStats};
use crate::wire::predicate::read_parts;

const OBJECTS: usize = 2;
const ROW_GROUPS: usize = 3;

/// The name of each table, and the number of rows in each of its row groups.
pub(super) const TABLES: [(&str, usize); 3] = [("few", 2), ("some", 9), ("many", 40)];

/// Generates a row group of a test table. The key `k` has a different integer type in each table, with NULLs and negative values.
/// The range of `wide` is too large for a bitmap, and `s` is text.
pub(super) fn row_group(table: &str, number: usize) -> RecordBatch {
    let rows = TABLES.iter().find(|(name, _)| *name == table).unwrap().1;
    let ids = number * rows..(number + 1) * rows;
    let keys = || ids.clone().map(|id| (id % 11 != 5).then_some((id * 37 % 101) as i32 - 20));
    let k: ArrayRef = match table {
        "few" => Arc::new(keys().map(|key| key.map(|key| key.unsigned_abs() as u16)).collect::<UInt16Array>()),
        "some" => Arc::new(keys().map(|key| key.map(i64::from)).collect::<Int64Array>()),
        _ => Arc::new(keys().collect::<Int32Array>()),
    };
    let words: Vec<_> = ids.clone().map(|id| (id % 13 != 3).then(|| format!("word {}", id * 7 % 90))).collect();
    let words = words.iter().map(Option::as_deref);
    let s: ArrayRef = if table == "some" {
        Arc::new(words.collect::<DictionaryArray<Int32Type>>())
    } else {
        Arc::new(words.collect::<StringArray>())
    };
    let wide: ArrayRef = Arc::new(keys().map(|key| key.map(|key| i64::from(key) << 40)).collect::<Int64Array>());
    let v: ArrayRef = Arc::new(ids.map(|id| id as i64).collect::<Int64Array>());
    RecordBatch::try_from_iter_with_nullable([("k", k, true), ("s", s, true), ("wide", wide, true), ("v", v, true)]).unwrap()
}

pub(super) fn row_groups(table: &str) -> Vec<RecordBatch> {
    (0..OBJECTS * ROW_GROUPS).map(|number| row_group(table, number)).collect()
}

pub(super) struct TestCache {
    pub(super) version: u32,
    pub(super) is_in_process: bool,
    /// Optional filters (hints) are applied to the row groups whose number is a multiple of this.
    pub(super) hinted_every: usize,
    /// Reads of this table fail.
    pub(super) broken: Option<&'static str>,
    /// Reads of this table never end.
    pub(super) stalled: Option<&'static str>,
    /// The table name and the predicate of each request.
    pub(super) requests: Mutex<Vec<(String, Option<Predicate>)>>,
    /// The table name and the row count of each batch that was returned.
    pub(super) returned: Mutex<Vec<(String, usize)>>,
    pub(super) planner: SessionContext,
}

impl Default for TestCache {
    fn default() -> Self {
        Self {
            version: predicate::VERSION,
            is_in_process: false,
            hinted_every: 1,
            broken: None,
            stalled: None,
            requests: Mutex::default(),
            returned: Mutex::default(),
            planner: SessionContext::new(),
        }
    }
}

impl std::fmt::Debug for TestCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TestCache")
    }
}

impl TestCache {
    pub(super) fn rows_returned(&self, table: &str) -> usize {
        self.returned.lock().iter().filter(|(name, _)| name == table).map(|(_, rows)| rows).sum()
    }
}

impl Cache for TestCache {
    fn table(&self, url: &str) -> BoxFuture<'static, Result<TableInfo>> {
        let first = row_group(url, 0);
        let columns = first.schema();
        let object = |number| TableObject {
            url: format!("{url}/{number}"),
            bytes: 1_000,
            row_groups: vec![(first.num_rows() as u64, 100); ROW_GROUPS],
            ..TableObject::default()
        };
        let info = TableInfo {
            predicate_version: self.version,
            schema: schema::write(&columns),
            statistics: statistics::write(&columns, &vec![Statistics::new_unknown(&columns); OBJECTS]).unwrap(),
            objects: (0..OBJECTS).map(object).collect(),
            ..TableInfo::default()
        };
        std::future::ready(Ok(info)).boxed()
    }

    fn is_in_process(&self) -> bool {
        self.is_in_process
    }

    fn read(&self, share: Share, _: SharedScanStats) -> BoxStream<'static, Result<RecordBatch>> {
        let predicate = share.scan.predicate.as_deref().map(|bytes| Predicate::parse(bytes).unwrap());
        let (exact, hints) = predicate.as_ref().map_or_default(|predicate| read_parts(predicate).unwrap());
        let mut batches = Vec::new();
        for object in &share.objects {
            let (table, number) = object.url.split_once('/').unwrap();
            self.requests.lock().push((table.to_owned(), predicate.clone()));
            if self.broken == Some(table) {
                return futures::stream::iter([Err(Error::internal("broken"))]).boxed();
            }
            if self.stalled == Some(table) {
                return futures::stream::pending().boxed();
            }
            for &group in object.row_groups.as_ref().unwrap() {
                let number = number.parse::<usize>().unwrap() * ROW_GROUPS + group as usize;
                let mut batch = row_group(table, number);
                let columns = DFSchema::try_from(batch.schema()).unwrap();
                for condition in exact.iter().chain(hints.iter().filter(|_| number.is_multiple_of(self.hinted_every))) {
                    batch =
                        batch_filter(&batch, &self.planner.create_physical_expr(condition.clone(), &columns).unwrap()).unwrap();
                }
                let names = share.scan.columns.as_ref().unwrap();
                let wanted: Vec<_> = names.iter().map(|name| batch.schema().index_of(name).unwrap()).collect();
                self.returned.lock().push((table.to_owned(), batch.num_rows()));
                batches.push(Ok(batch.project(&wanted).unwrap()));
            }
        }
        futures::stream::iter(batches).boxed()
    }
}
