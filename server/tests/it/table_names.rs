//! A table is found by its name in any letter case, unless that is ambiguous.

use std::sync::Arc;

use arrow::array::{AsArray as _, RecordBatch};
use arrow_flight::sql::CommandGetTables;
use flightcache::ErrorKind;
use flightcache_proto::action;
use flightcache_server::Settings;
use futures::TryStreamExt as _;

use crate::sql;
use crate::store::TestStore;
use crate::support::{Cache, file, flight, settings, values};

/// Starts a server with the given tables. A table `(name, N)` is `s3://lake/N.parquet`, which has one row with the value N.
async fn configured(tables: &[(&str, i64)]) -> Cache {
    let store = Arc::new(TestStore::new());
    for value in 1..=3 {
        store.put(&format!("{value}.parquet"), file(value, 1, 1, 1)).await;
    }
    let tables = tables.iter().map(|(name, value)| ((*name).to_owned(), format!("s3://lake/{value}.parquet"))).collect();
    Cache::with(Settings { tables, ..settings() }, store).await
}

async fn ask(cache: &Cache, statement: &str) -> Vec<RecordBatch> {
    sql::ask(&mut sql::client(&cache.server), statement).await.expect(statement)
}

async fn refused(cache: &Cache, statement: &str, kind: ErrorKind) -> String {
    let error = sql::ask(&mut sql::client(&cache.server), statement).await.unwrap_err();
    sql::assert_kind(&error, kind, statement);
    format!("{error:?}")
}

async fn value_of(cache: &Cache, table: &str) -> Vec<i64> {
    values(&ask(cache, &format!("SELECT c0 FROM {table}")).await)
}

fn texts(batches: &[RecordBatch], column: &str) -> Vec<String> {
    let columns = batches.iter().map(|batch| batch.column_by_name(column).unwrap().as_string::<i32>());
    columns.flat_map(|column| column.iter().flatten().map(str::to_owned)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn sql_finds_any_spelling() {
    let cache = configured(&[("Trips", 1)]).await;
    ask(&cache, r#"CREATE EXTERNAL TABLE "Zones" STORED AS PARQUET LOCATION 's3://lake/2.parquet'"#).await;
    for table in
        ["Trips", "trips", "TRIPS", r#""Trips""#, r#""tRips""#, "public.Trips", "Flightcache.Public.Trips", "Trips LIMIT 1"]
    {
        assert_eq!(value_of(&cache, table).await, [1], "{table}");
    }
    assert_eq!(values(&ask(&cache, "SELECT Zones.c0 FROM Trips JOIN Zones ON Trips.c0 < Zones.c0").await), [2]);
    for statement in
        ["DESCRIBE Trips", "SHOW COLUMNS FROM Trips", r#"SHOW COLUMNS FROM "Trips""#, "SHOW COLUMNS FROM public.Zones"]
    {
        assert_eq!(texts(&ask(&cache, statement).await, "column_name"), ["c0"], "{statement}");
    }
    let listing = "SELECT table_name FROM information_schema.tables, zones WHERE table_schema = 'public' ORDER BY 1";
    assert_eq!(texts(&ask(&cache, listing).await, "table_name"), ["Trips", "Zones"]);
    refused(&cache, "SELECT * FROM other.Trips", ErrorKind::NotFound).await;
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn scans_and_actions_find_any_spelling() {
    let cache = configured(&[("Trips", 1)]).await;
    for name in ["Trips", "trips", "TRIPS"] {
        assert_eq!(cache.values(name, "c0").await.unwrap(), [1], "{name}");
        for action in [action::INFO, action::TABLE, action::WARM, action::EVICT] {
            let results = sql::act(&mut flight(&cache.server), action, format!(r#"{{"url": "{name}"}}"#).into_bytes()).await;
            assert!(!results.expect(action).is_empty(), "{action} {name}");
        }
        assert_eq!(cache.server.engine().stats().resident_chunks, 0, "{name}");
    }
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn drivers_find_the_folded_name() {
    let cache = configured(&[("Taxi_Trips", 1), ("TaxiXTrips", 2), ("zones", 2), ("Zones", 3)]).await;
    let mut client = sql::client(&cache.server);
    for (pattern, expected) in
        [("taxi_trips", &["Taxi_Trips"][..]), (r"taxi\_trips", &["Taxi_Trips"]), ("zones", &["zones"]), ("ZONES", &[])]
    {
        let pattern = Some(pattern.to_owned());
        let command = CommandGetTables { table_name_filter_pattern: pattern, include_schema: true, ..Default::default() };
        let ticket = client.get_tables(command).await.unwrap().endpoint.remove(0).ticket.unwrap();
        let batches: Vec<RecordBatch> = client.do_get(ticket).await.unwrap().try_collect().await.unwrap();
        assert_eq!(texts(&batches, "table_name"), expected);
    }
    drop(client);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_exact_name_comes_first_and_ambiguity_is_an_error() {
    let cache = configured(&[("Trips", 1), ("TRIPS", 2)]).await;
    assert!(refused(&cache, "SELECT * FROM trips", ErrorKind::InvalidRequest).await.contains("ambiguous"));
    assert_eq!(cache.values("trips", "c0").await.unwrap_err().kind, ErrorKind::InvalidRequest);
    assert_eq!(cache.values("TRIPS", "c0").await.unwrap(), [2]);

    ask(&cache, "DROP TABLE IF EXISTS Trips").await;
    ask(&cache, "CREATE EXTERNAL TABLE Trips STORED AS PARQUET LOCATION 's3://lake/3.parquet'").await;
    for (table, expected) in [("Trips", 3), (r#""Trips""#, 1), (r#""TRIPS""#, 2)] {
        assert_eq!(value_of(&cache, table).await, [expected], "{table}");
    }
    ask(&cache, "DROP TABLE Trips").await;
    assert!(refused(&cache, "DROP TABLE Trips", ErrorKind::Denied).await.contains("settings"));

    ask(&cache, r#"CREATE EXTERNAL TABLE "Zones" STORED AS PARQUET LOCATION 's3://lake/3.parquet'"#).await;
    assert!(refused(&cache, "DROP TABLE Zones", ErrorKind::NotFound).await.contains("double quotes"));
    assert_eq!(value_of(&cache, "zones").await, [3]);
    cache.stop().await;
}
