//! Flight SQL: commands and tickets that are `Any` messages of `arrow.flight.protocol.sql`.
//!
//! Statements are run by [`flightcache_statements`]. Their handles are self-contained, so the server keeps no state between requests, and any
//! node can serve any handle. Results use the types that drivers support (`driver_types.rs`), and carry column metadata
//! (`column_metadata.rs`).

mod actions;
mod announced;
mod answer;
mod column_metadata;
mod driver_types;
mod ingest;
mod metadata;
mod put;
mod session_options;

use std::sync::Arc;

pub(super) use actions::{ACTIONS, run};
pub(super) use answer::{messages, open};
use arrow::datatypes::Schema;
use arrow_flight::sql::{Any, Command, ProstMessageExt as _, TicketStatementQuery};
use arrow_flight::{FlightDescriptor, FlightEndpoint, FlightInfo, SchemaResult, Ticket as FlightTicket};
use bytes::Bytes;
pub(super) use driver_types::Types;
use flightcache_base::caller::SessionState;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::accept::{ACCEPT_HEADER, EXACT_TYPES, PARTITIONS, SMALL_SCAN};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_statements::settings::open_session;
use flightcache_statements::{Handle, PreparedStatement, Preparing, Sql};
use prost::Message as _;
pub(super) use put::put;
use tonic::metadata::{MetadataMap, MetadataValue};

use self::announced::AnnouncedColumns;
use super::encode::encapsulated_schema;
use super::service::endpoint;
use super::session_cookie::{parse_settings, settings_text};
use crate::access::Caller;

/// How the type URLs of all Flight SQL messages begin.
const TYPE_URL: &[u8] = b"type.googleapis.com/arrow.flight.protocol.sql.";
/// The first byte of an encoded `Any` message, which is the protobuf key of its type URL field.
const TYPE_URL_KEY: u8 = 0x0a;
/// Maximum size of a command that is echoed in a `FlightInfo`. The ticket also contains the statement, and clients limit message
/// sizes.
const MAX_REPEATED_BYTES: usize = 1 << 20;

/// The optional response features that a client declares support for in its request headers.
#[derive(Clone, Copy, Debug)]
pub(super) struct Accepted {
    pub(super) types: Types,
    /// The types of prepared statements and of the columns of listed tables, which are never exact.
    pub(super) driver_types: Types,
    partitions: bool,
    pub(super) is_small_scan: bool,
}

impl Accepted {
    pub(super) fn by(headers: &MetadataMap) -> Self {
        let values = || headers.get_all(ACCEPT_HEADER).iter().filter_map(|value| value.to_str().ok());
        let has = |wanted: &str| values().flat_map(|value| value.split(',')).any(|form| form.trim() == wanted);
        let is_exact = has(EXACT_TYPES);
        let driver_types = Types::of_driver(headers.get("user-agent").filter(|_| !is_exact).map(MetadataValue::as_bytes));
        Self {
            types: if is_exact { Types::Exact } else { driver_types },
            driver_types,
            partitions: has(PARTITIONS),
            is_small_scan: has(SMALL_SCAN),
        }
    }
}

/// Session settings that are appended to the [`Handle`] in a ticket. They make the statement run with the settings that it was
/// planned with, whichever client sends the ticket.
#[derive(Clone, PartialEq, prost::Message)]
struct TicketSession {
    /// The session's settings, in the same encoding as in the session cookie.
    #[prost(string, optional, tag = "14")]
    settings: Option<String>,
}

/// Returns `caller` with the session settings that are stored in a ticket.
fn in_session_of(statement_handle: &[u8], caller: &Caller) -> Result<Caller> {
    let session =
        TicketSession::decode(statement_handle).map_err(|e| Error::invalid(format!("the ticket cannot be read: {e}")))?;
    let Some(settings) = session.settings else { return Ok(caller.clone()) };
    let (zone, is_postgres) = parse_settings(&settings)?;
    Ok(caller.clone().in_session(open_session(caller, SessionState::Open(zone), is_postgres)))
}

/// Returns whether a ticket or command is a Flight SQL message. No native ticket or scan request begins with the same bytes.
pub(super) fn is_flight_sql(bytes: &[u8]) -> bool {
    bytes.first() == Some(&TYPE_URL_KEY) && bytes.get(2..).is_some_and(|rest| rest.starts_with(TYPE_URL))
}

fn command(bytes: &[u8]) -> Result<Command> {
    let any = Any::decode(bytes).map_err(|e| Error::invalid(format!("not a Flight SQL message: {e}")))?;
    Command::try_from(any).map_err(|e| Error::invalid(format!("not a Flight SQL message: {e}")))
}

fn unsupported(command: &Command) -> Error {
    let name = command.type_url().rsplit('.').next().unwrap_or_default().to_owned();
    Error::new(ErrorKind::Unsupported, format!("{name} is not supported here"))
}

/// Plans a Flight SQL command, and returns its schema and endpoints.
pub(super) async fn info(
    sql: &Arc<Sql>,
    descriptor: FlightDescriptor,
    accepted: Accepted,
    caller: &Caller,
    meter: &Arc<ScanMeter>,
) -> Result<FlightInfo> {
    let types = accepted.types;
    let Planned { schema, announced, handle, is_write } = plan(sql, &descriptor.cmd, types, true, caller, meter).await?;
    let announced = announced.sent_as(types).encode_to_vec();
    // Store the session settings in the ticket, so that the statement later runs with them. The exception is a `SET` from a
    // client without a session. This response creates a session for that client, and the `SET` must change that session instead
    // of a copy in the ticket.
    let session = (caller.session().is_some() || is_write || !schema.fields().is_empty()).then(|| {
        let settings = settings_text(caller.time_zone().ok().flatten().as_deref(), caller.postgres().is_some());
        TicketSession { settings: Some(settings) }.encode_to_vec()
    });
    let ticket = |handle: &Handle| -> Bytes {
        let statement_handle = [handle.encode_to_vec(), announced.clone(), session.clone().unwrap_or_default()].concat().into();
        TicketStatementQuery { statement_handle }.as_any().encode_to_vec().into()
    };
    let mut endpoints = Vec::new();
    if let Some(handle) = handle.as_ref().filter(|_| accepted.partitions && !is_write && !schema.fields().is_empty()) {
        let partitions = sql.partitions(handle, caller, meter).await;
        let map = sql.engine().peers().vetted_map(partitions.iter().map(|(_, slot)| *slot).collect()).await;
        endpoints.extend(partitions.iter().map(|(handle, slot)| endpoint(sql.engine(), &map, ticket(handle), *slot, false)));
    }
    let is_whole = endpoints.is_empty();
    if is_whole {
        // The endpoint has no location, because this server or any other can redeem the ticket.
        let ticket = handle.as_ref().map_or_else(|| descriptor.cmd.clone(), ticket);
        endpoints.push(FlightEndpoint { ticket: Some(FlightTicket { ticket }), ..FlightEndpoint::default() });
    }
    // For a statement without result columns, omit the schema, so that ADBC waits for `DoGet` to run the statement. Otherwise
    // ADBC returns early, and its next statement cancels the `DoGet`.
    let is_awaited = schema.fields().is_empty()
        && ((is_write && types != Types::Exact)
            || matches!(command(&descriptor.cmd)?, Command::CommandPreparedStatementQuery(_)));
    // pyarrow cannot read a `FlightInfo` that has no descriptor at all.
    let descriptor =
        if descriptor.cmd.len() <= MAX_REPEATED_BYTES { descriptor } else { FlightDescriptor::new_cmd(Bytes::new()) };
    Ok(FlightInfo {
        schema: if is_awaited { Bytes::new() } else { encapsulated_schema(&schema)? },
        flight_descriptor: Some(descriptor),
        endpoint: endpoints,
        ordered: is_whole,
        ..FlightInfo::new()
    })
}

/// Returns the result schema of a Flight SQL command.
pub(super) async fn schema(
    sql: &Arc<Sql>,
    descriptor: &FlightDescriptor,
    types: Types,
    caller: &Caller,
    meter: &Arc<ScanMeter>,
) -> Result<SchemaResult> {
    let Planned { schema, .. } = plan(sql, &descriptor.cmd, types, false, caller, meter).await?;
    Ok(SchemaResult { schema: encapsulated_schema(&schema)? })
}

/// A command that was planned, and not run.
struct Planned {
    /// The result schema, with the types that the client receives.
    schema: Arc<Schema>,
    announced: AnnouncedColumns,
    /// The handle of the SQL statement, or `None` for a metadata command.
    handle: Option<Handle>,
    is_write: bool,
}

async fn plan(
    sql: &Arc<Sql>,
    bytes: &Bytes,
    types: Types,
    needs_values: bool,
    caller: &Caller,
    meter: &Arc<ScanMeter>,
) -> Result<Planned> {
    let command = command(bytes)?;
    if let Some(schema) = metadata::schema(&command) {
        return Ok(Planned { schema, announced: AnnouncedColumns::default(), handle: None, is_write: false });
    }
    let handle = match &command {
        Command::CommandStatementQuery(statement) => Handle::of(&statement.query),
        Command::CommandPreparedStatementQuery(prepared) => Handle::parse(&prepared.prepared_statement_handle)?,
        other => return Err(unsupported(other)),
    };
    caller.asks(&handle.sql, "");
    let preparing = if needs_values { Preparing::Flight } else { Preparing::Description };
    let PreparedStatement { handle, schema, is_write, .. } = sql.prepare(handle, preparing, caller, meter).await?;
    let handle = Some(Handle { has_driver_types: types != Types::Exact, ..handle });
    // A write skips the check of its result columns, because it must not fail after it has taken effect.
    let announced =
        if is_write || schema.fields().is_empty() { AnnouncedColumns::default() } else { AnnouncedColumns::of(&schema) };
    Ok(Planned { schema: types.schema(&schema), announced, handle, is_write })
}

#[cfg(test)]
mod tests {
    use arrow_flight::sql::{CommandGetSqlInfo, CommandPreparedStatementQuery, CommandStatementQuery};
    use flightcache_proto::{ScanRequest, Ticket};

    use super::*;

    #[test]
    fn messages_are_told_apart_by_their_first_bytes() {
        let statement = CommandStatementQuery { query: "select 1".repeat(1_000), transaction_id: None };
        for any in [
            statement.as_any(),
            CommandPreparedStatementQuery { prepared_statement_handle: Bytes::new() }.as_any(),
            CommandGetSqlInfo { info: vec![] }.as_any(),
            TicketStatementQuery { statement_handle: vec![0; 70_000].into() }.as_any(),
        ] {
            assert!(is_flight_sql(&any.encode_to_vec()), "{}", any.type_url);
        }
        let scan = ScanRequest::new("s3://lake/t.parquet");
        let json = serde_json::to_vec(&scan).unwrap();
        for bytes in [&Ticket::Scan(scan.clone()).encode()[..], &scan.to_protobuf(), &json, b"", b"\x0a", b"\x0a\x40type"] {
            assert!(!is_flight_sql(bytes));
        }
    }
}
