//! Tests how many footers the descriptions of a changing table parse.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, RecordBatch};
use datafusion::common::stats::Precision;
use flightcache_base::caller::Caller;
use flightcache_object::{Freshness, SourceRegistry};
use flightcache_proto::ScanRequest;
use object_store::memory::InMemory;
use object_store::{ObjectStoreExt as _, PutPayload};
use tokio::time::Instant;

use super::outage_tests::{parquet_file, single_node};
use super::{Engine, EngineConfig};
use crate::describe::Described;
use crate::footers::PARSED;

const URL: &str = "s3://lake/t/";

/// A test table in a directory that is listed again for every statement.
struct Lake {
    store: Arc<InMemory>,
    engine: Arc<Engine>,
    columns: i64,
}

impl Lake {
    async fn new(files: i64, columns: i64) -> Self {
        let store = Arc::new(InMemory::new());
        let sources = SourceRegistry::default().with_store("s3://lake/", Arc::clone(&store) as _, Freshness::Always).unwrap();
        let config = EngineConfig { capacity_bytes: 8 << 20, ..EngineConfig::default() };
        let engine = single_node(&config, sources);
        let lake = Self { store, engine, columns };
        for file in 0..files {
            lake.put(file, file).await;
        }
        lake
    }

    /// Writes a file of one row, whose column `c` has `value + c`.
    async fn put(&self, file: i64, value: i64) {
        let column = |column| (format!("c{column}"), Arc::new(Int64Array::from(vec![value + column])) as ArrayRef);
        let rows = RecordBatch::try_from_iter((0..self.columns).map(column)).unwrap();
        let path = format!("t/{file:04}.parquet").into();
        self.store.put(&path, PutPayload::from(parquet_file(&rows, None))).await.unwrap();
    }

    /// Acts like a statement that filters by a column and reads the last file. Returns the column's maximum in each file, and
    /// the number of footers that were parsed.
    async fn statement(&self, column: usize) -> (Vec<i64>, usize) {
        PARSED.set(0);
        let describer = &self.engine.describer;
        let meter = &Arc::default();
        let open = self.engine.opener.open_table(URL, Instant::now(), &Caller::everybody(), meter).await.unwrap();
        let table = describer.description(&open, Described::Objects(None), meter).await.unwrap();
        let arrays = describer.column_statistics(&table, &[column], meter).await.unwrap().remove(0);
        let last = Arc::clone(table.snapshot().objects().last().unwrap());
        let scan = ScanRequest { filter: Some(format!("c{column} > -{}", meter.number())), ..ScanRequest::new(URL) };
        self.engine.planner().to_confirm(&open, &table, scan, &[last], Instant::now()).await.unwrap();
        let greatest = |at| match arrays.get(at).max_value {
            Precision::Exact(value) => i64::try_from(value).unwrap(),
            other => panic!("{other}"),
        };
        ((0..table.urls().count()).map(greatest).collect(), PARSED.get())
    }
}

#[tokio::test]
async fn only_new_columns_and_new_files_parse_footers() {
    // With this many files and columns, the statistics of all columns would exceed a sixteenth of the cache capacity.
    let lake = Lake::new(100, 30).await;
    assert_eq!(lake.statement(0).await.0, (0..100).collect::<Vec<_>>());
    assert_eq!(lake.statement(0).await, ((0..100).collect(), 0));
    assert_eq!(lake.statement(7).await, ((7..107).collect(), 99));
    lake.put(100, 100).await;
    // The new file's footer is parsed three times: to describe the file, to read the column's statistics, and to scan it.
    assert_eq!(lake.statement(0).await, ((0..101).collect(), 3));
    lake.put(1, -5).await;
    lake.store.delete(&"t/0000.parquet".into()).await.unwrap();
    assert_eq!(lake.statement(7).await, ([2].into_iter().chain(9..108).collect(), 2));
    assert_eq!(lake.statement(7).await.1, 0);
}

#[tokio::test]
async fn a_wide_table_whose_footers_do_not_all_fit_parses_none_once_warm() {
    let lake = Lake::new(6, 400).await;
    // Repeat eight times, because a full cache of parsed footers admits only every eighth footer.
    for _ in 0..8 {
        lake.statement(399).await;
    }
    assert_eq!(lake.statement(399).await, ((399..405).collect(), 0));
}
