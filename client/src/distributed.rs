//! Distributed scans: one process splits a scan into independent parts, called shares, and other processes read those parts.

use std::sync::Arc;

use arrow_flight::FlightInfo;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::{StreamExt as _, TryStreamExt as _};
use prost::Message as _;

use crate::client::Client;
use crate::planned;
use crate::receive::{Payload, Transfer};
use crate::retry::retrying;
use crate::scan::{ScanBuilder, ScanStream};
use crate::share::{self, StatsByShare};

impl ScanBuilder {
    /// Plans the scan, and splits it into parts (shares) that can be read independently. The shares are returned in row order.
    ///
    /// Each share is opaque bytes for [`Client::read_share`]. A share grants no access: the client that reads it needs its own
    /// rights.
    ///
    /// ```no_run
    /// # async fn example(cache: flightcache::Client) -> flightcache::Result<()> {
    /// for share in cache.scan("s3://lake/trips/").columns(["fare"]).shares().await? {
    ///     let batches = cache.read_share(&share)?.collect().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn shares(self) -> Result<Vec<Vec<u8>>> {
        let FlightInfo { schema, endpoint, .. } = retrying(|| planned::plan(&self.client, &self.request, false)).await?;
        let flight_of = |endpoint| FlightInfo { schema: schema.clone(), endpoint: vec![endpoint], ..FlightInfo::default() };
        Ok(endpoint.into_iter().map(|endpoint| flight_of(endpoint).encode_to_vec()).collect())
    }
}

impl Client {
    /// Reads one part of a scan, as returned by [`ScanBuilder::shares`], from a server that owns its data. Fails with
    /// [`ErrorKind::Changed`] if the data has changed since the scan was planned.
    pub fn read_share(&self, share: &[u8]) -> Result<ScanStream> {
        let info = FlightInfo::decode(share).map_err(|e| Error::invalid(format!("the share cannot be read: {e}")))?;
        let schema = Arc::new(planned::schema_of(&info)?);
        let requests = planned::shares(self, &info, true)?;
        let stats = StatsByShare::default();
        let payloads = share::in_order(self.clone(), requests, Transfer::Chunks, Arc::clone(&stats), false);
        let planned_schema = Arc::clone(&schema);
        let batches = payloads.try_filter_map(move |payload| {
            std::future::ready(match payload {
                Payload::Batch(batch) => Ok(Some(batch)),
                Payload::Schema(now) if now.fields() != planned_schema.fields() => {
                    Err(Error::new(ErrorKind::Changed, "a share has another schema than its scan was planned with"))
                }
                Payload::Schema(_) | Payload::Nothing => Ok(None),
            })
        });
        Ok(ScanStream { schema, stats, batches: batches.boxed(), is_planned_stale: false, warnings: Arc::default() })
    }
}
