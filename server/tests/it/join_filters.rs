//! Tests that join keys are pushed down as filters into the server's scans, both from the server's SQL engine and from
//! `DataFusion` in a client.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int32Array, RecordBatch};
use arrow::util::pretty::pretty_format_batches;
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::physical_plan::display::DisplayableExecutionPlan;
use datafusion::prelude::{SessionConfig, SessionContext};
use flightcache_datafusion::rules::with_rules;

use crate::sql::{ask, client, trips};
use crate::support::{Cache, to_parquet, values};

/// Number of join keys, which is more than `DataFusion` puts into an `IN` list.
///
/// The keys are spread over the whole table, so that their minimum and maximum prune nothing.
const KEYS: i32 = 400;
const STEP: i32 = 100;

async fn lake() -> Cache {
    let cache = Cache::start().await;
    let keys: ArrayRef = Arc::new((0..KEYS).map(|key| key * STEP).collect::<Int32Array>());
    let keys = RecordBatch::try_from_iter([("wanted", keys)]).unwrap();
    cache.store.put("keys.parquet", to_parquet(&keys, KEYS as usize)).await;
    cache.store.put("trips.parquet", trips(0, i64::from(KEYS * STEP))).await;
    cache
}

fn statement(keys: &str, trips: &str) -> String {
    format!("SELECT t.id, t.zone FROM {keys} k JOIN {trips} t ON k.wanted = t.id ORDER BY t.id")
}

fn expected() -> Vec<i64> {
    (0..KEYS).map(|key| i64::from(key * STEP)).collect()
}

fn assert_scan_is_reduced(analyzed: &str) {
    let scan = analyzed.lines().find(|line| line.contains("join_keys=[id in ")).unwrap_or_else(|| panic!("{analyzed}"));
    assert!(scan.contains(&format!("output_rows={KEYS},")), "{analyzed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_reads_only_rows_with_its_keys() {
    let cache = lake().await;
    let mut client = client(&cache.server);
    let sql = statement("'s3://lake/keys.parquet'", "'s3://lake/trips.parquet'");
    // The first run reads from the object store, and the second from the cache.
    for _ in 0..2 {
        let analyzed = ask(&mut client, &format!("EXPLAIN ANALYZE {sql}")).await.unwrap();
        assert_scan_is_reduced(&pretty_format_batches(&analyzed).unwrap().to_string());
        assert_eq!(values(&ask(&mut client, &sql).await.unwrap()), expected());
    }
    drop(client);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_receives_only_rows_with_its_keys() {
    let cache = lake().await;
    let state = SessionStateBuilder::new().with_config(SessionConfig::new()).with_default_features();
    let context = SessionContext::new_with_state(with_rules(state, None).build());
    for name in ["keys", "trips"] {
        context.register_table(name, cache.client.table(&format!("s3://lake/{name}.parquet")).await.unwrap()).unwrap();
    }
    let plan = context.sql(&statement("keys", "trips")).await.unwrap().create_physical_plan().await.unwrap();
    let rows = datafusion::physical_plan::collect(Arc::clone(&plan), context.task_ctx()).await.unwrap();
    assert_eq!(values(&rows), expected());
    assert_scan_is_reduced(&DisplayableExecutionPlan::with_metrics(&*plan).indent(false).to_string());
    drop((plan, context));
    cache.stop().await;
}
