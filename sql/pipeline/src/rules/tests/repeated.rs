//! Tests of sharing an aggregate that occurs several times in a statement.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, Int64Array, RecordBatch};
use arrow::datatypes::Int64Type;
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::datasource::MemTable;
use datafusion::physical_plan::collect;

use super::{StatedTable, integers, optimised, physical, statistics, with_rules};

/// Runs a statement. Returns its first column, and whether each copy of a repeated subplan was executed.
async fn run(sql: &str, is_cluster: bool) -> (Vec<i64>, Vec<bool>) {
    let columns = [[1, 1, 2, 3], [10, 20, 40, 5]].map(|values| Arc::new(Int64Array::from(values.to_vec())) as ArrayRef);
    let batch = RecordBatch::try_new(integers(["k", "v"]), columns.to_vec()).unwrap();
    let rows = MemTable::try_new(batch.schema(), vec![vec![batch.slice(0, 1)], vec![batch.slice(1, 3)]]).unwrap();
    let context = with_rules(2, is_cluster);
    context.register_table("t", Arc::new(StatedTable { rows, statistics: statistics(1_000_000, [100, 100]) })).unwrap();
    let plan = physical(&context, &optimised(&context, sql).await).await;
    let batches = collect(Arc::clone(&plan), context.task_ctx()).await.unwrap();
    let mut ran = Vec::new();
    plan.apply(|node| {
        if node.name() == "RepeatedExec" {
            ran.push(node.exists(|below| Ok(below.metrics().and_then(|metrics| metrics.output_rows()) > Some(0)))?);
        }
        Ok(TreeNodeRecursion::Continue)
    })
    .unwrap();
    ran.sort_unstable();
    (batches.iter().flat_map(|batch| batch.column(0).as_primitive::<Int64Type>().values().to_vec()).collect(), ran)
}

const SUMS: &str = "WITH sums AS (SELECT k, sum(v) AS total FROM t GROUP BY k)";

#[tokio::test]
async fn one_copy_runs_and_each_has_its_own_filter() {
    let sql =
        format!("{SUMS} SELECT a.total + b.total FROM sums a JOIN sums b ON a.k = b.k + 1 WHERE a.total < 10 ORDER BY 1 LIMIT 5");
    assert_eq!(run(&sql, false).await, (vec![45], vec![false, true]));
    assert_eq!(run(&sql, true).await, (vec![45], vec![]), "rows are not shared between nodes");
    let sql = format!("{SUMS} SELECT t.v FROM t JOIN sums USING (k) WHERE total = (SELECT max(total) FROM sums)");
    assert_eq!(run(&sql, false).await, (vec![40], vec![false, true]));
}

#[tokio::test]
async fn plans_that_may_differ_run_by_themselves() {
    let sql = format!("{SUMS} SELECT a.total + b.total FROM sums a, sums b WHERE a.k = 1 AND b.k = 2");
    assert_eq!(run(&sql, false).await, (vec![70], vec![]));
    let volatile = SUMS.replace("FROM t", "FROM t WHERE random() < 2");
    let sql = format!("{volatile} SELECT count(*) FROM sums a JOIN sums b ON a.total = b.total");
    assert_eq!(run(&sql, false).await, (vec![3], vec![]));
}
