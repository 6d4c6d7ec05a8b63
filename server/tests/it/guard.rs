//! Tests of the memory limit and cancellation of SQL statements and scan expressions. The limit is process-wide, so each test
//! runs in its own process.

use std::time::Duration;

use arrow::array::RecordBatch;
use bytesize::ByteSize;
use flightcache_guard::{allocated_bytes, open_jobs};
use flightcache_proto::ErrorKind;
use flightcache_server::Settings;
use futures::TryStreamExt as _;

use crate::sql::{Lake, ask, assert_kind, read, text};
use crate::support::{settings, until};

/// A filter that compiles a regular expression for each row, so that a single call takes minutes.
const BUSY_FILTER: &str = r"regexp_like(CAST(id AS VARCHAR), CAST(id AS VARCHAR) || '\w{20}')";

/// Returns `depth` nested calls of `if`, an expression that takes hours to optimise at a large depth.
fn nested(depth: usize) -> String {
    (0..depth).fold("nullif(id, 1)".to_owned(), |inner, _| format!("if({inner}, id)"))
}

async fn lake_with(settings: Settings) -> Lake {
    Lake::with(Settings { tables: [("trips".to_owned(), "s3://lake/trips/".to_owned())].into(), ..settings }).await
}

fn scan(filter: &str) -> Vec<u8> {
    serde_json::json!({"url": "s3://lake/trips/", "columns": ["id"], "filter": filter}).to_string().into_bytes()
}

fn stopped(lake: &Lake, cause: &str) -> u64 {
    lake.cache.server.engine().metrics().statements_stopped.with_label_values(&[cause]).get()
}

async fn all_ends(lake: Lake) {
    until("all jobs have ended", || open_jobs() == 0 && allocated_bytes() == 0).await;
    assert!(text(&mut lake.client(), "SELECT count(*) FROM trips WHERE abs(id) < 7").await.contains("| 7 "));
    lake.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_allocates_too_much_is_stopped_wherever_it_runs() {
    let lake = lake_with(Settings { sql_memory: ByteSize::mib(16), ..settings() }).await;
    let statements = [
        // The statements allocate during planning, in the first task, in a spawned task, in a scan's filter,
        // and in a scan's aggregate.
        "SELECT length(repeat('x', 2000000000))",
        "SELECT repeat('x', value * 1000000000) FROM range(1, 2)",
        "SELECT max(cardinality(range(0, n * 100000))) FROM (SELECT count(*) AS n FROM trips GROUP BY zone)",
        "SELECT id FROM trips WHERE id = 1 AND length(repeat('x', id * 2000000000)) > 1",
        "SELECT max(length(repeat('x', id * 2000000000))) FROM trips WHERE id = 1",
    ];
    for statement in statements {
        let error = ask(&mut lake.client(), statement).await.unwrap_err();
        assert_kind(&error, ErrorKind::ResourceExhausted, statement);
        assert!(error.to_string().contains("needs more memory"), "{statement}: {error}");
    }
    assert_eq!(stopped(&lake, "memory"), 5);
    assert_eq!(lake.cache.server.engine().metrics().statement_retries.get(), 0);
    let kept_constant = "CAST(id AS VARCHAR) = repeat('x', 10000000)";
    for filter in [kept_constant, "length(repeat('x', 2000000000)) > id", "id = 1 AND length(repeat('x', id * 2000000000)) > 1"] {
        assert_kind(&lake.cache.do_get(scan(filter)).await.unwrap_err(), ErrorKind::ResourceExhausted, filter);
    }
    all_ends(lake).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_unwinding_a_statement_over_its_limit_still_fails() {
    let lake = lake_with(Settings { sql_memory: ByteSize::mib(16), sql_unwind: false, ..settings() }).await;
    assert!(!flightcache_guard::is_enforced());
    let statement = "SELECT repeat('x', value * 600000000) FROM range(1, 2)";
    assert_kind(&ask(&mut lake.client(), statement).await.unwrap_err(), ErrorKind::ResourceExhausted, statement);
    assert_eq!(stopped(&lake, "memory"), 1);
    all_ends(lake).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_may_be_longer_than_the_limit() {
    let lake = lake_with(Settings { sql_memory: ByteSize::mib(16), ..settings() }).await;
    let mut client = lake.client();
    // Forty batches of 20 MB.
    let statement = "SELECT repeat('x', 2500 + value % 2) FROM range(0, 320000)";
    let info = client.execute(statement.to_owned(), None).await.unwrap();
    let mut batches = client.do_get(info.endpoint[0].ticket.clone().unwrap()).await.unwrap();
    let mut rows = 0;
    while let Some(batch) = batches.try_next().await.unwrap() {
        rows += batch.num_rows();
        assert!(allocated_bytes() < 300 << 20, "{} bytes", allocated_bytes());
    }
    assert_eq!(rows, 320_000);
    drop(batches);
    all_ends(lake).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn planning_is_listed_and_cancelled_while_others_go_on() {
    let lake = Lake::start().await;
    let statement = format!("SELECT {} FROM trips", nested(22));
    let mut planning = Vec::new();
    for _ in 0..3 {
        // The statement to cancel is the `DoGet` request, in which the optimiser runs. Wait for `GetFlightInfo` first.
        // Otherwise the test could find that request in the list of running statements, and it could end before being
        // cancelled.
        let mut client = lake.client();
        let info = client.execute(statement.clone(), None).await.unwrap();
        planning.push(tokio::spawn(async move { read(&mut client, info).await }));
    }
    let listed = loop {
        let listed = lake.cache.client.statements().await.unwrap();
        if listed.len() == planning.len() && open_jobs() == planning.len() {
            break listed;
        }
    };
    assert_eq!(ask(&mut lake.client(), "SELECT 1").await.unwrap()[0].num_rows(), 1);
    for statement in listed {
        lake.cache.client.cancel_statement(&statement.id).await.unwrap();
    }
    for ended in planning {
        assert_kind(&ended.await.unwrap().unwrap_err(), ErrorKind::Cancelled, &statement);
    }
    assert_eq!(stopped(&lake, "cancelled"), 3);
    all_ends(lake).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn busy_calls_end_with_the_timeout() {
    let lake = lake_with(Settings { sql_timeout: Duration::from_millis(500), ..settings() }).await;
    let planning = format!("SELECT {} FROM trips", nested(22));
    let filtering = format!("SELECT count(*) FROM trips WHERE {BUSY_FILTER}");
    let projecting = format!("SELECT {BUSY_FILTER} FROM trips");
    for statement in [planning, filtering, projecting] {
        assert_kind(&ask(&mut lake.client(), &statement).await.unwrap_err(), ErrorKind::ResourceExhausted, &statement);
    }
    assert_eq!(stopped(&lake, "timeout"), 3);
    until("all jobs have ended", || open_jobs() == 0).await;
    lake.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_filter_holds_up_no_other_scan_and_ends_with_its_client() {
    let lake = Lake::start().await;
    let busy = futures::future::join_all([(); 3].map(|()| lake.cache.do_get(scan(BUSY_FILTER))));
    let others = async {
        until("a filter is evaluated", || open_jobs() > 0).await;
        lake.cache.do_get(scan("abs(id) < 7")).await.unwrap()
    };
    tokio::select! {
        ended = busy => panic!("they were over too soon: {ended:?}"),
        batches = others => assert_eq!(batches.iter().map(RecordBatch::num_rows).sum::<usize>(), 7),
    }
    all_ends(lake).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn levenshtein_is_computed_in_slices_or_refused() {
    let lake = Lake::start().await;
    // The distances are 0, 1 and 2, because the strings differ only in length. The strings are so long that the server
    // evaluates only two rows at a time, so three rows test the splitting.
    let sliced = "SELECT string_agg(CAST(levenshtein(repeat('a', 2400 + value), repeat('a', 2400)) AS VARCHAR), '' ORDER BY value) \
        FROM range(0, 3)";
    assert!(text(&mut lake.client(), sliced).await.contains("| 012 "));
    let huge = "SELECT levenshtein(repeat('a', 1000000), repeat('b', 1000000))";
    assert_kind(&ask(&mut lake.client(), huge).await.unwrap_err(), ErrorKind::ResourceExhausted, huge);
    lake.stop().await;
}
