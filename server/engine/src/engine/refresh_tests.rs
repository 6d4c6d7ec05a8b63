//! Refreshes tables on one node, with a paused clock. `ci/tests/test_refresh.py` covers SQL, rights, and the listings and footers
//! that nodes share.

use flightcache_object::Freshness;
use flightcache_proto::{ErrorKind, ScanRequest};
use tokio::time::{Instant, advance};

use super::outage_tests::{Lake, delta_commit, file};
use super::*;

const TABLE: &str = "s3://lake/t/";
/// Freshness settings under which nothing expires during a test, so that a change becomes visible only through an explicit
/// refresh.
const LONG_BOUNDS: [Freshness; 2] = [Freshness::Ttl(Duration::from_hours(1)), Freshness::Immutable];

fn commit_key(version: i64) -> String {
    format!("t/_delta_log/{version:020}.json")
}

/// Commits a version of the Delta table at [`TABLE`], which adds the version's number as a row.
async fn commit(lake: &Lake, version: i64) {
    lake.put(&format!("t/{version}.parquet"), file(&[version])).await;
    let actions = String::from_utf8(delta_commit()).unwrap().replace("a.parquet", &format!("{version}.parquet"));
    lake.put(&commit_key(version), actions.into()).await;
}

/// Refreshes `url`. The clock advances before and after the refresh, so that no other event has the same timestamp.
async fn refresh(lake: &Lake, url: &str) {
    advance(Duration::from_millis(1)).await;
    Box::pin(lake.engine.changes.refresh(&[url.to_owned()], &Caller::everybody())).await.unwrap();
    advance(Duration::from_millis(1)).await;
}

async fn sorted_values(lake: &Lake, url: &str) -> Result<Vec<i64>, ErrorKind> {
    let mut values = lake.respond(ScanRequest::new(url)).await.map_err(|error| error.kind)?.values;
    values.sort_unstable();
    Ok(values)
}

#[tokio::test(start_paused = true)]
async fn an_object_and_a_glob_are_refreshed_by_any_url_that_covers_them() {
    let key = "t/day=10/a.parquet";
    let url = "s3://lake/t/day=10/a.parquet";
    for freshness in LONG_BOUNDS {
        let lake = Lake::empty(freshness).await;
        for (value, refreshed) in (0..).zip([url, url, "s3://lake/t/day=10", "s3a://lake/t/*/*.parquet"]) {
            lake.put(key, file(&[value])).await;
            refresh(&lake, refreshed).await;
            for table in [url, "s3://lake/t/day=1*/*.parquet"] {
                assert_eq!(sorted_values(&lake, table).await, Ok(vec![value]), "{table} after a refresh of {refreshed}");
            }
        }
        lake.delete([key.to_owned()]).await;
        assert_eq!(sorted_values(&lake, url).await, Ok(vec![3]));
        refresh(&lake, url).await;
        assert_eq!(sorted_values(&lake, url).await, Err(ErrorKind::NotFound));
    }
}

#[tokio::test(start_paused = true)]
async fn a_refresh_of_a_delta_table_or_of_a_folder_in_it_finds_a_commit() {
    for freshness in LONG_BOUNDS {
        let lake = Lake::empty(freshness).await;
        for (version, refreshed) in (0..).zip(["s3://lake/t", "s3://lake/t", "s3://lake/t/data/"]) {
            commit(&lake, version).await;
            if version > 0 {
                assert_eq!(sorted_values(&lake, TABLE).await, Ok((0..version).collect()));
            }
            refresh(&lake, refreshed).await;
            assert_eq!(sorted_values(&lake, TABLE).await, Ok((0..=version).collect()), "{refreshed}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_delta_log_in_flight_does_not_outlast_a_refresh() {
    for freshness in LONG_BOUNDS {
        let lake = Lake::empty(freshness).await;
        commit(&lake, 0).await;
        let held = lake.hold(&commit_key(0));
        let change = async {
            let _response = held.await.unwrap();
            commit(&lake, 1).await;
            refresh(&lake, TABLE).await;
        };
        tokio::join!(sorted_values(&lake, TABLE), change).0.unwrap();
        assert_eq!(sorted_values(&lake, TABLE).await, Ok(vec![0, 1]));
    }
}

#[tokio::test(start_paused = true)]
async fn an_eviction_frees_only_the_plans_and_descriptions_of_its_own_table() {
    let lake = Lake::empty(Freshness::Immutable).await;
    let planner = lake.engine.planner();
    let engine = &lake.engine;
    let caller = Caller::everybody();
    let mut cached = Vec::new();
    for table in ["t", "t2"] {
        lake.put(&format!("{table}/a.parquet"), file(&[1])).await;
        let url = format!("s3://lake/{table}/");
        let meter = Arc::default();
        let plan = planner.plan(Purpose::Read, &Ticket::Scan(ScanRequest::new(&url)), &caller, &meter).await.unwrap();
        let open = engine.opener.open_table(&url, Instant::now(), &caller, &meter).await.unwrap();
        let description = engine.describer.description(&open, crate::describe::Described::Objects(None), &meter).await.unwrap();
        let columns = engine.describer.column_statistics(&description, &[0], &meter).await.unwrap();
        cached.push((Arc::downgrade(&plan), Arc::downgrade(&description), Arc::downgrade(&columns[0])));
    }
    lake.engine.changes.evict(TABLE, &caller).await.unwrap();
    let counts =
        cached.iter().map(|(plan, description, column)| [plan.strong_count(), description.strong_count(), column.strong_count()]);
    assert_eq!(counts.map(|counts| counts.map(|count| count > 0)).collect::<Vec<_>>(), [[false; 3], [true; 3]]);
}
