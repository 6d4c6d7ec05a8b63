//! Tests of partial aggregate states. They may be sent before their row group is finished, or be merged across many row groups
//! before they are sent.

use arrow::array::{AsArray as _, RecordBatch};
use arrow::datatypes::{DataType, Field, Int64Type, Schema};
use flightcache::ScanRequest;
use flightcache_proto::aggregation::{Aggregate, Aggregation};
use flightcache_proto::predicate::{Expression, Kind};

use crate::support::{Cache, file, values};

/// Returns the aggregate states of `SELECT c0, count(c0) GROUP BY c0`.
async fn counts(cache: &Cache, url: &str) -> Vec<RecordBatch> {
    let column = |name: &str| Expression::new(Kind::Column(name.into()));
    let state = Schema::new(["key", "count"].map(|name| Field::new(name, DataType::Int64, true)).to_vec());
    let aggregation = Aggregation {
        version: 1,
        inputs: vec![column("c0")],
        groups: vec![column("0")],
        aggregates: vec![Aggregate { function: "count".into(), arguments: vec![column("0")], ..Aggregate::default() }],
        state: flightcache_datafusion::schema::write(&state),
        ..Aggregation::default()
    };
    let request =
        ScanRequest { columns: Some(vec!["c0".into()]), aggregation: Some(aggregation.to_bytes()), ..ScanRequest::new(url) };
    cache.do_get(serde_json::to_vec(&request).unwrap()).await.unwrap()
}

fn assert_counts(states: &[RecordBatch], keys: i64, count: i64) {
    let mut found = values(states);
    found.sort_unstable();
    assert!(found.into_iter().eq(0..keys), "each key has one state");
    assert!(states.iter().flat_map(|batch| batch.column(1).as_primitive::<Int64Type>()).all(|found| found == Some(count)));
}

/// Each row group has more distinct keys than one aggregation task may hold. The task therefore sends its partial results
/// early, and a new task continues.
///
/// Results that cover only part of a row group are not reused.
#[tokio::test(flavor = "multi_thread")]
async fn a_row_group_of_many_groups_is_sent_in_parts() {
    let cache = Cache::serving(file(0, 300_000, 150_000, 1)).await;
    for _ in 0..2 {
        assert_counts(&counts(&cache, "s3://lake/t.parquet").await, 300_000, 1);
    }
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn few_groups_of_many_row_groups_are_sent_once() {
    let cache = Cache::start().await;
    for object in 0..12 {
        cache.store.put(&format!("t/{object}.parquet"), file(0, 90, 30, 1)).await;
    }
    // The partial aggregates are computed in the first round, and served from the cache in the second.
    for _ in 0..2 {
        assert_counts(&counts(&cache, "s3://lake/t/").await, 90, 12);
    }
    cache.stop().await;
}
