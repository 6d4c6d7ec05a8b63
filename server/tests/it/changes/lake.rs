//! The fixture for `changes.rs`: server nodes, an object store and a catalog, with helpers that write and read numbered
//! versions (*states*) of a table.
//!
//! In state N, a table's greatest value is N. A table without rows has N columns instead, and a list of tables has N entries.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use bytesize::ByteSize;
use flightcache::{Client, ScanStream};
use flightcache_base::caller::Caller;
use flightcache_object::Freshness;
use flightcache_server::{Server, Settings};
use object_store::ObjectStoreExt as _;
use parquet::arrow::arrow_reader::ParquetRecordBatchReader;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::{Cached, Cause};
use crate::cluster::{client, converged, node, start};
use crate::store::{TestStore, shared};
use crate::support::{file, settings, values};

const ROOT: &str = "s3://lake/";
const HOUR: Duration = Duration::from_hours(1);

pub(super) struct Case {
    pub(super) cached: Cached,
    /// The URL of the case's folder, without a closing slash.
    pub(super) folder: String,
    /// The URL of the folder in which the test writes and deletes data files.
    pub(super) data: String,
    /// The URL or the name of the table.
    pub(super) table: String,
}

impl Case {
    fn new(cause: Cause, cached: Cached) -> Self {
        let folder = format!("{ROOT}{cached:?}/{cause:?}");
        let data = match cached {
            Cached::LargeListing | Cached::LargeSize => format!("{folder}/k=50"),
            Cached::Discovered => format!("{folder}/orders"),
            _ => folder.clone(),
        };
        let table = match cached {
            Cached::Version => format!("{folder}/1.parquet"),
            Cached::Dataset => format!("scratch://{cause:?}"),
            Cached::GlobListing => format!("{folder}/*.parquet"),
            Cached::CatalogTable | Cached::CatalogList => "prod.sales.t1".to_owned(),
            Cached::Discovered => format!("{data}/"),
            _ => format!("{folder}/"),
        };
        Self { cached, folder, data, table }
    }

    pub(super) fn file(&self, number: i64) -> String {
        format!("{}/{number}.parquet", self.data)
    }
}

pub(super) struct Lake {
    store: Arc<TestStore>,
    /// The storage location of the mock catalog's tables, and their current version number.
    catalog: Arc<Mutex<(String, i64)>>,
    pub(super) nodes: Vec<(Server, Client)>,
}

impl Lake {
    pub(super) async fn start(size: usize) -> Self {
        let mut lake = Self { store: Arc::new(TestStore::new()), catalog: Arc::default(), nodes: Vec::new() };
        let catalog = serve_catalog(Arc::clone(&lake.catalog)).await;
        let discovered = format!("{ROOT}{:?}/", Cached::Discovered);
        lake.upload(&format!("{discovered}README"), "This file makes the folder exist.").await;
        for _ in 0..size {
            let settings = Settings {
                freshness: Freshness::Ttl(HOUR),
                writable: vec![ROOT.to_owned()],
                // Faster gossip would take a large share of the test's CPU time.
                gossip_interval: Duration::from_millis(250),
                capacity: ByteSize::mib(256),
                scratch_capacity: ByteSize::mib(16),
                catalogs: vec![toml::from_str(&format!("name = 'prod'\nkind = 'iceberg-rest'\nuri = '{catalog}'")).unwrap()],
                ..if size == 1 { settings() } else { node("changes", &lake.servers()) }
            };
            let server = start(&settings, &lake.store).await;
            server.engine().tables().discover(std::slice::from_ref(&discovered), &[], &Arc::default());
            let client = client(&server).await;
            lake.nodes.push((server, client));
        }
        if size > 1 {
            converged(&lake.servers()).await;
        }
        futures::future::join_all(lake.servers().into_iter().map(Server::ready)).await;
        lake
    }

    fn servers(&self) -> Vec<&Server> {
        self.nodes.iter().map(|(server, _)| server).collect()
    }

    /// Writes one row through the first node.
    pub(super) async fn put(&self, url: &str, value: i64) {
        let rows = ParquetRecordBatchReader::try_new(row(value), 1).unwrap();
        Box::pin(self.nodes[0].1.put(url, rows).send()).await.unwrap();
    }

    /// Writes an object directly to the store.
    async fn upload(&self, url: &str, bytes: impl Into<Bytes>) {
        TestStore::put(&self.store, &url[ROOT.len()..], bytes).await;
    }

    /// Creates the first version of a test case's table, and makes all nodes cache it.
    pub(super) async fn create(&self, cause: Cause, cached: Cached) -> Case {
        let case = Case::new(cause, cached);
        let other = row(0);
        for hidden in ["_old.parquet", "_old/a.parquet"] {
            self.upload(&format!("{}/{hidden}", case.data), other.clone()).await;
        }
        self.write(&case, 1).await;
        match case.cached {
            Cached::Dataset => self.put(&case.table, 1).await,
            // Together with the file in `k=50`, these 5,000 files are just enough for the server to treat the table as large.
            Cached::LargeListing | Cached::LargeSize => {
                for at in 0..5_000 {
                    self.upload(&format!("{}/k={}/{at}.parquet", case.folder, 1 + 2 * (at % 50)), other.clone()).await;
                }
            }
            // Refresh the table first. All test cases use the same catalog and source, so the nodes still have metadata cached
            // from the previous case.
            Cached::CatalogTable | Cached::CatalogList | Cached::Discovered => {
                self.nodes[0].1.refresh(&case.table).await.unwrap();
            }
            _ => {}
        }
        self.expect(&case, 1, "at the start").await;
        case
    }

    /// Writes version `state` of the table directly to the store and the catalog, bypassing the servers. Only the cache under
    /// test keeps the servers from seeing the change.
    pub(super) async fn write(&self, case: &Case, state: i64) {
        let folder = &case.folder;
        let commit = |version: i64| format!("{folder}/_delta_log/{version:020}.json");
        match (case.cached, state) {
            (Cached::Dataset, _) => {}
            (Cached::Version, _) => self.upload(&case.file(1), row(state)).await,
            (Cached::LargeSize, 2) => {
                let key = format!("{}/k=51/25.parquet", &folder[ROOT.len()..]);
                shared(&self.store).delete(&key.into()).await.unwrap();
            }
            (Cached::Discovered, 2) => self.upload(&format!("{folder}/users/1.parquet"), row(state)).await,
            (Cached::Listing | Cached::GlobListing | Cached::LargeListing | Cached::LargeSize | Cached::Discovered, _) => {
                self.upload(&case.file(state), row(state)).await;
            }
            (Cached::DeltaHead, _) => {
                self.upload(&case.file(state), row(state)).await;
                self.upload(&commit(state - 1), delta_commit(folder, state)).await;
            }
            (Cached::Identity, _) | (Cached::Format, 2) => {
                self.upload(&case.file(1), row(state)).await;
                self.upload(&commit(0), delta_commit(&format!("{folder}{state}"), 1)).await;
            }
            (Cached::IcebergHead | Cached::Format | Cached::CatalogTable | Cached::CatalogList, _) => {
                self.upload(&metadata_url(folder, state), iceberg_metadata(folder, state)).await;
                *self.catalog.lock().unwrap() = (folder.clone(), state);
            }
        }
    }

    /// Asserts that all nodes see version `state` of the table. The last node is checked first, because in a cluster it does
    /// not receive the invalidating request directly.
    pub(super) async fn expect(&self, case: &Case, state: i64, when: &str) {
        self.expect_at_last_node(case, state, when).await;
        for (at, (server, client)) in self.nodes.iter().enumerate().rev() {
            assert_eq!(Box::pin(read_at(server, client, case)).await, state, "{:?} at node {at} {when}", case.cached);
        }
    }

    /// Asserts that the last node sees version `state` of the table. Uses a SQL query if the version shows in the table's rows
    /// or columns.
    pub(super) async fn expect_at_last_node(&self, case: &Case, state: i64, when: &str) {
        let (server, client) = self.nodes.last().unwrap();
        let table = &case.table;
        let run = async |statement: String| state_of(Box::pin(client.sql(statement)).await.unwrap()).await;
        let read = match case.cached {
            Cached::LargeSize | Cached::CatalogList | Cached::Discovered => Box::pin(read_at(server, client, case)).await,
            Cached::CatalogTable => run(format!("SELECT * FROM {table}")).await,
            Cached::IcebergHead | Cached::Format => run(format!("SELECT * FROM '{table}'")).await,
            Cached::LargeListing => run(format!("SELECT max(c0 % 100) FROM '{table}' WHERE k = 50")).await,
            _ => run(format!("SELECT max(c0 % 100) FROM '{table}'")).await,
        };
        assert_eq!(read, state, "{:?} {when}", case.cached);
    }
}

async fn read_at(server: &Server, client: &Client, case: &Case) -> i64 {
    let engine = server.engine();
    let caller = Caller::everybody();
    match case.cached {
        Cached::LargeSize => {
            let open = engine.opener.open_table(&case.table, Instant::now(), &caller, &Arc::default()).await.unwrap();
            if open.table().partial_directory().unwrap().is_large() { 1 } else { 2 }
        }
        Cached::CatalogList => engine.tables().catalogs().list(&caller, HOUR).await[0].tables.len() as i64,
        Cached::Discovered => {
            let names = engine.tables().names();
            names.discover(&caller).await;
            names.finish_discovery().await;
            let schema = format!("{}/", case.folder.rsplit('/').next().unwrap().to_lowercase());
            names.names(&caller).iter().filter(|name| name.starts_with(&schema)).count() as i64
        }
        Cached::LargeListing => state_of(client.scan(&case.table).columns(["c0"]).filter("k = 50").send().await.unwrap()).await,
        _ => state_of(client.scan(&case.table).send().await.unwrap()).await,
    }
}

async fn state_of(rows: ScanStream) -> i64 {
    let columns = rows.schema().fields().len() as i64;
    values(&rows.collect().await.unwrap()).into_iter().max().unwrap_or(columns)
}

fn row(value: i64) -> Bytes {
    file(value, 1, 1, 1)
}

/// Returns a commit of the Delta table `id` that adds the file with this number.
fn delta_commit(id: &str, number: i64) -> String {
    let schema = json!({"type": "struct", "fields": [{"name": "c0", "type": "long", "nullable": true, "metadata": {}}]});
    let format = json!({"provider": "parquet", "options": {}});
    let path = format!("{number}.parquet");
    let log = [
        json!({"protocol": {"minReaderVersion": 1, "minWriterVersion": 2}}),
        json!({"metaData": {"id": id, "format": format, "schemaString": schema.to_string(), "partitionColumns": [], "configuration": {}}}),
        json!({"add": {"path": path, "partitionValues": {}, "size": row(number).len(), "modificationTime": 1, "dataChange": true}}),
    ];
    log.map(|line| line.to_string()).join("\n")
}

fn metadata_url(location: &str, state: i64) -> String {
    format!("{location}/metadata/v{state}.metadata.json")
}

/// Returns the metadata of an Iceberg table without rows.
fn iceberg_metadata(location: &str, state: i64) -> String {
    let field = |id: i64| json!({"id": id, "name": format!("c{id}"), "type": "long", "required": false});
    let schema = json!({"type": "struct", "schema-id": state, "fields": (1..=state).map(field).collect::<Value>()});
    json!({"format-version": 1, "table-uuid": location, "location": location, "last-updated-ms": state, "schema": schema})
        .to_string()
}

/// Starts a mock Iceberg REST catalog, and returns its URL. It lists `sales.t1` to `sales.tN`, where N is the number in
/// `tables`.
async fn serve_catalog(tables: Arc<Mutex<(String, i64)>>) -> String {
    let respond = move |uri: http::Uri| {
        let (location, state) = tables.lock().unwrap().clone();
        let names: Value = (1..=state).map(|at| json!({"name": format!("t{at}")})).collect();
        let body = match uri.path() {
            "/v1/config" => json!({"defaults": {}, "overrides": {}}),
            "/v1/namespaces" => json!({"namespaces": [["sales"]]}),
            "/v1/namespaces/sales/tables" => json!({"identifiers": names}),
            _ => json!({"metadata-location": metadata_url(&location, state), "metadata": {"location": location}}),
        };
        std::future::ready(body.to_string())
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, axum::Router::new().fallback(respond)).await.unwrap() });
    url
}
