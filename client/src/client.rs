//! The client, and its requests that return no rows, such as listings, statistics and cache administration.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arrow_flight::{Action, Criteria};
use bytes::Bytes;
#[cfg(feature = "datafusion")]
use flightcache_proto::action::TableInfo;
use flightcache_proto::action::{
    self, DrainRequest, Evicted, ObjectInfo, SetCapacityRequest, SourcesInfo, SourcesRequest, StatementInfo, StatementsRequest,
    Stats, UrlRequest, WarmProgress,
};
use flightcache_proto::listing::{ListEntry, ListPage, ListRequest};
use flightcache_proto::zones::Zones;
use flightcache_proto::{Error, Node, Result, ScanRequest, SlotMap, SpanContext};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::connect::{AuthorizedChannel, CallContext, ConnectOptions, explain};
use crate::connection::{Connection, flight};
use crate::retry::{from_status, retrying};
use crate::routes::Routes;
use crate::sql::SessionCookie;

/// Maximum number of concurrent requests in a broadcast to all servers.
const SERVERS_AT_A_TIME: usize = 16;

/// A connection to a Flightcache. Cheap to clone; clones share routes, channels and the SQL session.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) routes: Arc<Routes>,
    pub(crate) context: CallContext,
    pub(crate) session: Arc<SessionCookie>,
}

/// An object that is resident in the cache, as `ListFlights` reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResidentObject {
    /// Canonical URL.
    pub url: String,
    /// Number of rows in the object.
    pub rows: i64,
    /// Bytes of the object's column chunks that are resident in the cache.
    pub resident_bytes: i64,
}

impl ConnectOptions {
    /// Connects to a server, such as `grpc+tls://cache.example:50051`, `grpc://127.0.0.1:50051` or `grpc+unix:///run/flightcache.sock`, and
    /// learns the slot map. `localhost:50051` is short for `grpc://localhost:50051`.
    ///
    /// The error names the fix if the port speaks another protocol, or if the server's certificate is not accepted.
    pub async fn connect(&self, location: &str) -> Result<Client> {
        let client = self.lazy(location)?;
        let Err(error) = client.slot_map().await else { return Ok(client) };
        let error = Box::pin(explain(location, error)).await;
        Err(error.about(location))
    }

    /// Creates a client without contacting the server. The client connects and fetches the slot map when it first needs them.
    pub fn lazy(&self, location: &str) -> Result<Client> {
        Ok(Client { routes: Arc::new(Routes::new(location, self)?), context: CallContext::default(), session: Arc::default() })
    }
}

impl Client {
    /// Connects to a server, such as `grpc://127.0.0.1:50051`, with the options from the environment
    /// ([`ConnectOptions::from_env`]), and fetches the slot map.
    pub async fn connect(location: &str) -> Result<Self> {
        ConnectOptions::from_env()?.connect(location).await
    }

    /// Creates a client with the options from the environment, without contacting the server. The client connects and fetches the
    /// slot map when it first needs them.
    pub fn lazy(location: &str) -> Result<Self> {
        ConnectOptions::from_env()?.lazy(location)
    }

    /// Returns a clone of this client whose requests belong to the trace of `span`. Servers that export spans add their spans to
    /// that trace.
    ///
    /// ```no_run
    /// # async fn example(cache: flightcache::Client, traceparent: &str) -> flightcache::Result<()> {
    /// let rows = cache.within(traceparent.parse()?).scan("s3://lake/trips/").send().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn within(&self, span: SpanContext) -> Self {
        let on_warning = self.context.on_warning.clone();
        Self { context: CallContext { span: Some(span), on_warning, ..CallContext::default() }, ..self.clone() }
    }

    /// Returns the schema, row groups, sizes and cache residency of each object at `url`. For an Iceberg or Delta table, the
    /// first entry also describes the snapshot.
    ///
    /// ```no_run
    /// # async fn example(cache: flightcache::Client) -> flightcache::Result<()> {
    /// let files = cache.info(&flightcache::table::at_version("s3://lake/orders/", "41")).await?;
    /// if let Some(table) = files.first().and_then(|file| file.table.as_ref()) {
    ///     println!("{} rows, and {} deleted", table.rows, table.deleted_rows);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn info(&self, url: &str) -> Result<Vec<ObjectInfo>> {
        self.act(action::INFO, &UrlRequest::new(url)).await
    }

    /// Returns the names of the tables that the caller may read, each mapped to the URL or catalog name with which the table
    /// can be scanned.
    ///
    /// The tables of catalogs are left out if listing them takes longer than `catalog_wait`. If `catalog_wait` is zero, no
    /// catalog is contacted.
    ///
    /// ```no_run
    /// # async fn example(cache: flightcache::Client) -> flightcache::Result<()> {
    /// for name in cache.tables(std::time::Duration::from_secs(10)).await?.keys() {
    ///     println!("{name}");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn tables(&self, catalog_wait: Duration) -> Result<BTreeMap<String, String>> {
        let request = SourcesRequest { catalog_wait_ms: catalog_wait.as_millis().try_into().unwrap_or(u64::MAX) };
        Ok(self.act_once::<SourcesInfo>(action::SOURCES, &request).await?.tables)
    }

    /// Returns one message for each data source in which the server's automatic table discovery failed or is incomplete. Tables
    /// that the caller may read could be missing for those reasons.
    #[doc(hidden)]
    pub async fn search_gaps(&self) -> Result<Vec<String>> {
        let request = SourcesRequest { catalog_wait_ms: 0 };
        Ok(self.act_once::<SourcesInfo>(action::SOURCES, &request).await?.search_gaps)
    }

    /// Lists what the caller may read, in pages.
    ///
    /// Without a URL, the listing has the sources and the tables. With a URL, it has the prefixes and objects directly in a
    /// directory, one object, or the objects that a glob matches. A table's name stands for its location.
    ///
    /// Dropping the stream stops the listing.
    ///
    /// ```no_run
    /// # async fn example(cache: flightcache::Client) -> flightcache::Result<()> {
    /// use futures::TryStreamExt as _;
    ///
    /// for entry in cache.ls(Some("s3://lake/")).await?.try_concat().await? {
    ///     println!("{}", entry.name);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn ls(&self, url: Option<&str>) -> Result<BoxStream<'static, Result<Vec<ListEntry>>>> {
        let body = json(&ListRequest { url: url.map(str::to_owned) })?;
        let first_page = || async {
            let mut bodies = self.bodies(action::LIST, body.clone()).await?.boxed();
            let first = bodies.try_next().await?;
            Ok((first, bodies))
        };
        let (first, more) = retrying(first_page).await?;
        let bodies = futures::stream::iter(first.map(Ok)).chain(more);
        Ok(bodies.map(|body| Ok(parse::<ListPage>(action::LIST, &body?)?.entries)).boxed())
    }

    /// Returns the statistics of the server that handles the request.
    pub async fn stats(&self) -> Result<Stats> {
        self.act_once(action::STATS, &()).await
    }

    /// Returns the statistics of every server of the cluster. Each server is queried directly.
    pub async fn cluster_stats(&self) -> Result<Vec<(Node, Result<Stats>)>> {
        let map = Arc::clone(&self.zones().await?.all);
        let asked = map.nodes().to_vec().into_iter().map(|node| {
            let connection = self.routes.connection(&map, &node);
            async move {
                let asked = async {
                    let connection = connection?;
                    let asked = async { bodies(self.channel(&connection), action::STATS, Vec::new()).await?.try_collect().await };
                    let bodies: Vec<Bytes> = self.routes.unless_lost(&connection, asked).await?;
                    let body = bodies.first().ok_or_else(|| Error::internal("the server sent an empty response"))?;
                    parse(action::STATS, body)
                };
                (node, asked.await)
            }
        });
        Ok(futures::stream::iter(asked).buffered(SERVERS_AT_A_TIME).collect().await)
    }

    /// Evicts an object, a prefix or a glob on all servers of the cluster. An Iceberg or Delta table is evicted in all its
    /// versions.
    ///
    /// It is not an error if the URL matches nothing. In that case, [`Evicted::warning`] returns a message for the user.
    pub async fn evict(&self, url: &str) -> Result<Evicted> {
        self.act_once(action::EVICT, &UrlRequest::new(url)).await
    }

    /// Evicts like [`Client::evict`], and then waits until every running node has erased the data from its disk cache. This
    /// also works for a table that no longer exists.
    ///
    /// ```no_run
    /// # async fn example(client: flightcache::Client) -> flightcache::Result<()> {
    /// let erased = client.erase("s3://lake/customers/").await?;
    /// println!("still to erase when they return: {:?}", erased.down);
    /// # Ok(()) }
    /// ```
    ///
    /// Fails, and names the nodes, if some nodes have a failing disk. The other nodes have erased the bytes in that case.
    pub async fn erase(&self, url: &str) -> Result<action::Erased> {
        self.act_once(action::ERASE, &UrlRequest::new(url)).await
    }

    /// Makes recent writes to a table, a partition or an object visible on all servers, without waiting for their cached
    /// metadata to expire (the `freshness` setting).
    ///
    /// Cached data of unchanged files stays cached. The caller needs the right to write the table, or to manage the server.
    ///
    /// ```no_run
    /// # async fn example(client: flightcache::Client) -> flightcache::Result<()> {
    /// client.refresh("s3://lake/events/day=2026-12-01/").await?;
    /// # Ok(()) }
    /// ```
    ///
    /// Fails with `Unavailable`, and names the servers, if some servers could not be notified. The call is safe to repeat.
    pub async fn refresh(&self, table: &str) -> Result<()> {
        self.act_once::<serde::de::IgnoredAny>(action::REFRESH, &UrlRequest::new(table)).await.map(drop)
    }

    /// Changes the capacity of the chunk cache.
    pub async fn set_capacity(&self, capacity_bytes: u64) -> Result<Stats> {
        self.act_once(action::SET_CAPACITY, &SetCapacityRequest { capacity_bytes }).await
    }

    /// Loads the data that a scan reads into the cache, and returns a stream of progress reports. Dropping the stream stops the
    /// loading.
    pub async fn warm(&self, request: &ScanRequest) -> Result<impl Stream<Item = Result<WarmProgress>> + use<>> {
        let bodies = self.bodies(action::WARM, json(request)?).await?;
        Ok(bodies.map(|body| body.and_then(|body| parse(action::WARM, &body))))
    }

    /// Fetches all nodes and their zones from the server.
    #[doc(hidden)]
    pub async fn zones(&self) -> Result<Arc<Zones>> {
        let map = self.slot_map().await?;
        Ok(self.routes.zones().unwrap_or_else(|| Arc::new(Zones::none(map))))
    }

    /// Fetches the slot map from the server. In a cluster with zones, the map has the nodes of the client's zone.
    pub async fn slot_map(&self) -> Result<Arc<SlotMap>> {
        retrying(|| self.routes.refresh()).await
    }

    /// Returns two maps, both keyed by node id. The first holds the cached bytes that each node still has to transfer to other
    /// nodes. The second holds the nodes that the server considers unhealthy.
    #[doc(hidden)]
    pub async fn node_notes(&self) -> Result<(std::collections::BTreeMap<String, u64>, crate::health::SetAside)> {
        let mut map: serde_json::Value = self.act_once(action::SLOT_MAP, &action::SlotMapRequest::default()).await?;
        let mut field = |name: &str| map.get_mut(name).map_or_default(serde_json::Value::take);
        let left_to_move = serde_json::from_value(field("left_to_move")).unwrap_or_default();
        Ok((left_to_move, serde_json::from_value(field("set_aside")).unwrap_or_default()))
    }

    /// Returns the SQL statements in flight on all servers of the cluster. A caller with the `manage` permission sees all
    /// statements; any other caller sees only their own.
    pub async fn statements(&self) -> Result<Vec<StatementInfo>> {
        self.act_once(action::STATEMENTS, &StatementsRequest::default()).await
    }

    /// Cancels a SQL statement, given its id or a prefix of the id. Returns the statements that were cancelled.
    pub async fn cancel_statement(&self, id: &str) -> Result<Vec<StatementInfo>> {
        let request = StatementsRequest { cancel: Some(id.to_owned()), ..StatementsRequest::default() };
        self.act_once(action::STATEMENTS, &request).await
    }

    /// Cancels all statements of a user, such as `token:etl`, on all nodes, and returns them. Cancelling another user's
    /// statements needs the right to manage.
    pub async fn cancel_user(&self, user: &str) -> Result<Vec<StatementInfo>> {
        self.act_once(action::CANCEL_USER, &action::CancelUserRequest { user: user.to_owned() }).await
    }

    /// Returns usage totals by user and by table, summed over all nodes. A caller with the `manage` permission sees all usage;
    /// any other caller sees only their own.
    pub async fn usage(&self) -> Result<action::Usage> {
        let mut usage = action::Usage::default();
        usage.extend(self.act(action::USAGE, &()).await?);
        Ok(usage)
    }

    /// Returns finished statements and scans of all nodes that respond. A caller with the `manage` permission sees all of them;
    /// any other caller sees only their own.
    pub async fn history(&self, request: &action::HistoryRequest) -> Result<action::History> {
        let parts: Vec<action::History> = self.act(action::HISTORY, request).await?;
        let missing_nodes = parts.iter().flat_map(|part| part.missing_nodes.clone()).collect();
        Ok(action::History { requests: parts.into_iter().flat_map(|part| part.requests).collect(), missing_nodes })
    }

    /// Estimates how much all nodes would have read from the store so far with a smaller or larger cache.
    pub async fn sizing(&self) -> Result<action::Sizing> {
        self.act_once(action::SIZING, &()).await
    }

    /// Returns the SQL statements that recreate the user-created tables, views, grants and cache warming rules, in dependency
    /// order. Only definitions that the caller may see are included.
    ///
    /// ```no_run
    /// # async fn example(client: flightcache::Client) -> flightcache::Result<()> {
    /// for part in client.dump().await? {
    ///     println!("{}", part.text);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn dump(&self) -> Result<Vec<action::DumpPart>> {
        self.act(action::DUMP, &()).await
    }

    /// Drains a node, given its id or a prefix of the id. The node gives up all its slots, but stays reachable.
    pub async fn drain(&self, node: &str) -> Result<Node> {
        self.act_once(action::DRAIN, &DrainRequest { node: node.to_owned(), passed_on: false }).await
    }

    /// Returns the resident objects under a URL prefix. An empty prefix returns all resident objects.
    pub async fn list(&self, prefix: &str) -> Result<Vec<ResidentObject>> {
        let criteria = Criteria { expression: prefix.as_bytes().to_vec().into() };
        let server = self.routes.contact();
        let object = |flight: arrow_flight::FlightInfo| ResidentObject {
            url: flight.flight_descriptor.and_then(|descriptor| descriptor.path.into_iter().next()).unwrap_or_default(),
            rows: flight.total_records,
            resident_bytes: flight.total_bytes,
        };
        let asked = async {
            let flights = flight(self.channel(&server)).list_flights(criteria).await.map_err(|e| from_status(&e))?.into_inner();
            flights.map_ok(object).map_err(|e| from_status(&e)).try_collect().await
        };
        self.routes.unless_lost(&server, asked).await.inspect_err(|error| self.routes.turn_from(&server, error))
    }

    /// Returns the number of times that this client has requested the slot map.
    pub fn route_lookups(&self) -> u64 {
        self.routes.lookups()
    }

    /// Returns the number of hedged requests: reads that were also sent to a second server because the first server was slow.
    pub fn hedged_requests(&self) -> u64 {
        self.routes.hedges.sent()
    }

    /// Returns the number of requests to plan or read a scan that failed because the server or its object store was
    /// unavailable. Such requests are retried where a retry may help.
    pub fn failed_requests(&self) -> u64 {
        self.routes.failed()
    }

    /// Returns a channel to `server` for a call that transfers little data.
    pub(crate) fn channel(&self, server: &Connection) -> AuthorizedChannel {
        server.channel().within(&self.context)
    }

    pub(crate) async fn act_once<T: DeserializeOwned>(&self, name: &str, body: &impl Serialize) -> Result<T> {
        let mut answers = self.act(name, body).await?;
        answers.pop().ok_or_else(|| Error::internal(format!("{name}: the server sent an empty response")))
    }

    async fn act<T: DeserializeOwned>(&self, name: &str, body: &impl Serialize) -> Result<Vec<T>> {
        self.answers(name, body).await?.iter().map(|answer| parse(name, answer)).collect()
    }

    /// Fetches a table's description, which may span several messages.
    #[cfg(feature = "datafusion")]
    pub(crate) async fn table_info(&self, request: &impl Serialize) -> Result<TableInfo> {
        let answers = self.answers(action::TABLE, request).await?;
        let Some((first, more)) = answers.split_first() else {
            return Err(Error::internal(format!("{}: the server sent an empty response", action::TABLE)));
        };
        let mut table: TableInfo = parse(action::TABLE, first)?;
        for more in more {
            table.extend(parse(action::TABLE, more)?);
        }
        if table.objects_total != table.objects.len() as u64 {
            let (came, total) = (table.objects.len(), table.objects_total);
            return Err(Error::internal(format!("{}: received {came} of {total} objects", action::TABLE)));
        }
        Ok(table)
    }

    pub(crate) async fn answers(&self, name: &str, body: &impl Serialize) -> Result<Vec<Bytes>> {
        retrying(|| async { self.bodies(name, json(body)?).await?.try_collect().await }).await
    }

    pub(crate) async fn bodies(&self, name: &str, body: Vec<u8>) -> Result<impl Stream<Item = Result<Bytes>> + use<>> {
        let (routes, server) = (Arc::clone(&self.routes), self.routes.contact());
        let begun = routes.unless_lost(&server, bodies(self.channel(&server), name, body)).await;
        let mut results = begun.inspect_err(|error| routes.turn_from(&server, error))?;
        Ok(async_stream::try_stream! {
            loop {
                let next = routes.unless_lost(&server, results.try_next()).await;
                match next.inspect_err(|error| routes.turn_from(&server, error))? {
                    Some(body) => yield body,
                    None => break,
                }
            }
        }
        .boxed())
    }
}

pub(crate) async fn bodies(
    channel: AuthorizedChannel,
    name: &str,
    body: Vec<u8>,
) -> Result<impl Stream<Item = Result<Bytes>> + Unpin + use<>> {
    let results = flight(channel).do_action(Action::new(name, body)).await.map_err(|e| from_status(&e))?;
    Ok(results.into_inner().map_ok(|result| result.body).map_err(|e| from_status(&e)))
}

pub(crate) fn parse<T: DeserializeOwned>(name: &str, body: &[u8]) -> Result<T> {
    serde_json::from_slice(body).map_err(|e| Error::internal(format!("{name}: the server's answer cannot be read: {e}")))
}

pub(crate) fn json(body: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(body).map_err(Error::internal_from)
}
