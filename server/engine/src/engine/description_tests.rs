//! Tests how many footers the descriptions of a changing table parse.

use arrow::array::{ArrayRef, Int64Array, RecordBatch};
use datafusion::common::stats::Precision;
use flightcache_object::Freshness;
use flightcache_proto::ScanRequest;
use tokio::time::Instant;

use super::outage_tests::{Lake, parquet_file};
use super::*;
use crate::describe::Described;
use crate::footers::PARSED;

const URL: &str = "s3://lake/t/";

/// A test table in a directory that is listed again for every statement.
struct TestTable {
    lake: Lake,
    columns: i64,
}

impl TestTable {
    async fn new(files: i64, columns: i64) -> Self {
        let table = Self { lake: Lake::with_capacity(Freshness::Always, 8 << 20).await, columns };
        for file in 0..files {
            table.put(file, file).await;
        }
        table
    }

    /// Writes a file of one row, whose column `c` has `value + c`.
    async fn put(&self, file: i64, value: i64) {
        let column = |column| (format!("c{column}"), Arc::new(Int64Array::from(vec![value + column])) as ArrayRef);
        let rows = RecordBatch::try_from_iter((0..self.columns).map(column)).unwrap();
        self.lake.put(&format!("t/{file:04}.parquet"), parquet_file(&rows, None)).await;
    }

    /// Acts like a statement that filters by a column and reads the last file. Returns the column's maximum in each file, and
    /// the number of footers that were parsed.
    async fn statement(&self, column: usize) -> (Vec<i64>, usize) {
        PARSED.set(0);
        let describer = &self.lake.engine.describer;
        let meter = &Arc::default();
        let open = self.lake.engine.opener.open_table(URL, Instant::now(), &Caller::everybody(), meter).await.unwrap();
        let table = describer.description(&open, Described::Objects(None), meter).await.unwrap();
        let arrays = describer.column_statistics(&table, &[column], meter).await.unwrap().remove(0);
        let last = Arc::clone(table.snapshot().objects().last().unwrap());
        let scan = ScanRequest { filter: Some(format!("c{column} > -{}", meter.number())), ..ScanRequest::new(URL) };
        self.lake.engine.planner().to_confirm(&open, &table, scan, &[last], Instant::now()).await.unwrap();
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
    let table = TestTable::new(100, 30).await;
    assert_eq!(table.statement(0).await.0, (0..100).collect::<Vec<_>>());
    assert_eq!(table.statement(0).await, ((0..100).collect(), 0));
    assert_eq!(table.statement(7).await, ((7..107).collect(), 99));
    table.put(100, 100).await;
    // The new file's footer is parsed three times: to describe the file, to read the column's statistics, and to scan it.
    assert_eq!(table.statement(0).await, ((0..101).collect(), 3));
    table.put(1, -5).await;
    table.lake.delete(["t/0000.parquet".to_owned()]).await;
    assert_eq!(table.statement(7).await, ([2].into_iter().chain(9..108).collect(), 2));
    assert_eq!(table.statement(7).await.1, 0);
}

#[tokio::test]
async fn a_wide_table_whose_footers_do_not_all_fit_parses_none_once_warm() {
    let table = TestTable::new(6, 400).await;
    // Repeat eight times, because a full cache of parsed footers admits only every eighth footer.
    for _ in 0..8 {
        table.statement(399).await;
    }
    assert_eq!(table.statement(399).await, ((399..405).collect(), 0));
}
