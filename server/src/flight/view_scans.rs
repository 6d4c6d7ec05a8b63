//! The Flight methods for scanning a view. The node that receives the scan runs all of it as one SQL statement.

use std::sync::Arc;

use arrow_flight::{FlightDescriptor, FlightEndpoint, FlightInfo, Result as ActionResult, Ticket as FlightTicket};
use bytes::Bytes;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::action::{self, Evicted, TableRequest, UrlRequest, WarmProgress};
use flightcache_proto::{Result, ScanRequest, Ticket};
use flightcache_statements::Sql;
use futures::stream::BoxStream;
use serde::Serialize;

use super::actions::{audited, to_result};
use super::encode::encapsulated_schema;
use super::message::Message;
use super::sql::messages;
use crate::access::Caller;

/// The warning code that is reported when an action on files, such as eviction, is given a view and does nothing.
const VIEW_SKIPPED: &str = "view_skipped";

/// Returns the result schema of a view scan, encoded for a `FlightInfo`.
pub(super) async fn schema(sql: &Arc<Sql>, scan: &ScanRequest, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<Bytes> {
    let schema = audited(caller, "describe", &scan.url, sql.view_scan_schema(scan, caller, meter).await)?;
    encapsulated_schema(&schema)
}

/// Returns a `FlightInfo` with one endpoint, whose ticket is the scan request itself.
pub(super) async fn info(
    sql: &Arc<Sql>,
    descriptor: FlightDescriptor,
    scan: ScanRequest,
    caller: &Caller,
    meter: &Arc<ScanMeter>,
) -> Result<FlightInfo> {
    let schema = schema(sql, &scan, caller, meter).await?;
    let endpoint = FlightEndpoint::new().with_ticket(FlightTicket::new(Ticket::Scan(scan).encode()));
    Ok(FlightInfo { schema, flight_descriptor: Some(descriptor), endpoint: vec![endpoint], ordered: true, ..FlightInfo::new() })
}

pub(super) async fn open(
    sql: &Arc<Sql>,
    scan: &ScanRequest,
    caller: &Caller,
    meter: &Arc<ScanMeter>,
) -> Result<BoxStream<'static, Result<Message>>> {
    let rows = sql.scan_view(scan, caller, meter).await?;
    let filter = scan.filter.as_ref().map_or(String::new(), |filter| format!(" where {filter}"));
    messages(sql, format!("scan {}{filter}", scan.url), rows, scan.compression, caller, meter)
}

/// Runs a Flight action on a SQL view. Returns `None` if the target is a table, or if the action does not support views.
pub(super) async fn act(
    sql: &Arc<Sql>,
    name: &str,
    body: &[u8],
    caller: &Caller,
    meter: &Arc<ScanMeter>,
) -> Option<Result<Vec<ActionResult>>> {
    if name != action::TABLE {
        return skip(sql, name, body, caller, meter);
    }
    let request: TableRequest = serde_json::from_slice(body).ok()?;
    let view = sql.scanned_view(&request.url, caller)?;
    let request = TableRequest { url: view.clone(), ..request };
    let table = audited(caller, name, &view, sql.describe_view(request, caller, meter).await);
    Some(table.and_then(|table| results(&table)))
}

/// Returns an empty result and a warning if a file action, such as warming or eviction, names a view. Views have no files.
///
/// This is not an error, because `flightcache.sources` lists views among the tables, and programs run these actions on every
/// listed name.
fn skip(sql: &Sql, name: &str, body: &[u8], caller: &Caller, meter: &ScanMeter) -> Option<Result<Vec<ActionResult>>> {
    let url = || Some(serde_json::from_slice::<UrlRequest>(body).ok()?.url);
    let (url, verb, empty) = match name {
        action::WARM => (ScanRequest::parse(body).ok()?.url, "warm", results(&WarmProgress::default())),
        action::EVICT => (url()?, "evict", results(&Evicted::default())),
        action::INFO => (url()?, "show", Ok(Vec::new())),
        _ => return None,
    };
    let view = sql.scanned_view(&url, caller)?;
    if name == action::EVICT
        && let Err(refusal) = caller.check_manage()
    {
        return Some(Err(refusal));
    }
    meter.warn(VIEW_SKIPPED, &view, &format!("{view:?} is a view, which has no files to {verb}: name the tables that it reads"));
    Some(audited(caller, name, &view, empty))
}

fn results(only: &impl Serialize) -> Result<Vec<ActionResult>> {
    Ok(vec![to_result(only)?])
}
