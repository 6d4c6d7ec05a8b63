//! Join filters change no result, reach the scans that they can reduce, and never leave a scan waiting.

mod cache;
mod random;

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::util::pretty::pretty_format_batches;
use datafusion::datasource::MemTable;
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::physical_plan::{collect, displayable};
use datafusion::prelude::{SessionConfig, SessionContext};
use flightcache_proto::predicate::{FIRST_VERSION, HintKind, Keys};
use futures::{FutureExt as _, StreamExt as _};

use self::cache::{TABLES, TestCache, row_groups};
use super::JOIN_FILTERS;
use crate::table::CachedTable;

/// Returns a configuration in which the left side of each join is the build side. With more than two partitions, each partition
/// has its own hash table.
fn config(partitions: usize) -> SessionConfig {
    let mut config = crate::rules::without_aggregate_dynamic_filters(SessionConfig::new().with_target_partitions(partitions));
    let optimizer = &mut config.options_mut().optimizer;
    optimizer.join_reordering = false;
    if partitions > 2 {
        optimizer.hash_join_single_partition_threshold = 0;
        optimizer.hash_join_single_partition_threshold_rows = 0;
    }
    config
}

async fn session(cache: &Arc<TestCache>, partitions: usize) -> SessionContext {
    let state = SessionStateBuilder::new().with_config(config(partitions)).with_default_features();
    let context = SessionContext::new_with_state(state.with_physical_optimizer_rule(Arc::new(JOIN_FILTERS)).build());
    for (name, _) in TABLES {
        let table = CachedTable::open(Arc::clone(cache) as _, name).await.unwrap();
        context.register_table(name, Arc::new(table)).unwrap();
    }
    context
}

fn sorted(batches: &[RecordBatch]) -> Vec<String> {
    let batches: Vec<_> = batches.iter().filter(|batch| batch.num_rows() > 0).cloned().collect();
    let mut lines: Vec<_> = pretty_format_batches(&batches).unwrap().to_string().lines().map(str::to_owned).collect();
    lines.sort_unstable();
    lines
}

/// Compares a statement's rows with those over tables in memory, without any dynamic filter.
async fn check(cache: &Arc<TestCache>, partitions: usize, sql: &str) {
    let plain = SessionContext::new_with_config(config(1).set_bool("datafusion.optimizer.enable_dynamic_filter_pushdown", false));
    for (name, _) in TABLES {
        let batches = row_groups(name);
        plain.register_table(name, Arc::new(MemTable::try_new(batches[0].schema(), vec![batches]).unwrap())).unwrap();
    }
    let expected = plain.sql(sql).await.unwrap().collect().await.unwrap();
    let context = session(cache, partitions).await;
    let plan = context.sql(sql).await.unwrap().create_physical_plan().await.unwrap();
    let shown = displayable(&*plan).indent(false).to_string();
    let found = collect(plan, context.task_ctx()).await.unwrap_or_else(|error| panic!("{sql}: {error}\n{shown}"));
    assert_eq!(sorted(&found), sorted(&expected), "{sql}\n{shown}");
}

/// Returns the number of rows of `many` that the cache returns for a statement.
async fn rows_of_many(partitions: usize, sql: &str) -> usize {
    let cache = Arc::new(TestCache::default());
    check(&cache, partitions, sql).await;
    cache.rows_returned("many")
}

const JOIN: &str = "SELECT m.v FROM few f JOIN many m ON f.k = m.k";

#[tokio::test(flavor = "multi_thread")]
async fn keys_reach_the_scans_that_they_can_reduce() {
    let few: Vec<_> = (0..12_i32).filter(|id| id % 11 != 5).map(|id| (id * 37 % 101 - 20).abs().to_string()).collect();
    let reduced = rows_of_many(1, &format!("SELECT v FROM many WHERE k IN ({})", few.join(", "))).await;
    assert!((1..40).contains(&reduced), "{reduced}");
    for sql in [
        JOIN,
        "SELECT f.v FROM few f LEFT JOIN many m ON f.k = m.k",
        "SELECT f.v FROM few f LEFT ANTI JOIN many m ON f.k = m.k",
        "SELECT m.v FROM few f RIGHT SEMI JOIN many m ON f.k = m.k",
        "SELECT v FROM few f WHERE v = 1 OR EXISTS (SELECT 1 FROM many m WHERE f.k = m.k)",
        "SELECT m.n FROM few f JOIN (SELECT k, sum(v) n FROM many GROUP BY k) m ON f.k = m.k",
        "SELECT m.n FROM few f JOIN (SELECT k, sum(v) OVER (PARTITION BY k) n FROM many) m ON f.k = m.k",
        "SELECT m.v FROM few f JOIN (SELECT k, v FROM many UNION ALL SELECT k, v FROM some) m ON f.k = m.k",
        // The filter from `f.k` applies to `s.k`. Since `m.k = s.k`, it also reaches the scan of `many`, the lower join's build
        // side.
        "SELECT x.v FROM few f JOIN (SELECT s.k, m.v FROM many m JOIN some s ON m.k = s.k) x ON f.k = x.k",
        "SELECT x.v FROM few f JOIN (SELECT s.k, m.v FROM many m RIGHT JOIN some s ON m.k = s.k) x ON f.k = x.k",
    ] {
        for partitions in [1, 3] {
            assert_eq!(rows_of_many(partitions, sql).await, reduced, "{sql}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_that_fit_no_bitmap_filter_too() {
    for (build, key, at_most) in [("few", "s", 40), ("few", "wide", 40), ("some", "s", 160), ("some", "wide", 160)] {
        let sql = format!("SELECT m.v FROM {build} b JOIN many m ON b.{key} = m.{key}");
        let rows = rows_of_many(2, &sql).await;
        assert!(rows > 0 && rows < at_most, "{sql}: {rows}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_stop_where_other_rows_matter() {
    for sql in [
        "SELECT m.v FROM few f RIGHT JOIN many m ON f.k = m.k",
        "SELECT m.v FROM few f FULL JOIN many m ON f.k = m.k",
        "SELECT m.v FROM few f RIGHT ANTI JOIN many m ON f.k = m.k",
        "SELECT v FROM few WHERE k NOT IN (SELECT k FROM many)",
        "SELECT m.v FROM few f JOIN (SELECT k, v FROM many ORDER BY v OFFSET 100) m ON f.k = m.k",
        "SELECT m.n FROM few f JOIN (SELECT k, sum(v) OVER (PARTITION BY s) n FROM many) m ON f.k = m.k",
        "SELECT m.n FROM few f JOIN (SELECT k, sum(v) n FROM many GROUP BY ROLLUP (k)) m ON f.k = m.k",
        "SELECT m.v FROM few f JOIN many m ON f.k IS NOT DISTINCT FROM m.k",
    ] {
        let context = session(&Arc::default(), 2).await;
        let plan = context.sql(sql).await.unwrap().create_physical_plan().await.unwrap();
        let shown = displayable(&*plan).indent(false).to_string();
        // A join in which NULLs match still gets a filter in the plan, because whether its keys include NULL is known only at run
        // time.
        assert_eq!(shown.contains("join_keys="), sql.contains("DISTINCT"), "{sql}\n{shown}");
        check(&Arc::default(), 2, sql).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn partial_groups_reach_no_expression() {
    // The union returns each row twice, but the join filter can be pushed into only one of its two scans.
    let twice = "SELECT k FROM many UNION ALL SELECT (k + v - v)::INT FROM many";
    let groups = format!("SELECT k, 100 / (count(*) - 1) n FROM ({twice}) GROUP BY k");
    let cache = Arc::new(TestCache::default());
    let sql = format!("SELECT m.n FROM few f JOIN ({groups}) m ON f.k = m.k");
    check(&cache, 2, &sql).await;
    assert!(cache.rows_returned("many") < 300);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_server_gets_the_form_that_it_reads_in_one_request() {
    for (version, is_in_process) in [(FIRST_VERSION, false), (2, false), (2, true)] {
        let cache = Arc::new(TestCache { version, is_in_process, ..TestCache::default() });
        check(&cache, 1, JOIN).await;
        let requests = cache.requests.lock();
        let sent: Vec<_> = requests.iter().filter(|(table, _)| table == "many").map(|(_, sent)| sent.as_ref().unwrap()).collect();
        assert_eq!(sent.len(), 2, "one for each object");
        assert_eq!(sent[0].version, FIRST_VERSION);
        let is_reference: Vec<_> = sent[0]
            .hints
            .iter()
            .map(|hint| match &hint.kind {
                Some(HintKind::KeySet(set)) => matches!(set.keys, Some(Keys::Reference(_))),
                other => panic!("{other:?}"),
            })
            .collect();
        assert_eq!(is_reference, if version == FIRST_VERSION { vec![] } else { vec![is_in_process] });
        assert!(cache.rows_returned("many") < 40);
    }
}

/// A statement in which the lower join's build side starts at once, and waits for the upper join's keys.
const WAITS: &str = "SELECT x.v FROM few f JOIN (SELECT s.k, m.v FROM some s JOIN many m ON m.k = s.k) x ON f.k = x.k";

#[tokio::test(flavor = "multi_thread")]
async fn one_partition_ends_although_the_others_are_never_polled() {
    let context = session(&Arc::default(), 3).await;
    let sql = "SELECT m.v FROM (SELECT k FROM few GROUP BY k) f JOIN many m ON f.k = m.k";
    let plan = context.sql(sql).await.unwrap().create_physical_plan().await.unwrap();
    assert!(displayable(&*plan).indent(false).to_string().contains("mode=Partitioned"));
    let mut batches = Vec::new();
    for partition in 0..3 {
        batches.extend(plan.execute(partition, context.task_ctx()).unwrap().map(Result::unwrap).collect::<Vec<_>>().await);
    }
    assert_eq!(sorted(&batches), sorted(&context.sql(sql).await.unwrap().collect().await.unwrap()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_build_side_fails_the_statement() {
    for partitions in [1, 2, 3] {
        let context = session(&Arc::new(TestCache { broken: Some("few"), ..TestCache::default() }), partitions).await;
        let error = context.sql(WAITS).await.unwrap().collect().await.unwrap_err();
        assert!(error.to_string().contains("broken"), "{error}");
    }
}

#[tokio::test]
async fn a_cancelled_statement_leaves_no_task_and_no_memory() {
    for partitions in [1, 2, 3] {
        let cache = Arc::new(TestCache { stalled: Some("few"), ..TestCache::default() });
        let context = session(&cache, partitions).await;
        let mut rows = context.sql(WAITS).await.unwrap().execute_stream().await.unwrap();
        while cache.requests.lock().is_empty() {
            assert!(rows.next().now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        drop(rows);
        while tokio::runtime::Handle::current().metrics().num_alive_tasks() > 0 {
            tokio::task::yield_now().await;
        }
        assert_eq!(context.runtime_env().memory_pool.reserved(), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_round_of_a_recursion_has_its_own_keys() {
    let step = "SELECT m.v + 1 FROM r JOIN many m ON r.n = m.v WHERE m.v < 5";
    check(&Arc::default(), 2, &format!("WITH RECURSIVE r AS (SELECT 0 n UNION ALL {step}) SELECT * FROM r")).await;
}
