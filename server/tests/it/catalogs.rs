//! Tables of catalogs, against mock catalogs on loopback: paging, tokens, signatures, vended credentials, errors and rights.

mod mock;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::array::RecordBatch;
use arrow::util::display::array_value_to_string;
use axum::body::Body;
use axum::response::Response;
use flightcache::{Client, ConnectOptions, ErrorKind};
use flightcache_object::Freshness;
use flightcache_server::access::AccessSettings;
use flightcache_server::settings::SourceSettings;
use flightcache_server::{Server, Settings};
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};

use self::mock::{Asked, Mock, ok, refused};
use crate::store::TestStore;
use crate::support::{Cache, file, settings, until};

const ICEBERG: &str = "iceberg/t/copy_on_write";
const DELTA: &str = "delta/t/deletion_vectors";
const ICEBERG_ROWS: usize = 1_713;
const DELTA_ROWS: usize = 1_713;
const ORDERS: &str = "/v1/namespaces/sales/tables/orders";
const AWS_KEYS: &str = "access_key_id = 'id'\nsecret_access_key = 'hush'\nsession_token = 'session'\nregion = 'eu-north-1'";

fn lake() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../ci/tests/tables/lake")
}

/// Returns settings with the catalog `prod`, which the server consults on every request.
fn with_catalog(kind: &str, catalog: &Mock, keys: &str) -> Settings {
    let catalog = toml::from_str(&format!("name = 'prod'\nkind = '{kind}'\nuri = '{}'\n{keys}", catalog.url)).unwrap();
    Settings { catalogs: vec![catalog], freshness: Freshness::Always, ..settings() }
}

/// Starts a server whose store holds the Iceberg table and the Delta table.
async fn start(settings: Settings) -> Cache {
    let cache = Cache::lazily(settings, TestStore::new()).await;
    let lake = lake();
    let mut paths = vec![lake.join(ICEBERG), lake.join(DELTA)];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else {
            cache.store.put(path.strip_prefix(&lake).unwrap().to_str().unwrap(), std::fs::read(&path).unwrap()).await;
        }
    }
    cache
}

fn table_at(location: &str) -> Value {
    json!({"metadata-location": format!("{location}/metadata/v5.metadata.json"), "metadata": {"location": location}})
}

fn orders() -> Value {
    table_at(&format!("s3://lake/{ICEBERG}"))
}

/// Responds as a REST catalog whose only table is `sales.orders`. The `parent` parameter is ignored.
fn one_table(asked: &Asked) -> Response {
    match asked.path() {
        "/v1/config" => ok(&json!({"defaults": {}, "overrides": {}})),
        "/v1/namespaces" => ok(&json!({"namespaces": [["sales"]]})),
        "/v1/namespaces/sales/tables" => ok(&json!({"identifiers": [{"namespace": ["sales"], "name": "orders"}]})),
        ORDERS => ok(&orders()),
        _ => refused(404, "not here"),
    }
}

async fn rows(client: &Client, table: &str) -> flightcache::Result<usize> {
    Ok(client.scan(table).send().await?.collect().await?.iter().map(RecordBatch::num_rows).sum())
}

/// Runs a statement, and returns the first column of its result as strings.
async fn texts(client: &Client, statement: &str) -> Vec<String> {
    let batches = client.sql(statement).await.unwrap().collect().await.unwrap();
    batches
        .iter()
        .flat_map(|batch| (0..batch.num_rows()).map(move |row| array_value_to_string(batch.column(0), row).unwrap()))
        .collect()
}

async fn listed(client: &Client) -> Vec<String> {
    let statement = "SELECT table_name FROM information_schema.tables \
                     WHERE table_catalog = 'prod' AND table_schema <> 'information_schema' ORDER BY 1";
    texts(client, statement).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_catalogs_table_is_shown_and_read_through_a_view() {
    let catalog = Mock::start(one_table).await;
    let cache = start(with_catalog("iceberg-rest", &catalog, "")).await;
    let client = &cache.client;
    assert_eq!(texts(client, "SHOW CATALOGS").await, ["flightcache", "prod"]);
    assert_eq!(texts(client, "SHOW SCHEMAS FROM prod").await, ["information_schema", "sales"]);
    texts(client, "CREATE VIEW orders AS SELECT count(*) AS n FROM prod.sales.orders").await;
    assert_eq!(texts(client, "SELECT n FROM orders").await, [ICEBERG_ROWS.to_string()]);
    assert_eq!(texts(client, "SHOW COLUMNS FROM orders").await, ["flightcache"], "only the view's own column");
    let shown = client.sql("SHOW CREATE TABLE prod.sales.orders").await.unwrap().collect().await.unwrap();
    let expected = format!("CREATE EXTERNAL TABLE orders STORED AS ICEBERG LOCATION 's3://lake/{ICEBERG}/'");
    assert_eq!(array_value_to_string(shown[0].column(3), 0).unwrap(), expected);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rest_catalog_is_configured_paged_and_nested() {
    let catalog = Mock::start(|asked| {
        if asked.path() == "/v1/config" {
            assert_eq!(asked.field("warehouse"), "s3://a b&c");
            return ok(&json!({"defaults": {"prefix": "no"}, "overrides": {"prefix": "w%2F1", "namespace-separator": "%2E"}}));
        }
        let path = asked.path().strip_prefix("/v1/w%2F1/namespaces").unwrap();
        ok(&match (path, asked.field("parent").as_str(), asked.field("pageToken").as_str()) {
            ("", "", "") => json!({"namespaces": [], "next-page-token": "a+b&c"}),
            ("", "", "a+b&c") => json!({"namespaces": [["sales"]], "next-page-token": null}),
            ("", "sales", _) => json!({"namespaces": [["sales", "EU"]]}),
            ("", ..) => json!({"namespaces": []}),
            ("/sales/tables", _, "") => json!({"identifiers": [{"name": "a/b"}], "next-page-token": "2"}),
            ("/sales/tables", _, "2") => json!({"identifiers": [{"name": "far"}, {"name": ".."}]}),
            ("/sales%2EEU/tables", ..) => json!({"identifiers": [{"name": "Orders"}]}),
            ("/sales/tables/a%2Fb" | "/sales%2EEU/tables/Orders", ..) => orders(),
            ("/sales/tables/far", ..) => table_at("s3://sea/t"),
            _ => return refused(404, "not here"),
        })
    })
    .await;
    let cache =
        start(with_catalog("iceberg-rest", &catalog, "warehouse = 's3://a b&c'\ntoken = 'hush'\nheader.X-Realm = 'r'")).await;
    assert!(catalog.asked("").is_empty(), "the start makes no request");
    assert_eq!(listed(&cache.client).await, ["Orders", "a/b"]);
    assert!(catalog.asked("").iter().all(|asked| asked.header("x-iceberg-access-delegation").is_empty()));
    for name in ["prod.sales.\"a/b\"", "prod.sales.EU.Orders", "prod.sales.eu.orders"] {
        assert_eq!(rows(&cache.client, name).await.unwrap(), ICEBERG_ROWS, "{name}");
    }
    assert_eq!(rows(&cache.client, "prod.sales.far").await.unwrap_err().kind, ErrorKind::Denied);
    assert_eq!(rows(&cache.client, "prod.sales.\"..\"").await.unwrap_err().kind, ErrorKind::NotFound);
    assert_eq!(catalog.asked("/config").len(), 1);
    assert!(
        catalog.asked("").iter().all(|asked| asked.header("authorization") == "Bearer hush" && asked.header("x-realm") == "r")
    );
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oauth_token_is_kept_until_it_is_rejected() {
    let is_revoked = Arc::new(AtomicBool::new(false));
    let revoked = Arc::clone(&is_revoked);
    let catalog = Mock::start(move |asked| {
        let valid = if revoked.load(Ordering::Relaxed) { "second" } else { "first" };
        if asked.path() == "/v1/oauth/tokens" {
            let form = ["grant_type", "client_id", "client_secret", "scope"].map(|name| asked.field(name));
            assert_eq!(form, ["client_credentials", "id", "a:b&c", "catalog"]);
            return ok(&json!({"access_token": valid, "token_type": "bearer", "expires_in": 3_600}));
        }
        if asked.header("authorization") == format!("Bearer {valid}") { one_table(asked) } else { refused(419, "expired") }
    })
    .await;
    let cache = start(with_catalog("iceberg-rest", &catalog, "credential = 'id:a:b&c'")).await;
    for (revoke, tokens) in [(false, 1), (false, 1), (true, 2), (true, 2)] {
        is_revoked.store(revoke, Ordering::Relaxed);
        assert_eq!(rows(&cache.client, "prod.sales.orders").await.unwrap(), ICEBERG_ROWS);
        assert_eq!(catalog.asked("/tokens").len(), tokens);
    }
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_expiring_token_is_replaced_before_it_is_sent_again() {
    let mut issued = 0;
    let login = Mock::start(move |asked| {
        issued += 1;
        ok(&json!({"access_token": format!("{}-{issued}", asked.field("client_secret")), "expires_in": "0"}))
    })
    .await;
    let catalog = Mock::start(one_table).await;
    let secret = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(secret.path(), "hush\n").unwrap();
    let keys = format!(
        "client_id = 'id'\nclient_secret_file = '{}'\noauth2-server-uri = '{}/token'\nheader.X-Key = 'key'",
        secret.path().display(),
        login.url
    );
    let cache = start(with_catalog("iceberg-rest", &catalog, &keys)).await;
    assert_eq!(rows(&cache.client, "prod.sales.orders").await.unwrap(), ICEBERG_ROWS);
    let sent: Vec<_> = catalog.asked("").iter().map(|asked| asked.header("authorization").to_owned()).collect();
    assert_eq!(sent[..2], ["Bearer hush-1", "Bearer hush-2"]);
    assert!(login.asked("").iter().all(|asked| asked.header("x-key").is_empty()), "the catalog's headers are its own");
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_signed_and_keep_their_token() {
    let catalog = Mock::start(|asked| match asked.path() {
        _ if !asked.is_signed_for("eu-north-1", "s3tables") => refused(403, "wrong signature"),
        "/v1/namespaces/a%1Fb/tables/t%201" => ok(&orders()),
        _ => one_table(asked),
    })
    .await;
    let keys = format!("{AWS_KEYS}\nsigv4 = true\nsigning_name = 's3tables'\nwarehouse = 'arn:aws:a/b'\ntoken = 'bearer'");
    let cache = start(with_catalog("iceberg-rest", &catalog, &keys)).await;
    assert_eq!(rows(&cache.client, "prod.a.b.\"t 1\"").await.unwrap(), ICEBERG_ROWS);
    assert_eq!(listed(&cache.client).await, ["orders"]);
    for asked in catalog.asked("") {
        assert_eq!([asked.header("x-amz-security-token"), asked.header("original-authorization")], ["session", "Bearer bearer"]);
    }
    cache.stop().await;
}

/// Serves the files of the lake as S3 does, but only to requests signed with the access key `fresh`.
fn bucket(asked: &Asked) -> Response {
    if !asked.header("authorization").contains("Credential=fresh/") || asked.header("x-amz-security-token") != "session" {
        return refused(403, "wrong key");
    }
    let key = percent_decode_str(asked.path().strip_prefix("/lake/").unwrap()).decode_utf8().unwrap();
    let bytes = std::fs::read(lake().join(&*key)).unwrap();
    let response = Response::builder().header("etag", "\"1\"");
    let range = match asked.header("range").strip_prefix("bytes=").and_then(|range| range.split_once('-')) {
        None => return response.body(Body::from(bytes)).unwrap(),
        Some(("", length)) => bytes.len().saturating_sub(length.parse().unwrap())..bytes.len(),
        Some((first, last)) => first.parse().unwrap()..bytes.len().min(last.parse::<usize>().unwrap() + 1),
    };
    let stated = format!("bytes {}-{}/{}", range.start, range.end - 1, bytes.len());
    response.status(206).header("content-range", stated).body(Body::from(bytes[range].to_vec())).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn vended_credentials_are_renewed_and_serve_their_table_only() {
    let store = Mock::start(bucket).await;
    let elsewhere = Mock::start(|_| refused(500, "not the source's endpoint")).await;
    let endpoint = elsewhere.url.clone();
    let mut keys = [("expired", 1_u64), ("fresh", 32_503_680_000_000)].into_iter();
    let catalog = Mock::start(move |asked| {
        if asked.path() != ORDERS {
            return one_table(asked);
        }
        assert_eq!(asked.header("x-iceberg-access-delegation"), "vended-credentials");
        let (key_id, expires_ms) = keys.next().unwrap();
        let config = json!({
            "s3.access-key-id": key_id,
            "s3.secret-access-key": "hush",
            "s3.session-token": "session",
            "s3.session-token-expires-at-ms": expires_ms.to_string(),
            "s3.endpoint": endpoint,
        });
        let mut table = orders();
        table["storage-credentials"] = json!([{"prefix": "s3://lake/", "config": config}]);
        ok(&table)
    })
    .await;
    let options =
        [("endpoint", store.url.as_str()), ("allow_http", "true"), ("access_key_id", "own"), ("secret_access_key", "own")];
    let options = options.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
    let freshness = Some("ttl=1h".parse().unwrap());
    let sources = vec![SourceSettings { url: "s3://lake/".to_owned(), freshness, options }];
    let server = Server::start(&Settings { sources, ..with_catalog("iceberg-rest", &catalog, "") }).await.unwrap();
    until("the source is checked", || !store.asked("").is_empty()).await;
    let client = Client::lazy(&format!("grpc://{}", server.flight_addr())).unwrap();
    assert_eq!(rows(&client, "prod.sales.orders").await.unwrap(), ICEBERG_ROWS);
    assert_eq!(catalog.asked(ORDERS).len(), 2, "one load, and one renewal");
    assert!(store.asked("")[0].header("authorization").contains("Credential=own/"));
    assert!(store.asked("")[1..].iter().all(|asked| asked.header("authorization").contains("Credential=fresh/")));
    assert_eq!(rows(&client, "s3://lake/other.parquet").await.unwrap_err().kind, ErrorKind::Denied);
    assert!(store.asked("/other.parquet")[0].header("authorization").contains("Credential=own/"));
    assert!(elsewhere.asked("").is_empty());
    drop(client);
    assert!(server.shutdown().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_have_their_kind_and_show_no_secret() {
    let elsewhere = Mock::start(one_table).await;
    let moved_to = format!("{}{ORDERS}", elsewhere.url);
    let mut throttled = 0..2;
    let catalog = Mock::start(move |asked| {
        let with_config = |config: Value| {
            let mut table = orders();
            table["config"] = config;
            ok(&table)
        };
        match asked.path().rsplit('/').next().unwrap() {
            "busy" => throttled.next().map_or_else(|| ok(&orders()), |_| refused(429, "slow down")),
            "down" => refused(503, "in maintenance"),
            "closed" => refused(403, "hush may not"),
            "moved" => Response::builder().status(307).header("location", &moved_to).body(Body::empty()).unwrap(),
            "garbled" => ok(&json!({"metadata": "hush"})),
            "planned" => with_config(json!({"scan-planning-mode": "server"})),
            "signed" => with_config(json!({"s3.remote-signing-enabled": "true"})),
            _ => one_table(asked),
        }
    })
    .await;
    let cache = start(with_catalog("iceberg-rest", &catalog, "token = 'hush'")).await;
    // Use a raw Flight request, so that no client retry hides an error.
    let read = async |table: &str| cache.do_get(json!({"url": format!("prod.sales.{table}")}).to_string()).await;
    for table in ["busy", "signed"] {
        assert_eq!(read(table).await.unwrap().iter().map(RecordBatch::num_rows).sum::<usize>(), ICEBERG_ROWS);
    }
    for (table, kind, named) in [
        ("none", ErrorKind::NotFound, "no such table"),
        ("down", ErrorKind::Unavailable, "in maintenance"),
        ("closed", ErrorKind::Denied, "may not"),
        ("moved", ErrorKind::Unsupported, "redirects"),
        ("garbled", ErrorKind::Corrupt, "JSON"),
        ("planned", ErrorKind::Unsupported, "scan planning"),
    ] {
        let status = tonic::Status::from(read(table).await.unwrap_err());
        let message = status.message();
        assert_eq!(status.code() as i32, kind.grpc_code(), "{message}");
        assert!(
            message.contains(&format!("prod.sales.{table}")) && message.contains(named) && !message.contains("hush"),
            "{message}"
        );
    }
    assert!(elsewhere.asked("").is_empty());
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_that_may_not_be_read_is_unknown() {
    let catalog = Mock::start(one_table).await;
    let role = |name: &str| crate::access::role(name, &[format!("s3://lake/{name}/").as_str()], false).0;
    let access = AccessSettings { roles: vec![role("iceberg"), role("delta")], ..AccessSettings::default() };
    let settings = with_catalog("iceberg-rest", &catalog, "");
    let cache = start(Settings { access: Some(access), freshness: Freshness::Immutable, ..settings }).await;
    let location = format!("grpc://{}", cache.server.flight_addr());
    let [reader, other] =
        ["fct_iceberg", "fct_delta"].map(|token| ConnectOptions::default().token(token).lazy(&location).unwrap());
    assert_eq!(rows(&reader, "prod.sales.orders").await.unwrap(), ICEBERG_ROWS);
    assert_eq!(listed(&reader).await, ["orders"]);
    let hidden = rows(&other, "prod.sales.orders").await.unwrap_err();
    let unknown = rows(&other, "prod.sales.none").await.unwrap_err();
    assert_eq!((hidden.kind, hidden.message), (ErrorKind::NotFound, unknown.message.replace("none", "orders")));
    assert!(listed(&other).await.is_empty());
    let schemas = texts(&other, "SELECT schema_name FROM information_schema.schemata").await;
    assert!(!schemas.contains(&"sales".to_owned()), "{schemas:?}");
    drop((reader, other));
    cache.stop().await;
}

/// Responds as a Glue catalog with tables in the database `sales`. Each page of a listing has one entry.
fn glue(asked: &Asked) -> Response {
    let failed = |code: &str| Response::builder().status(400).body(Body::from(json!({"__type": code}).to_string())).unwrap();
    let input = asked.json();
    if !asked.is_signed_for("eu-north-1", "glue") || input["CatalogId"] != "123456789012" {
        return failed("InvalidSignatureException");
    }
    let files = |name: &str, format: &str| {
        let columns = json!([{"Name": "c0", "Type": "bigint"}]);
        let storage = json!({"Location": "s3://lake/days", "InputFormat": format, "Columns": columns});
        json!({"Name": name, "StorageDescriptor": storage, "PartitionKeys": [{"Name": "day", "Type": "string"}]})
    };
    let tables = [
        json!({"Name": "iceberg", "Parameters": {"table_type": "ICEBERG", "metadata_location": orders()["metadata-location"]}}),
        json!({"Name": "delta", "Parameters": {"table_type": "delta"}, "StorageDescriptor": {"Location": format!("s3a://lake/{DELTA}")}}),
        files("days", "MapredParquetInputFormat"),
        files("scattered", "MapredParquetInputFormat"),
        files("orc", "OrcInputFormat"),
    ];
    let page = |key: &str, entries: &[Value]| {
        let at: usize = input["NextToken"].as_str().map_or(0, |token| token.parse().unwrap());
        let next = (at + 1 < entries.len()).then(|| (at + 1).to_string());
        ok(&json!({key: [entries[at]], "NextToken": next}))
    };
    let partition = |day: &str, directory: &str| json!({"Values": [day], "StorageDescriptor": {"Location": format!("s3://lake/{directory}/day={day}")}});
    match asked.header("x-amz-target").strip_prefix("AWSGlue.").unwrap() {
        "GetDatabases" => page("DatabaseList", &[json!({"Name": "empty"}), json!({"Name": "sales"})]),
        _ if input["DatabaseName"] != "sales" => failed("EntityNotFoundException"),
        "GetTables" => page("TableList", &tables),
        "GetPartitions" => {
            let second = if input["TableName"] == "days" { "days" } else { "archive" };
            page("Partitions", &[partition("01", "days"), partition("02", second)])
        }
        _ => match tables.iter().find(|table| table["Name"] == input["Name"]) {
            Some(table) => ok(&json!({"Table": table})),
            None => failed("EntityNotFoundException"),
        },
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn glue_has_three_formats_and_refuses_the_rest() {
    let catalog = Mock::start(glue).await;
    let cache = start(with_catalog("glue", &catalog, &format!("{AWS_KEYS}\ncatalog_id = '123456789012'"))).await;
    cache.store.put("days/day=01/a.parquet", file(0, 10, 10, 2)).await;
    cache.store.put("days/day=02/a.parquet", file(10, 5, 10, 2)).await;
    assert_eq!(listed(&cache.client).await, ["days", "delta", "iceberg", "scattered"]);
    assert_eq!(rows(&cache.client, "prod.sales.iceberg").await.unwrap(), ICEBERG_ROWS);
    assert_eq!(rows(&cache.client, "prod.sales.delta").await.unwrap(), DELTA_ROWS);
    assert_eq!(texts(&cache.client, "SELECT max(day) FROM prod.sales.days WHERE c0 < 10").await, ["01"]);
    for (table, kind, named) in [
        ("scattered", ErrorKind::Unsupported, "partition [\"02\"]"),
        ("orc", ErrorKind::Unsupported, "ORC"),
        ("none", ErrorKind::NotFound, "no such table"),
    ] {
        let error = rows(&cache.client, &format!("prod.sales.{table}")).await.unwrap_err();
        assert!(error.kind == kind && error.message.contains(named), "{table}: {error}");
    }
    cache.stop().await;
}
