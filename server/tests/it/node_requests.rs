//! Counts the requests that small statements cause between the nodes of a cluster. Expected rows come from arithmetic.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, Int64Array, RecordBatch, StringArray};
use arrow::datatypes::Int64Type;
use bytes::Bytes;
use bytesize::ByteSize;
use datafusion::execution::SessionStateBuilder;
use datafusion::prelude::SessionContext;
use flightcache::Client;
use flightcache_datafusion::rules::with_rules;
use flightcache_proto::{Part, Slot};
use flightcache_server::{Server, Settings};

use crate::cluster::client;
use crate::peers::ThreeServers;
use crate::support::{file, plain_get, to_parquet, until, values};

const ORDERS: &str = "s3://lake/orders/";
const FILES: i64 = 4;
const GROUP_ROWS: i64 = 2_000;
const FILE_ROWS: i64 = 6 * GROUP_ROWS;
const ROWS: i64 = FILES * FILE_ROWS;
/// Maximum number of warm-up statements. After these, a node must have made local copies of all reusable data from its peers.
const MAX_WARM_UP: i64 = 400;

/// Returns the amount of the order `id`. The amounts are a permutation of the row numbers, so min/max statistics cannot prune
/// any row group.
fn cents(id: i64) -> i64 {
    id * 7_919 % ROWS
}

fn number(id: i64) -> String {
    format!("order {}", cents(id))
}

/// Returns a Parquet file of orders, with each amount in `cents` multiplied by `factor`.
fn orders(file: i64, factor: i64) -> Bytes {
    let ids = || file * FILE_ROWS..(file + 1) * FILE_ROWS;
    let rows = RecordBatch::try_from_iter([
        ("id", Arc::new(ids().collect::<Int64Array>()) as ArrayRef),
        ("number", Arc::new(StringArray::from_iter_values(ids().map(number)))),
        ("shop", Arc::new(ids().map(|id| id % 5).collect::<Int64Array>())),
        ("item", Arc::new(ids().map(|id| cents(id) % 100 * 3).collect::<Int64Array>())),
        ("cents", Arc::new(ids().map(|id| cents(id) * factor).collect::<Int64Array>())),
    ])
    .unwrap();
    to_parquet(&rows, GROUP_ROWS as usize)
}

/// A statement, and the first column of its result.
type Case = (String, Vec<i64>);

fn look_up(turn: i64) -> Case {
    let id = turn * 4_801 % ROWS;
    (format!("SELECT id, cents FROM '{ORDERS}' WHERE number = '{}'", number(id)), vec![id])
}

/// Returns the lower bound of the queried range in iteration `turn`. The bound advances each time, but stays within the second
/// row group.
fn since(turn: i64) -> i64 {
    GROUP_ROWS + 1 + turn
}

fn panel(turn: i64) -> Case {
    let mut sums = vec![0; 5];
    for id in since(turn)..ROWS {
        sums[id as usize % 5] += cents(id);
    }
    (format!("SELECT sum(cents) FROM '{ORDERS}' WHERE id >= {} GROUP BY shop ORDER BY shop", since(turn)), sums)
}

fn top_rows(turn: i64) -> Case {
    let mut ids: Vec<i64> = (since(turn)..ROWS).filter(|&id| cents(id) >= ROWS - 100).collect();
    ids.sort_unstable_by_key(|&id| -cents(id));
    ids.truncate(10);
    (format!("SELECT id, number FROM '{ORDERS}' WHERE id >= {} ORDER BY cents DESC LIMIT 10", since(turn)), ids)
}

fn served_rows(server: &Server) -> u64 {
    server.engine().metrics().served_rows.get()
}

struct Cluster {
    three: ThreeServers,
    client: Client,
    turn: i64,
}

impl Cluster {
    async fn start(name: &str, change: impl Fn(Settings) -> Settings) -> Self {
        let three = ThreeServers::start(name, change).await;
        until("all know each other", || three.servers.iter().all(|server| server.cluster().has_profiles(3))).await;
        for file in 0..FILES {
            three.store.put(&format!("orders/{file}.parquet"), orders(file, 1)).await;
        }
        Self { client: client(&three.servers[0]).await, three, turn: 0 }
    }

    fn total(&self, figure: impl Fn(&Server) -> u64) -> u64 {
        self.three.servers.iter().map(figure).sum()
    }

    fn owner_answers(&self) -> u64 {
        self.total(|server| server.engine().metrics().owner_answers.get())
    }

    fn stage_tasks(&self) -> u64 {
        self.total(|server| server.engine().metrics().stage_tasks.get())
    }

    /// Returns 0 if the node that receives the statements owns the row `id`, and 1 if another node owns it.
    fn is_elsewhere(&self, id: i64) -> u64 {
        let server = &self.three.servers[0];
        let slot = Slot::of(&format!("{ORDERS}{}.parquet", id / FILE_ROWS), Part::RowGroup((id % FILE_ROWS / GROUP_ROWS) as u32));
        u64::from(server.engine().slot_map().owner(slot).id != server.cluster().node_id())
    }

    /// Runs a statement, checks its rows, and returns the number of requests to other nodes for their row groups.
    async fn requests(&self, (sql, expected): Case) -> u64 {
        let before = self.owner_answers();
        assert_eq!(values(&self.client.sql(&sql).await.unwrap().collect().await.unwrap()), expected, "{sql}");
        self.owner_answers() - before
    }

    /// Warms up the node with statements from `kind`, until ten in a row send no unnecessary request to a peer. `needed`
    /// returns the row that a statement must read. One request is necessary if another node owns that row.
    async fn until_copied(&mut self, kind: fn(i64) -> Case, needed: fn(&Case) -> i64) {
        let last_turn = self.turn + MAX_WARM_UP;
        let mut streak = 0;
        while streak < 10 {
            self.turn += 1;
            let case = kind(self.turn);
            assert!(self.turn < last_turn, "the node still asks more owners than it needs: {}", case.0);
            let least = self.is_elsewhere(needed(&case));
            let requests = self.requests(case).await;
            assert!(requests <= 2, "{requests} requests");
            streak = if requests <= least { streak + 1 } else { 0 };
        }
    }

    async fn copy_everything(&mut self) {
        self.until_copied(look_up, |(_, ids)| ids[0]).await;
        self.until_copied(panel, |_| GROUP_ROWS).await;
        self.until_copied(top_rows, |_| GROUP_ROWS).await;
    }

    async fn stop(self) {
        drop(self.client);
        self.three.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_asks_each_owner_once() {
    let cluster = Cluster::start("one-request", |settings| Settings { reuse: false, ..settings }).await;
    let few: Vec<i64> = (0..ROWS).filter(|&id| cents(id) % 1_000 == 3).collect();
    let mut by_cents: Vec<i64> = (0..ROWS).collect();
    by_cents.sort_unstable_by_key(|&id| cents(id));
    for case in [
        look_up(1),
        panel(1),
        top_rows(1),
        (format!("SELECT id FROM '{ORDERS}' WHERE cents % 1000 = 3 ORDER BY id"), few.clone()),
        (format!("SELECT count(*) FROM (SELECT id FROM '{ORDERS}' WHERE cents % 7 = 1 LIMIT 5000)"), vec![5_000]),
        (format!("SELECT id FROM '{ORDERS}' ORDER BY cents LIMIT 3 OFFSET 20"), by_cents[20..23].to_vec()),
        (format!("SELECT id FROM '{ORDERS}' ORDER BY cents * 2 LIMIT 3"), by_cents[..3].to_vec()),
        (format!("SELECT id FROM '{ORDERS}' ORDER BY cents LIMIT 2000"), by_cents[..2_000].to_vec()),
        (format!("SELECT count(*) FROM (SELECT DISTINCT number FROM '{ORDERS}')"), vec![ROWS]),
    ] {
        let sql = case.0.clone();
        let requests = cluster.requests(case).await;
        assert!((1..=2).contains(&requests), "{requests} requests: {sql}");
    }

    // A plain Flight client gets its rows in the table's order.
    let before = cluster.owner_answers();
    let ticket = format!(r#"{{"url": "{ORDERS}", "columns": ["id"], "filter": "cents % 1000 = 3"}}"#);
    assert_eq!(values(&plain_get(&cluster.three.servers[0], ticket, &[]).await.unwrap()), few);
    assert!(cluster.owner_answers() - before <= 2);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_scan_below_a_sort_first_gets_a_bound() {
    let cluster = Cluster::start("bound-first", |settings| settings).await;
    cluster.three.store.put("large/0.parquet", file(0, 300_000, 10_000, 1)).await;
    cluster.three.store.put("large/1.parquet", file(300_000, 300_000, 10_000, 1)).await;
    let before = cluster.total(served_rows);
    let sql = "SELECT c0 FROM 's3://lake/large/' ORDER BY c0 DESC LIMIT 2000".to_owned();
    // The top 2,000 rows are all in the last row group. Once it has been read, statistics prune the other row groups.
    assert!(cluster.requests((sql, (598_000..600_000).rev().collect())).await <= 1);
    assert!(cluster.total(served_rows) - before <= 10_000 + 2_000);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_spare_the_owners_until_an_eviction_or_an_overwrite() {
    let mut cluster = Cluster::start("copies", |settings| settings).await;
    cluster.copy_everything().await;
    assert_eq!(cluster.three.sum(|stats| stats.chunks_pulled), 0, "chunks stay at their owners");

    client(&cluster.three.servers[1]).await.evict(ORDERS).await.unwrap();
    assert_eq!(cluster.total(|server| server.engine().stats().result_bytes), 0);

    cluster.copy_everything().await;
    for file in 0..FILES {
        cluster.three.store.put(&format!("orders/{file}.parquet"), orders(file, -1)).await;
    }
    cluster.client.refresh(ORDERS).await.unwrap();
    let (sql, sums) = panel(0);
    cluster.requests((sql, sums.iter().map(|sum| -sum).collect())).await;
    let mut smallest: Vec<i64> = (since(0)..ROWS).collect();
    smallest.sort_unstable_by_key(|&id| cents(id));
    cluster.requests((top_rows(0).0, smallest[..10].to_vec())).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn small_statements_on_a_large_table_run_on_one_node() {
    // Every column is larger than 64 KiB, the threshold above which a statement is distributed.
    let mut cluster =
        Cluster::start("work-left", |settings| Settings { sql_one_node: Some(ByteSize::kib(64)), ..settings }).await;
    // Run each kind of statement a few times, so that the server learns how little data it returns.
    for kind in [look_up, panel, top_rows] {
        for turn in 1_000..1_003 {
            cluster.requests(kind(turn)).await;
        }
    }
    let before = cluster.stage_tasks();
    cluster.copy_everything().await;
    assert_eq!(cluster.stage_tasks(), before);

    // The join keys of the few selected orders filter out most rows of the join's other input.
    for id in 0..3 {
        let joined = format!("SELECT b.cents FROM '{ORDERS}' a JOIN '{ORDERS}' b ON a.cents = b.cents WHERE a.id = {id}");
        cluster.requests((joined, vec![cents(id)])).await;
    }
    assert_eq!(cluster.stage_tasks(), before, "a selective join runs on one node");

    for least in 0..3 {
        let before = cluster.stage_tasks();
        let pairs = format!("SELECT count(*) FROM '{ORDERS}' a JOIN '{ORDERS}' b ON a.id = b.cents WHERE a.id >= {least}");
        cluster.requests((pairs, vec![ROWS - least])).await;
        assert!(cluster.stage_tasks() > before, "a join of all rows runs in stages");
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clients_datafusion_receives_only_top_rows() {
    let cluster = Cluster::start("client-top", |settings| settings).await;
    let context = SessionContext::new_with_state(with_rules(SessionStateBuilder::new().with_default_features(), None).build());
    context.register_table("orders", cluster.client.table(ORDERS).await.unwrap()).unwrap();
    let before = cluster.total(served_rows);
    let (sql, expected) = top_rows(0);
    let batches = context.sql(&sql.replace(&format!("'{ORDERS}'"), "orders")).await.unwrap().collect().await.unwrap();
    assert_eq!(batches[0].column(0).as_primitive::<Int64Type>().values(), &expected[..]);
    // Each of the two peers sends at most ten rows to the coordinating node, which sends ten rows to the client.
    assert!(cluster.total(served_rows) - before <= 30);
    drop(context);
    cluster.stop().await;
}

/// A node must keep applying a join filter, even if the filter removes few rows. The reason is retries: a retry resumes an
/// interrupted response by skipping the number of rows already delivered. That is correct only if every attempt filters out the
/// same rows.
#[tokio::test(flavor = "multi_thread")]
async fn an_owner_applies_a_weak_join_filter_to_all_of_its_rows() {
    let cluster = Cluster::start("weak-filter", |settings| settings).await;
    let is_joined = |id: &i64| cents(*id) % 20 != 7;
    let items: Vec<String> = (0..100).filter(|item| item % 20 != 7).map(|item| format!("({})", item * 3)).collect();
    let sql = format!("SELECT id FROM (VALUES {}) i(item) JOIN '{ORDERS}' o USING (item) ORDER BY id", items.join(", "));
    let others = || cluster.three.servers[1..].iter().map(served_rows).sum::<u64>();
    cluster.requests((sql, (0..ROWS).filter(is_joined).collect())).await;
    let expected: u64 = (0..ROWS).filter(is_joined).map(|id| cluster.is_elsewhere(id)).sum();
    until("the owners have counted their rows", || others() >= expected).await;
    assert_eq!(others(), expected);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partitioned_write_sends_one_notice() {
    let writable = |settings| Settings { writable: vec!["s3://lake/".to_owned()], ..settings };
    let cluster = Cluster::start("one-notice", writable).await;
    cluster.requests(panel(0)).await;
    let actions = |server: &Server| server.engine().metrics().requests.with_label_values(&["do_action", "ok"]).get();
    let before = cluster.total(actions);
    let copy =
        format!("COPY (SELECT id, id % 100 AS part FROM '{ORDERS}') TO 's3://lake/out/' STORED AS PARQUET PARTITIONED BY (part)");
    cluster.client.sql(copy).await.unwrap().collect().await.unwrap();
    // Each peer is notified of the write, is offered the new objects, and fetches them, with one request for each step. The
    // bound also leaves room for health probes.
    let requests = cluster.total(actions) - before;
    assert!(requests < 50, "{requests} requests for 100 objects");

    let before = cluster.three.sum(|stats| stats.store_bytes);
    let client = client(&cluster.three.servers[1]).await;
    let sum = client.sql("SELECT sum(id) FROM 's3://lake/out/'").await.unwrap().collect().await.unwrap();
    assert_eq!(values(&sum), [ROWS * (ROWS - 1) / 2]);
    assert_eq!(cluster.three.sum(|stats| stats.store_bytes), before, "the owners have cached what was written");
    drop(client);
    cluster.stop().await;
}
