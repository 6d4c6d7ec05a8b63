use std::collections::BTreeSet;

use flightcache_object::Freshness;
use flightcache_proto::Result;
use futures::StreamExt as _;
use object_store::memory::InMemory;
use object_store::{ObjectStoreExt as _, PutPayload};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::walk::{Pages, Store, search};
use super::*;

#[test]
fn polling_an_unknown_name_begins_a_burst_of_searches_and_then_few() {
    for (requests, in_an_hour) in [(1, 360), (9, 200), (2_000, 6)] {
        let start = Instant::now();
        let mut fruitless = FruitlessSearches(start);
        let mut searches = 0;
        for now in (0..=3_600).map(|seconds| start + Duration::from_secs(seconds)) {
            if fruitless.allows(now, requests) {
                fruitless.add(now, requests);
                searches += 1;
            }
        }
        assert_eq!(searches, FRUITLESS_BURST + in_an_hour);
    }
}

const ROOT: &str = "s3://lake/";
const RUNS: [&str; 2] = ["3f2b1c9e-0d4a-4c1e-9b7f-5a6e8d2c4b10", "b1946ac9-2492-4234-8c62-35b4d2611184"];

/// A fake store, given as the URLs of a bucket's files.
impl Store for BTreeSet<String> {
    fn level(&self, url: &str) -> Result<Pages> {
        let entry = |file: &String| Some(url.to_owned() + file.strip_prefix(url)?.split_inclusive('/').next()?);
        self.range(url.to_owned()..).map_while(entry).collect::<Self>().beginning(url)
    }

    fn beginning(&self, url: &str) -> Result<Pages> {
        let files: Vec<_> = self.iter().filter(|file| file.starts_with(url)).cloned().collect();
        Ok(futures::stream::iter(files).chunks(1_000).map(Ok).boxed())
    }
}

fn found(keys: impl IntoIterator<Item = String>) -> (Names, Found) {
    found_for(keys, None)
}

fn found_for(keys: impl IntoIterator<Item = String>, names: Option<&[String]>) -> (Names, Found) {
    let url = |key: String| format!("{ROOT}{}", key.replace("RUN1", RUNS[0]).replace("RUN2", RUNS[1]).replace('#', ".parquet"));
    let found = futures::executor::block_on(search(&keys.into_iter().map(url).collect::<BTreeSet<_>>(), ROOT, &[], names));
    (naming::names([(ROOT, &found.paths)].into_iter()), found)
}

fn listed(names: &Names) -> String {
    names.iter().filter(|(_, table)| table.verdict.is_listed()).map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(" ")
}

#[test]
fn lists_show_the_probable_tables() {
    for (keys, expected) in [
        ("m/dim_shops# m/fct_sales_v2# m/vat# m/ga4_visits#", "m/dim_shops m/fct_sales_v2 m/ga4_visits m/vat"),
        ("t/trips_2026-01# t/trips_2026-02# one/yellow_2026-01# p/p# q/data#", "one p q t"),
        ("x/sales_2026# x/users_2026#", "x/sales_2026 x/users_2026"),
        ("t/RUN1/20260502_000000_00001_abcde t/RUN2/d=1/a# u/RUN1/orders#", "t u"),
        ("t/dt=1/a# t/dt=2/a# t/errors/e.json t/checkpoints/offsets/0 t/staging/a#", "t"),
        ("d/_delta_log/0.json d/0A/a# i/metadata/v1.metadata.json i/data/a# n/metadata/a# n/data/a#", "d i n/data n/metadata"),
        ("logs/staging/a# logs/prod/a#", "logs/prod logs/staging"),
        ("t/RUN1/_delta_log/0.json u/2026/05/02/_delta_log/0.json v/2026-05-02/metadata/v1.metadata.json", "t u v"),
        ("d/2026-05-02/t/_delta_log/0.json d/2026-05-02/t/part-0# h/2026/.hoodie/a h/2026/a#", "d_2026_05_02/t"),
        ("c/20260501-20260601/c-Manifest.json c/20260601-20260701/c-Manifest.json c/c/year=2026/c-1#", "c/c"),
        ("f/2026-05-01/a.csv f/2026-05-02/a.csv f/rates#", "f/rates"),
        ("t/d=1/_SUCCESS t/d=2/a# t/d=3/_SUCCESS t/d=4/_SUCCESS t/d=5/_SUCCESS", "t"),
        ("x/2025/a# x/2026/a# x/prices/a# y/2025/a# y/2026/a#", "x/2025 x/2026 x/prices y"),
        ("2025/01/01/a# 2026/01/01/a# prices/a#", "2025 2026 prices"),
        ("d/2026-05-01/seats# d/2026-05-02/venues# m/2026-05-01/m#", "d/seats d/venues m"),
        ("e/2026/04/orders# e/2026/05/01/orders.snappy# s/2026-05-01/orders# s/2026-05-01/orders_1#", "e s"),
        ("d/2026-05-01/seats/part-0# d/2026-05-01/venues/part-0# d/2026-05-02/seats/part-0#", "d/seats d/venues"),
    ] {
        assert_eq!(listed(&found(keys.split(' ').map(str::to_owned)).0), expected, "{keys}");
    }
}

#[test]
fn a_source_may_be_one_table() {
    let root = "s3://lake/t/";
    for (files, expected) in [
        ("day=1/a", "t"),
        ("trips_2026-01 trips_2026-02", "t"),
        ("01_orders 02_users", "01_orders 02_users"),
        ("orders/1 users/1 2026/1", "2026 orders users"),
        ("part partsupp t1", "part partsupp t1"),
    ] {
        let store: BTreeSet<_> = files.split(' ').map(|file| format!("{root}{file}.parquet")).collect();
        let found = futures::executor::block_on(search(&store, root, &[], None));
        assert_eq!(listed(&naming::names([(root, &found.paths)].into_iter())), expected, "{files}");
    }
}

#[test]
fn a_search_ends_at_its_limit_and_reports_the_gap() {
    let (names, search) = found((0..2_100).map(|at| format!("assets/{at:04}x/a#")).chain(["z/y/x/a#".to_owned()]));
    let tables = listed(&names);
    assert!((1_980..2_000).contains(&tables.split(' ').count()) && tables.ends_with(" z_y/x"), "{tables}");
    assert!(search.gap.is_some_and(|gap| gap.contains("2000 requests")));
}

#[test]
fn an_export_that_is_named_by_its_instant_keeps_its_name() {
    let keys = "c/20260501-20260601/20260504T101112Z/c-1# c/20260501-20260601/20260505T101112Z/c-1# s/20260504T101112Z/part-0#";
    let (names, _) = found(keys.split(' ').map(str::to_owned));
    assert!(["c_20260501_20260601/20260504t101112z", "s/20260504t101112z"].iter().all(|name| names.contains_key(*name)));
}

#[test]
fn a_limit_that_hides_evidence_is_a_gap() {
    let csv = |count: usize| (0..count).map(|at| format!("t/{at:05}/a.csv"));
    let (names, search) = found(csv(1_500).chain(["t/rates#".to_owned()]));
    assert_eq!((listed(&names).as_str(), search.gap), ("t/rates", None));
    let days = |parquet: usize| {
        (0..11_000).map(move |at| format!("t/d={:02}/{at}{}", at / 500, if at == parquet { "#" } else { ".csv" }))
    };
    assert_eq!(listed(&found(days(10_999)).0), "t");
    assert!(found(days(10_200)).1.gap.is_some_and(|gap| gap.contains("partitions of s3://lake/t/")));
}

#[test]
fn a_lookup_lists_only_the_folders_that_its_name_could_mean() {
    for (key, name, requests) in [
        ("vat#", "vat", 1),
        ("public/t/a#", "t", 3),
        ("shop/orders/a#", "shop/orders", 3),
        ("system/queries#", "system_/queries", 2),
        ("Raw/sales.db/line-items.snappy#/part-0#", "raw_sales/line_items", 4),
        ("dbt/orders/RUN1/a#", "dbt/orders", 4),
        ("d/2026-05-01/seats/part-0#", "d/seats", 3),
    ] {
        let others = (0..20).flat_map(|at| [format!("other{at}/a#"), format!("shop/other{at}/a#")]);
        let (names, lookup) = found_for(others.chain([key.to_owned()]), Some(&[name.to_owned()]));
        assert_eq!((names.contains_key(name), lookup.requests), (true, requests), "{key}");
    }
}

/// A source with discovery, which initially holds only the table `shop.old`.
struct Lake {
    store: Arc<InMemory>,
    changes: Arc<ChangeLog>,
    discovery: Arc<Discovery>,
}

impl Lake {
    async fn new() -> Self {
        let lake = Self { store: Arc::default(), changes: Arc::default(), discovery: Arc::default() };
        lake.put("shop/old/a.parquet").await;
        let freshness = Freshness::Ttl(Duration::from_hours(1));
        let sources = SourceRegistry::default().with_store(ROOT, Arc::clone(&lake.store) as _, freshness).unwrap();
        lake.discovery.start(&sources, &[ROOT.to_owned()], &[], &Arc::default(), &lake.changes);
        lake.discovery.finish().await;
        lake
    }

    async fn put(&self, key: &str) {
        self.store.put(&key.into(), PutPayload::from_static(b"rows")).await.unwrap();
    }

    async fn finds(&self, name: &str) -> bool {
        self.discovery.look_up([name.to_owned()].into(), &Caller::everybody()).await;
        self.discovery.names().contains_key(name)
    }
}

#[tokio::test(start_paused = true)]
async fn a_polled_name_is_found_at_once_at_a_bounded_rate_and_without_a_search() {
    let lake = Lake::new().await;
    let start = Instant::now();
    for _ in 0..50 {
        assert!(!lake.finds("shop/new").await);
    }
    lake.put("shop/new/a.parquet").await;
    lake.put("other/a.parquet").await;
    assert!(lake.finds("shop/new").await);
    // Each lookup has listed two folders, and the first 20 listings needed no pause.
    assert_eq!(start.elapsed().as_secs(), 8);
    assert_eq!(listed(&lake.discovery.names()), "shop/new shop/old");
    assert!(lake.finds("other").await, "polling has not used up the budget for new names");
}

#[tokio::test(start_paused = true)]
async fn after_many_wrong_names_a_lookup_needs_a_second_request_or_a_write() {
    let lake = Lake::new().await;
    for at in 0..20 {
        assert!(!lake.finds(&format!("wrong{at}")).await);
    }
    lake.put("uploaded/a.parquet").await;
    assert_eq!([lake.finds("uploaded").await, lake.finds("uploaded").await], [false, true]);
    lake.put("written/a.parquet").await;
    lake.changes.record("s3://lake/written/a.parquet", Demand::Drop);
    assert!(lake.finds("written").await);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_prefix_leaves_the_next_list() {
    let lake = Lake::new().await;
    lake.store.delete(&"shop/old/a.parquet".into()).await.unwrap();
    lake.changes.record("s3://lake/shop/", Demand::Drop);
    lake.discovery.refresh(false, &Caller::everybody()).await;
    assert_eq!(listed(&lake.discovery.names()), "");
}

fn key() -> impl Strategy<Value = String> {
    let folders = vec!["t", "shop", "errors", "tmp", "dt=1", "dt=2", "2025", "05", "2026-05-02", "1001", "RUN1", "RUN2"];
    let files =
        vec!["a#", "t#", "part-0#", "000000_0", "vat#", "vat_v2#", "vat_2025#", "vat_2026#", "fx_2026#", "a.csv", "_SUCCESS"];
    // Put each Delta log in a folder of its own. Unlike other files, a log removes the table names of the files next to it,
    // which would break the tested property.
    let ends = [files, vec!["delta/_delta_log/0.json", "2024-01-01/_delta_log/0.json"]].concat();
    (vec(select(folders), 0..4), select(ends)).prop_map(|(folders, end)| [folders, vec![end]].concat().join("/"))
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn a_lookup_finds_each_listed_table_of_a_search(keys in vec(key(), 1..16)) {
        for (name, table) in found(keys.clone()).0.iter().filter(|(_, table)| table.verdict.is_listed()) {
            let (names, _) = found_for(keys.clone(), Some(std::slice::from_ref(name)));
            prop_assert_eq!(names.get(name).map(Discovered::text), Some(table.text()), "{}", name);
        }
    }

    #[test]
    fn adding_files_never_removes_or_repoints_a_name(keys in vec(key(), 1..16)) {
        let mut before = Names::new();
        for count in 1..=keys.len() {
            let (after, _) = found(keys[..count].to_vec());
            for (name, table) in &before {
                let is_kept = after.get(name).is_some_and(|now| now.url == table.url);
                let has_clashed = after.values().any(|now| now.url == table.url && (now.beaten_by.is_some() || table.beaten_by.is_some()));
                prop_assert!(is_kept || has_clashed, "{name} after {}", keys[count - 1]);
            }
            before = after;
        }
    }
}
