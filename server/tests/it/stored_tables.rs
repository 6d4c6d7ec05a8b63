//! Tests that tables created with SQL survive a restart, and that a node reports readiness only after it has loaded them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_cluster::now_ms;
use flightcache_proto::action::{self, NamedTable, TablesRequest};
use flightcache_server::{Server, Settings};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::cluster::{converged, node, start};
use crate::sql;
use crate::store::TestStore;
use crate::support::{ask_admin, channel, file, flight, settings, until};

async fn lake() -> Arc<TestStore> {
    TestStore::holding(file(0, 10, 10, 1)).await
}

fn keeping(directory: &Path, settings: Settings) -> Settings {
    Settings { data_directory: Some(directory.to_owned()), ..settings }
}

async fn create(server: &Server, name: &str) {
    run(server, &format!("CREATE EXTERNAL TABLE {name} STORED AS PARQUET LOCATION 's3://lake/t.parquet'")).await;
}

async fn run(server: &Server, statement: &str) {
    sql::ask(&mut sql::client(server), statement).await.unwrap();
}

fn names(server: &Server) -> Vec<String> {
    server.sql().table_names(&Caller::everybody())
}

/// Returns the status of `/readyz`, and the gRPC health of the whole server and of its Flight service.
async fn probes(server: &Server) -> (u16, Vec<ServingStatus>) {
    let mut client = HealthClient::new(channel(server));
    let mut health = Vec::new();
    for service in ["", "arrow.flight.protocol.FlightService"] {
        health.push(client.check(HealthCheckRequest { service: service.to_owned() }).await.unwrap().into_inner().status());
    }
    (ask_admin(server, "GET /readyz", "connection: close\r\n", "").await.0, health)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_alone_is_ready_at_once_with_its_tables() {
    let store = lake().await;
    let directory = tempfile::tempdir().unwrap();
    let settings = keeping(directory.path(), settings());
    let server = start(&settings, &store).await;
    create(&server, "kept").await;
    create(&server, "dropped").await;
    run(&server, "DROP TABLE dropped").await;
    assert!(server.shutdown().await);

    let server = start(&settings, &store).await;
    assert_eq!(probes(&server).await, (200, vec![ServingStatus::Serving; 2]));
    assert_eq!(names(&server), ["kept"]);
    run(&server, "SELECT * FROM kept").await;
    assert!(server.shutdown().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_looks_for_others_is_not_ready() {
    let patient =
        Settings { gossip_interval: Duration::from_mins(1), detection_bound: Duration::from_hours(1), ..node("looking", &[]) };
    let server = start(&patient, &lake().await).await;
    assert_eq!(probes(&server).await, (503, vec![ServingStatus::NotServing; 2]));
    assert_eq!(ask_admin(&server, "GET /healthz", "connection: close\r\n", "").await.0, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_does_not_respond_delays_readiness_but_does_not_prevent_it() {
    let store = lake().await;
    let first = start(&node("silent-member", &[]), &store).await;
    create(&first, "t").await;
    // This node gossips, but advertises a port that never responds.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let advertise = Some(format!("grpc+tcp://{}", listener.local_addr().unwrap()));
    let _silent = start(&Settings { advertise, ..node("silent-member", &[&first]) }, &store).await;
    until("the silent node is known", || first.cluster().has_profiles(2)).await;
    let second = start(&node("silent-member", &[&first]), &store).await;
    second.ready().await;
    assert_eq!(probes(&second).await, (200, vec![ServingStatus::Serving; 2]));
    until("it has the tables of the node that responds", || names(&second) == ["t"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_away_long_brings_no_dropped_table_back() {
    let store = lake().await;
    let directory = tempfile::tempdir().unwrap();
    let stayed = start(&node("away", &[]), &store).await;
    // A node that hears from no peer for ten gossip rounds assumes that it is the first node of the cluster. Use long rounds,
    // so that this does not happen on a busy machine.
    let settings =
        Settings { gossip_interval: Duration::from_millis(400), ..keeping(directory.path(), node("away", &[&stayed])) };
    let away = start(&settings, &store).await;
    converged(&[&stayed, &away]).await;
    for name in ["kept", "long_ago", "lately"] {
        create(&stayed, name).await;
    }
    until("both have the tables", || names(&away).len() == 3).await;
    assert!(away.shutdown().await);

    run(&stayed, "DROP TABLE long_ago").await;
    // These 10,000 newer tombstones evict the tombstone of `long_ago`.
    let at = now_ms() + 60_000;
    let tables = (0..10_000).map(|number| NamedTable { name: format!("gone{number}"), url: None, at: at + number }).collect();
    sql::act(&mut flight(&stayed), action::TABLES, serde_json::to_vec(&TablesRequest { tables }).unwrap()).await.unwrap();
    run(&stayed, "DROP TABLE lately").await;
    create(&stayed, "new").await;

    let back = start(&settings, &store).await;
    back.ready().await;
    assert_eq!(names(&back), ["kept", "new"]);
    create(&back, "sent_last").await;
    until("all its records have arrived", || names(&stayed).iter().any(|name| name == "sent_last")).await;
    assert_eq!(names(&stayed), ["kept", "new", "sent_last"]);
}
