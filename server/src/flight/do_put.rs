//! Handles `DoPut` by dispatching it to the engine's writer or to Flight SQL, and sends a single result message.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use arrow_flight::flight_descriptor::DescriptorType;
use arrow_flight::{FlightDescriptor, PutResult};
use bytes::Bytes;
use flightcache_proto::write::PutRequest;
use flightcache_proto::{Error, Result};
use futures::FutureExt as _;
use prost::Message as _;

use super::message::Message;
use super::put::{PutCall, no_schema};
use super::response::{AnyBody, response_of};
use super::sql;
use super::status::status;
use crate::request::count_failure;

impl PutCall {
    /// Runs the put and builds its response. An error is sent immediately, even if the client is still sending.
    pub(super) async fn respond(self) -> http::Response<AnyBody> {
        let metrics = Arc::clone(self.sql.engine().metrics());
        let meter = Arc::clone(&self.meter);
        let ended = AssertUnwindSafe(self.run().boxed()).catch_unwind().await;
        match ended.unwrap_or_else(|_| Err(Error::internal("the put panicked; the server's log says why"))) {
            Ok(app_metadata) => {
                metrics.requests.with_label_values(&["do_put", "ok"]).inc();
                let result = PutResult { app_metadata: app_metadata.into() }.encode_to_vec();
                let message = [&[0_u8][..], &(result.len() as u32).to_be_bytes()[..], &result[..]].concat();
                response_of(futures::stream::iter([Ok::<_, Error>(Message::from(Bytes::from(message)))]), meter)
            }
            Err(error) => {
                count_failure(&metrics, "do_put", &error);
                status(&error).into_http()
            }
        }
    }

    /// Runs the put, and returns the app metadata of its single `PutResult`.
    async fn run(mut self) -> Result<Vec<u8>> {
        let descriptor = self.messages.descriptor().await?;
        if sql::is_flight_sql(&descriptor.cmd) {
            return sql::put(self, &descriptor.cmd).await;
        }
        self.sql.check_writing()?;
        let request = request_of(&descriptor)?;
        let writer = Arc::clone(&self.sql.table_writer);
        let caller = self.caller.clone();
        caller.asks("put", &request.url);
        writer.targets.check(&request.url, &caller)?;
        self.meter.describe("flightcache.url", &request.url);
        let schema = self.schema().await?.ok_or_else(no_schema)?;
        let batches = self.into_batches(Arc::clone(&schema), &request);
        let written = writer.put(request, schema, batches, &caller).await?;
        serde_json::to_vec(&written).map_err(Error::internal_from)
    }
}

fn request_of(descriptor: &FlightDescriptor) -> Result<PutRequest> {
    match (DescriptorType::try_from(descriptor.r#type), descriptor.path.as_slice()) {
        (Ok(DescriptorType::Path), [url]) => {
            let mut request = PutRequest::new(url);
            request.explicit_commit = true;
            Ok(request)
        }
        (Ok(DescriptorType::Path), path) => {
            Err(Error::invalid(format!("a path descriptor holds one URL, not {} parts", path.len())))
        }
        (Ok(DescriptorType::Cmd), _) => PutRequest::parse(&descriptor.cmd),
        _ => Err(Error::invalid("the first message of a put needs a descriptor: a path with one URL, or a JSON command")),
    }
}
