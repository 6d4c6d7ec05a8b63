//! Filter masks and aggregate states that are cached per row group: what is reused, within which memory, and for which users.

mod faults;
mod pair;
mod random;

use std::sync::Arc;

use bytesize::ByteSize;
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::prelude::SessionContext;
use flightcache::{ConnectOptions, ErrorKind, Populate};
use flightcache_datafusion::rules::with_rules;
use flightcache_server::Settings;
use flightcache_server::access::AccessSettings;
use futures::future::join_all;

use self::pair::{EVENTS, FILE_ROWS, Pair, Reused, events, rows_of, text};
use crate::peers::{self, ThreeServers};
use crate::store::TestStore;
use crate::support::{Cache, ask_admin, file, settings, until, values};

const BY_KIND: &str = "SELECT kind, count(*), sum(amount) FROM events GROUP BY kind";

fn window(from: i64, to: i64) -> String {
    format!("at >= to_timestamp({from}) AND at < to_timestamp({to})")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sliding_window_computes_only_its_edges_and_new_files() {
    let pair = Pair::start(3).await;
    let panel = |from: i64, to: i64| {
        format!(
            "SELECT date_bin(INTERVAL '10 minutes', at), kind, count(*), max(amount) FROM events WHERE {} AND shop <> 3 GROUP BY 1, 2",
            window(from, to)
        )
    };
    // Each row group has 500 rows, which are one second apart.
    assert_eq!(pair.ask(&panel(130, 5_870)).await.states(), (0, 12));
    assert_eq!(pair.ask(&panel(140, 5_880)).await.states(), (10, 2));
    pair.append(3).await;
    // The time range has moved. It now covers row groups 1 and 15 partly, and row group 11 completely.
    assert_eq!(pair.ask(&panel(610, 7_990)).await.states(), (9, 6));
    let before = pair.on.engine().stats();
    assert_eq!(pair.ask(&panel(1_000, 7_500)).await.states(), (13, 0));
    let after = pair.on.engine().stats();
    assert_eq!(after.chunks_hit + after.chunks_missed, before.chunks_hit + before.chunks_missed, "a hit reads no chunk");
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_forms_of_dashboards_are_reused() {
    let pair = Pair::start(1).await;
    for (keys, aggregates) in [
        ("date_trunc('hour', at)", "avg(amount), min(id)"),
        ("CASE WHEN amount > 40 THEN 'large' ELSE kind END", "sum(CASE WHEN shop = 1 THEN amount END)"),
        ("point['x']", "count(*) FILTER (WHERE kind = 'view')"),
        ("kind", "count(DISTINCT shop), sum(amount)"),
        ("kind", "approx_distinct(shop)"),
        // The percentile of equal values does not depend on the order in which sketches are merged.
        ("shop", "approx_percentile_cont(shop + 1, 0.9)"),
    ] {
        let sql = format!("SELECT {keys}, {aggregates} FROM events GROUP BY 1");
        assert_eq!(pair.ask(&sql).await.states(), (0, 4), "{sql}");
        assert_eq!(pair.ask(&sql).await.states(), (4, 0), "{sql}");
    }
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn names_and_the_order_of_conjuncts_do_not_matter() {
    let pair = Pair::start(1).await;
    pair.ask("SELECT kind, sum(amount) AS a FROM events WHERE shop > 2 AND amount % 2 = 0 GROUP BY kind").await;
    let sql =
        format!("SELECT e.kind AS k, sum(e.amount) AS b FROM '{EVENTS}' e WHERE e.amount % 2 = 0 AND e.shop > 2 GROUP BY k");
    assert_eq!(pair.ask(&sql).await.states(), (4, 0));
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_doors_share_results_and_show_it() {
    let pair = Pair::start(1).await;
    let filter = "amount % 7 = 2 AND id < 1200";
    let scan = async || {
        let mut stream = pair.client.scan(EVENTS).columns(["id"]).filter(filter).send().await.unwrap();
        let batches: Vec<_> = futures::TryStreamExt::try_collect(&mut stream).await.unwrap();
        (values(&batches), stream.stats().masks_reused)
    };
    let expected: Vec<i64> = (0..1_200).filter(|&id| pair::amount(id).is_some_and(|amount| amount % 7 == 2)).collect();
    assert_eq!(scan().await, (expected.clone(), 0));
    assert_eq!(scan().await, (expected, 3));
    assert_eq!(pair.ask(&format!("SELECT kind, ratio FROM events WHERE {filter}")).await.masks(), (3, 0));

    // Register the server's overflow-checked `sum`. `DataFusion`'s own `sum` wraps on overflow, so it could not reuse the
    // server's cached partial aggregates.
    let mut state = with_rules(SessionStateBuilder::new().with_default_features(), None).build();
    flightcache_datafusion::checked::register(&mut state).unwrap();
    let session = SessionContext::new_with_state(state);
    session.register_table("events", pair.client.table(EVENTS).await.unwrap()).unwrap();
    let in_client = async |sql: &str| text(&session.sql(sql).await.unwrap().collect().await.unwrap());
    pair.ask(BY_KIND).await;
    let before = Reused::of(&pair.on);
    assert_eq!(in_client(BY_KIND).await, rows_of(&pair.off_client, BY_KIND).await.unwrap());
    assert_eq!(Reused::of(&pair.on).since(before).states(), (4, 0));
    let explain = format!("EXPLAIN ANALYZE {BY_KIND}");
    for plan in [in_client(&explain).await, rows_of(&pair.client, &explain).await.unwrap()] {
        assert!(plan.contains("states_reused=4"), "{plan}");
    }

    let stats = pair.client.stats().await.unwrap();
    assert_eq!((stats.masks_reused, stats.states_reused, stats.result_capacity_bytes), (6, 12, stats.capacity_bytes / 8));
    let metrics = ask_admin(&pair.on, "GET /metrics", "", "").await.2;
    assert!(metrics.contains("flightcache_results_reused_total{kind=\"states\"} 12"), "{metrics}");
    assert!(metrics.contains(&format!("flightcache_result_resident_bytes {}", stats.result_bytes)), "{metrics}");
    let off = pair.off.engine().stats();
    assert_eq!((off.result_capacity_bytes, off.result_bytes, off.results_published), (0, 0, 0));
    drop(session);
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn panels_share_a_filter_from_its_second_use() {
    let pair = Pair::start(1).await;
    let panel = |aggregate: &str| format!("SELECT {aggregate} FROM events WHERE kind LIKE '%i%'");
    assert_eq!(pair.ask(&panel("sum(amount)")).await.masks(), (0, 0));
    assert_eq!(pair.ask(&panel("avg(shop)")).await.masks(), (0, 4));
    assert_eq!(pair.ask(&panel("sum(id)")).await.masks(), (4, 0));
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_viewers_compute_once() {
    let pair = Pair::start(1).await;
    let viewers = (0..6).map(|viewer| format!("SELECT *, {viewer} FROM ({BY_KIND})")).collect::<Vec<_>>();
    let answers = join_all(viewers.iter().map(|sql| rows_of(&pair.client, sql))).await;
    // Each row group is aggregated only once, in whatever order the concurrent queries run.
    assert_eq!(Reused::of(&pair.on).states(), (20, 4));
    for (sql, answer) in viewers.iter().zip(answers) {
        assert_eq!(answer.unwrap(), rows_of(&pair.off_client, sql).await.unwrap());
    }
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_reuse_has_the_chunks_encoded() {
    let pair = Pair::start(1).await;
    pair.ask(BY_KIND).await;
    assert_eq!(pair.on.engine().stats().chunks_encoded, 0);
    assert_eq!(pair.ask(BY_KIND).await.states(), (4, 0));
    until("two columns are encoded", || pair.on.engine().stats().chunks_encoded == 8).await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn evict_and_overwrites_remove_results() {
    let pair = Pair::start(2).await;
    pair.ask(BY_KIND).await;
    pair.client.evict(&format!("{EVENTS}0.parquet")).await.unwrap();
    assert_eq!(pair.ask(BY_KIND).await.states(), (4, 4));
    pair.store.put("events/1.parquet", events(50_000, FILE_ROWS)).await;
    assert_eq!(pair.ask(BY_KIND).await.states(), (4, 4));
    pair.client.evict(EVENTS).await.unwrap();
    assert_eq!(pair.on.engine().stats().result_bytes, 0);

    let scan = async |filter: &str| pair.client.scan(EVENTS).filter(filter).send().await.unwrap().collect().await.unwrap();
    scan("id >= 50000 AND amount % 2 = 0").await;
    assert!(pair.on.engine().stats().result_bytes > 0);
    pair.store.put("events/1.parquet", events(60_000, FILE_ROWS)).await;
    scan("id < 0").await;
    until("the masks of the overwritten version are gone", || pair.on.engine().stats().result_bytes == 0).await;
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn results_keep_to_their_share_of_any_capacity() {
    let cache = Cache::serving_with(Settings { capacity: ByteSize::kib(512), ..settings() }, file(0, 8_000, 1_000, 1)).await;
    for divisor in 2..30 {
        let scan = cache.client.scan("s3://lake/t.parquet").filter(format!("c0 % {divisor} = 0"));
        assert!(values(&scan.send().await.unwrap().collect().await.unwrap()).into_iter().eq((0..8_000).step_by(divisor)));
        let stats = cache.server.engine().stats();
        assert!(stats.result_bytes <= 64 << 10 && stats.resident_bytes <= 512 << 10, "{stats:?}");
    }
    let stats = cache.settled().await;
    assert!(stats.result_bytes > 60 << 10, "{stats:?}");
    assert_eq!(stats.chunks_missed, 8, "results have flushed chunks");
    assert!(cache.client.set_capacity(256 << 10).await.unwrap().result_bytes <= 32 << 10);
    assert_eq!(cache.client.set_capacity(0).await.unwrap().resident_bytes, 0);
    let scan = cache.client.scan("s3://lake/t.parquet").filter("c0 % 4000 = 0");
    assert_eq!(values(&scan.send().await.unwrap().collect().await.unwrap()), [0, 4_000]);
    assert_eq!(cache.settled().await.result_bytes, 0);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn states_of_a_table_larger_than_memory_need_no_store() {
    let cache = Cache::serving_with(Settings { capacity: ByteSize::mib(2), ..settings() }, file(0, 200_000, 25_000, 3)).await;
    let sql = |run: u32| format!("SELECT sum(c0), sum(c1 % 10), sum(c2 % 10) * {run} / {run} FROM 's3://lake/t.parquet'");
    let first = rows_of(&cache.client, &sql(2)).await.unwrap();
    let before = cache.settled().await;
    assert!(before.evictions > 0, "{before:?}");
    assert_eq!(rows_of(&cache.client, &sql(3)).await.unwrap(), first);
    let after = cache.settled().await;
    assert_eq!((after.states_reused, after.chunks_missed), (8, before.chunks_missed));
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_states_are_bypassed() {
    let pair = Pair::start(0).await;
    pair.store.put("t.parquet", file(0, 8_000, 8_000, 1)).await;
    for _ in 0..2 {
        let sql = "SELECT sum(n * k) FROM (SELECT c0 % 2000 AS k, count(*) AS n FROM 's3://lake/t.parquet' GROUP BY 1)";
        assert_eq!(pair.ask(sql).await.states(), (0, 0));
    }
    let stats = pair.on.engine().stats();
    assert!(stats.results_bypassed == 1 && stats.result_bytes < 10_000, "{stats:?}");
    pair.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_without_versions_and_scans_that_do_not_populate_leave_nothing() {
    for (store, populate) in [(TestStore::without_versions(), Populate::Auto), (TestStore::new(), Populate::Never)] {
        let cache = Cache::with(settings(), store).await;
        cache.store.put("t.parquet", file(0, 1_000, 500, 1)).await;
        for _ in 0..3 {
            let scan = cache.client.scan("s3://lake/t.parquet").filter("c0 % 400 = 0").populate(populate);
            assert_eq!(values(&scan.send().await.unwrap().collect().await.unwrap()), [0, 400, 800]);
            if populate == Populate::Auto {
                rows_of(&cache.client, "SELECT sum(c0) FROM 's3://lake/t.parquet'").await.unwrap();
            }
        }
        let stats = cache.settled().await;
        assert_eq!((stats.result_bytes, stats.results_published), (0, 0));
        cache.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn users_share_results_and_a_hit_needs_the_right_to_read() {
    let role = |name: &str, read: &str| crate::access::role(name, &[read], false).0;
    let roles = vec![role("ann", EVENTS), role("bob", "s3://lake/"), role("eve", "s3://lake/other/")];
    let access = Some(AccessSettings { roles, ..AccessSettings::default() });
    let cache = Cache::lazily(Settings { access, ..settings() }, Arc::new(TestStore::new())).await;
    cache.store.put("events/0.parquet", events(0, FILE_ROWS)).await;
    let location = format!("grpc://{}", cache.server.flight_addr());
    let ask = async |name: &str| {
        let client = ConnectOptions::default().token(format!("fct_{name}")).connect(&location).await.unwrap();
        let sum = rows_of(&client, &format!("SELECT sum(amount), '{name}' FROM '{EVENTS}'")).await.map(drop);
        let rows = async { client.scan(EVENTS).filter("amount % 2 = 0").send().await?.collect().await }.await.map(drop);
        [sum, rows].map(|answer| answer.err().map(|error| error.kind))
    };
    assert_eq!(ask("ann").await, [None; 2]);
    assert_eq!(ask("eve").await, [Some(ErrorKind::Denied); 2]);
    assert_eq!((Reused::of(&cache.server).states(), Reused::of(&cache.server).masks()), ((0, 4), (0, 4)));
    assert_eq!(ask("bob").await, [None; 2]);
    assert_eq!((Reused::of(&cache.server).states(), Reused::of(&cache.server).masks()), ((4, 4), (4, 4)));
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_keeps_results_at_the_owners_whichever_node_is_asked() {
    // The first node runs its statements alone. The other nodes distribute their statements over all nodes.
    let change = |settings: Settings| {
        let sql_one_node = if settings.seeds.is_empty() { ByteSize::gib(1) } else { ByteSize(0) };
        Settings { sql_one_node: Some(sql_one_node), ..settings }
    };
    let three = ThreeServers::start("reuse", change).await;
    let sum = |rest: i64| (0..peers::ROWS).filter(|row| row % 3 == 0 && row % 2 == rest).sum::<i64>();
    for (run, server) in three.servers.iter().enumerate() {
        let client = crate::cluster::client(server).await;
        let sql =
            format!("SELECT sum(c0) + {run} - {run} AS s FROM '{}' WHERE c0 % 3 = 0 GROUP BY c0 % 2 ORDER BY s", peers::URL);
        let mut expected = [sum(0), sum(1)];
        expected.sort_unstable();
        assert_eq!(values(&client.sql(sql).await.unwrap().collect().await.unwrap()), expected);
        assert_eq!(three.sum(|stats| stats.states_reused), 20 * run as u64);
    }
    assert_eq!(three.servers.iter().map(|server| Reused::of(server).states().1).sum::<u64>(), 20);
    crate::cluster::client(&three.servers[1]).await.evict(peers::URL).await.unwrap();
    assert_eq!(three.sum(|stats| stats.result_bytes), 0);
    three.stop().await;
}
