//! Warms the cache once, on request. The node that receives the request warms its own availability zone, and forwards the
//! request to one node in each other zone.
//!
//! Dropping the stream cancels the calls, and with them the work in the other zones.
//!
//! Tests: `ci/tests/test_zones.py`.

use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::action::{self, WarmProgress};
use flightcache_proto::zones::Zones;
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest, Ticket};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use tokio_util::task::AbortOnDropHandle;

use super::Warmer;
use crate::chunks::RowGroupRef;
use crate::footers::task_panicked;
use crate::plan::{ObjectPlan, Purpose};

/// Maximum time to wait for another zone to warm its cache. It is long because warming depends on the speed of the object
/// store. The wait ends early if the remote node leaves the cluster.
const PATIENCE: Duration = Duration::from_hours(24);

/// Maximum number of row groups that one warm request loads concurrently.
const WARM_AT_A_TIME: usize = 4;

impl Warmer {
    /// Like [`Self::warm`], but warms every zone in sequence. The local zone comes first, because planning its scan checks
    /// the caller's permissions.
    pub fn warm_all_zones(
        self: &Arc<Self>,
        request: ScanRequest,
        caller: Caller,
        meter: Arc<ScanMeter>,
    ) -> impl Stream<Item = Result<WarmProgress>> + Send + use<> {
        let warmer = Arc::clone(self);
        async_stream::try_stream! {
            let zones = warmer.cluster().zones();
            let mut others = zones.names();
            others.retain(|zone| *zone != warmer.cluster().zone() && zones.active_in(*zone).next().is_some());
            let mut total = WarmProgress::default();
            let mut here = Box::pin(warmer.warm(request.clone(), caller, Arc::clone(&meter)));
            while let Some(progress) = here.try_next().await? {
                total = progress;
                yield total;
            }
            for zone in others {
                let there = meter.paying(warmer.warm_zone(&zones, zone, &request)).await?;
                total.row_groups_done += there.row_groups_done;
                total.row_groups_total += there.row_groups_total;
                total.chunks_hit += there.chunks_hit;
                total.chunks_missed += there.chunks_missed;
                total.store_bytes += there.store_bytes;
                yield total;
            }
        }
    }

    /// Sends a warm request to a node of `zone`, trying the zone's nodes in order until one is available.
    async fn warm_zone(&self, zones: &Zones, zone: Option<&str>, request: &ScanRequest) -> Result<WarmProgress> {
        let internal = |error: serde_json::Error| Error::internal(error.to_string());
        let body = serde_json::to_vec(request).map_err(internal)?;
        let mut outcome = Ok(WarmProgress::default());
        let nodes: Vec<_> = zones.active_in(zone).collect();
        for node in nodes {
            match self.parts.peers.act_on(node, &zones.all, action::WARM_ZONE, body.clone(), PATIENCE).await {
                Ok(results) => return serde_json::from_slice(&results.concat()).map_err(internal),
                Err(error) => outcome = Err(Error::new(error.kind, format!("zone {}: {error}", zone.unwrap_or("(none)")))),
            }
            if outcome.as_ref().is_err_and(|error| error.kind != ErrorKind::Unavailable) {
                break;
            }
        }
        outcome
    }

    /// Loads a scan's columns into the cache, and reports progress after each row group.
    ///
    /// The filter's columns are loaded too. Row groups that statistics rule out are skipped. `meter` counts the cost.
    pub fn warm(
        self: &Arc<Self>,
        request: ScanRequest,
        caller: Caller,
        meter: Arc<ScanMeter>,
    ) -> impl Stream<Item = Result<WarmProgress>> + Send + use<> {
        let warmer = Arc::clone(self);
        async_stream::try_stream! {
            let plan = warmer.parts.plan_to_read(Purpose::Describe, &Ticket::Scan(request), &caller, &meter).await?;
            let (id, record) = warmer.parts.scanner.next_request();
            let columns = plan.read_columns();
            let each = |object: &ObjectPlan| {
                let files = object.file_columns(&columns);
                object.row_groups.iter().map(|group| (object.footer.clone(), group.number, files.clone())).collect::<Vec<_>>()
            };
            let loads: Vec<_> = plan.objects.iter().flat_map(each).collect();
            let mut progress = WarmProgress { row_groups_total: loads.len() as u64, ..WarmProgress::default() };
            yield progress;
            let mut loads = futures::stream::iter(loads).map(|(footer, row_group, files)| {
                let (warmer, plan, meter) = (Arc::clone(&warmer), Arc::clone(&plan), Arc::clone(&meter));
                let url = footer.object.shared_url();
                let record = record.as_ref().map(|record| record.row_group(&footer.traced(row_group)));
                let load = async move {
                    let planned = footer;
                    let footer = warmer.parts.footers.open(&planned, &meter).await?;
                    let populate = plan.request.populate;
                    let group = RowGroupRef { populate, record, ..RowGroupRef::new(footer, row_group, id, meter) };
                    if warmer.reads.warm_at_owner(&group, &files).await.is_ok() {
                        return Ok(());
                    }
                    warmer.parts.store.tiers.expect(&group, &files);
                    let loaded = warmer.parts.store.loader.chunks(&group, &files).await;
                    group.tally.save_nothing();
                    loaded.map(drop).map_err(|error| warmer.parts.footers.invalidate_after(error, &planned))
                };
                async move { AbortOnDropHandle::new(tokio::spawn(load)).await.unwrap_or_else(|panic| Err(task_panicked(&url, "warming", panic))) }
            }).buffered(WARM_AT_A_TIME);
            while let Some(loaded) = loads.next().await {
                loaded?;
                let stats = meter.snapshot();
                progress.row_groups_done += 1;
                progress.chunks_hit = stats.chunks_hit;
                progress.chunks_missed = stats.chunks_missed;
                progress.store_bytes = stats.store_bytes;
                yield progress;
            }
        }
    }
}
