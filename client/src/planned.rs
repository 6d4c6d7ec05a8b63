//! Runs a scan in two steps. A server first splits the scan into parts (shares). The parts are then read concurrently from the
//! servers that own them, and delivered in order.

use std::iter;
use std::pin::pin;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::{Schema, SchemaRef};
use arrow_flight::{FlightDescriptor, FlightEndpoint, FlightInfo};
use flightcache_proto::accept::{ACCEPT_HEADER, SMALL_SCAN};
use flightcache_proto::{Error, ErrorKind, Part, Result, ScanRequest, Slot};
use futures::{Stream, StreamExt as _, TryFutureExt as _};
use serde::Deserialize;

use crate::client::Client;
use crate::connection::{Connection, flight};
use crate::receive::{Payload, Transfer};
use crate::retry::{MAX_ATTEMPTS, OutageDeadline, back_off, from_status, retrying};
use crate::share::{self, ShareRequest, StatsByShare};

/// The routing information in the `app_metadata` of a Flight endpoint.
#[derive(Clone, Copy, Deserialize)]
struct EndpointRoute {
    slot: Slot,
    epoch: u64,
}

/// Requests the plan of a scan from a server that owns the URL's hash slot. If those servers are unavailable, tries the server
/// that would take over the slot, and then any server.
pub(crate) async fn plan(client: &Client, request: &ScanRequest, is_small: bool) -> Result<FlightInfo> {
    let (routes, slot) = (&client.routes, Slot::of(&request.url, Part::Footer));
    let owners = routes.owners(slot).await?.connections.into_iter();
    let (suspects, owners): (Vec<_>, Vec<_>) = owners.partition(|owner| routes.is_set_aside(owner));
    let next = iter::once_with(|| routes.next(Some(slot), None)).flatten();
    let anyone = iter::once_with(|| routes.contact());
    let mut asked: Vec<Connection> = Vec::new();
    let mut failed: Option<Error> = None;
    let mut deadline = OutageDeadline::start();
    for server in owners.into_iter().chain(next).chain(anyone).chain(suspects) {
        if asked.iter().any(|asked| asked.is(&server)) {
            continue;
        }
        let mut flight = flight(client.channel(&server));
        let mut asking = tonic::Request::new(FlightDescriptor::new_cmd(request.to_protobuf()));
        if is_small {
            asking.metadata_mut().insert(ACCEPT_HEADER, tonic::metadata::MetadataValue::from_static(SMALL_SCAN));
        }
        let info = flight.get_flight_info(asking);
        let error = match deadline.bound(routes.unless_sick(&server, true, info.map_err(|status| from_status(&status)))).await {
            Ok(info) => return Ok(info.into_inner()),
            Err(error) => error,
        };
        deadline.note(&error);
        routes.learn_from(&error);
        routes.turn_from(&server, &error);
        // Stop once two servers in a row have reported that they cannot reach the store.
        let is_enough = error.is_stated && failed.is_some_and(|failed| failed.is_stated);
        if error.kind != ErrorKind::Unavailable || is_enough || deadline.has_passed() {
            return Err(error);
        }
        routes.note_failure(&server, &error);
        asked.push(server);
        failed = Some(error);
    }
    Err(failed.unwrap_or_else(|| Error::internal("no server is available to plan the scan")))
}

/// Returns the error for a scan whose object was overwritten with another schema.
pub(crate) fn overwritten(request: &ScanRequest) -> Error {
    Error::new(ErrorKind::Changed, format!("{}: overwritten with another schema", request.url))
}

pub(crate) fn schema_of(info: &FlightInfo) -> Result<Schema> {
    // Arrow's converter panics on a schema without fields or with unknown types.
    let schema = std::panic::catch_unwind(|| Schema::try_from(info.clone()).map_err(|e| e.to_string()));
    let schema = schema.unwrap_or_else(|_| Err("it has unknown types, or no fields".to_owned()));
    schema.map_err(|e| Error::internal(format!("the server's schema cannot be read: {e}")))
}

pub(crate) fn shares(client: &Client, info: &FlightInfo, is_of_rows: bool) -> Result<Vec<ShareRequest>> {
    let share = |(index, endpoint): (usize, &FlightEndpoint)| {
        let ticket = endpoint.ticket.clone().ok_or_else(|| Error::internal(format!("endpoint {index} has no ticket")))?;
        let route: Option<EndpointRoute> = match &*endpoint.app_metadata {
            [] => None,
            metadata => Some(
                serde_json::from_slice(metadata)
                    .map_err(|e| Error::internal(format!("the route of endpoint {index} cannot be read: {e}")))?,
            ),
        };
        if let Some(route) = route {
            client.routes.expect_epoch(route.epoch);
        }
        Ok(ShareRequest::new(ticket.ticket, route.map(|route| route.slot), is_of_rows))
    };
    info.endpoint.iter().enumerate().map(share).collect()
}

/// Reads all parts of the planned scan in order. Plans the scan again if an object turns out to be overwritten before any batch
/// was delivered.
pub(crate) fn read(
    client: Client,
    request: ScanRequest,
    transfer: Transfer,
    info: FlightInfo,
    schema: SchemaRef,
    stats: StatsByShare,
) -> impl Stream<Item = Result<RecordBatch>> + Send {
    async_stream::try_stream! {
        let mut info = info;
        let mut attempt = 1;
        let mut has_delivered = false;
        'plan: loop {
            let shares = shares(&client, &info, request.aggregation.is_none())?;
            let mut payloads = pin!(share::in_order(client.clone(), shares, transfer, Arc::clone(&stats), false));
            while let Some(payload) = payloads.next().await {
                let error = match payload {
                    Ok(Payload::Batch(batch)) => {
                        has_delivered = true;
                        yield batch;
                        continue;
                    }
                    // A request for a whole object may read a newer version than the one that was planned, and that version may
                    // have a different schema.
                    Ok(Payload::Schema(now)) if now.fields() != schema.fields() => {
                        Error::new(ErrorKind::Changed, "a share has another schema than its scan was planned with")
                    }
                    Ok(_) => continue,
                    Err(error) => error,
                };
                if error.kind != ErrorKind::Changed || has_delivered || attempt == MAX_ATTEMPTS {
                    Err(error)?;
                }
                attempt += 1;
                back_off(attempt).await;
                info = retrying(|| plan(&client, &request, false)).await?;
                if schema_of(&info)?.fields() != schema.fields() {
                    Err(overwritten(&request))?;
                }
                // Restart the scan with the new plan. This drops `payloads`, which cancels the old plan's requests before they
                // can report any more statistics.
                continue 'plan;
            }
            break;
        }
    }
}
