//! Statements that read much data run on all nodes of a cluster, and give the same results as on one node.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, Int64Array, LargeListArray, RecordBatch, StructArray};
use arrow::compute::concat_batches;
use arrow::datatypes::Int64Type;
use arrow::util::pretty::pretty_format_batches;
use arrow_flight::decode::FlightRecordBatchStream;
use bytes::Bytes;
use bytesize::ByteSize;
use datafusion_distributed::GetWorkerInfoRequest;
use datafusion_distributed::grpc::{BoxCloneSyncChannel, create_worker_client};
use flightcache::{Client, ErrorKind};
use flightcache_engine::engine::Engine;
use flightcache_proto::{Node, NodeState};
use flightcache_server::{Server, Settings};
use futures::TryStreamExt as _;
use parquet::file::metadata::SortingColumn;
use tokio::runtime::{Builder, Runtime};

use crate::cluster::{client, converged, node, node_of_version, start};
use crate::peers::{ROWS, ThreeServers};
use crate::sql;
use crate::store::{Fate, TestStore};
use crate::support::{channel, file, row_groups, settings, to_parquet, to_parquet_with, until, values};

/// Statements with each kind of operator that must combine rows from several nodes.
const STATEMENTS: [&str; 10] = [
    "SELECT c0 % 1000 AS k, count(*), sum(c1 % 1000003), avg(c0) FROM t GROUP BY 1 ORDER BY 1",
    "SELECT count(DISTINCT c0 % 777), min(c1), max(c1) FROM t",
    "SELECT count(*), sum(a.c0 + b.c1 % 1000003) FROM t a JOIN t b ON a.c0 = b.c0 + 100000",
    "SELECT a.c0, b.c0 FROM t a LEFT JOIN u b ON a.c0 = b.c0 * 7 WHERE a.c0 < 100 ORDER BY 1, 2",
    "SELECT count(*) FROM t a FULL JOIN u b ON a.c0 = b.c0 - 500",
    "SELECT a.c0, b.c1 FROM t a JOIN u b ON a.c0 = b.c0 ORDER BY 1",
    "SELECT c0 FROM t WHERE c0 IN (SELECT c0 * 3 FROM u) ORDER BY c0 DESC LIMIT 20",
    "SELECT c0 FROM t WHERE c1 > (SELECT avg(c1) FROM t) ORDER BY c0 LIMIT 5",
    "SELECT * FROM (SELECT c0, row_number() OVER (PARTITION BY c0 % 10 ORDER BY c0 DESC) AS n FROM t) WHERE n = 2 ORDER BY c0",
    "SELECT length(repeat(CAST(c0 % 10 AS TEXT) || 'x', 3)) AS n, count(*) FROM t GROUP BY 1 ORDER BY 1",
];

/// Statements that sort by `c0`. The first reads the file in order, and the second repartitions the rows by a key with few
/// values.
///
/// In both, a node produces far more rows for one partition than it may buffer for a peer, before it produces any row for the
/// next partition.
const SORTED: [&str; 2] = [
    "SELECT * FROM t ORDER BY c0",
    "SELECT c0, c1, c2, c3, row_number() OVER (PARTITION BY c0 / 25000 ORDER BY c0) FROM t ORDER BY c0 / 25000, c0",
];

/// A statement whose sort key is constant in each partition.
///
/// The planner omits the sort for such a partition, so the rows could wrongly be merged in the order in which they arrive from
/// other nodes.
const ONE_VALUE_EACH: &str =
    "SELECT 'a' AS k, a.c1, a.c2 FROM t a JOIN t b ON a.c0 / 100000 = b.c0 UNION ALL SELECT 'b', c1, c0 FROM u ORDER BY k";

/// Statements in which some operator must see all rows, and so cannot be distributed.
const UNSPREAD: [&str; 9] = [
    "SELECT count(*) FROM (SELECT c0 FROM t UNION ALL SELECT c0 FROM u UNION SELECT c0 + 1 FROM u)",
    "SELECT k, sum(v) AS s FROM s GROUP BY k ORDER BY k",
    "SELECT * FROM (SELECT sum(c1 % 7) AS s FROM u UNION ALL SELECT c0 FROM t WHERE c0 < 3) ORDER BY 1",
    "SELECT n % 7 AS k, sum(c0) FROM (SELECT c0, row_number() OVER (ORDER BY c1) AS n FROM t) GROUP BY 1 ORDER BY 1",
    "SELECT * FROM (SELECT * FROM (SELECT c0 FROM u ORDER BY c1 LIMIT 3) UNION ALL SELECT c0 FROM t WHERE c0 < 3) ORDER BY 1",
    "SELECT count(*) FROM t WHERE c0 NOT IN (SELECT c0 FROM u)",
    "SELECT count(*) FROM (SELECT * FROM t LIMIT 1234) a CROSS JOIN (SELECT 1 UNION ALL SELECT 2)",
    "SELECT count(*) FROM t JOIN generate_series(1, 100) AS s(n) ON t.c0 = s.n",
    "SELECT table_name FROM information_schema.tables ORDER BY 1",
];

/// A statement that runs for about a minute.
const ENDLESS: &str = "SELECT a.c0 % 10, count(*) FROM t a JOIN t b ON a.c0 % 100 = b.c0 % 100 AND (a.c1 | b.c1) <> 3 GROUP BY 1";

fn tables(settings: Settings) -> Settings {
    let tables = [("t", "s3://lake/t.parquet"), ("u", "s3://lake/u.parquet"), ("s", "s3://lake/s.parquet")];
    Settings { tables: tables.map(|(name, url)| (name.to_owned(), url.to_owned())).into(), ..settings }
}

/// Returns a file whose metadata declares that its rows are sorted by `k`. Each value of `k` has several rows.
fn sorted_file() -> Bytes {
    let columns = [("k", (0..200_000).map(|row| row / 7).collect::<Int64Array>()), ("v", (0..200_000).collect())];
    let batch = RecordBatch::try_from_iter(columns.map(|(name, values)| (name, Arc::new(values) as ArrayRef))).unwrap();
    let by = SortingColumn { column_idx: 0, descending: false, nulls_first: false };
    to_parquet_with(&batch, row_groups(10_000).set_sorting_columns(Some(vec![by])))
}

/// Returns settings under which every scan is large enough to be distributed, and lost nodes stay listed for the whole test.
fn spreading(settings: Settings) -> Settings {
    Settings { sql_one_node: Some(ByteSize::b(1)), detection_bound: Duration::from_mins(10), ..tables(settings) }
}

/// Returns the settings of `spreading` with reuse off, so that a repeated statement is computed again.
fn computing(settings: Settings) -> Settings {
    Settings { reuse: false, ..spreading(settings) }
}

/// Starts a cluster in which every scan is large enough to be distributed.
async fn spread(name: &str) -> ThreeServers {
    spread_with(name, spreading).await
}

async fn spread_with(name: &str, change: impl Fn(Settings) -> Settings) -> ThreeServers {
    let three = ThreeServers::start(name, change).await;
    three.store.put("u.parquet", file(0, 3_000, 500, 2)).await;
    all_know(&three, 3).await;
    three
}

/// Waits until each server has received the configuration summaries of `nodes` nodes. A node is assigned no tasks until its
/// summary is known.
async fn all_know(three: &ThreeServers, nodes: usize) {
    until("all know each other", || three.servers.iter().all(|server| server.cluster().has_profiles(nodes))).await;
}

async fn answer(server: &Server, statement: &str) -> flightcache::Result<String> {
    let batches = client(server).await.sql(statement.to_owned()).await?.collect().await?;
    Ok(pretty_format_batches(&batches).unwrap().to_string())
}

/// Returns the name and the values of each column of a result. Comparing these costs less than printing many rows.
async fn result_columns(client: &Client, statement: &str) -> Vec<(String, ArrayRef)> {
    let batches = client.sql(statement).await.unwrap().collect().await.unwrap();
    let rows = concat_batches(batches[0].schema_ref(), &batches).unwrap();
    rows.schema().fields().iter().map(|field| field.name().clone()).zip(rows.columns().iter().cloned()).collect()
}

/// Starts a statement and reads one batch. The client then buffers no more than a small flow control window.
async fn paused(server: &Server, statement: &str) -> (sql::Sql, FlightRecordBatchStream) {
    let mut client = sql::client(server);
    let info = client.execute(statement.to_owned(), None).await.unwrap();
    let mut rows = client.do_get(info.endpoint[0].ticket.clone().unwrap()).await.unwrap();
    assert!(rows.try_next().await.unwrap().is_some());
    (client, rows)
}

fn is_idle(server: &Server) -> bool {
    server.engine().metrics().active_scans.get() == 0 && server.sql().memory_used() == 0
}

/// Returns the number of tasks that each server has run.
fn tasks(three: &ThreeServers) -> Vec<u64> {
    three.servers.iter().map(|server| server.engine().metrics().stage_tasks.get()).collect()
}

fn assert_all_worked(three: &ThreeServers, tasks_before: &[u64], statement: &str) {
    let tasks = tasks(three);
    let all_worked = tasks.iter().zip(tasks_before).all(|(tasks, before)| tasks > before);
    assert!(all_worked, "some had no part in {statement}: {tasks_before:?} tasks before, {tasks:?} after");
}

#[tokio::test(flavor = "multi_thread")]
async fn statements_answer_as_on_one_node() {
    let three = spread("stages").await;
    three.store.put("s.parquet", sorted_file()).await;
    let alone = start(&tables(settings()), &three.store).await;
    let reference = client(&alone).await;
    let clients = futures::future::join_all(three.servers.iter().map(client)).await;
    for statement in STATEMENTS {
        let expected = result_columns(&reference, statement).await;
        for client in &clients {
            let before = tasks(&three);
            assert_eq!(result_columns(client, statement).await, expected, "{statement}");
            assert_all_worked(&three, &before, statement);
        }
    }
    for statement in UNSPREAD {
        assert_eq!(result_columns(&clients[2], statement).await, result_columns(&reference, statement).await, "{statement}");
    }
    drop((reference, clients));
    // No node pulled another node's chunks, for any of these statements.
    assert_eq!(three.sum(|stats| stats.chunks_pulled), 0);
    let plan = answer(&three.servers[0], &format!("EXPLAIN {}", STATEMENTS[0])).await.unwrap();
    assert!(plan.contains("Stage 1 ── tasks=3"), "{plan}");
    let names_all = |plan: &str| three.servers.iter().all(|server| plan.contains(server.cluster().node_id()));
    assert!(names_all(&plan), "{plan}");
    let plan = answer(&three.servers[1], &format!("EXPLAIN ANALYZE {}", STATEMENTS[2])).await.unwrap();
    assert!(plan.contains("tasks=3") && plan.contains("bytes_transferred") && plan.contains("chunks_hit"), "{plan}");
    assert!(plan.contains("chunks_from_disk") && plan.contains("chunks_pulled") && plan.contains("store_requests"), "{plan}");
    assert!(names_all(&plan), "{plan}");
    assert!(three.servers.iter().all(|server| server.engine().metrics().stage_bytes.get() > 0));
    assert!(alone.shutdown().await);
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_lists_keep_their_elements() {
    let three = spread("large-lists").await;
    let lists = LargeListArray::from_iter_primitive::<Int64Type, _, _>((0..30).map(|row| Some([Some(row), None])));
    let nested = StructArray::try_from(vec![("l", Arc::new(lists.clone()) as ArrayRef)]).unwrap();
    let columns: [(&str, ArrayRef); 3] =
        [("id", Arc::new((0..30).collect::<Int64Array>())), ("l", Arc::new(lists)), ("s", Arc::new(nested))];
    let batch = RecordBatch::try_from_iter(columns).unwrap();
    // Write one list per file. The offsets of a single list remain valid even if they are decoded with the wrong integer width,
    // so such a bug would give wrong values instead of an error.
    for row in 0..batch.num_rows() {
        three.store.put(&format!("l/{row}.parquet"), to_parquet(&batch.slice(row, 1), 1)).await;
    }
    for (statement, columns) in [
        ("SELECT id, l FROM 's3://lake/l/' ORDER BY id", [0, 1]),
        ("SELECT id, s FROM 's3://lake/l/' ORDER BY id", [0, 2]),
        ("SELECT id, first_value(l) AS l FROM 's3://lake/l/' GROUP BY id ORDER BY id", [0, 1]),
        ("SELECT id, l FROM 's3://lake/l/' JOIN t ON id = c0 ORDER BY id", [0, 1]),
    ] {
        let expected = pretty_format_batches(&[batch.project(&columns).unwrap()]).unwrap().to_string();
        assert_eq!(answer(&three.servers[0], statement).await.unwrap(), expected, "{statement}");
    }
    // In these statements, no operator processes the rows that arrive from other nodes.
    for (column, list) in [("l", "| [_, ]"), ("s", "| {l: [_, ]}")] {
        let rows = answer(&three.servers[0], &format!("SELECT {column} FROM 's3://lake/l/'")).await.unwrap();
        assert!((0..30).all(|row| rows.contains(&list.replace('_', &row.to_string()))), "{rows}");
    }
    // This statement sends no list between stages, so it still runs on all nodes.
    let (statement, before) = ("SELECT id % 2 AS k, sum(l[1]) AS n FROM 's3://lake/l/' GROUP BY 1 ORDER BY 1", tasks(&three));
    let sums = answer(&three.servers[0], statement).await.unwrap();
    assert!(sums.contains("| 0 | 210 |") && sums.contains("| 1 | 225 |"), "{sums}");
    assert_all_worked(&three, &before, statement);
}

#[tokio::test(flavor = "multi_thread")]
async fn what_all_nodes_read_is_told() {
    let three = spread_with("told", computing).await;
    let sum = "SELECT c0 % 1000 AS k, sum(c1 % 1000003) FROM t GROUP BY 1";
    // The statistics cover all nodes, regardless of which node owns a row group and which node plans the statement.
    for server in &three.servers {
        let mut answer = client(server).await.sql(sum).await.unwrap();
        while answer.try_next().await.unwrap().is_some() {}
        let stats = answer.stats();
        assert_eq!((stats.chunks_hit + stats.chunks_missed, stats.row_groups), (40, 20), "{stats:?}");
    }
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_merge_sorted_rows_without_waiting_for_each_other() {
    // Use so little SQL memory that the buffer between two nodes holds barely more than one message. Each partition has a
    // megabyte of rows, so the buffers fill up.
    let three = spread_with("sorted", |settings| Settings { sql_memory: ByteSize::mib(16), ..spreading(settings) }).await;
    for statement in SORTED {
        let before = tasks(&three);
        let mut sorted = client(&three.servers[0]).await.sql(statement).await.unwrap();
        let mut next = 0;
        while let Some(batch) = within_a_minute(sorted.try_next()).await.unwrap() {
            let rows = values(std::slice::from_ref(&batch));
            assert!(rows.into_iter().eq(next..next + batch.num_rows() as i64), "not in order after row {next}: {statement}");
            next += batch.num_rows() as i64;
        }
        assert_eq!(next, ROWS, "{statement}");
        assert_all_worked(&three, &before, statement);
        let plan = answer(&three.servers[0], &format!("EXPLAIN {statement}")).await.unwrap();
        assert_eq!(plan.matches("SortPreservingMergeExec").count(), 2, "each node merges, and the one that was asked: {plan}");
    }
    let united = client(&three.servers[0]).await.sql(ONE_VALUE_EACH).await.unwrap().collect();
    let united = within_a_minute(united).await.unwrap();
    assert_eq!(united.iter().map(RecordBatch::num_rows).sum::<usize>(), ROWS as usize + 3_000);
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_that_nobody_reads_does_not_block_the_others() {
    let three = spread_with("unread", |settings| Settings { sql_memory: ByteSize::mib(16), ..computing(settings) }).await;
    // Only one row of the join's build side can match. All but one of the join's partitions therefore finish without reading
    // their probe side.
    for statement in [
        "SELECT sum(b.c0) AS n FROM (SELECT * FROM t WHERE abs(c0 - 6) + c1 % 1 < 1) a LEFT JOIN t b ON a.c1 = b.c1",
        "SELECT sum(b.c0) AS n FROM t a JOIN t b ON CASE WHEN a.c0 = 6 THEN a.c1 END = b.c1",
        "SELECT sum(c0) AS n FROM t a WHERE c0 % 200000 = 6 AND NOT EXISTS (SELECT 1 FROM t b WHERE a.c1 = b.c2)",
    ] {
        let plan = answer(&three.servers[0], &format!("EXPLAIN {statement}")).await.unwrap();
        assert!(plan.contains("HashJoinExec: mode=Partitioned"), "{plan}");
        let found = within_a_minute(answer(&three.servers[0], statement)).await.unwrap();
        assert!(found.contains("| 6 |"), "{statement}: {found}");
    }
    until("all plans are freed", || three.servers.iter().all(|server| server.engine().metrics().stage_plans.get() == 0)).await;
    until("all are idle", || three.servers.iter().all(is_idle)).await;
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_nodes_cannot_do_together_one_does() {
    let three = spread("one-for-all").await;
    // The scalar subqueries return more than one row, which is an error.
    for several in ["SELECT c0, (SELECT c0 FROM u) FROM t", "SELECT count(*) FROM t WHERE c0 > (SELECT c0 FROM u WHERE c0 < 2)"] {
        assert!(answer(&three.servers[1], several).await.is_err(), "{several}");
    }
    let by_subquery = "SELECT c0 FROM u ORDER BY abs(c0 - (SELECT max(c0) FROM u)) LIMIT 1";
    assert!(answer(&three.servers[1], by_subquery).await.unwrap().contains("2999"));
    three.stop().await;
}

async fn within_a_minute<T>(answer: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_mins(1), answer).await.expect("nodes wait for each other")
}

#[tokio::test(flavor = "multi_thread")]
async fn small_statements_run_on_one_node() {
    let three = ThreeServers::start("one-node", tables).await;
    let sum = "SELECT c0 % 10 AS k, sum(c0) FROM t GROUP BY 1 ORDER BY 1";
    let first = answer(&three.servers[0], sum).await.unwrap();
    assert_eq!(answer(&three.servers[1], sum).await.unwrap(), first);
    assert_eq!(tasks(&three), [0; 3]);
    for explain in ["EXPLAIN", "EXPLAIN ANALYZE"] {
        let plan = answer(&three.servers[0], &format!("{explain} {sum}")).await.unwrap();
        assert!(!plan.contains("Stage") && plan.contains("aggregate=[sum("), "owners send states, not rows: {plan}");
        assert!(explain != "EXPLAIN" || plan.contains("Nodes: this one, as no scan reads"), "{plan}");
    }
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_of_joins_reach_the_scans_of_all_nodes() {
    let three = spread("dynamic").await;
    three.store.put("two/a.parquet", file(0, 100_000, 10_000, 2)).await;
    three.store.put("two/b.parquet", file(100_000, 100_000, 10_000, 2)).await;
    let join = "EXPLAIN ANALYZE SELECT count(*), sum(a.c1 % 1000003) FROM 's3://lake/two/' a JOIN u b ON a.c0 = b.c0";
    let plan = answer(&three.servers[0], join).await.unwrap();
    // Only the first 3,000 rows of the first object can match. Statistics prune the second object.
    assert!(plan.contains("tasks=3") && plan.contains("rows_pruned=97.00 K"), "{plan}");
    assert!(plan.contains("row_groups_ruled_out=10"), "{plan}");
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn readers_that_pause_leave_memory_to_others() {
    let three = spread_with("paused", |settings| Settings { sql_memory: ByteSize::mib(64), ..spreading(settings) }).await;
    // Each node has about 4 MB of this file. If each reader buffered 2 MiB from both other nodes, no memory would be left.
    three.store.put("long.parquet", file(0, 400_000, 4_000, 4)).await;
    let mut readers = Vec::new();
    for _ in 0..26 {
        readers.push(paused(&three.servers[0], "SELECT * FROM 's3://lake/long.parquet'").await);
    }
    // While these statements run, all buffers of the paused readers fill up.
    for statement in [STATEMENTS[0], STATEMENTS[1], STATEMENTS[9]] {
        within_a_minute(answer(&three.servers[0], statement)).await.unwrap();
    }
    drop(readers);
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_another_version_get_no_tasks() {
    let three = spread("versions").await;
    let newer = node_of_version("99.0.0", "versions", &[&three.servers[0]]).await;
    newer.serve();
    all_know(&three, 4).await;
    let map = || three.servers[0].engine().slot_map();
    let is_newer = |node: &Node| node.id == newer.node_id() && node.state == NodeState::Active;
    until("it owns slots", || map().nodes().iter().any(is_newer)).await;
    let plan = answer(&three.servers[0], &format!("EXPLAIN {}", STATEMENTS[0])).await.unwrap();
    assert!(plan.contains("Stage 1 ── tasks=3"), "{plan}");
    newer.leave().await;
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_survives_a_lost_node() {
    let mut three = spread_with("lost", computing).await;
    let statement = STATEMENTS[2];
    let expected = answer(&three.servers[0], statement).await.unwrap();
    // Dropping a server simulates a crash: the other servers consider it alive for a while.
    drop(three.servers.pop());
    assert_eq!(answer(&three.servers[0], statement).await.unwrap(), expected);
    assert_eq!(three.servers[0].engine().slot_map().nodes().len(), 3, "it was lost while it was needed");
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_gives_up_a_node_that_stands_still() {
    // The second server's store never responds, so that server's tasks keep running.
    let store = TestStore::holding(file(0, ROWS, 10_000, 4)).await;
    let silent = TestStore::holding(file(0, ROWS, 10_000, 4)).await;
    silent.script(|_, _| Fate::Hold);
    let settings = |seeds: &[&Server]| Settings { detection_bound: Duration::from_secs(5), ..spreading(node("still", seeds)) };
    let first = start(&settings(&[]), &store).await;
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let second = tokio::task::block_in_place(|| runtime.block_on(start(&settings(&[&first]), &silent)));
    converged(&[&first, &second]).await;
    until("they know each other", || [&first, &second].iter().all(|server| server.cluster().has_profiles(2))).await;
    let reader = client(&first).await;
    let answered = within_a_minute(async { reader.sql(STATEMENTS[2]).await?.collect().await });
    let (go_on, stopped) = std::sync::mpsc::channel::<()>();
    let stop = async {
        until("it has tasks", || second.engine().metrics().stage_tasks.get() > 0).await;
        // Block the second server's only worker thread. Its connections stay open, but are not read.
        runtime.spawn(async move { stopped.recv() });
    };
    let (answered, ()) = tokio::join!(answered, stop);
    assert_eq!(values(&answered.unwrap()), [100_000]);
    drop((reader, go_on));
    silent.held.add_permits(1_000);
    assert!(first.shutdown().await);
    runtime.shutdown_background();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_lost_after_rows_is_named() {
    let three = spread("lost-late").await;
    // The fourth server has its own runtime, so that the test can kill it.
    let mortal = Runtime::new().unwrap();
    let settings = spreading(node("lost-late", &[&three.servers[0]]));
    let fourth = tokio::task::block_in_place(|| mortal.block_on(start(&settings, &three.store)));
    converged(&three.servers.iter().chain([&fourth]).collect::<Vec<_>>()).await;
    all_know(&three, 4).await;
    // The fourth server's part of this file is several times as large as the data that may be in flight.
    three.store.put("long.parquet", file(0, 1_600_000, 10_000, 4)).await;
    let all = "SELECT * FROM 's3://lake/long.parquet'";
    let (_client, rows) = paused(&three.servers[0], all).await;
    mortal.shutdown_background();
    let error = within_a_minute(rows.try_for_each(|_| std::future::ready(Ok(())))).await.unwrap_err();
    sql::assert_kind(&error, ErrorKind::Unavailable, all);
    assert!(error.to_string().contains(&format!("node {} was lost", fourth.cluster().node_id())), "{error}");
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_drains_finishes_its_tasks() {
    let change = |settings| Settings { drain: Duration::from_mins(2), ..spreading(settings) };
    let mut three = spread_with("drained", change).await;
    three.store.put("v.parquet", file(0, 180_000, 10_000, 2)).await;
    // The join reads its larger side only after all of its smaller side. Both sides are too large to be broadcast.
    let join = "SELECT count(*) FROM 's3://lake/v.parquet' a JOIN t b ON a.c0 = b.c0";
    answer(&three.servers[0], &format!("EXPLAIN {join}")).await.unwrap();
    three.store.script(|_, _| Fate::Hold);
    let mut reader = sql::client(&three.servers[0]);
    let joined = tokio::spawn(async move { sql::ask(&mut reader, join).await });
    until("all have their tasks", || tasks(&three) == [3; 3]).await;
    let drained = three.servers.pop().unwrap();
    let (engine, address) = (Arc::clone(drained.engine()), drained.flight_addr());
    // Start draining before the shutdown. A shutdown waits only a fixed time for other nodes to notice the drain, which is too
    // short on a busy machine.
    drained.cluster().drain();
    // Expect five reads of the draining node's output: both peers read both join inputs, and the coordinating node reads the
    // counts.
    let asked = until("all have asked for its rows", || engine.metrics().stage_reads.get() == 5);
    // The peers must request a draining node's rows immediately. They would request the rows after a minute in any case, so
    // this timeout must be shorter than a minute.
    tokio::time::timeout(Duration::from_secs(45), asked).await.expect("a node that drains is asked at once");
    let release = async {
        until("it takes no new calls", || std::net::TcpStream::connect(address).is_err()).await;
        three.store.held.add_permits(1_000);
    };
    let (ended, ()) = tokio::join!(drained.shutdown(), release);
    assert!(ended);
    assert_eq!(values(&joined.await.unwrap().unwrap()), [180_000]);
    let tasks = |engine: &Engine| engine.metrics().stage_tasks.get();
    assert_eq!(tasks(three.servers[1].engine()), tasks(&engine), "the others began anew without it");
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_keep_their_kind() {
    let three = spread("stage-errors").await;
    let kind = async |statement: &str| answer(&three.servers[1], statement).await.unwrap_err().kind;
    assert_eq!(kind("SELECT c0 / (c0 - 7), count(*) FROM t GROUP BY 1").await, ErrorKind::InvalidRequest);
    assert_eq!(kind("SELECT max(repeat('x', c0 * 100000)) FROM t GROUP BY c0 % 10").await, ErrorKind::ResourceExhausted);
    // The object is overwritten, and some nodes learn of that earlier than others.
    for first in 1..4 {
        three.store.put("t.parquet", file(first, 100_000, 10_000, 4)).await;
        client(&three.servers[0]).await.evict("s3://lake/t.parquet").await.unwrap();
        let count = answer(&three.servers[0], "SELECT count(*) AS n, min(c0) AS least FROM t GROUP BY c0 % 1").await.unwrap();
        assert!(count.contains(&format!("| 100000 | {first}     |")), "{count}");
    }
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_that_needs_too_much_memory_fails_its_statement() {
    let three = spread("stage-guard").await;
    // A single row needs 8 GB, so only the node that processes this row runs out of memory. The statement is sent to each node
    // in turn, so at least twice the failure occurs on a remote node.
    let statement = "SELECT c0 % 10, max(cardinality(range(0, CASE WHEN c0 = 7 THEN 1000000000 ELSE 1 END + n - n))) \
        FROM (SELECT c0, count(*) AS n FROM t WHERE c0 < 20000 GROUP BY c0) GROUP BY 1";
    for server in &three.servers {
        let error = answer(server, statement).await.unwrap_err();
        assert!(error.kind == ErrorKind::ResourceExhausted && error.message.contains("needs more memory"), "{error}");
    }
    until("all jobs have ended", || flightcache_guard::open_jobs() == 0).await;
    until("nobody works any more", || three.servers.iter().all(is_idle)).await;
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_leaves_stops_all_nodes() {
    let three = spread("stage-cancel").await;
    let reader = client(&three.servers[0]).await;
    tokio::select! {
        ended = async { reader.sql(ENDLESS).await?.collect().await } => panic!("it was over too soon: {ended:?}"),
        () = until("all nodes work", || three.servers.iter().all(|server| server.sql().memory_used() > 0)) => {}
    }
    until("nobody works any more", || three.servers.iter().all(is_idle)).await;
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_is_ended_on_all_nodes_through_any_of_them() {
    let three = spread("stage-end").await;
    let mut reader = sql::client(&three.servers[0]);
    let asked = tokio::spawn(async move { sql::ask(&mut reader, ENDLESS).await });
    until("all nodes work", || three.servers.iter().all(|server| server.sql().memory_used() > 0)).await;
    let other = client(&three.servers[1]).await;
    let statements = other.statements().await.unwrap();
    assert_eq!(statements.len(), 1, "{statements:?}");
    assert_eq!(statements[0].node, three.servers[0].cluster().node_id());
    assert_eq!(other.cancel_statement(&statements[0].id).await.unwrap().len(), 1);
    sql::assert_kind(&asked.await.unwrap().unwrap_err(), ErrorKind::Cancelled, ENDLESS);
    until("nobody works any more", || three.servers.iter().all(is_idle)).await;
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_are_taken_from_nodes_only() {
    let three = spread("stage-strangers").await;
    let mut stranger = create_worker_client(BoxCloneSyncChannel::new(channel(&three.servers[0])));
    let refused = stranger.get_worker_info(GetWorkerInfoRequest {}).await.err().unwrap();
    assert!(refused.to_string().contains("only servers of the cluster"), "{refused}");
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_join_with_the_same_rows_of_a_limit() {
    let three = spread_with("limited", computing).await;
    let statement =
        "SELECT count(*) FROM (SELECT DISTINCT c0 % 1000 AS k FROM t LIMIT 10) a JOIN t b ON a.k = b.c0 % 1000 GROUP BY a.k";
    for server in three.servers.iter().cycle().take(9) {
        let before = tasks(&three);
        let counts = client(server).await.sql(statement).await.unwrap().collect().await.unwrap();
        assert_eq!(values(&counts), [ROWS / 1_000; 10]);
        assert_all_worked(&three, &before, statement);
    }
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_analysis_ends_though_a_join_never_reads_one_side() {
    let three = spread("never-ran").await;
    let statement = "EXPLAIN ANALYZE SELECT count(*) FROM (SELECT c0 FROM u WHERE c0 % 5 = 7) a \
                     JOIN (SELECT DISTINCT c1 FROM t) b ON a.c0 = b.c1";
    let plan = within_a_minute(answer(&three.servers[0], statement)).await.unwrap();
    assert!(plan.contains("tasks=3"), "{plan}");
    three.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn joins_without_a_match_end_on_all_nodes() {
    let three = spread("no-match").await;
    let statement = "SELECT count(*) FROM t a JOIN t b ON a.c0 % 12 = b.c0 % 12 AND sin(a.c1) + sin(b.c2) = 7";
    let (asker, operator) = (client(&three.servers[0]).await, client(&three.servers[1]).await);
    let ended = tokio::spawn(async move { asker.sql(statement).await?.collect().await });
    until("both sides are read", || three.sum(|stats| stats.resident_chunks) > 40).await;
    let id = operator.statements().await.unwrap()[0].id.clone();
    operator.cancel_statement(&id).await.unwrap();
    assert_eq!(ended.await.unwrap().unwrap_err().kind, ErrorKind::Cancelled);
    until("all nodes have stopped", || three.servers.iter().all(is_idle)).await;
    drop(operator);
    three.stop().await;
}
