//! Flight SQL: the resource limits of a statement, the object versions that it reads, and its cleanup when the
//! reader disconnects.

use arrow::array::{AsArray as _, RecordBatch};
use arrow::compute::concat_batches;
use arrow::datatypes::Int64Type;
use arrow_flight::CancelFlightInfoRequest;
use flightcache_object::Freshness;
use flightcache_proto::ErrorKind;
use flightcache_server::Settings;
use futures::TryStreamExt as _;
use futures::future::select;
use prost::Message as _;

use crate::sql::{Lake, act, ask, assert_kind, text, trips};
use crate::support::{file, flight, settings, until};

const ROWS: i64 = 40_000;

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_that_leaves_stops_the_work_and_frees_its_memory() {
    let lake = Lake::start().await;
    lake.cache.store.put("wide.parquet", file(0, 400_000, 20_000, 8)).await;
    let mut client = lake.client();
    // The sort finishes before the first row is sent, and the result is larger than the connection's buffers.
    let info = client.execute("SELECT * FROM 's3://lake/wide.parquet' ORDER BY c3".to_owned(), None).await.unwrap();
    let mut stream = client.do_get(info.endpoint[0].ticket.clone().unwrap()).await.unwrap();
    assert!(stream.try_next().await.unwrap().is_some());
    let sql = lake.cache.server.sql();
    assert!(sql.memory_used() > 1 << 20, "{} bytes", sql.memory_used());
    assert_eq!(lake.cache.server.engine().metrics().active_statements.get(), 1);
    drop(stream);
    until("memory is free", || sql.memory_used() == 0).await;
    until("the statement has ended", || lake.cache.server.engine().metrics().active_statements.get() == 0).await;
    lake.cache.settled().await;
    lake.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_and_disk_are_bounded() {
    let spill = tempfile::tempdir().unwrap();
    let lake = Lake::with(Settings {
        sql_memory: bytesize::ByteSize::mib(24),
        sql_spill: bytesize::ByteSize::gib(1),
        sql_spill_directory: Some(spill.path().to_owned()),
        ..settings()
    })
    .await;
    // The file has one row group, so every batch is a slice of the same arrays.
    lake.cache.store.put("wide.parquet", file(0, 400_000, 400_000, 8)).await;
    let none =
        Lake::with(Settings { sql_memory: bytesize::ByteSize::mib(1), sql_spill: bytesize::ByteSize::b(0), ..settings() }).await;
    none.cache.store.put("wide.parquet", file(0, 400_000, 20_000, 8)).await;
    let sort = "SELECT * FROM 's3://lake/wide.parquet' ORDER BY c3";
    let error = ask(&mut none.client(), sort).await.unwrap_err();
    assert_kind(&error, ErrorKind::ResourceExhausted, sort);
    until("memory is free", || none.cache.server.sql().memory_used() == 0).await;
    let rows: usize = ask(&mut lake.client(), sort).await.unwrap().iter().map(RecordBatch::num_rows).sum();
    assert_eq!(rows, 400_000, "what does not fit spills");
    let window = "SELECT c1, max(c2) OVER (), c3, c4, c5 FROM 's3://lake/wide.parquet'";
    assert_kind(&ask(&mut none.client(), window).await.unwrap_err(), ErrorKind::ResourceExhausted, window);
    until("memory is free", || lake.cache.server.sql().memory_used() == 0).await;
    lake.stop().await;
    none.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_does_not_fit_is_planned_so_that_it_spills() {
    let (small, large) = (bytesize::ByteSize::mib(24), Settings::default().sql_memory);
    let [few, enough] = [small, large].map(|sql_memory| Settings { sql_memory, ..settings() });
    let without_disk = Settings { sql_spill: bytesize::ByteSize::b(0), ..few.clone() };
    let (few, enough, without_disk) = (Lake::with(few).await, Lake::with(enough).await, Lake::with(without_disk).await);
    for lake in [&few, &enough, &without_disk] {
        lake.cache.store.put("wide.parquet", file(0, 400_000, 20_000, 8)).await;
    }
    for statement in [
        "SELECT count(*), min(a.c2 / 8 + a.c3 / 8 + a.c4 / 8 + a.c5 / 8 + a.c6 / 8), min(b.c2 / 8 + b.c3 / 8 + b.c4 / 8 + b.c5 / 8 + b.c7 / 8) FROM 's3://lake/wide.parquet' a JOIN 's3://lake/wide.parquet' b ON a.c1 = b.c1",
        // All columns are read. With few, the heaps would fit whenever one partition ends before the other has filled its own.
        "SELECT sum(c0), min(greatest(c1, c2, c4, c5, c6, c7)) FROM (SELECT * FROM 's3://lake/wide.parquet' ORDER BY c3 LIMIT 390000)",
    ] {
        let answer = ask(&mut few.client(), statement).await.unwrap();
        assert_eq!(answer, ask(&mut enough.client(), statement).await.unwrap(), "{statement}");
        assert_kind(&ask(&mut without_disk.client(), statement).await.unwrap_err(), ErrorKind::ResourceExhausted, statement);
    }
    for lake in [few, enough, without_disk] {
        lake.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_join_that_will_not_fit_spills_and_the_statement_runs_once() {
    let lake = Lake::with(Settings { sql_memory: bytesize::ByteSize::mib(12), ..settings() }).await;
    lake.cache.store.put("wide.parquet", file(0, 200_000, 20_000, 8)).await;
    // The planner expects nearly all rows to pass the filter. Few rows do, so the sorts never run out of memory.
    let statement = "WITH few AS (SELECT * FROM 's3://lake/wide.parquet' WHERE greatest(c0, 2000) <> c0) \
        SELECT count(*), max(greatest(a.c2, a.c3, a.c4, a.c5, a.c6, a.c7) - greatest(b.c2, b.c3, b.c4, b.c5, b.c6, b.c7)) \
        FROM few a JOIN few b ON a.c1 = b.c1 JOIN 's3://lake/zones.parquet' z ON z.zone = (a.c0 + b.c0) % 50";
    let plan = text(&mut lake.client(), &format!("EXPLAIN {statement}")).await;
    assert_eq!((plan.matches("SortMergeJoinExec").count(), plan.matches("HashJoinExec").count()), (1, 1), "{plan}");
    let answer = ask(&mut lake.client(), statement).await.unwrap();
    let values: Vec<i64> = answer[0].columns().iter().map(|column| column.as_primitive::<Int64Type>().value(0)).collect();
    assert_eq!(values, [2_000, 0]);
    assert_eq!(lake.cache.server.engine().metrics().statement_retries.get(), 0);

    let not_in = "EXPLAIN SELECT * FROM (SELECT nullif(c1, c0) AS k, * FROM 's3://lake/wide.parquet') \
        WHERE k NOT IN (SELECT c1 FROM 's3://lake/wide.parquet' WHERE c0 < 9)";
    let plan = text(&mut lake.client(), not_in).await;
    assert!(plan.contains("join_type=RightAnti") && !plan.contains("SortMergeJoinExec"), "the small side is built: {plan}");
    lake.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_try_takes_small_batches() {
    // A sort needs memory for two copies of a batch. For these rows, the two copies take 1 MiB unless the batches are small.
    // A sort with a small limit cannot hand over, so it gets small batches only when the statement runs again.
    let few = Lake::with(Settings { sql_memory: bytesize::ByteSize::kb(900), ..settings() }).await;
    let enough = Lake::with(settings()).await;
    let sort = "SELECT * FROM 's3://lake/wide.parquet' ORDER BY c3 LIMIT 4000";
    let mut answers = Vec::new();
    for lake in [&few, &enough] {
        lake.cache.store.put("wide.parquet", file(0, 10_000, 10_000, 8)).await;
        let batches = ask(&mut lake.client(), sort).await.unwrap();
        answers.push(concat_batches(&batches[0].schema(), &batches).unwrap());
    }
    assert_eq!(answers[0], answers[1]);
    assert!(few.cache.server.engine().metrics().statement_retries.get() > 0);
    few.stop().await;
    enough.stop().await;
}

/// A statement that runs for minutes.
const ENDLESS: &str =
    "SELECT count(*) FROM 's3://lake/wide.parquet' a JOIN 's3://lake/wide.parquet' b ON a.c0 % 10 = b.c0 % 10 AND a.c1 <> b.c2";

#[tokio::test(flavor = "multi_thread")]
async fn joins_are_listed_and_ended_while_they_compare_rows() {
    let lake = Lake::start().await;
    lake.cache.store.put("wide.parquet", file(0, 400_000, 20_000, 8)).await;
    let (client, sql) = (&lake.cache.client, lake.cache.server.sql());
    assert_eq!(client.statements().await.unwrap(), []);
    // The first condition matches many rows, and the others match none.
    for condition in
        ["a.c0 % 10 = b.c0 % 10 AND a.c1 <> b.c2", "(a.c1 | b.c2) = 7", "a.c0 % 10 = b.c0 % 10 AND (a.c1 | b.c2) = 7"]
    {
        let statement = format!("SELECT count(*) FROM 's3://lake/wide.parquet' a JOIN 's3://lake/wide.parquet' b ON {condition}");
        let (mut asker, asked) = (lake.client(), statement.clone());
        let ended = tokio::spawn(async move { ask(&mut asker, &asked).await });
        until("it holds a column", || sql.memory_used() >= 400_000 * 8).await;
        let listed = client.statements().await.unwrap();
        let [listed] = &listed[..] else { panic!("{listed:?}") };
        assert_eq!((listed.sql.as_str(), listed.caller.as_str()), (statement.as_str(), "everybody"));
        assert_eq!(client.cancel_statement("none").await.unwrap_err().kind, ErrorKind::NotFound);
        assert_eq!(client.cancel_statement(&listed.id[..8]).await.unwrap().len(), 1);
        assert_kind(&ended.await.unwrap().unwrap_err(), ErrorKind::Cancelled, &statement);
        until("memory is free", || sql.memory_used() == 0).await;
        assert_eq!(client.statements().await.unwrap(), []);
    }
    lake.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_statement_ends_in_time() {
    let lake = Lake::with(Settings { sql_timeout: std::time::Duration::from_millis(300), ..settings() }).await;
    lake.cache.store.put("wide.parquet", file(0, 400_000, 20_000, 8)).await;
    // This statement produces no batch for hours, and runs in the statement's own task.
    let without_match =
        "SELECT a.c0, b.c0 FROM 's3://lake/wide.parquet' a FULL JOIN 's3://lake/wide.parquet' b ON (a.c1 | b.c2) = 7";
    for statement in [ENDLESS, without_match] {
        assert_kind(&ask(&mut lake.client(), statement).await.unwrap_err(), ErrorKind::ResourceExhausted, statement);
    }
    until("memory is free", || lake.cache.server.sql().memory_used() == 0).await;
    lake.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_overwritten_object_is_read_anew_alone_and_in_a_prefix() {
    // The cache trusts its cached version until a read from the store reveals the overwrite. Each case has a table, the object
    // that is overwritten, and the number of the table's rows in other objects.
    for (table, key, other_rows) in [("trips/a.parquet", "trips/a.parquet", 0), ("trips/", "trips/b.parquet", ROWS / 2)] {
        let lake = Lake::with(Settings { freshness: Freshness::Immutable, ..settings() }).await;
        let mut client = lake.client();
        ask(&mut client, &format!("SELECT count(*) FROM 's3://lake/{table}'")).await.unwrap();
        lake.cache.store.put(key, trips(500_000, ROWS / 4)).await;
        let expected: i64 = (0..other_rows).chain(500_000..500_000 + ROWS / 4).map(|id| id * 31 % 50).sum();
        let batches = ask(&mut client, &format!("SELECT sum(zone) AS s FROM 's3://lake/{table}'")).await.unwrap();
        assert_eq!(batches[0].column(0).as_primitive::<Int64Type>().value(0), expected, "{table}");
        lake.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn so_many_statements_run_at_a_time() {
    let memory_wait = std::time::Duration::from_secs(2);
    // Disable result caching, because a cached result is served without counting towards the limit on concurrent statements.
    let lake = Lake::with(Settings { sql_statements: 1, memory_wait, reuse: false, ..settings() }).await;
    let mut client = lake.client();
    // The statement must keep computing, because a statement that waits for its reader releases its admission permit.
    let endless = "SELECT max(value % 7) FROM generate_series(1, 1000000000000)";
    let info = client.execute(endless.to_owned(), None).await.unwrap();
    let stream = client.do_get(info.endpoint[0].ticket.clone().unwrap()).await.unwrap();
    let count = "SELECT count(*) FROM 's3://lake/zones.parquet'";
    assert_kind(&ask(&mut lake.client(), count).await.unwrap_err(), ErrorKind::ResourceExhausted, count);
    drop(stream);
    assert_eq!(ask(&mut lake.client(), count).await.unwrap()[0].num_rows(), 1, "the next runs once there is room");

    // A cancelled statement also releases its permit, even while its reader stays connected without reading.
    let info = client.execute(endless.to_owned(), None).await.unwrap();
    let stream = client.do_get(info.endpoint[0].ticket.clone().unwrap()).await.unwrap();
    let cancel = CancelFlightInfoRequest { info: Some(info) }.encode_to_vec();
    act(&mut flight(&lake.cache.server), "CancelFlightInfo", cancel).await.unwrap();
    assert_eq!(ask(&mut lake.client(), count).await.unwrap()[0].num_rows(), 1);
    drop(stream);

    // Planning has its own limit on concurrent statements, with the same value as the limit for execution.
    let permits = lake.cache.store.gate.forget_permits(tokio::sync::Semaphore::MAX_PERMITS);
    let (mut one, mut other) = (lake.client(), lake.client());
    let sum = "SELECT sum(id) FROM 's3://lake/trips/'";
    let (refused, planned) = select(Box::pin(ask(&mut one, sum)), Box::pin(ask(&mut other, sum))).await.factor_first();
    assert_kind(&refused.unwrap_err(), ErrorKind::ResourceExhausted, "planning");
    lake.cache.store.gate.add_permits(permits);
    planned.await.unwrap();
    lake.stop().await;
}
