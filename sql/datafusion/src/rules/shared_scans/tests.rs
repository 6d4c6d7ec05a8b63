//! The partitions of a shared scan return each row once, and leave no task behind.
//!
//! Tests: `ci/tests/test_many_cores.py`.

use arrow::array::{ArrayRef, AsArray as _, Int64Array};
use arrow::datatypes::Int64Type;
use datafusion::datasource::MemTable;
use datafusion::physical_plan::execute_stream_partitioned;
use datafusion::prelude::{SessionConfig, SessionContext};

use super::*;

const ROWS: i64 = 50_000;

/// Returns four partitions that share the values of `expr`. Two partitions of the input hold the numbers `n` below [`ROWS`].
async fn partitions(expr: &str) -> Vec<SendableRecordBatchStream> {
    let batch = |rows| RecordBatch::try_from_iter([("n", Arc::new(Int64Array::from_iter_values(rows)) as ArrayRef)]).unwrap();
    let batches = vec![vec![], vec![batch(0..9_000)], vec![], vec![batch(9_000..ROWS)]];
    let context = SessionContext::new_with_config(SessionConfig::new().with_target_partitions(1));
    context.register_table("t", Arc::new(MemTable::try_new(batch(0..0).schema(), batches).unwrap())).unwrap();
    let input = context.sql(&format!("SELECT {expr} FROM t")).await.unwrap().create_physical_plan().await.unwrap();
    execute_stream_partitioned(Arc::new(SharedScanExec::new(input, vec![1, 3])), context.task_ctx()).unwrap()
}

#[tokio::test]
async fn each_partition_gets_rows_and_any_can_take_the_rest() {
    let mut partitions = partitions("n").await;
    let mut batches = Vec::new();
    for partition in &mut partitions {
        batches.push(partition.try_next().await.unwrap().unwrap());
    }
    assert_eq!(batches[0].num_rows(), FIRST_SLICE_ROWS);
    for partition in partitions {
        batches.extend(partition.try_collect::<Vec<_>>().await.unwrap());
    }
    let mut found: Vec<_> =
        batches.iter().flat_map(|batch| batch.column(0).as_primitive::<Int64Type>().values().to_vec()).collect();
    found.sort_unstable();
    assert!(found.into_iter().eq(0..ROWS));
}

#[tokio::test]
async fn an_error_reaches_all_partitions() {
    for partition in partitions("1 / (n - 30000)").await {
        assert!(partition.try_collect::<Vec<_>>().await.is_err());
    }
}

#[tokio::test]
async fn tasks_wait_for_the_readers_and_end_with_them() {
    let alive_tasks = async || {
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        tokio::runtime::Handle::current().metrics().num_alive_tasks()
    };
    let mut partitions = partitions("n").await;
    assert_eq!(alive_tasks().await, 0);
    partitions[0].try_next().await.unwrap();
    assert!(alive_tasks().await > 0);
    drop(partitions);
    assert_eq!(alive_tasks().await, 0);
}
