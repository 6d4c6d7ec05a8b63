//! Access control on a cache that several teams share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arrow_flight::decode::FlightRecordBatchStream;
use arrow_flight::flight_service_client::FlightServiceClient;
use arrow_flight::sql::{CommandGetTables, CommandStatementQuery, ProstMessageExt as _};
use arrow_flight::{Action, Criteria, FlightDescriptor, Ticket as FlightTicket};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use bytesize::ByteSize;
use flightcache::{Client, ConnectOptions, ErrorKind};
use flightcache_object::Freshness;
use flightcache_proto::route::PEER_HEADER;
use flightcache_proto::{ScanRequest, Ticket, action};
use flightcache_server::access::{AccessSettings, Role, digest_of};
use flightcache_server::settings::SourceSettings;
use flightcache_server::{Server, Settings};
use futures::TryStreamExt as _;
use prost::Message as _;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::cluster::{converged, node, start, stop_all};
use crate::store::TestStore;
use crate::support::{Cache, ask_admin, channel, file, flight, settings, until, values};

const RISK: &str = "s3://lake/risk/positions.parquet";
const SALES: &str = "s3://lake/sales/orders.parquet";

/// A cache over the data of two teams, with a secret for each team and for two administrative roles.
struct Shared {
    cache: Cache,
    risk: String,
    sales: String,
    /// Secret of a role that may manage the server, but may read only the data of `sales`.
    manager: String,
    operator: String,
}

pub(crate) fn role(name: &str, read: &[&str], manage: bool) -> (Role, String) {
    let secret = format!("fct_{name}");
    let tokens = BTreeMap::from([(name.into(), digest_of(&secret))]);
    let read = read.iter().map(ToString::to_string).collect();
    (Role { name: name.into(), read, manage, tokens, ..Role::default() }, secret)
}

/// Returns the roles of [`Shared`], and their secrets in the order of its fields.
fn roles() -> (AccessSettings, [String; 4]) {
    let (risk_role, risk) = role("risk", &["s3://lake/risk/"], false);
    let (sales_role, sales) = role("sales", &["s3://lake/sales/"], false);
    let (manager_role, manager) = role("manager", &["s3://lake/sales/"], true);
    let (operator_role, operator) = role("operator", &["s3://lake/"], true);
    let roles = vec![risk_role, sales_role, manager_role, operator_role];
    (AccessSettings { roles, ..AccessSettings::default() }, [risk, sales, manager, operator])
}

impl Shared {
    async fn start() -> Self {
        let (access, [risk, sales, manager, operator]) = roles();
        let tables = [("positions", RISK), ("orders", SALES)].map(|(name, url)| (name.to_owned(), url.to_owned()));
        let settings = Settings { access: Some(access), tables: tables.into(), freshness: Freshness::Always, ..settings() };
        let cache = Cache::lazily(settings, TestStore::new()).await;
        cache.store.put("risk/positions.parquet", file(100, 1_000, 500, 2)).await;
        cache.store.put("sales/orders.parquet", file(0, 1_000, 500, 2)).await;
        Self { cache, risk, sales, manager, operator }
    }

    fn location(&self) -> String {
        format!("grpc://{}", self.cache.server.flight_addr())
    }

    async fn client(&self, secret: &str) -> Client {
        ConnectOptions::default().token(secret).connect(&self.location()).await.unwrap()
    }

    fn flight(&self) -> FlightServiceClient<Channel> {
        flight(&self.cache.server)
    }
}

fn request<T>(message: T, secret: &str) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("authorization", format!("Bearer {secret}").parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hit_obeys_what_a_miss_obeys() {
    let shared = Shared::start().await;
    let (risk, sales) = (shared.client(&shared.risk).await, shared.client(&shared.sales).await);
    let read = async |client: &Client, url: &str| client.scan(url).columns(["c0"]).send().await?.collect().await;
    assert_eq!(values(&read(&risk, RISK).await.unwrap()), (100..1_100).collect::<Vec<_>>());
    shared.cache.store.take_reads();
    for url in
        [RISK, "s3://lake/risk/no_such.parquet", "s3://lake/risk/", "s3://lake/risk/*.parquet", "s3://lake/", "s3://lake/r*/*"]
    {
        let error = read(&sales, url).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::Denied, "{url}: {error}");
        assert!(error.message.contains("you may not read this"), "{error}");
        assert_eq!(sales.info(url).await.unwrap_err().kind, ErrorKind::Denied, "{url}");
        let warmed = async { sales.warm(&ScanRequest::new(url)).await?.try_collect::<Vec<_>>().await.map(drop) }.await;
        assert_eq!(warmed.unwrap_err().kind, ErrorKind::Denied, "{url}");
    }
    assert_eq!(shared.cache.store.take_reads(), [], "nobody asked the store");
    assert_eq!(read(&risk, "s3://lake/risk/no_such.parquet").await.unwrap_err().kind, ErrorKind::NotFound);
    drop((risk, sales));
    shared.cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_says_nothing_or_something_else_is_not_let_in() {
    let shared = Shared::start().await;
    let ticket = FlightTicket { ticket: Ticket::Scan(ScanRequest::new(SALES)).encode().into() };
    assert_eq!(shared.flight().do_get(ticket).await.map(drop).unwrap_err().code(), Code::Unauthenticated);
    let error = ConnectOptions::default().token("other").connect(&shared.location()).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unauthenticated, "{error}");
    // The health check needs no credentials.
    let mut health = tonic_health::pb::health_client::HealthClient::new(channel(&shared.cache.server));
    health.check(tonic_health::pb::HealthCheckRequest::default()).await.unwrap();
    shared.cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tickets_and_handles_confer_nothing() {
    let shared = Shared::start().await;
    let mut flight = shared.flight();
    let info = flight.get_flight_info(request(FlightDescriptor::new_path(vec![RISK.into()]), &shared.risk)).await.unwrap();
    let of_risk = info.into_inner().endpoint.remove(0).ticket.unwrap();
    let info = flight.get_flight_info(request(FlightDescriptor::new_path(vec![SALES.into()]), &shared.sales)).await.unwrap();
    let of_sales = info.into_inner().endpoint.remove(0).ticket.unwrap();
    // Forge a ticket by taking one from the caller's own scan, and pointing it at the other team's object.
    let Ticket::Share(mut share) = Ticket::parse(&of_sales.ticket).unwrap() else { panic!("a share") };
    let Ticket::Share(other) = Ticket::parse(&of_risk.ticket).unwrap() else { panic!("a share") };
    share.objects = other.objects;
    let forged = FlightTicket { ticket: Ticket::Share(share).encode().into() };
    let statement = CommandStatementQuery { query: format!("select * from '{RISK}'"), transaction_id: None };
    let descriptor = FlightDescriptor::new_cmd(statement.as_any().encode_to_vec());
    let info = flight.get_flight_info(request(descriptor.clone(), &shared.risk)).await.unwrap();
    let handle = info.into_inner().endpoint.remove(0).ticket.unwrap();
    assert_eq!(flight.get_flight_info(request(descriptor, &shared.sales)).await.unwrap_err().code(), Code::PermissionDenied);
    for ticket in [of_risk.clone(), forged, handle.clone()] {
        let read = async |secret: &str| -> Result<usize, Status> {
            let answer = shared.flight().do_get(request(ticket.clone(), secret)).await?.into_inner();
            Ok(answer.try_collect::<Vec<_>>().await?.len())
        };
        assert_eq!(read(&shared.sales).await.unwrap_err().code(), Code::PermissionDenied);
    }
    for ticket in [of_risk, handle] {
        let answer = shared.flight().do_get(request(ticket, &shared.risk)).await.unwrap().into_inner();
        assert!(answer.try_collect::<Vec<_>>().await.unwrap().len() > 1);
    }
    shared.cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_servers_ask_what_servers_ask() {
    let shared = Shared::start().await;
    for secret in [&shared.risk, &shared.operator] {
        for name in [action::RENEWED, action::TABLES, action::FOOTER, action::MOVE] {
            let body = match name {
                action::RENEWED => r#"{"objects": []}"#.to_owned(),
                action::TABLES => r#"{"tables": []}"#.to_owned(),
                _ => format!(r#"{{"url": "{RISK}", "max_age_ms": 1}}"#),
            };
            let answer = shared.flight().do_action(request(Action::new(name, body), secret)).await;
            assert_eq!(answer.map(drop).unwrap_err().code(), Code::PermissionDenied, "{name}");
        }
        let info = shared.flight().get_flight_info(request(FlightDescriptor::new_path(vec![RISK.into()]), secret)).await;
        let mut pull = request(info.unwrap().into_inner().endpoint.remove(0).ticket.unwrap(), secret);
        pull.metadata_mut().insert(PEER_HEADER, "warm".parse().unwrap());
        let answer = async { shared.flight().do_get(pull).await?.into_inner().try_collect::<Vec<_>>().await.map(drop) }.await;
        assert_eq!(answer.unwrap_err().code(), Code::PermissionDenied);
    }
    shared.cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_answer_together_what_the_caller_of_one_may_read() {
    let directory = tempfile::tempdir().unwrap();
    let cluster_secret = directory.path().join("cluster");
    std::fs::write(&cluster_secret, "s".repeat(32)).unwrap();
    let (access, [risk, sales, ..]) = roles();
    let access = AccessSettings { cluster_secret: Some(cluster_secret), ..access };
    let settings =
        |seeds: &[&Server]| Settings { access: Some(access.clone()), sql_one_node: Some(ByteSize::b(1)), ..node("teams", seeds) };
    let store = Arc::new(TestStore::new());
    store.put("sales/orders.parquet", file(0, 200_000, 10_000, 2)).await;
    let first = start(&settings(&[]), &store).await;
    let second = start(&settings(&[&first]), &store).await;
    converged(&[&first, &second]).await;
    until("both know each other", || [&first, &second].iter().all(|server| server.cluster().has_profiles(2))).await;
    for server in [&first, &second] {
        let read = async |secret: &str| -> Result<Vec<i64>, Status> {
            let ticket = FlightTicket { ticket: Ticket::Scan(ScanRequest::new(SALES)).encode().into() };
            let frames = flight(server).do_get(request(ticket, secret)).await?.into_inner();
            let batches = FlightRecordBatchStream::new_from_flight_data(frames.map_err(Into::into));
            Ok(values(&batches.try_collect::<Vec<_>>().await?))
        };
        assert!(read(&sales).await.unwrap().into_iter().eq(0..200_000));
        assert_eq!(read(&risk).await.unwrap_err().code(), Code::PermissionDenied);
        let group = async |secret: &str| {
            let client = ConnectOptions::default().token(secret).connect(&format!("grpc://{}", server.flight_addr())).await?;
            client.sql(format!("SELECT sum(c0) FROM '{SALES}' GROUP BY c0 % 2 ORDER BY 1")).await?.collect().await
        };
        assert_eq!(values(&group(&sales).await.unwrap()), [9_999_900_000, 10_000_000_000]);
        assert_eq!(group(&risk).await.unwrap_err().kind, ErrorKind::Denied);
    }
    for server in [&first, &second] {
        let metrics = server.engine().metrics();
        assert!(metrics.owner_answers.get() > 0 && metrics.stage_tasks.get() > 0, "{}", metrics.render().unwrap());
    }
    stop_all(vec![second, first]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_may_not_manage_does_not() {
    let shared = Shared::start().await;
    let (risk, operator) = (shared.client(&shared.risk).await, shared.client(&shared.operator).await);
    let change = async |client: &Client, statement: String| client.sql(statement).await?.collect().await.map(drop);
    let create = || format!("create external table mine stored as parquet location '{RISK}'");
    assert_eq!(risk.evict(RISK).await.unwrap_err().kind, ErrorKind::Denied);
    assert_eq!(risk.set_capacity(1 << 20).await.unwrap_err().kind, ErrorKind::Denied);
    assert_eq!(risk.drain("x").await.unwrap_err().kind, ErrorKind::Denied);
    assert_eq!(change(&risk, create()).await.unwrap_err().kind, ErrorKind::Denied);
    assert_eq!(change(&risk, "drop table positions".into()).await.unwrap_err().kind, ErrorKind::Denied);
    // Every authenticated caller may read the server's statistics.
    risk.stats().await.unwrap();
    operator.evict(RISK).await.unwrap();
    operator.set_capacity(64 << 20).await.unwrap();
    change(&operator, create()).await.unwrap();
    change(&operator, "drop table mine".into()).await.unwrap();
    drop((risk, operator));
    shared.cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn names_of_tables_are_told_to_nobody_who_may_not_read_them() {
    let shared = Shared::start().await;
    let (manager, operator) = (shared.client(&shared.manager).await, shared.client(&shared.operator).await);
    let change = async |client: &Client, statement: String| client.sql(statement).await?.collect().await.map(drop);
    let create = |name: &str, url: &str| format!("create external table {name} stored as parquet location '{url}'");
    change(&operator, create("made", RISK)).await.unwrap();
    for statement in [create("NAME", SALES), "drop table NAME".to_owned(), "drop table if exists NAME".to_owned()] {
        for name in ["positions", "made", "nothing"] {
            let error = change(&manager, statement.replace("NAME", name)).await.unwrap_err();
            assert_eq!(error.kind, ErrorKind::Denied, "{error}");
            assert!(error.message.contains("only who may read all sources"), "{error}");
        }
    }
    manager.evict(SALES).await.unwrap();
    drop((manager, operator));
    shared.cache.stop().await;
}

/// A path behind a symbolic link gives the same error as a path that does not exist.
#[tokio::test(flavor = "multi_thread")]
async fn links_tell_nothing_of_what_is_behind_them() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    for (name, first) in [("risk/own.parquet", 0), ("hr/salaries.parquet", 100)] {
        std::fs::create_dir_all(path(name).parent().unwrap()).unwrap();
        std::fs::write(path(name), file(first, 10, 10, 1)).unwrap();
    }
    std::os::unix::fs::symlink("../hr/salaries.parquet", path("risk/away.parquet")).unwrap();
    std::os::unix::fs::symlink("../hr", path("risk/away")).unwrap();
    let root = format!("file://{}/", directory.path().display());
    let (risk, secret) = role("risk", &[&format!("{root}risk/")], false);
    let access = AccessSettings { roles: vec![risk], ..AccessSettings::default() };
    let sources = vec![SourceSettings { url: root.clone(), freshness: None, options: BTreeMap::new() }];
    let server = Server::start(&Settings { access: Some(access), sources, ..settings() }).await.unwrap();
    let client = ConnectOptions::default().token(secret).connect(&format!("grpc://{}", server.flight_addr())).await.unwrap();
    let read = async |name: &str| client.scan(format!("{root}risk/{name}")).columns(["c0"]).send().await?.collect().await;
    for name in ["NAME.parquet", "NAME/", "NAME/salaries.parquet", "NAME/*.parquet", "*/NAME*.parquet"] {
        let [behind, missing] = ["away", "none"].map(|word| name.replace("NAME", word));
        let (behind, missing) = (read(&behind).await.unwrap_err(), read(&missing).await.unwrap_err());
        assert_eq!(behind.kind, ErrorKind::NotFound, "{behind}");
        assert_eq!(behind.message.replace("away", "none"), missing.message.replace("away", "none"));
    }
    assert!(read("").await.unwrap_err().message.contains("symbolic link"));
    assert_eq!(values(&read("own*.parquet").await.unwrap()), (0..10).collect::<Vec<_>>());
    drop(client);
    assert!(server.shutdown().await);
}

/// No response contains the URL of an object that the caller may not read.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_tells_of_what_others_have() {
    let shared = Shared::start().await;
    let risk = shared.client(&shared.risk).await;
    risk.scan(RISK).send().await.unwrap().collect().await.unwrap();
    assert_eq!(risk.list("").await.unwrap().len(), 1);
    let mut seen: Vec<Bytes> = Vec::new();
    let mut flight = shared.flight();
    let secret = &shared.sales;
    let flights = flight.list_flights(request(Criteria::default(), secret)).await.unwrap().into_inner();
    seen.extend(flights.try_collect::<Vec<_>>().await.unwrap().iter().map(|flight| flight.encode_to_vec().into()));
    for (name, body) in [
        (action::STATS, String::new()),
        (action::SLOT_MAP, String::new()),
        (action::SOURCES, String::new()),
        (action::INFO, r#"{"url": "s3://lake/"}"#.to_owned()),
        (action::TABLE, r#"{"url": "s3://lake/sales/"}"#.to_owned()),
    ] {
        let action = request(Action::new(name, body), secret);
        let answer = async { flight.do_action(action).await?.into_inner().try_collect::<Vec<_>>().await }.await;
        match answer {
            Ok(results) => seen.extend(results.into_iter().map(|result| result.body)),
            Err(status) => seen.push(status.message().to_owned().into()),
        }
    }
    let tables = CommandGetTables { include_schema: true, ..CommandGetTables::default() };
    let mut commands = vec![tables.as_any().encode_to_vec()];
    for query in [
        "select * from information_schema.tables",
        "select * from information_schema.columns",
        "select * from positions",
        "select * from orders limit 1",
        "show tables",
    ] {
        commands.push(CommandStatementQuery { query: query.into(), transaction_id: None }.as_any().encode_to_vec());
    }
    for command in commands {
        match flight.get_flight_info(request(FlightDescriptor::new_cmd(command), secret)).await {
            // An error may repeat the requested table name, but must not reveal the table's location.
            Err(status) => seen.push(status.message().to_owned().into()),
            Ok(info) => {
                let ticket = info.into_inner().endpoint.remove(0).ticket.unwrap();
                let answer = flight.do_get(request(ticket, secret)).await.unwrap().into_inner();
                seen.extend(answer.try_collect::<Vec<_>>().await.unwrap().into_iter().map(|data| data.encode_to_vec().into()));
            }
        }
    }
    assert!(seen.iter().any(|bytes| bytes.windows(6).any(|part| part == b"orders")));
    for bytes in &seen {
        let text = String::from_utf8_lossy(bytes);
        assert!(!text.contains("risk/") && !text.contains("positions.parquet"), "{text}");
    }
    drop(risk);
    shared.cache.stop().await;
}

/// Revoking a token also ends the streams that are already open.
#[tokio::test(flavor = "multi_thread")]
async fn a_stream_ends_when_its_rights_do() {
    let (mut team, secret) = role("sales", &["s3://lake/sales/"], false);
    let config = tempfile::NamedTempFile::new().unwrap();
    let write = |role: &Role| {
        let access = AccessSettings { roles: vec![role.clone()], ..AccessSettings::default() };
        let toml = toml::to_string(&BTreeMap::from([("access", &access)])).unwrap();
        std::fs::write(config.path(), toml).unwrap();
        access
    };
    let access = write(&team);
    let settings = Settings { access: Some(access), file: Some(config.path().to_owned()), ..settings() };
    let cache = Cache::lazily(settings, TestStore::new()).await;
    cache.store.put("sales/orders.parquet", file(0, 1_000, 500, 2)).await;
    let location = format!("grpc://{}", cache.server.flight_addr());
    let client = ConnectOptions::default().token(&secret).connect(&location).await.unwrap();
    let exchange = client.exchange().await.unwrap();
    let template = exchange.template(ScanRequest::new(SALES)).unwrap();
    assert_eq!(exchange.rows(&template, [3]).await.unwrap().num_rows(), 1);
    team.tokens = BTreeMap::from([("sales".to_owned(), digest_of("another"))]);
    write(&team);
    let deadline = tokio::time::Instant::now() + Duration::from_mins(1);
    let error = loop {
        assert!(tokio::time::Instant::now() < deadline, "it is not revoked");
        match exchange.rows(&template, [3]).await {
            Ok(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind, ErrorKind::Unauthenticated, "{error}");
    drop((template, exchange, client));
    until("nothing is under way", || cache.server.engine().stats().in_flight_bytes == 0).await;
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_page_shows_what_its_reader_may_see() {
    let shared = Shared::start().await;
    let server = &shared.cache.server;
    shared.client(&shared.risk).await.scan(RISK).send().await.unwrap().collect().await.unwrap();
    shared.cache.settled().await;
    let own = "x-flightcache-page: 1\r\n";
    let (status, head, _) = ask_admin(server, "GET /", "", "").await;
    assert!(status == 401 && head.contains("www-authenticate: basic"), "{head}");
    assert_eq!(ask_admin(server, "GET /api/figures", own, "").await.0, 401);
    // A browser sends the secret as the password of basic authentication. The user name is ignored.
    let with = |secret: &str| format!("{own}authorization: Basic {}\r\n", STANDARD.encode(format!("me:{secret}")));
    assert_eq!(ask_admin(server, "GET /", &with(&shared.sales), "").await.0, 200);
    let figures = async |secret: &str| ask_admin(server, "GET /api/figures", &with(secret), "").await.2;
    let (risk, sales) = (figures(&shared.risk).await, figures(&shared.sales).await);
    assert!(risk.contains("positions") && !risk.contains("orders"), "{risk}");
    assert!(sales.contains("orders") && !sales.contains("positions"), "{sales}");
    let statement = format!("{{\"statement\": \"SELECT * FROM '{RISK}'\"}}");
    assert_eq!(ask_admin(server, "POST /api/sql", &with(&shared.sales), &statement).await.0, 403);
    assert_eq!(ask_admin(server, "POST /api/sql", &with(&shared.risk), &statement).await.0, 200);
    shared.cache.stop().await;
}
