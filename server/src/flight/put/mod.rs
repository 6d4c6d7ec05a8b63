//! Decodes the request stream of a `DoPut` call into record batches.
//!
//! ```text
//!  request body --messages.rs--> FlightData --decode.rs--> record batches --> Engine::put
//! ```
//!
//! A message is read only after the writer has consumed the previous batch, so HTTP/2 flow control slows the client down. The
//! writer commits when the batches end without an error, which requires the client to close its stream cleanly. A reset, a lost
//! connection, an idle client and revoked rights are errors. Dropping the request aborts the put.

mod decode;
mod messages;

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::write::PutRequest;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_statements::Sql;
use futures::StreamExt as _;
use futures::stream::BoxStream;

use self::decode::{BatchDecoder, read_schema};
pub(super) use self::messages::{PutBudget, PutMessages};
use crate::access::Caller;
use crate::request::Request;

/// One call of `DoPut`.
pub(super) struct PutCall {
    pub(super) sql: Arc<Sql>,
    pub(super) request: Request,
    pub(super) caller: Caller,
    pub(super) meter: Arc<ScanMeter>,
    pub(super) messages: PutMessages,
}

impl PutCall {
    /// Reads up to the schema. `None` if the stream ends without one.
    pub(super) async fn schema(&mut self) -> Result<Option<SchemaRef>> {
        while let Some(data) = self.messages.next_small().await? {
            if !data.data_header.is_empty() {
                return read_schema(&data.data_header).map(Some);
            }
        }
        Ok(None)
    }

    /// Streams the batches that follow the schema. The caller's right to write is rechecked for each message, and before the
    /// commit.
    pub(super) fn into_batches(self, schema: SchemaRef, request: &PutRequest) -> BoxStream<'static, Result<RecordBatch>> {
        let Self { sql, request: mut ours, mut messages, .. } = self;
        let url = request.url.clone();
        let explicit_commit = request.explicit_commit;
        let batches = async_stream::try_stream! {
            let mut decoder = BatchDecoder::new(schema, messages.budget().clone());
            loop {
                let next = messages.next_large().await?;
                let renewed = ours.renew()?;
                sql.table_writer.targets.check(&url, &renewed)?;
                let Some((data, reserved)) = next else { break };
                let batch = decoder.decode(data, &reserved).await?;
                if let Some(batch) = batch {
                    yield batch;
                }
            }
            if explicit_commit && !messages.ends_with_commit() {
                let message = format!("{url}: nothing was written: the last message needs the app metadata \"commit\" (explicit_commit). \
                                       In pyarrow, end with writer.write_metadata(b\"commit\")");
                Err(Error::new(ErrorKind::Cancelled, message))?;
            }
        };
        batches.boxed()
    }
}

pub(super) fn no_schema() -> Error {
    Error::invalid("the put ended without a schema")
}
