//! Every cause of invalidation against every kind of cached observation, on one node and on three.
//!
//! Each case has a folder of its own. The nodes cache the folder, its files change directly in the store, and then the cause is
//! applied. Statements are repeated, so that plans, aggregate states and results are cached on top of the observation.

use std::sync::Arc;
use std::time::Duration;

use flightcache::Client;
use flightcache_server::access::Caller;
use flightcache_server::object::Freshness;
use flightcache_server::{Server, Settings};
use parquet::arrow::arrow_reader::ParquetRecordBatchReader;
use serde_json::json;

use crate::cluster::{client, converged, node, start};
use crate::store::TestStore;
use crate::support::{file, settings, values};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Cause {
    RefreshOfAnother,
    Refresh,
    Evict,
    Erase,
    Put,
    Delete,
    DeletePrefix,
    FailedRead,
    WarmRule,
    DescribeNow,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Cached {
    Version,
    Listing,
    GlobListing,
    TableHead,
}

const CACHED: [Cached; 4] = [Cached::Version, Cached::Listing, Cached::GlobListing, Cached::TableHead];
const NEW: Option<i64> = Some(2);
const OLD: Option<i64> = Some(1);
/// The value that is read through each of [`CACHED`] after each cause. The server refuses to write within a Delta table.
const EXPECTED: [(Cause, [Option<i64>; CACHED.len()]); 10] = [
    (Cause::RefreshOfAnother, [OLD, OLD, OLD, OLD]),
    (Cause::Refresh, [NEW, NEW, NEW, NEW]),
    (Cause::Evict, [NEW, NEW, NEW, NEW]),
    (Cause::Erase, [NEW, NEW, NEW, NEW]),
    (Cause::Put, [NEW, NEW, NEW, None]),
    // These two delete other objects of the folder.
    (Cause::Delete, [OLD, NEW, NEW, None]),
    (Cause::DeletePrefix, [OLD, NEW, NEW, None]),
    (Cause::FailedRead, [NEW, NEW, NEW, NEW]),
    (Cause::WarmRule, [OLD, NEW, NEW, NEW]),
    (Cause::DescribeNow, [NEW, NEW, NEW, NEW]),
];

/// Writes files so that the table's greatest value is `value`. Only a cached observation of the kind `cached` hides the change.
async fn write(store: &TestStore, folder: &str, cached: Cached, value: i64) {
    let name = format!("{}.parquet", if cached == Cached::Version { 1 } else { value });
    let bytes = file(value, 1, 1, 1);
    if cached == Cached::TableHead {
        let schema = json!({"type": "struct", "fields": [{"name": "c0", "type": "long", "nullable": true, "metadata": {}}]});
        let format = json!({"provider": "parquet", "options": {}});
        let log = [
            json!({"protocol": {"minReaderVersion": 1, "minWriterVersion": 2}}),
            json!({"metaData": {"id": folder, "format": format, "schemaString": schema.to_string(), "partitionColumns": [], "configuration": {}}}),
            json!({"add": {"path": name, "partitionValues": {}, "size": bytes.len(), "modificationTime": 1, "dataChange": true}}),
        ];
        store.put(&format!("{folder}/_delta_log/{:020}.json", value - 1), log.map(|line| line.to_string()).join("\n")).await;
    }
    store.put(&format!("{folder}/{name}"), bytes).await;
}

/// Asserts the greatest value of a table at each node, by a scan and by a statement.
async fn expect(nodes: &[(Server, Client)], url: &str, value: Option<i64>) {
    for (_, client) in nodes {
        let statement = client.sql(format!("SELECT max(c0 % 10) FROM '{url}'")).await.unwrap();
        assert_eq!(values(&statement.collect().await.unwrap()).pop(), value, "{url}");
        let scan = client.scan(url).send().await.unwrap();
        assert_eq!(values(&scan.collect().await.unwrap()).into_iter().max(), value, "{url}");
    }
}

/// Applies a cause: a user's request is sent to the first node only, and a node-local cause is applied at every node.
async fn apply(cause: Cause, cached: Cached, nodes: &[(Server, Client)], folder: &str, url: &str) {
    let first = &nodes[0].1;
    let object = format!("{folder}/1.parquet");
    match cause {
        Cause::RefreshOfAnother => first.refresh(&format!("{folder}2")).await.unwrap(),
        Cause::Refresh => first.refresh(folder).await.unwrap(),
        Cause::Evict => _ = first.evict(url).await.unwrap(),
        Cause::Erase => _ = first.erase(url).await.unwrap(),
        Cause::Put => {
            let rows = ParquetRecordBatchReader::try_new(file(if cached == Cached::Version { 2 } else { 0 }, 1, 1, 1), 1);
            first.put(object, rows.unwrap()).send().await.unwrap();
        }
        Cause::Delete => _ = first.delete(format!("{folder}/_old/a.parquet")).await.unwrap(),
        Cause::DeletePrefix => _ = first.delete_recursive(format!("{folder}/_old/")).await.unwrap(),
        Cause::FailedRead => {
            for (server, _) in nodes {
                server.engine().catalog().invalidate_objects(std::iter::once(object.as_str()));
            }
        }
        Cause::WarmRule => {
            for (server, _) in nodes {
                server.engine().catalog().tables().expire(url, &Caller::everybody()).await.unwrap();
            }
        }
        Cause::DescribeNow => {
            for (server, _) in nodes {
                let request = flightcache::action::TableRequest { url: url.to_owned(), now: true, passed_on: true, part: None };
                let _described = server.engine().describe(request, &Caller::everybody(), &Arc::default()).await.unwrap();
            }
        }
    }
}

async fn check(size: usize) {
    let store = Arc::new(TestStore::new());
    let mut nodes: Vec<(Server, Client)> = Vec::new();
    for _ in 0..size {
        let seeds: Vec<&Server> = nodes.iter().map(|(server, _)| server).collect();
        let settings = Settings {
            freshness: Freshness::Ttl(Duration::from_hours(1)),
            writable: vec!["s3://lake/".to_owned()],
            ..if size == 1 { settings() } else { node("changes", &seeds) }
        };
        let server = start(&settings, &store).await;
        let client = client(&server).await;
        nodes.push((server, client));
    }
    if size > 1 {
        converged(&nodes.iter().map(|(server, _)| server).collect::<Vec<_>>()).await;
    }
    for (cause, row) in EXPECTED {
        for (cached, expected) in CACHED.into_iter().zip(row).filter(|(_, expected)| expected.is_some()) {
            let key = format!("{cause:?}/{cached:?}");
            let folder = format!("s3://lake/{key}");
            let url = match cached {
                Cached::Version => format!("{folder}/1.parquet"),
                Cached::GlobListing => format!("{folder}/*.parquet"),
                Cached::Listing | Cached::TableHead => format!("{folder}/"),
            };
            store.put(&format!("{key}/_old/a.parquet"), file(0, 1, 1, 1)).await;
            for value in [1, 2] {
                write(&store, &key, cached, value).await;
                Box::pin(expect(&nodes, &url, OLD)).await;
            }
            Box::pin(apply(cause, cached, &nodes, &folder, &url)).await;
            Box::pin(expect(&nodes, &url, expected)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_cause_reaches_each_cache_of_one_node() {
    Box::pin(check(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_cause_reaches_each_cache_of_three_nodes() {
    Box::pin(check(3)).await;
}
