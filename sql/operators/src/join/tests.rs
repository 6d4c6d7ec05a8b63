//! Hash joins have the rows of nested loops.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, RecordBatch};
use datafusion::common::{DataFusionError, JoinType};
use datafusion::datasource::memory::MemorySourceConfig;
use datafusion::execution::TaskContext;
use datafusion::physical_expr::expressions::col;
use datafusion::physical_plan::joins::{HashJoinExecBuilder, PartitionMode};
use datafusion::physical_plan::metrics::ExecutionPlanMetricsSet;
use futures::{FutureExt as _, TryStreamExt as _};
use rand::RngExt as _;

use super::HashJoin;
use crate::Batches;
use crate::harness::{KEYS, Rows, Run, Session, Table, for_cases, groups, sample, seeded};
use crate::substitute::Algorithm as _;
use crate::task::Task;

/// Checks a join whose build side is `t`. `matches` evaluates `condition` for a row of `t` and a row of `u`.
fn check(session: &Session, [t, u]: [&Table; 2], kind: &str, condition: &str, matches: &dyn Fn(usize, usize) -> bool) -> Run {
    const COLUMNS: [&str; 2] = ["id", "long"];
    let pairs = t.rows().into_iter().flat_map(|a| u.rows().into_iter().map(move |b| [a, b]));
    let pairs: Vec<_> = pairs.filter(|&[a, b]| matches(a, b)).collect();
    let rows_of = |side: usize, has_match: bool| -> Rows {
        let table = [t, u][side];
        let matched: BTreeSet<_> = pairs.iter().map(|pair| pair[side]).collect();
        let rows = table.rows().into_iter().filter(|row| matched.contains(row) == has_match);
        rows.map(|row| table.row(row, &COLUMNS)).collect()
    };
    let run = |columns| session.run(&[t, u], &format!("SELECT {columns} FROM t {kind} JOIN u ON {condition}"));
    if let Some((side, test)) = kind.split_once(' ') {
        return run("id, long").has_rows(&COLUMNS, &rows_of(usize::from(side == "RIGHT"), test == "SEMI"));
    }
    let mut expected: Rows = pairs.iter().map(|&[a, b]| [t.row(a, &COLUMNS), u.row(b, &COLUMNS)].concat()).collect();
    if matches!(kind, "LEFT" | "FULL") {
        expected.extend(rows_of(0, false).into_iter().map(|row| [row, vec![None; 2]].concat()));
    }
    if matches!(kind, "RIGHT" | "FULL") {
        expected.extend(rows_of(1, false).into_iter().map(|row| [vec![None; 2], row].concat()));
    }
    run("t.id, t.long, u.id, u.long").has_rows(&COLUMNS.repeat(2), &expected)
}

#[test]
fn all_kinds_of_joins_match_keys_of_all_kinds() {
    let rng = &mut seeded(0);
    for kind in ["INNER", "LEFT", "RIGHT", "FULL", "LEFT SEMI", "LEFT ANTI", "RIGHT SEMI", "RIGHT ANTI"].repeat(10) {
        let [t, u] = [Table::small(rng), Table::small(rng)];
        let keys = sample(rng, &[&KEYS[..], &["id"]].concat(), &[1, 1, 2]);
        let nulls_match = rng.random_bool(0.3);
        let has_filter = rng.random_bool(0.4);
        let equals = if nulls_match { "IS NOT DISTINCT FROM" } else { "=" };
        let mut conditions: Vec<_> = keys.iter().map(|key| format!("(t.{key} {equals} u.{key})")).collect();
        conditions.extend(has_filter.then(|| "t.half < u.half".to_owned()));
        let run = check(&Session::random(rng), [&t, &u], kind, &conditions.join(" AND "), &|a, b| {
            keys.iter().all(|&key| t[key][a] == u[key][b] && (nulls_match || t[key][a].is_some()))
                && (!has_filter || t["half"][a].is_some() && t["half"][a] < u["half"][b])
        });
        assert!(run.count("HashJoin", "batched_hash") > 0);
    }
}

#[test]
fn only_narrow_keys_index_a_large_table_directly() {
    for (key, is_direct) in [("id", true), ("narrow", true), ("sparse", false), ("long", false)] {
        let rng = &mut seeded(0);
        let [t, u] = [20_000, 2_000].map(|rows| Table::uniform(rng, rows, 20_000));
        let built = groups(&t, &[key]);
        let mut expected = Rows::new();
        for b in u.rows().into_iter().filter(|&b| u[key][b].is_some()) {
            expected.extend(built.get(&u.row(b, &[key])).into_iter().flatten().map(|&a| vec![t["id"][a], u["id"][b]]));
        }
        let run = Session::new(2, 4_096).run(&[&t, &u], &format!("SELECT t.id, u.id FROM t JOIN u ON t.{key} = u.{key}"));
        assert_eq!(run.has_rows(&["id", "id"], &expected).count("HashJoin", "direct_table") > 0, is_direct);
    }
}

#[test]
fn a_filter_uses_shortcuts() {
    for_cases(3, |rng| {
        let [t, u] = [Table::small(rng), Table::small(rng)];
        let run =
            check(&Session::random(rng), [&t, &u], "FULL", "t.id = u.id AND t.seen < u.seen + INTERVAL '1 hour'", &|a, b| {
                t["id"][a] == u["id"][b] && t["seen"][a].is_some() && t["seen"][a] <= u["seen"][b]
            });
        run.count("HashJoin", "kernel_shortcut")
    });
}

#[test]
fn only_the_build_side_must_fit_the_memory() {
    let [large, small] = [60_000, 10].map(|rows| Table::uniform(&mut seeded(0), rows, 9_000));
    let session = Session::limited(2, 1 << 20);
    check(&session, [&small, &large], "INNER", "t.id = u.id", &|a, b| small["id"][a] == large["id"][b]);
    // This kind of error has the server plan the statement again.
    let error = session.try_run(&[&large, &small], "SELECT t.long FROM t JOIN u ON t.id = u.id").err().unwrap();
    assert!(matches!(error.find_root(), DataFusionError::ResourcesExhausted(_)), "{error}");
}

#[test]
fn a_large_shared_table_ranks_keys_with_gaps() {
    let rng = &mut seeded(0);
    // The build side has duplicates and NULLs. The probe side also has keys in the gaps, and just beyond both ends.
    let t = Table::uniform(rng, 17_000, 9).with("narrow", |row| (row % 1_000 != 7).then_some(row % 12_000 * 64 - 640));
    let keys =
        [None, Some(-641), Some(-640), Some(-640), Some(1), Some(64), Some(767_296), Some(767_297), Some(1 << 30), Some(-9_999)];
    let u = Table::uniform(rng, keys.len(), 9).with("narrow", |row| keys[row as usize]);
    let session = Session::new(3, 4_096).set("optimizer.hash_join_single_partition_threshold", 1 << 30);
    for (kind, nulls_match) in
        [("INNER", true), ("FULL", false), ("LEFT SEMI", true), ("LEFT SEMI", false), ("RIGHT ANTI", false)]
    {
        let condition = format!("t.narrow {} u.narrow", if nulls_match { "IS NOT DISTINCT FROM" } else { "=" });
        let built = &t["narrow"];
        let run = check(&session, [&t, &u], kind, &condition, &|a, b| built[a] == keys[b] && (nulls_match || keys[b].is_some()));
        assert!(run.count("HashJoin", "ranked_table") > 0 && run.count("HashJoin", "parallel_table") > 0);
    }
}

/// Returns the two partitions of a semi join with a large table. They probe it with the keys `0..300` and `200..400`.
fn semi_join(context: &Arc<TaskContext>) -> [Batches; 2] {
    let batch = |keys| RecordBatch::try_from_iter([("k", Arc::new(Int64Array::from_iter_values(keys)) as ArrayRef)]).unwrap();
    let schema = batch(0..0).schema();
    let source = |batches: &[Vec<RecordBatch>]| MemorySourceConfig::try_new_exec(batches, Arc::clone(&schema), None).unwrap();
    let on = vec![(col("k", &schema).unwrap(), col("k", &schema).unwrap())];
    let probe = source(&[vec![batch(0..300)], vec![batch(200..400)]]);
    let plan = HashJoinExecBuilder::new(source(&[vec![batch(0..20_000)]]), probe, on, JoinType::LeftSemi);
    let plan = plan.with_partition_mode(PartitionMode::CollectLeft).build_exec().unwrap();
    let join = Arc::new(HashJoin::of(&plan).unwrap());
    let task = |partition| Task::new(Arc::clone(&plan), partition, Arc::clone(context), &ExecutionPlanMetricsSet::new());
    [0, 1].map(|partition| Arc::clone(&join).run(task(partition)).unwrap())
}

#[tokio::test]
async fn each_partition_of_a_semi_join_emits_the_rows_that_it_matches_first() {
    for (partition, rows) in semi_join(&Arc::default()).into_iter().zip([300, 100]) {
        assert_eq!(partition.try_collect::<Vec<_>>().await.unwrap().iter().map(RecordBatch::num_rows).sum::<usize>(), rows);
    }
}

#[test]
fn a_join_that_is_cancelled_at_any_step_leaves_no_task_and_no_memory() {
    // This runtime polls one task for each yield of the test.
    let runtime = tokio::runtime::Builder::new_current_thread().event_interval(1).build().unwrap();
    let run_tasks = async |polls| {
        for _ in 0..polls {
            tokio::task::yield_now().await;
        }
        runtime.metrics().num_alive_tasks()
    };
    let cancel_after = async |polls| {
        let context = Arc::default();
        let mut partitions = semi_join(&context);
        assert!(partitions[0].try_next().now_or_never().is_none());
        let tasks = run_tasks(polls).await;
        drop(partitions);
        assert_eq!((run_tasks(10).await, context.memory_pool().reserved()), (0, 0));
        tasks
    };
    // The task that has read the build side waits for the tasks of the column and of the index.
    assert_eq!((0..6).map(|polls| runtime.block_on(cancel_after(polls))).max(), Some(3));
}
