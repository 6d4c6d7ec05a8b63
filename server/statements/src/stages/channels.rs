//! The channels to the tasks on other nodes.
//!
//! `datafusion-distributed` requests a task's rows only when the first row is needed. The larger side of a join is not needed
//! until the smaller side is complete, and by then it may be too late: a draining node accepts no new calls, and a task that is
//! not requested within ten minutes expires. So a task's rows are requested after a minute at the latest, and at once while a
//! node drains. The rows then wait in a bounded buffer.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use datafusion::common::DataFusionError;
use datafusion::common::runtime::SpawnedTask;
use datafusion::execution::TaskContext;
use datafusion::physical_plan::metrics::ExecutionPlanMetricsSet;
use datafusion_distributed::grpc::{BoxCloneSyncChannel, create_worker_client};
use datafusion_distributed::{
    ChannelResolver, CoordinatorToWorkerMsg, ExecuteTaskRequest, GetWorkerInfoRequest, GetWorkerInfoResponse, SetPlanRequest,
    WorkerChannel, WorkerToCoordinatorMsg,
};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_cluster::Cluster;
use flightcache_datafusion::to_datafusion;
use flightcache_engine::engine::Engine;
use flightcache_guard::{Guard, exempt};
use flightcache_macros::async_impl;
use flightcache_proto::action::NodeScanStats;
use flightcache_proto::route::USER_HEADER;
use flightcache_proto::scan::SCAN_STATS_TRAILER;
use flightcache_proto::{Error, ErrorKind, NodeState, Result, SlotMap};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body_util::BodyExt as _;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tower::util::ServiceExt as _;
use url::Url;

use super::jobs::{SENDER_HEADER, STATEMENT_HEADER};
use super::reports::{Reporter, TIME_TRAILER};
use crate::request::from_task;

/// The header in which a calling node presents the secret key of the receiving node, to prove that it belongs to the cluster.
pub(super) const KEY_HEADER: &str = "flightcache-node-key";
/// Maximum time before the output of a remote task is requested, even if no operator needs it yet. An unrequested task expires
/// after ten minutes. This limit is far shorter, because the delays of successive stages add up.
const MAX_WAIT: Duration = Duration::from_mins(1);

/// The rows of one partition of a task.
type Rows = BoxStream<'static, Result<RecordBatch, DataFusionError>>;

/// Opens channels to the nodes of the cluster, with this node's peer credentials. No other host can be reached through it.
#[derive(Clone)]
pub(super) struct NodeChannels {
    pub(super) engine: Arc<Engine>,
    pub(super) io: Handle,
    /// Collects the scan statistics that tasks on other nodes report.
    pub(super) meter: Arc<ScanMeter>,
    pub(super) reporter: Reporter,
}

impl NodeChannels {
    fn channel(&self, node: &str) -> Result<BoxCloneSyncChannel> {
        let gone = || Error::new(ErrorKind::Unavailable, format!("node {node} is gone"));
        let profile = self.engine.cluster().profile(node).ok_or_else(gone)?;
        let key = HeaderValue::from_str(profile.key()).map_err(Error::internal_from)?;
        let sender = HeaderValue::from_str(self.engine.cluster().node_id()).ok();
        let statement = Guard::current().and_then(|guard| HeaderValue::from_str(guard.id()?).ok());
        let user = self.meter.user_header().and_then(|user| HeaderValue::from_str(&user).ok());
        // A connection is driven by the runtime on which it was created.
        let _entered = self.io.enter();
        let channel = self.engine.peers().task_channel(node, self.meter.span())?;
        let channel = channel.map_request(move |mut request: http::Request<tonic::body::Body>| {
            request.headers_mut().insert(KEY_HEADER, key.clone());
            request.headers_mut().extend(statement.clone().map(|id| (HeaderName::from_static(STATEMENT_HEADER), id)));
            request.headers_mut().extend(sender.clone().map(|id| (HeaderName::from_static(SENDER_HEADER), id)));
            request.headers_mut().extend(user.clone().map(|user| (HeaderName::from_static(USER_HEADER), user)));
            request
        });
        let (Self { engine, meter, reporter, .. }, node) = (self.clone(), node.to_owned());
        Ok(BoxCloneSyncChannel::new(channel.map_response(move |response: http::Response<tonic::body::Body>| {
            response.map(|body| {
                tonic::body::Body::new(body.map_frame(move |frame| {
                    let told = frame.trailers_ref().and_then(|trailers| trailers.get(SCAN_STATS_TRAILER));
                    if let Some(NodeScanStats { stats, demand }) =
                        told.and_then(|stats| serde_json::from_slice(stats.as_bytes()).ok())
                    {
                        meter.add(&stats);
                        meter.add_demand(demand.unwrap_or_default(), None);
                    }
                    if let Some(time) = frame.trailers_ref().and_then(|told| told.get(TIME_TRAILER)?.to_str().ok()?.parse().ok())
                    {
                        reporter.add_time(&node, Duration::from_micros(time));
                    }
                    engine.metrics().stage_bytes.inc_by(frame.data_ref().map_or(0, bytes::Bytes::len) as u64);
                    frame
                }))
            })
        })))
    }
}

#[async_impl]
impl ChannelResolver for NodeChannels {
    async fn get_worker_client_for_url(&self, url: &Url) -> Result<Box<dyn WorkerChannel>, DataFusionError> {
        let channel = exempt(|| self.channel(url.host_str().unwrap_or_default())).map_err(to_datafusion)?;
        Ok(Box::new(NodeWorker {
            worker: create_worker_client(channel),
            cluster: Arc::clone(self.engine.cluster()),
            reporter: self.reporter.clone(),
        }))
    }
}

/// A client that runs tasks on another node.
struct NodeWorker {
    worker: Box<dyn WorkerChannel>,
    cluster: Arc<Cluster>,
    reporter: Reporter,
}

#[async_impl]
impl WorkerChannel for NodeWorker {
    async fn coordinator_channel(
        &mut self,
        headers: HeaderMap,
        request: SetPlanRequest,
        messages: BoxStream<'static, CoordinatorToWorkerMsg>,
        metrics: ExecutionPlanMetricsSet,
        context: &Arc<TaskContext>,
    ) -> Result<BoxStream<'static, Result<WorkerToCoordinatorMsg, DataFusionError>>, DataFusionError> {
        let (stage, reporter) = (request.task_key.stage_id, self.reporter.clone());
        let messages = self.worker.coordinator_channel(headers, request, messages, metrics, context).await.map_err(from_task)?;
        let messages = messages.inspect_ok(move |message| {
            if let WorkerToCoordinatorMsg::TaskMetrics(metrics) = message {
                reporter.add_metrics(stage, &metrics.pre_order_plan_metrics);
            }
        });
        Ok(messages.map_err(from_task).boxed())
    }

    async fn execute_task(
        &mut self,
        headers: HeaderMap,
        request: ExecuteTaskRequest,
        metrics: ExecutionPlanMetricsSet,
        context: &Arc<TaskContext>,
    ) -> Result<Vec<Rows>, DataFusionError> {
        let partitions = self.worker.execute_task(headers, request, metrics, context).await.map_err(from_task)?;
        let mut partitions: Vec<Rows> = partitions.into_iter().map(|rows| rows.map_err(from_task).boxed()).collect();
        // All partitions share one call, so polling one partition requests them all.
        if let Some(rows) = partitions.pop() {
            let cluster = Arc::clone(&self.cluster);
            let latest = async move {
                let drains = |map: &SlotMap| map.nodes().iter().any(|node| node.state == NodeState::Draining);
                // Waits until a node drains or the timeout expires, whichever comes first.
                let _ = tokio::time::timeout(MAX_WAIT, cluster.until(drains)).await;
            };
            partitions.push(asked_by(latest, rows));
        }
        Ok(partitions)
    }

    async fn get_worker_info(&mut self, request: GetWorkerInfoRequest) -> Result<GetWorkerInfoResponse, DataFusionError> {
        self.worker.get_worker_info(request).await
    }
}

/// Wraps `rows` so that they are requested when `latest` completes, unless the reader polls them earlier.
fn asked_by(latest: impl Future<Output = ()> + Send + 'static, rows: Rows) -> Rows {
    let (want, wanted) = oneshot::channel::<()>();
    let mut rows = rows.peekable();
    let asked = SpawnedTask::spawn(async move {
        tokio::select! {
            _ = wanted => {}
            () = latest => {
                std::pin::Pin::new(&mut rows).peek().await;
            }
        }
        rows
    });
    let rows = async move {
        // The receiver is gone if the rows have already been requested.
        let _ = want.send(());
        asked.await.map_err(|e| DataFusionError::External(e.into()))
    };
    rows.try_flatten_stream().boxed()
}

#[cfg(test)]
mod tests {
    use arrow::datatypes::Schema;
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rows_are_asked_for_when_they_are_wanted_or_in_time() {
        let rows = |ask: oneshot::Sender<()>| -> Rows {
            let batch = RecordBatch::new_empty(Arc::new(Schema::empty()));
            let rows = async move {
                ask.send(()).unwrap();
                futures::stream::iter([Ok(batch)])
            };
            rows.flatten_stream().boxed()
        };
        let (ask, mut asked) = oneshot::channel();
        let wanted = asked_by(std::future::pending(), rows(ask));
        tokio::time::sleep(MAX_WAIT).await;
        assert!(asked.try_recv().is_err(), "nobody wants them");
        assert_eq!(wanted.try_collect::<Vec<_>>().await.unwrap().len(), 1);
        let (ask, asked) = oneshot::channel();
        let unwanted = asked_by(tokio::time::sleep(MAX_WAIT), rows(ask));
        tokio::time::timeout(2 * MAX_WAIT, asked).await.expect("they are asked for").unwrap();
        assert_eq!(unwanted.try_collect::<Vec<_>>().await.unwrap().len(), 1, "nothing is lost");
    }
}
