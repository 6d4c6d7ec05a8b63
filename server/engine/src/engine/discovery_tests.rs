//! Reads discovered tables while their store changes or fails, with a paused clock. `table/src/discovery/tests.rs` covers which
//! paths become tables, and `ci/tests/test_discovery.py` covers SQL and rights.

use flightcache_object::Freshness;
use flightcache_proto::ScanRequest;

use super::outage_tests::{Lake, Mode, delta_commit, file};
use super::*;

const HOURLY: Freshness = Freshness::Ttl(Duration::from_hours(1));
const RUNS: [&str; 2] = ["3f2b1c9e-0d4a-4c1e-9b7f-5a6e8d2c4b10", "b1946ac9-2492-4234-8c62-35b4d2611184"];

/// Starts discovery, and waits for the first search.
async fn discover(lake: &Lake) {
    let tables = lake.engine.tables();
    tables.discover(&["s3://lake/".to_owned()], &[], &Arc::default());
    tables.names().finish_discovery().await;
}

/// Returns a test lake in which table discovery has already run. Each file has a single row with the value 1.
async fn searched(freshness: Freshness, keys: &str) -> Lake {
    let lake = Lake::empty(freshness).await;
    for key in keys.split_whitespace() {
        lake.put(key, file(&[1])).await;
    }
    discover(&lake).await;
    lake
}

async fn listed(lake: &Lake) -> Vec<String> {
    let names = lake.engine.tables().names();
    names.discover(&Caller::everybody()).await;
    names.names(&Caller::everybody())
}

fn list_warnings(lake: &Lake) -> String {
    lake.engine.tables().names().listing_warnings(false, &Caller::everybody()).join(" ")
}

async fn values(lake: &Lake, name: &str) -> Result<Vec<i64>> {
    Ok(lake.respond(ScanRequest::new(name)).await?.values)
}

#[tokio::test(start_paused = true)]
async fn colliding_paths_all_get_a_name() {
    let lake = searched(HOURLY, "a_b/1.parquet a_b/2.parquet a_b.parquet A-B/1.parquet").await;
    let mut tables = Vec::new();
    for name in listed(&lake).await {
        tables.push((name.len(), values(&lake, &name).await.unwrap().len()));
    }
    assert_eq!(tables, [(3, 2), (10, 1), (10, 1)]);
    assert_eq!(list_warnings(&lake).matches("because s3://lake/a_b/ spells the same name").count(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_table_is_its_only_run_and_two_runs_fail_without_another_search() {
    for ([first, second], is_delta) in [(RUNS, false), (RUNS, true), (["2026/05/01", "2026/05/02"], true)] {
        let lake = Lake::empty(Freshness::Always).await;
        let keys = |run: &str| [format!("t/{run}/a.parquet"), format!("t/{run}/_delta_log/00000000000000000000.json")];
        let upload = async |run: &str, value: i64| {
            let [data, commit] = keys(run);
            lake.put(&data, file(&[value])).await;
            if is_delta {
                lake.put(&commit, delta_commit()).await;
            }
        };
        upload(first, 1).await;
        discover(&lake).await;
        assert_eq!(values(&lake, "t").await, Ok(vec![1]));
        upload(second, 2).await;
        let message = values(&lake, "t").await.unwrap_err().message;
        assert!(message.contains(&format!("{first}/ and s3://lake/t/{second}/")), "{message}");
        assert_eq!(listed(&lake).await, ["t"]);
        lake.delete(keys(first)).await;
        assert_eq!(values(&lake, "t").await, Ok(vec![2]));
    }
}

#[tokio::test(start_paused = true)]
async fn runs_beside_parts_are_read_with_a_warning() {
    for (own, is_read) in [("part-0.parquet", true), ("dt=1/part-0.parquet", true), ("README", false)] {
        let lake = searched(HOURLY, &format!("t/{own} t/{}/part-0.parquet t/{}/part-0.parquet", RUNS[0], RUNS[1])).await;
        assert_eq!(listed(&lake).await, ["t"]);
        match lake.respond(ScanRequest::new("t")).await {
            Ok(read) => {
                assert!(is_read && read.values.len() == 3, "{own}");
                assert!(read.warnings.iter().any(|warning| warning.message.contains(RUNS[1])), "{own}");
            }
            Err(error) => assert!(!is_read && error.message.contains("several runs"), "{own}: {error}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_table_is_found_by_its_name_before_the_staleness_bound() {
    let lake = searched(HOURLY, "a/1.parquet").await;
    assert_eq!(listed(&lake).await, ["a"]);
    lake.put("new/b/1.parquet", file(&[2])).await;
    assert_eq!(values(&lake, "new.b").await, Ok(vec![2]));
}

#[tokio::test(start_paused = true)]
async fn tables_come_and_go_and_an_outage_drops_none() {
    for outage in [Mode::Denies, Mode::Refuses] {
        let lake = searched(Freshness::Always, "a/1.parquet").await;
        assert_eq!(listed(&lake).await, ["a"]);
        lake.put("new/b/1.parquet", file(&[2])).await;
        lake.delete(["a/1.parquet".to_owned()]).await;
        for mode in [Mode::Up, outage] {
            lake.after_ttl(mode).await;
            assert_eq!(listed(&lake).await, ["new/b"], "{mode:?}");
            assert_eq!(list_warnings(&lake).contains("may be missing"), mode == outage, "{mode:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lists_and_refreshes_of_unknown_names_begin_few_searches() {
    let lake = searched(HOURLY, "").await;
    // Discovering the tables of an empty bucket takes one list request. Listing the tables again within the freshness bound
    // takes no further request.
    assert_eq!((listed(&lake).await.len(), lake.take_pages()), (0, 1));
    for number in 0..20 {
        let refreshed = Box::pin(lake.engine.changes.refresh(&[format!("missing{number}")], &Caller::everybody())).await;
        assert!(refreshed.unwrap_err().message.contains("no such table"));
    }
    // Table discovery is rate-limited: refreshes may trigger three searches in a row, and so may lookups of unknown table
    // names.
    assert!(lake.take_pages() <= 8);
}
