//! Runs a whole scan in a single request. This is possible when one server owns all hash slots, and can therefore both plan and
//! read the scan.

use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest, ScanStats, Ticket};
use futures::{Stream, StreamExt as _};

use crate::client::Client;
use crate::connection::Connection;
use crate::planned::{self, overwritten};
use crate::receive::{AnswerStream, Frame, Payload, Transfer, get};
use crate::retry::{MAX_ATTEMPTS, OutageDeadline, back_off, retrying};

/// A response whose schema has been received.
pub(crate) struct DirectAnswer {
    pub(crate) schema: SchemaRef,
    answer: AnswerStream,
    at: Connection,
}

/// Requests a whole scan from the server that owns all slots, and waits for the schema. Returns `None` if there is no such
/// server.
pub(crate) async fn open(client: &Client, request: &ScanRequest, transfer: Transfer) -> Result<Option<DirectAnswer>> {
    let open = async {
        let Some(at) = client.routes.sole_owner().await? else { return Ok(None) };
        let begin = async {
            let mut answer = get(&at, &client.context, Ticket::Scan(request.clone()).encode().into(), None, transfer).await?;
            Ok((answer.next().await?, answer))
        };
        match client.routes.unless_lost(&at, begin).await? {
            (Some(Frame { payload: Payload::Schema(schema), .. }), answer) => Ok(Some(DirectAnswer { schema, answer, at })),
            _ => Err(Error::internal("the server's answer does not begin with a schema")),
        }
    };
    open.await.inspect_err(|e| client.routes.learn_from(e))
}

/// Reads the batches of a response, and retries a failure as long as no batch has been delivered. If the data is now spread
/// over several servers, the retry first requests a plan and then reads from each server.
pub(crate) fn read(
    client: Client,
    request: ScanRequest,
    transfer: Transfer,
    opened: DirectAnswer,
    stats: Arc<Mutex<Vec<ScanStats>>>,
) -> impl Stream<Item = Result<RecordBatch>> + Send {
    async_stream::try_stream! {
        let DirectAnswer { schema, mut answer, mut at } = opened;
        let mut has_delivered = false;
        let mut attempt = 1;
        let mut deadline = OutageDeadline::start();
        loop {
            let error = match deadline.bound(client.routes.unless_lost(&at, answer.next())).await {
                Ok(None) => break,
                Ok(Some(Frame { payload, stats: so_far, .. })) => {
                    if let Some(so_far) = so_far {
                        *stats.lock().unwrap_or_else(PoisonError::into_inner) = vec![so_far];
                    }
                    if !matches!(payload, Payload::Schema(_)) {
                        deadline = OutageDeadline::start();
                    }
                    match payload {
                        Payload::Batch(batch) => {
                            has_delivered = true;
                            yield batch;
                            continue;
                        }
                        Payload::Schema(now) if now.fields() != schema.fields() => {
                            Error::new(ErrorKind::Changed, "the response changed to another schema midway")
                        }
                        Payload::Schema(_) | Payload::Nothing => continue,
                    }
                }
                Err(error) => error,
            };
            client.routes.learn_from(&error);
            deadline.note(&error);
            if !error.kind.is_retryable() || has_delivered || attempt == MAX_ATTEMPTS || deadline.has_passed() {
                Err(error)?;
            }
            attempt += 1;
            back_off(attempt).await;
            stats.lock().unwrap_or_else(PoisonError::into_inner).clear();
            let Some(again) = deadline.bound(retrying(|| open(&client, &request, transfer))).await? else {
                let info = retrying(|| planned::plan(&client, &request, false)).await?;
                if planned::schema_of(&info)?.fields() != schema.fields() {
                    Err(overwritten(&request))?;
                }
                let mut shares = pin!(planned::read(client, request, transfer, info, schema, stats));
                while let Some(batch) = shares.next().await {
                    yield batch?;
                }
                return;
            };
            if again.schema.fields() != schema.fields() {
                Err(overwritten(&request))?;
            }
            (answer, at) = (again.answer, again.at);
        }
    }
}
