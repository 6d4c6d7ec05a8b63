//! SQL statements: planned and run by the server that is asked, over Flight SQL.

use std::sync::{Arc, Mutex, PoisonError};

use arrow::array::RecordBatch;
use arrow_flight::sql::{CommandStatementQuery, ProstMessageExt as _};
use arrow_flight::{FlightDescriptor, FlightInfo, Ticket};
use flightcache_proto::accept::{ACCEPT_HEADER, EXACT_TYPES};
use flightcache_proto::{Error, ErrorKind, Result, ScanStats};
use futures::{Stream, StreamExt as _, TryFutureExt as _};
use prost::Message as _;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use crate::client::Client;
use crate::connection::flight;
use crate::planned::schema_of;
use crate::receive::{self, Payload, Transfer};
use crate::retry::{from_status, retrying};
use crate::scan::ScanStream;

/// The cookie of a session without settings. It tells the server that `SET` can work.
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
    /// The same connection with a session of its own, in which nothing is set. `SET` changes the session of a client and of its clones.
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

    /// Runs a SQL statement on the server, over named tables and quoted URLs: `SELECT … FROM 's3://lake/trips/'`. The stream is
    /// empty for statements that answer nothing.
    pub async fn sql(&self, statement: impl Into<String>) -> Result<ScanStream> {
        let command = CommandStatementQuery { query: statement.into(), transaction_id: None }.as_any().encode_to_vec();
        let info = retrying(|| plan(self, &command)).await?;
        let schema = Arc::new(schema_of(&info)?);
        let stats: Arc<Mutex<Vec<ScanStats>>> = Arc::default();
        let batches = read(self.clone(), info, Arc::clone(&stats)).boxed();
        Ok(ScanStream { schema, stats, batches, is_planned_stale: false })
    }
}

async fn plan(client: &Client, command: &[u8]) -> Result<FlightInfo> {
    let mut request = tonic::Request::new(FlightDescriptor::new_cmd(command.to_vec()));
    // Without it, the server sends only the types that all drivers know.
    request.metadata_mut().insert(ACCEPT_HEADER, AsciiMetadataValue::from_static(EXACT_TYPES));
    // The ticket then carries the session's settings.
    request.metadata_mut().insert("cookie", client.session.get());
    let server = client.routes.contact();
    let mut flight = flight(client.channel(&server));
    let asked = flight.get_flight_info(request).map_err(|e| from_status(&e));
    let info = client.routes.unless_lost(&server, asked).await;
    let info = info.inspect(|response| client.session.update(response.metadata()));
    info.map(tonic::Response::into_inner).inspect_err(|error| {
        // Another one may have the source that this one lacks, or reach the store.
        if error.kind == ErrorKind::Unavailable {
            client.routes.leave(&server);
        }
    })
}

/// Reads all endpoints in order. A statement may change something: it is not sent again.
fn read(client: Client, info: FlightInfo, stats: Arc<Mutex<Vec<ScanStats>>>) -> impl Stream<Item = Result<RecordBatch>> + Send {
    async_stream::try_stream! {
        let schema = schema_of(&info)?;
        for (index, endpoint) in info.endpoint.into_iter().enumerate() {
            let Some(Ticket { ticket }) = endpoint.ticket else {
                Err(Error::internal(format!("endpoint {index} has no ticket")))?;
                return;
            };
            let server = client.routes.contact();
            let turn = |error: &Error| client.routes.turn_from(&server, error);
            let asked = receive::get(&server, &client.context, ticket, None, Transfer::Arrow);
            let begun = client.routes.unless_lost(&server, asked).await;
            let mut answer = begun.inspect_err(turn)?;
            while let Some(frame) = client.routes.unless_lost(&server, answer.next()).await.inspect_err(turn)? {
                if let Some(so_far) = frame.stats {
                    let mut stats = stats.lock().unwrap_or_else(PoisonError::into_inner);
                    stats.resize(index + 1, ScanStats::default());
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
        }
    }
}
