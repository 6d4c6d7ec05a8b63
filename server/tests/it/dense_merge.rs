//! Final aggregates by one integer key have the same groups, whether they are merged by rank or by hash.

use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, Int32Array, Int64Array, RecordBatch};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Int64Type};
use arrow::util::pretty::pretty_format_batches;
use parquet::arrow::ArrowWriter;
use parquet::file::properties::WriterProperties;

use crate::sql::{ask, client};
use crate::support::Cache;

const ROWS: i64 = 240_000;

/// Runs of six rows, which recur in later row groups.
fn key(row: i64) -> Option<i64> {
    (row % 1_009 != 7).then_some(row / 6 % 15_000 * 3 - 20_000)
}

/// NULL in all rows of some keys, and in some rows of the others.
fn value(row: i64) -> Option<i64> {
    (row % 5 != 0 && key(row).is_none_or(|key| key < 20_000 || key % 4 != 0)).then_some(row)
}

/// The sum and the count of the values of each key.
type Groups = BTreeMap<Option<i64>, (Option<i64>, i64)>;

async fn check(key_sql: &str, key_of: fn(i64) -> i64, is_hashed: bool) {
    let cache = Cache::start().await;
    let keys: ArrayRef = Arc::new((0..ROWS).map(|row| key(row).map(|key| key as i32)).collect::<Int32Array>());
    let values: ArrayRef = Arc::new((0..ROWS).map(value).collect::<Int64Array>());
    let rows = RecordBatch::try_from_iter([("k", keys), ("v", values)]).unwrap();
    let properties = WriterProperties::builder().set_max_row_group_row_count(Some(40_000)).build();
    let mut writer = ArrowWriter::try_new(Vec::new(), rows.schema(), Some(properties)).unwrap();
    writer.write(&rows).unwrap();
    cache.store.put("t.parquet", writer.into_inner().unwrap()).await;
    let mut expected = Groups::new();
    for row in 0..ROWS {
        let (sum, count) = expected.entry(key(row).map(key_of)).or_default();
        if let Some(value) = value(row) {
            *sum = Some(sum.unwrap_or(0) + value);
            *count += 1;
        }
    }

    let mut client = client(&cache.server);
    let sql = format!("SELECT {key_sql}, avg(v), sum(v), count(v) FROM 's3://lake/t.parquet' GROUP BY 1");
    let analyzed = ask(&mut client, &format!("EXPLAIN ANALYZE {sql}")).await.unwrap();
    let analyzed = pretty_format_batches(&analyzed).unwrap().to_string();
    assert!(analyzed.contains("DenseMergeExec"), "{analyzed}");
    assert_eq!(analyzed.contains("partitions_hashed=0"), !is_hashed, "{analyzed}");
    let mut found = Groups::new();
    for batch in ask(&mut client, &sql).await.unwrap() {
        let column = |at: usize| cast(batch.column(at), &DataType::Int64).unwrap().as_primitive::<Int64Type>().clone();
        let [keys, means, sums, counts] = [0, 1, 2, 3].map(column);
        for (row, (key, sum)) in keys.iter().zip(&sums).enumerate() {
            let count = counts.value(row);
            assert_eq!(means.is_valid(row).then(|| means.value(row)), sum.map(|sum| sum / count), "{key:?}");
            assert_eq!(found.insert(key, (sum, count)), None, "{key:?}");
        }
    }
    assert_eq!(found.len(), expected.len());
    assert!(found.iter().eq(&expected));
    drop(client);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dense_keys_are_merged_by_rank() {
    check("k", |key| key, false).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sparse_keys_are_merged_by_hash() {
    check("k * 10000", |key| key * 10_000, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_of_too_wide_a_range_are_merged_by_hash() {
    check("k * 300000000000000", |key| key * 300_000_000_000_000, true).await;
}
