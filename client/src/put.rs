//! Writing rows: to an object in a store, or to a dataset in the cluster.
//!
//! ```text
//!  reader or stream --input.rs--> batches --messages.rs--> messages of about 1 MiB --upload.rs--> DoPut, then the commit
//! ```
//!
//! The server commits only when it receives a final commit message, which is sent only after the input has ended without an
//! error. So an input that fails or panics writes nothing, and neither does a future that is dropped before then. There are no
//! locks and no deadline.

mod input;
mod messages;
#[cfg(test)]
mod tests;
mod upload;

use std::time::Duration;

use arrow::array::{RecordBatch, RecordBatchReader};
use arrow::datatypes::SchemaRef;
use flightcache_proto::Result;
use flightcache_proto::write::{PutMode, PutRequest, Redundancy, Written};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};

use crate::client::Client;

/// A builder for a request that writes rows to an object or a dataset.
#[must_use = "a put does nothing until it is sent"]
pub struct PutBuilder {
    client: Client,
    request: PutRequest,
    schema: SchemaRef,
    batches: BoxStream<'static, Result<RecordBatch>>,
}

impl Client {
    /// Writes a reader's rows to `scratch://NAME`, or as Parquet to a writable URL in a store. The reader may block: it gets its own thread.
    ///
    /// ```no_run
    /// # async fn example(cache: flightcache::Client, batch: flightcache::arrow::array::RecordBatch) -> flightcache::Result<()> {
    /// let schema = batch.schema();
    /// let reader = flightcache::arrow::array::RecordBatchIterator::new([Ok(batch)], schema);
    /// let written = cache.put("s3://lake/out/fares.parquet", reader).send().await?;
    /// println!("{} rows in {} bytes", written.rows, written.bytes);
    /// # Ok(())
    /// # }
    /// ```
    pub fn put(&self, url: impl Into<String>, reader: impl RecordBatchReader + Send + 'static) -> PutBuilder {
        let schema = reader.schema();
        self.put_stream(url, schema, input::read_on_thread(Box::new(reader)))
    }

    /// Writes the rows of a stream, such as a scan or a `DataFusion` query. Each batch must have the columns of `schema`.
    ///
    /// If the stream fails, the put fails too. An error whose source is a [`struct@crate::Error`] is returned as that error, and
    /// any other error as an invalid request.
    ///
    /// ```no_run
    /// # async fn example(cache: flightcache::Client) -> flightcache::Result<()> {
    /// let rows = cache.scan("s3://lake/trips/").filter("fare > 100").send().await?;
    /// let put = cache.put_stream("scratch://dear", rows.schema(), rows);
    /// put.ttl(std::time::Duration::from_secs(90)).redundancy("2+1".parse()?).send().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn put_stream<E: Into<Box<dyn std::error::Error + Send + Sync>>>(
        &self,
        url: impl Into<String>,
        schema: SchemaRef,
        batches: impl Stream<Item = Result<RecordBatch, E>> + Send + 'static,
    ) -> PutBuilder {
        let mut request = PutRequest::new(url);
        request.explicit_commit = true;
        let batches = batches.map(|batch| batch.map_err(|error| input::typed_error(&*error.into()))).boxed();
        PutBuilder { client: self.clone(), request, schema, batches }
    }
}

impl PutBuilder {
    /// Sets what happens if the destination exists. By default the destination is replaced.
    pub fn mode(mut self, mode: PutMode) -> Self {
        self.request.mode = mode;
        self
    }

    /// Sets how long a scratch dataset lives. By default the server decides.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.request.ttl = Some(ttl);
        self
    }

    /// Sets how a scratch dataset is stored. By default the dataset survives the loss of one node, if there are several nodes.
    pub fn redundancy(mut self, redundancy: Redundancy) -> Self {
        self.request.redundancy = Some(redundancy);
        self
    }

    /// Makes an append safe to repeat: another append with the same token adds nothing.
    ///
    /// ```no_run
    /// # async fn example(put: flightcache::PutBuilder) -> flightcache::Result<()> {
    /// if put.mode(flightcache::PutMode::Append).token("2026-12-01").send().await?.duplicate {
    ///     println!("that day was loaded before");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.request.token = Some(token.into());
        self
    }

    /// Streams the rows, and returns when they are committed. Dropping the future before the input has ended aborts the put.
    ///
    /// If the connection breaks during the commit, the error says that the outcome is unknown, and the put is not repeated.
    pub async fn send(self) -> Result<Written> {
        let messages = messages::encode(&self.request, self.schema, self.batches)?;
        Box::pin(upload::send(&self.client, &self.request.url, messages)).await
    }
}
