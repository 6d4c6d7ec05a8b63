//! `DoPut`: a client's rows for the engine's writer, or a command of Flight SQL.
//!
//! ```text
//!  request body --messages.rs--> FlightData --decode.rs--> record batches --> Engine::put
//! ```
//!
//! The writer pulls: a message is read only when the last batch was taken, so HTTP/2's window holds the client back. The writer commits when
//! the batches end without an error, and they do so only if the client has closed its stream in order. A reset, a lost connection, an idle
//! client and revoked rights are errors. Dropping the request aborts the put.

mod decode;
mod messages;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use arrow_flight::flight_descriptor::DescriptorType;
use arrow_flight::{FlightDescriptor, PutResult};
use bytes::Bytes;
use flightcache_proto::write::PutRequest;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use prost::Message as _;

use self::decode::{BatchDecoder, read_schema};
pub(super) use self::messages::{PutBudget, PutMessages};
use super::message::Message;
use super::response::{AnyBody, response_of};
use super::sql;
use super::status::{count_failure, status};
use crate::access::{Access, Caller};
use crate::sql::Sql;
use crate::telemetry::meter::ScanMeter;

/// One call of `DoPut`.
pub(super) struct PutCall {
    pub(super) sql: Arc<Sql>,
    pub(super) access: Arc<Access>,
    pub(super) caller: Caller,
    pub(super) meter: Arc<ScanMeter>,
    pub(super) messages: PutMessages,
}

impl PutCall {
    /// An error is sent at once, even if the client is still sending.
    pub(super) async fn respond(self) -> http::Response<AnyBody> {
        let metrics = Arc::clone(self.sql.engine().metrics());
        let meter = Arc::clone(&self.meter);
        let ended = AssertUnwindSafe(self.run().boxed()).catch_unwind().await;
        match ended.unwrap_or_else(|_| Err(Error::internal("the put panicked; the server's log says why"))) {
            Ok(app_metadata) => {
                metrics.requests.with_label_values(&["do_put", "ok"]).inc();
                let result = PutResult { app_metadata: app_metadata.into() }.encode_to_vec();
                let message = [&[0_u8][..], &(result.len() as u32).to_be_bytes()[..], &result[..]].concat();
                response_of(futures::stream::iter([Ok(Message::from(Bytes::from(message)))]), meter)
            }
            Err(error) => {
                count_failure(&metrics, "do_put", &error);
                status(&error).into_http()
            }
        }
    }

    /// Returns the app metadata of the one result.
    async fn run(mut self) -> Result<Vec<u8>> {
        let descriptor = self.messages.descriptor().await?;
        if sql::is_flight_sql(&descriptor.cmd) {
            return sql::put(self, &descriptor.cmd).await;
        }
        self.sql.check_writing()?;
        let request = request_of(&descriptor)?;
        let engine = Arc::clone(self.sql.engine());
        let caller = self.caller.clone();
        engine.writer().check(&request.url, &caller)?;
        self.meter.describe("flightcache.url", &request.url);
        let schema = self.schema().await?.ok_or_else(no_schema)?;
        let batches = self.into_batches(Arc::clone(&schema), &request);
        let written = engine.put(request, schema, batches, &caller).await?;
        serde_json::to_vec(&written).map_err(|e| Error::internal(e.to_string()))
    }

    /// Reads up to the schema. `None` if the stream ends without one.
    pub(super) async fn schema(&mut self) -> Result<Option<SchemaRef>> {
        while let Some(data) = self.messages.next_small().await? {
            if !data.data_header.is_empty() {
                return read_schema(&data.data_header).map(Some);
            }
        }
        Ok(None)
    }

    /// The batches after the schema. The caller's right to write is checked again with each message, and before the commit.
    pub(super) fn into_batches(self, schema: SchemaRef, request: &PutRequest) -> BoxStream<'static, Result<RecordBatch>> {
        let Self { sql, access, caller, mut messages, .. } = self;
        let url = request.url.clone();
        let explicit_commit = request.explicit_commit;
        let batches = async_stream::try_stream! {
            let mut decoder = BatchDecoder::new(schema, messages.budget().clone());
            loop {
                let next = messages.next_large().await?;
                let renewed = access.renew(&caller)?;
                sql.engine().writer().check(&url, &renewed)?;
                let Some((data, reserved)) = next else { break };
                let batch = decoder.decode(data, &reserved).await?;
                if let Some(batch) = batch {
                    yield batch;
                }
            }
            if explicit_commit && !messages.ends_with_commit() {
                let message = format!("{url}: nothing was written: with explicit_commit, the last message needs the app metadata \"commit\"");
                Err(Error::new(ErrorKind::Cancelled, message))?;
            }
        };
        batches.boxed()
    }
}

pub(super) fn no_schema() -> Error {
    Error::invalid("the put ended without a schema")
}

fn request_of(descriptor: &FlightDescriptor) -> Result<PutRequest> {
    match (DescriptorType::try_from(descriptor.r#type), descriptor.path.as_slice()) {
        (Ok(DescriptorType::Path), [url]) => Ok(PutRequest::new(url)),
        (Ok(DescriptorType::Path), path) => {
            Err(Error::invalid(format!("a path descriptor holds one URL, not {} parts", path.len())))
        }
        (Ok(DescriptorType::Cmd), _) => PutRequest::parse(&descriptor.cmd),
        _ => Err(Error::invalid("the first message of a put needs a descriptor: a path with one URL, or a JSON command")),
    }
}
