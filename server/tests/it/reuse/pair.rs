//! Test fixture with two servers that read the same table of events, one with result caching and one without.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arrow::array::{ArrayRef, Float64Array, Int64Array, RecordBatch, StringArray, StructArray, TimestampMicrosecondArray};
use arrow::datatypes::{DataType, Field};
use arrow::util::display::array_value_to_string;
use bytes::Bytes;
use flightcache::Client;
use flightcache_object::Freshness;
use flightcache_server::{Server, Settings};

use crate::cluster::{client, start};
use crate::store::TestStore;
use crate::support::{settings, to_parquet};

pub(super) const EVENTS: &str = "s3://lake/events/";
pub(super) const FILE_ROWS: i64 = 2_000;
const GROUP_ROWS: usize = 500;

/// Returns the amount of an event, which is NULL in some rows of every other row group.
pub(super) fn amount(id: i64) -> Option<i64> {
    (id % 1_000 >= 500 || id % 11 != 0).then_some(id * 37 % 101)
}

/// Returns a Parquet file with one event per second, counted from 1970.
///
/// Sums of `ratio` have no rounding error, so they do not depend on the order of the rows.
pub(super) fn events(first: i64, rows: i64) -> Bytes {
    let ids = || first..first + rows;
    let kinds = [Some("view"), Some("click"), None, Some("a kind too long for a view"), Some("")];
    let ratios = [0.5, -0.0, 0.0, 2.25, f64::NAN, 1.0, 1.0 + f64::from(f32::EPSILON) / 4.0];
    let x: ArrayRef = Arc::new(ids().map(|id| id % 3).collect::<Int64Array>());
    parquet([
        ("id", Arc::new(ids().collect::<Int64Array>())),
        ("at", Arc::new(TimestampMicrosecondArray::from_iter_values(ids().map(|id| id * 1_000_000)).with_timezone("UTC"))),
        ("kind", Arc::new(ids().map(|id| kinds[(id * id % 13 % 5) as usize]).collect::<StringArray>())),
        ("shop", Arc::new(ids().map(|id| id * 7 % 10).collect::<Int64Array>())),
        ("amount", Arc::new(ids().map(amount).collect::<Int64Array>())),
        ("ratio", Arc::new(ids().map(|id| ratios[(id % 7) as usize]).collect::<Float64Array>())),
        ("point", Arc::new(StructArray::from(vec![(Arc::new(Field::new("x", DataType::Int64, true)), x)]))),
    ])
}

pub(super) fn parquet<const COLUMNS: usize>(columns: [(&str, ArrayRef); COLUMNS]) -> Bytes {
    let rows = RecordBatch::try_from_iter_with_nullable(columns.map(|(name, array)| (name, array, true))).unwrap();
    to_parquet(&rows, GROUP_ROWS)
}

/// Formats the rows as sorted lines, without column names.
pub(super) fn text(batches: &[RecordBatch]) -> String {
    let line = |batch: &RecordBatch, row: usize| {
        let value =
            |column: &ArrayRef| if column.is_null(row) { "NULL".to_owned() } else { array_value_to_string(column, row).unwrap() };
        batch.columns().iter().map(value).collect::<Vec<_>>().join("|")
    };
    let mut lines: Vec<String> =
        batches.iter().flat_map(|batch| (0..batch.num_rows()).map(move |row| line(batch, row))).collect();
    lines.sort_unstable();
    lines.join("\n")
}

pub(super) async fn rows_of(client: &Client, sql: &str) -> flightcache::Result<String> {
    Ok(text(&client.sql(sql).await?.collect().await?))
}

/// Counts how many per-row-group results (filter bitmaps and partial aggregates) a server has reused from its cache, and how
/// many it has added.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reused([u64; 4]);

impl Reused {
    pub(super) fn of(server: &Server) -> Self {
        let metrics = server.engine().metrics();
        let reused = |kind: &str| metrics.results_reused.with_label_values(&[kind]).get();
        let published = |kind: &str| metrics.results_published.with_label_values(&[kind]).get();
        Self([reused("mask"), published("mask"), reused("states"), published("states")])
    }

    pub(super) fn since(self, before: Self) -> Self {
        Self(std::array::from_fn(|at| self.0[at] - before.0[at]))
    }

    /// Returns how many filter bitmaps were reused from the cache, and how many were added to it.
    pub(super) fn masks(self) -> (u64, u64) {
        (self.0[0], self.0[1])
    }

    /// Returns how many partial aggregates were reused from the cache, and how many were added to it.
    pub(super) fn states(self) -> (u64, u64) {
        (self.0[2], self.0[3])
    }
}

pub(super) struct Pair {
    pub(super) store: Arc<TestStore>,
    pub(super) on: Server,
    pub(super) off: Server,
    pub(super) client: Client,
    pub(super) off_client: Client,
    runs: AtomicU64,
}

impl Pair {
    /// Starts both servers over a table `events` with `files` files.
    pub(super) async fn start(files: i64) -> Self {
        let store = Arc::new(TestStore::new());
        let tables = [("events".to_owned(), EVENTS.to_owned())].into();
        let settings = Settings { freshness: Freshness::Always, tables, ..settings() };
        let on = start(&settings, &store).await;
        let off = start(&Settings { reuse: false, ..settings }, &store).await;
        let pair = Self { client: client(&on).await, off_client: client(&off).await, store, on, off, runs: AtomicU64::new(0) };
        for number in 0..files {
            pair.append(number).await;
        }
        pair
    }

    pub(super) async fn append(&self, number: i64) {
        self.store.put(&format!("events/{number}.parquet"), events(number * FILE_ROWS, FILE_ROWS)).await;
    }

    /// Runs a statement unchanged on both servers, asserts that the rows are equal, and returns what the statement reused.
    pub(super) async fn compare(&self, sql: &str) -> Reused {
        let before = Reused::of(&self.on);
        let (on, off) = tokio::join!(rows_of(&self.client, sql), rows_of(&self.off_client, sql));
        assert_eq!(on.unwrap_or_else(|error| panic!("{sql}: {error}")), off.unwrap(), "{sql}");
        Reused::of(&self.on).since(before)
    }

    /// Runs a query like [`Pair::compare`], but adds a unique column, so that no cached result of a whole statement is reused.
    pub(super) async fn ask(&self, sql: &str) -> Reused {
        self.compare(&format!("SELECT *, {} AS run FROM ({sql})", self.runs.fetch_add(1, Ordering::Relaxed))).await
    }

    pub(super) async fn stop(self) {
        drop((self.client, self.off_client));
        assert!(self.on.shutdown().await && self.off.shutdown().await, "requests were still under way");
    }
}
