//! SQL statements over Flight SQL. The server that receives a statement plans and runs it.

mod parameters;

use std::sync::{Arc, Mutex, PoisonError};

use arrow::array::RecordBatch;
use arrow::datatypes::{Schema, SchemaRef};
use arrow_flight::sql::{CommandStatementQuery, ProstMessageExt as _};
use arrow_flight::{FlightDescriptor, FlightInfo};
use bytes::Bytes;
use flightcache_proto::accept::{ACCEPT_HEADER, EXACT_TYPES, PARTITIONS};
use flightcache_proto::{Error, ErrorKind, Result, ScanStats};
use futures::future::try_join_all;
use futures::stream::{BoxStream, select_all};
use futures::{StreamExt as _, TryFutureExt as _};
use prost::Message as _;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use crate::client::Client;
use crate::connection::{Connection, flight};
use crate::planned::{schema_of, shares};
use crate::receive::{self, AnswerStream, Payload, Transfer};
use crate::retry::{from_status, retrying};
use crate::scan::ScanStream;
use crate::share::{ShareRequest, StatsByShare};

type Batches = BoxStream<'static, Result<RecordBatch>>;

/// The cookie of a session without settings. Sending it tells the server that this client stores cookies, which `SET` requires.
const NEW_SESSION: &str = "flightcache_session=0";

/// The cookie that the server sent last. The lock guards one read or one write.
#[derive(Debug)]
pub(crate) struct SessionCookie(Mutex<AsciiMetadataValue>);

impl Default for SessionCookie {
    fn default() -> Self {
        Self(Mutex::new(AsciiMetadataValue::from_static(NEW_SESSION)))
    }
}

impl SessionCookie {
    fn get(&self) -> AsciiMetadataValue {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn update(&self, response: &MetadataMap) {
        let cookies = response.get_all("set-cookie").iter().filter_map(|cookie| cookie.to_str().ok()?.split(';').next());
        let mut ours = cookies.filter(|cookie| cookie.starts_with(NEW_SESSION.trim_end_matches('0')));
        if let Some(cookie) = ours.next().and_then(|cookie| cookie.parse().ok()) {
            *self.0.lock().unwrap_or_else(PoisonError::into_inner) = cookie;
        }
    }
}

impl Client {
    /// Returns a clone of this client with a new session, in which nothing is set. `SET` changes the session of a client and of
    /// its clones.
    ///
    /// ```no_run
    /// # async fn example(cache: flightcache::Client) -> flightcache::Result<()> {
    /// let paris = cache.new_session();
    /// paris.sql("SET TimeZone = 'Europe/Paris'").await?;
    /// let yesterday = paris.sql("SELECT count(*) FROM trips WHERE picked_up::DATE = current_date - 1").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn new_session(&self) -> Self {
        Self { session: Arc::default(), ..self.clone() }
    }

    /// Applies the current settings of this client's SQL session to its later scans of views.
    #[doc(hidden)]
    #[must_use]
    pub fn scanning_in_session(mut self) -> Self {
        self.context.cookie = http::HeaderValue::from_bytes(self.session.get().as_bytes()).ok();
        self
    }

    /// Runs a SQL statement on the server, over named tables and quoted URLs: `SELECT … FROM 's3://lake/trips/'`. The stream is
    /// empty for statements that have no result.
    ///
    /// In a cluster, a statement that only scans, filters and projects much of a table is read from all nodes at once.
    pub async fn sql(&self, statement: impl Into<String>) -> Result<ScanStream> {
        let command = CommandStatementQuery { query: statement.into(), transaction_id: None }.as_any().encode_to_vec();
        self.run_sql(&command).await
    }

    async fn run_sql(&self, command: &[u8]) -> Result<ScanStream> {
        let (client, warnings) = self.clone().collecting_warnings();
        let mut info = retrying(|| plan(&client, command, &[EXACT_TYPES, PARTITIONS])).await?;
        let stats = StatsByShare::default();
        if info.endpoint.len() > 1 {
            let schema = Arc::new(schema_of(&info)?);
            match read_partitions(&client, &info, &schema, &stats).await {
                Ok(batches) => return Ok(ScanStream { schema, stats, batches, is_planned_stale: false, warnings }),
                Err(error) if matches!(error.kind, ErrorKind::Cancelled | ErrorKind::ResourceExhausted) => return Err(error),
                // Reading from several nodes failed because a node is unreachable or the table has changed. The statement is
                // read-only, so it is safe to run again on a single server.
                Err(_) => {}
            }
            stats.lock().unwrap_or_else(PoisonError::into_inner).clear();
            info = retrying(|| plan(&client, command, &[EXACT_TYPES])).await?;
        }
        // A prepared statement without a result has no schema.
        let schema = Arc::new(if info.schema.is_empty() { Schema::empty() } else { schema_of(&info)? });
        let ticket = info.endpoint.pop().and_then(|endpoint| endpoint.ticket);
        let ticket = ticket.ok_or_else(|| Error::internal("the statement's flight has no ticket"))?.ticket;
        let batches = read(client, self.routes.contact_in_zone().await, ticket, Arc::clone(&schema), Arc::clone(&stats));
        Ok(ScanStream { schema, stats, batches, is_planned_stale: false, warnings })
    }
}

/// Plans a SQL statement with `GetFlightInfo`. Unless `accepted` has [`EXACT_TYPES`], the server sends only the types that all
/// Flight SQL drivers support.
async fn plan(client: &Client, command: &[u8], accepted: &[&'static str]) -> Result<FlightInfo> {
    let mut request = tonic::Request::new(FlightDescriptor::new_cmd(command.to_vec()));
    for form in accepted {
        request.metadata_mut().append(ACCEPT_HEADER, AsciiMetadataValue::from_static(form));
    }
    // Send the session cookie, so that the server embeds the session's settings in the ticket that it returns.
    request.metadata_mut().insert("cookie", client.session.get());
    let server = client.routes.contact_in_zone().await;
    let mut flight = flight(client.channel(&server));
    let asked = flight.get_flight_info(request).map_err(|e| from_status(&e));
    let info = client.routes.unless_sick(&server, true, asked).await;
    let info = info.inspect(|response| client.session.update(response.metadata()));
    info.map(tonic::Response::into_inner).inspect_err(|error| {
        // The retry should go to another server, which may have the missing data source configured, or may be able to reach the
        // object store.
        if error.kind == ErrorKind::Unavailable {
            client.routes.leave(&server);
        }
    })
}

/// Reads all endpoints of `info` concurrently, and yields their batches in order of arrival. Returns once every server has
/// accepted its `DoGet` request.
async fn read_partitions(client: &Client, info: &FlightInfo, schema: &SchemaRef, stats: &StatsByShare) -> Result<Batches> {
    let start = |(index, share): (usize, ShareRequest)| async move {
        let owner = match share.slot {
            Some(slot) => client.routes.owners(slot).await?.connections.into_iter().next(),
            None => None,
        };
        let owner = owner.filter(|owner| !client.routes.is_set_aside(owner));
        let owner = owner.ok_or_else(|| Error::new(ErrorKind::Unavailable, "the owner of a partition cannot be reached"))?;
        let answer = client.routes.unless_sick(&owner, true, Box::pin(open(client, &owner, share.ticket))).await?;
        Ok::<_, Error>(batches(client.clone(), owner, answer, Arc::clone(schema), Arc::clone(stats), index))
    };
    let partitions = try_join_all(shares(client, info, false)?.into_iter().enumerate().map(start)).await?;
    Ok(select_all(partitions).boxed())
}

/// Returns a stream that sends `DoGet` for the ticket when it is first polled. The request is never retried, because a
/// statement may have side effects.
fn read(client: Client, server: Connection, ticket: Bytes, schema: SchemaRef, stats: StatsByShare) -> Batches {
    let opened = async move {
        let answer = open(&client, &server, ticket).await?;
        Ok(batches(client, server, answer, schema, stats, 0))
    };
    opened.try_flatten_stream().boxed()
}

async fn open(client: &Client, server: &Connection, ticket: Bytes) -> Result<AnswerStream> {
    let asked = receive::get(server, &client.context, ticket, None, Transfer::Arrow);
    client.routes.unless_lost(server, asked).await.inspect_err(|error| client.routes.turn_from(server, error))
}

/// Returns the batches of a response, and stores its statistics at the endpoint's `index` in `stats`.
fn batches(
    client: Client,
    server: Connection,
    mut answer: AnswerStream,
    schema: SchemaRef,
    stats: StatsByShare,
    index: usize,
) -> Batches {
    let batches = async_stream::try_stream! {
        let turn = |error: &Error| client.routes.turn_from(&server, error);
        while let Some(frame) = client.routes.unless_lost(&server, answer.next()).await.inspect_err(turn)? {
            if let Some(so_far) = frame.stats {
                let mut stats = stats.lock().unwrap_or_else(PoisonError::into_inner);
                let endpoints = stats.len().max(index + 1);
                stats.resize(endpoints, ScanStats::default());
                stats[index] = so_far;
            }
            match frame.payload {
                Payload::Schema(now) if now.fields() != schema.fields() => {
                    Err(Error::new(ErrorKind::Changed, "the statement's answer has another schema by now"))?;
                }
                Payload::Batch(batch) => yield batch,
                Payload::Schema(_) | Payload::Nothing => {}
            }
        }
    };
    batches.boxed()
}
