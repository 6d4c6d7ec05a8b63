//! Tests of filters that combine conditions with `AND`. A condition that statistics prove true must load no data. The other
//! conditions must match the same rows in every cache encoding.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, Float64Array, Int32Array, Int64Array, RecordBatch, StringArray, StringViewArray, TimestampMicrosecondArray,
};
use arrow::compute::cast;
use arrow::datatypes::DataType;
use bytes::Bytes;
use datafusion::prelude::SessionContext;
use flightcache::ScanRequest;
use futures::TryStreamExt as _;
use futures::future::join_all;

use crate::support::{Cache, to_parquet, values};

const ROWS: i64 = 12_000;
const GROUP_ROWS: i64 = 4_000;
const GROUPS: u64 = 3;
const HOUR_US: i64 = 3_600_000_000;

fn table() -> RecordBatch {
    let rows = || 0..ROWS;
    let words = ["alpha", "beta", "12", "gamma ray"];
    let columns: [(&str, ArrayRef); 9] = [
        ("id", Arc::new(rows().collect::<Int64Array>())),
        ("n", Arc::new(rows().map(|row| row as i32).collect::<Int32Array>())),
        ("m", Arc::new(rows().map(|row| (row * 7919 % ROWS) as i32).collect::<Int32Array>())),
        // The second row group has a NULL.
        ("gap", Arc::new(rows().map(|row| (row != 5_000).then_some(row % 10)).collect::<Int64Array>())),
        // Parquet's min/max statistics do not include the NaN.
        ("f", Arc::new(rows().map(|row| if row == 9_000 { f64::NAN } else { 1.0 }).collect::<Float64Array>())),
        // Each row group is a day.
        ("at", Arc::new(TimestampMicrosecondArray::from_iter_values(rows().map(|row| row * 24 * HOUR_US / GROUP_ROWS)))),
        ("same", Arc::new(rows().map(|_| Some("only")).collect::<StringArray>())),
        ("word", Arc::new(rows().map(|row| (row % 11 != 0).then_some(words[row as usize % 4])).collect::<StringViewArray>())),
        ("text", Arc::new(rows().map(|row| Some(format!("row {row} of many"))).collect::<StringViewArray>())),
    ];
    RecordBatch::try_from_iter_with_nullable(columns.map(|(name, array)| (name, array, true))).unwrap()
}

fn parquet(table: &RecordBatch) -> Bytes {
    to_parquet(table, GROUP_ROWS as usize)
}

async fn expected(filter: &str) -> Vec<i64> {
    let context = SessionContext::new();
    context.register_batch("t", table()).unwrap();
    values(&context.sql(&format!("SELECT id FROM t WHERE {filter} ORDER BY id")).await.unwrap().collect().await.unwrap())
}

async fn matching(cache: &Cache, url: &str, filter: &str) -> Vec<i64> {
    values(&cache.client.scan(url).columns(["id"]).filter(filter).send().await.unwrap().collect().await.unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proven_conjunct_loads_no_chunk() {
    let cache = Cache::start().await;
    // Each case is a filter, the number of row groups that it does not prune, and the number of chunks loaded to evaluate it.
    let cases = [
        ("n >= 0", 3, 0),
        ("n > 0", 3, 1),
        ("n >= 100 AND n < 11000", 3, 2),
        ("n >= 4000 AND n <= 7999", 1, 0),
        ("n > 4000 AND n < 7999", 1, 1),
        ("n <> 5000", 3, 1),
        ("gap >= 0", 3, 1),
        ("gap IS NOT NULL", 3, 1),
        ("gap IN (0, 1, 2, 3, 4, 5, 6, 7, 8, 9)", 3, 1),
        ("f < 2", 3, 3),
        ("f IS NOT NULL", 3, 0),
        ("same = 'only' AND upper(same) LIKE '%NL%'", 3, 0),
        ("date_bin(INTERVAL '1 hour', at) >= TIMESTAMP '1970-01-01 05:00:00'", 3, 1),
        ("n >= 0 OR m = 3", 3, 6),
    ];
    for (number, (filter, groups, chunks)) in cases.into_iter().enumerate() {
        cache.store.put(&format!("{number}.parquet"), parquet(&table())).await;
        let before = cache.settled().await.chunks_missed;
        assert_eq!(matching(&cache, &format!("s3://lake/{number}.parquet"), filter).await, expected(filter).await, "{filter}");
        assert_eq!(cache.settled().await.chunks_missed - before, groups + chunks, "{filter}");
    }
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn conjuncts_match_the_same_rows_as_pages_as_pieces_and_in_converted_columns() {
    let cache = Cache::start().await;
    let table = table();
    cache.store.put("plain/t.parquet", parquet(&table)).await;
    // A second file, which has no rows, widens the table's types.
    let widened = table.schema_ref().fields().iter().zip(table.columns()).map(|(field, array)| {
        let data_type = match field.data_type() {
            DataType::Int32 => DataType::Int64,
            DataType::Utf8View => DataType::LargeUtf8,
            other => other.clone(),
        };
        (field.name(), cast(&array.slice(0, 0), &data_type).unwrap(), true)
    });
    cache.store.put("wide/a.parquet", parquet(&RecordBatch::try_from_iter_with_nullable(widened).unwrap())).await;
    cache.store.put("wide/t.parquet", parquet(&table)).await;
    // Each case has a filter. If one of its conditions protects another from an error, the case also has an equivalent filter
    // for computing the expected rows.
    let cases = [
        ("m > 10 AND m <= 500 AND m <> 77 AND m >= 20", None),
        ("m < 5000000000 AND m > 11990", None),
        ("n < m AND gap = 3", None),
        ("m >= n AND m <> n AND n < 100", None),
        ("m IN (1, 2) AND gap NOT IN (4, 5, 6, 7)", None),
        ("m IN (3, 5, 8, 13, 21, 34, 55, 89, 144, 233)", None),
        ("gap NOT IN (1, NULL)", None),
        ("word IN ('beta', 'gamma ray', 'x', 'y') AND text LIKE '%1_ of%y'", None),
        ("word IS NULL AND text NOT LIKE '%0%'", None),
        ("coalesce(word, 'none') = 'none' OR upper(word) = 'BETA'", None),
        ("word < text AND m < 50", None),
        ("100 / gap > 20 AND gap <> 0", Some("gap IN (1, 2, 3, 4)")),
        ("gap % 10 <> 0 AND 100 / gap > 20", Some("gap IN (1, 2, 3, 4)")),
        ("length(word) = 2 AND CAST(word AS INT) = 12", Some("word = '12'")),
    ];
    let cases =
        join_all(cases.map(|(filter, unguarded)| async move { (filter, expected(unguarded.unwrap_or(filter)).await) })).await;
    for url in ["s3://lake/plain/", "s3://lake/wide/"] {
        for (filter, rows) in &cases {
            cache.client.evict(url).await.unwrap();
            assert_eq!(&matching(&cache, url, filter).await, rows, "{url}, pages: {filter}");
        }
        cache.client.evict(url).await.unwrap();
        let encoded = cache.settled().await.chunks_encoded;
        for _ in 0..2 {
            let _: Vec<_> = cache.client.warm(&ScanRequest::new(url)).await.unwrap().try_collect().await.unwrap();
        }
        // Wait for all but two columns to be encoded. They include `m`, `gap`, `word` and `text`.
        crate::support::until("chunks are encoded", || {
            let stats = cache.server.engine().stats();
            stats.chunks_encoded >= encoded + (table.num_columns() as u64 - 2) * GROUPS
        })
        .await;
        cache.settled().await;
        for (filter, rows) in &cases {
            assert_eq!(&matching(&cache, url, filter).await, rows, "{url}, pieces: {filter}");
        }
    }
    cache.stop().await;
}
