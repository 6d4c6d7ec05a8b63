//! The builder of a scan, and the stream of its batches.

use std::fmt::Display;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use flightcache_proto::table::{at_timestamp, at_version};
use flightcache_proto::{Populate, Result, ScanRequest, ScanStats, Warning};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _};

use crate::client::Client;
pub use crate::receive::Transfer;
use crate::retry::retrying;
use crate::share::StatsByShare;
use crate::warnings::Warnings;
use crate::{direct, planned};

/// A builder for a scan request.
#[derive(Clone, Debug)]
#[must_use = "a scan does nothing until it is sent"]
pub struct ScanBuilder {
    pub(crate) client: Client,
    pub(crate) request: ScanRequest,
    transfer: Transfer,
    is_direct: bool,
}

/// The batches of a scan or a SQL statement, in order. Dropping the stream cancels the work on both the client and the server.
pub struct ScanStream {
    pub(crate) schema: SchemaRef,
    pub(crate) stats: Arc<Mutex<Vec<ScanStats>>>,
    pub(crate) batches: BoxStream<'static, Result<RecordBatch>>,
    /// Whether the server reported at planning time that it used stale cached data. This is stored because the statistics that
    /// arrive with the rows may not repeat the flag.
    pub(crate) is_planned_stale: bool,
    pub(crate) warnings: Warnings,
}

impl Client {
    /// Returns a builder for a scan of an object, a prefix ending in `/`, a glob, or a named table.
    pub fn scan(&self, url: impl Into<String>) -> ScanBuilder {
        ScanBuilder { client: self.clone(), request: ScanRequest::new(url), transfer: Transfer::Chunks, is_direct: false }
    }
}

impl ScanBuilder {
    /// Reads a Delta table at a version, or an Iceberg table at a snapshot id, tag or branch.
    ///
    /// ```no_run
    /// # async fn example(cache: flightcache::Client) -> flightcache::Result<()> {
    /// let rows = cache.scan("s3://lake/orders/").version(41).send().await?;
    /// let tagged = cache.scan("prod.sales.orders").version("audited").send().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn version(mut self, version: impl Display) -> Self {
        self.request.url = at_version(&self.request.url, &version.to_string());
        self
    }

    /// Reads an Iceberg or Delta table as it was at a time: RFC 3339, a date and a time with a space between them, or a date. A time without
    /// an offset is UTC. The server refuses a scan that has a [`version`](Self::version) too.
    ///
    /// ```no_run
    /// # async fn example(cache: flightcache::Client) -> flightcache::Result<()> {
    /// let rows = cache.scan("s3://lake/orders/").timestamp("2026-12-01 00:00:00").send().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn timestamp(mut self, timestamp: impl Display) -> Self {
        self.request.url = at_timestamp(&self.request.url, &timestamp.to_string());
        self
    }

    /// Returns only these columns, in this order.
    pub fn columns(mut self, columns: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.request.columns = Some(columns.into_iter().map(Into::into).collect());
        self
    }

    /// Returns only rows for which this SQL boolean expression is true.
    pub fn filter(mut self, sql: impl Into<String>) -> Self {
        self.request.filter = Some(sql.into());
        self
    }

    /// Returns only rows that match this encoded [`flightcache_proto::predicate::Predicate`], and the filter too if there is one.
    ///
    /// Unlike a SQL filter, a predicate can be built directly from values, without quoting them.
    pub fn predicate(mut self, encoded: Vec<u8>) -> Self {
        self.request.predicate = Some(encoded);
        self
    }

    /// Returns at most this many rows.
    pub fn limit(mut self, rows: u64) -> Self {
        self.request.limit = Some(rows);
        self
    }

    /// Returns the rows with these numbers, in this order. Row numbers count from 0 through all files of the table, and skip
    /// deleted rows.
    pub fn rows(mut self, rows: impl IntoIterator<Item = u64>) -> Self {
        self.request.rows = Some(rows.into_iter().collect());
        self
    }

    /// Sets whether the data that the scan reads may stay in the cache.
    pub fn populate(mut self, populate: Populate) -> Self {
        self.request.populate = populate;
        self
    }

    /// Sets the format in which the rows are transferred.
    pub fn transfer(mut self, transfer: Transfer) -> Self {
        self.transfer = transfer;
        self
    }

    /// Plans and reads the scan in one request if one server owns all slots. Otherwise the scan is planned first, as usual.
    ///
    /// This saves a round trip, which is most of the time of a small scan. A large scan is faster when its parts are read
    /// concurrently.
    pub fn in_one_request(mut self) -> Self {
        self.is_direct = true;
        self
    }

    /// Returns the request that this builder will send.
    pub fn request(&self) -> &ScanRequest {
        &self.request
    }

    /// Plans the scan and starts reading.
    pub async fn send(self) -> Result<ScanStream> {
        let Self { client, request, transfer, is_direct } = self;
        let (client, warnings) = client.collecting_warnings();
        let stats: StatsByShare = Arc::default();
        if is_direct && let Some(opened) = retrying(|| direct::open(&client, &request, transfer)).await? {
            let schema = Arc::clone(&opened.schema);
            let batches = direct::read(client, request, transfer, opened, Arc::clone(&stats)).boxed();
            return Ok(ScanStream { schema, stats, batches, is_planned_stale: false, warnings });
        }
        let info = retrying(|| planned::plan(&client, &request, is_direct)).await?;
        let schema = Arc::new(planned::schema_of(&info)?);
        let is_planned_stale = serde_json::from_slice::<ScanStats>(&info.app_metadata).is_ok_and(|planning| planning.stale);
        let batches = planned::read(client, request, transfer, info, Arc::clone(&schema), Arc::clone(&stats)).boxed();
        Ok(ScanStream { schema, stats, batches, is_planned_stale, warnings })
    }
}

impl ScanStream {
    /// Returns the schema of the batches.
    pub fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    /// Returns the server's statistics of the scan so far, summed over all of its Flight endpoints.
    pub fn stats(&self) -> ScanStats {
        let shares: ScanStats = self.stats.lock().unwrap_or_else(PoisonError::into_inner).iter().copied().sum();
        ScanStats { stale: shares.stale || self.is_planned_stale, ..shares }
    }

    /// Returns the server's warnings. The list is complete once the first batch has arrived, or the stream has ended.
    pub fn warnings(&self) -> Vec<Warning> {
        self.warnings.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Collects all remaining batches in memory.
    pub async fn collect(self) -> Result<Vec<RecordBatch>> {
        self.try_collect().await
    }
}

impl Stream for ScanStream {
    type Item = Result<RecordBatch>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.batches.poll_next_unpin(cx)
    }
}
