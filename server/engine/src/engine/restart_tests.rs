//! Scans tables whose files change within the freshness bound, with a paused clock. `ci/tests/test_lake_changes.py` covers
//! clusters, endpoints and SQL.

use arrow::array::{ArrayRef, Int64Array, RecordBatch};
use flightcache_object::Freshness;
use flightcache_proto::{ErrorKind, ScanRequest};
use parquet::file::properties::WriterProperties;

use super::outage_tests::{Lake, file, parquet_file};
use super::*;

const TABLE: &str = "s3://lake/t/";
const HOURLY: Freshness = Freshness::Ttl(Duration::from_hours(1));
const GROUP_ROWS: usize = 10_000;

/// Returns a file with the columns `version` and `id`. The file is larger than what a node fetches with a footer.
fn version(number: i64, groups: usize) -> Vec<u8> {
    let rows = groups * GROUP_ROWS;
    let versions: ArrayRef = Arc::new(Int64Array::from(vec![number; rows]));
    let ids: ArrayRef = Arc::new(Int64Array::from_iter_values(0..rows as i64));
    let batch = RecordBatch::try_from_iter([("version", versions), ("id", ids)]).unwrap();
    let properties = WriterProperties::builder().set_dictionary_enabled(false).set_max_row_group_row_count(Some(GROUP_ROWS));
    parquet_file(&batch, Some(properties.build()))
}

async fn select(lake: &Lake, column: &str, filter: Option<&str>) -> Result<Vec<i64>> {
    let scan =
        ScanRequest { columns: Some(vec![column.to_owned()]), filter: filter.map(str::to_owned), ..ScanRequest::new(TABLE) };
    Ok(lake.respond(scan).await?.values)
}

#[tokio::test(start_paused = true)]
async fn a_compaction_of_files_that_were_only_listed_loses_no_row() {
    let lake = Lake::empty(HOURLY).await;
    let keys = ["t/k=1/a.parquet", "t/k=2/a.parquet", "t/k=2/b.parquet"];
    for (value, key) in (1..).zip(keys) {
        lake.put(key, file(&[value])).await;
    }
    assert_eq!(select(&lake, "a", Some("k = 1")).await, Ok(vec![1]));
    lake.delete([keys[1], keys[2]].map(str::to_owned)).await;
    lake.put("t/k=2/all.parquet", file(&[2, 3])).await;
    assert_eq!(select(&lake, "a", None).await, Ok(vec![1, 2, 3]));
}

#[tokio::test(start_paused = true)]
async fn a_table_that_is_gone_is_not_found() {
    let lake = Lake::empty(HOURLY).await;
    lake.put("t/a.parquet", version(1, 2)).await;
    assert_eq!(select(&lake, "id", Some("id = 0")).await, Ok(vec![0]));
    lake.delete(["t/a.parquet".to_owned()]).await;
    let error = select(&lake, "version", None).await.unwrap_err();
    assert!(error.kind == ErrorKind::NotFound && error.message.contains(TABLE), "{error}");
}

#[tokio::test(start_paused = true)]
async fn the_last_file_is_overwritten_and_all_others_are_cached() {
    let lake = Lake::empty(HOURLY).await;
    for number in 0..4 {
        lake.put(&format!("t/{number}.parquet"), version(1, 2)).await;
    }
    select(&lake, "id", None).await.unwrap();
    lake.respond(ScanRequest::new("s3://lake/t/[012].parquet")).await.unwrap();
    lake.put("t/3.parquet", version(2, 3)).await;
    let versions = lake.respond(ScanRequest::new(TABLE)).await.unwrap().values;
    let runs: Vec<_> = versions.chunk_by(i64::eq).map(|run| (run[0], run.len())).collect();
    assert_eq!(runs, [(1, 6 * GROUP_ROWS), (2, 3 * GROUP_ROWS)]);
}
