//! Statements that run on all nodes of a cluster.
//!
//! Owners filter and aggregate their row groups for any statement. If much work is then left to join, sort or group, the statement
//! is cut into stages by `datafusion-distributed`, and every node runs a task of each. A task that scans reads the row groups that
//! its node owns.
//!
//! ```text
//!  plan --choice.rs: on all nodes?--> --cut.rs--> stages --placement.rs--> a task for each node
//!       --channels.rs, codec.rs--> jobs.rs, worker.rs and task.rs there --> rows, to other tasks
//! ```
//!
//! The node that receives a statement checks what the user may read, and the other nodes do not check again. So a node accepts
//! tasks only from other nodes: a caller must present the key that the node publishes by gossip
//! ([`Profile`](flightcache_cluster::Profile)).
//!
//! No task outlives its consumer: dropping a plan here ends its streams, and with them the tasks on all nodes.
//!
//! Tests: `server/tests/it/stages.rs`, `ci/tests/test_stage_rewrites.py`, `ci/tests/test_stage_plans.py`.

mod analyze;
mod boundaries;
mod channels;
mod choice;
mod codec;
mod cut;
mod drain;
mod jobs;
mod join_keys;
mod merge;
mod one_node;
mod placement;
mod plan_version;
mod reports;
mod task;
mod task_plans;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use datafusion::execution::SessionState;
use datafusion::execution::runtime_env::RuntimeEnv;
use datafusion::physical_plan::ExecutionPlan;
use datafusion_distributed::Worker;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_engine::engine::Engine;
use flightcache_proto::scan::SCAN_STATS_TRAILER;
use flightcache_proto::{Result, ScanStats, SlotMap};
use futures::FutureExt as _;
use futures::future::join_all;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::BodyExt as _;
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::service::Routes;
use tower::Service as _;

use self::channels::KEY_HEADER;
use self::choice::Chooser;
pub(crate) use self::choice::TimedRun;
pub(crate) use self::cut::{Candidate, ReadyPlan};
use self::jobs::{SENDER_HEADER, STATEMENT_HEADER, StatementJobs};
pub use self::plan_version::PLAN_VERSION;
use self::reports::TIME_TRAILER;
use self::task_plans::{TaskPlans, share_garbage, sweep};
use self::worker::{CALL, TaskCall, TaskSessions};
use crate::SqlConfig;

type Plan = Arc<dyn ExecutionPlan>;

/// Path prefix of the gRPC service that receives other nodes' calls for tasks.
pub const PATH: &str = "/worker.WorkerService/";
/// Paths of the calls that bring a task's plan, and that request its rows.
const PLAN_PATH: &str = "/worker.WorkerService/CoordinatorChannel";
const READ_PATH: &str = "/worker.WorkerService/ExecuteTask";
/// Maximum number of times that a node tries to reach itself at its advertised location, after it has started to serve.
const LOCATION_LOOKS: usize = 6;
const LOCATION_PAUSE: Duration = Duration::from_secs(5);
/// The network receive buffers of one task may together use the statement's memory budget divided by this number.
///
/// `datafusion-distributed` reserves this memory without checking the limit, and a paused reader lets the buffers fill. So they
/// are kept small, to leave memory for other statements.
const BUFFER_SHARE: usize = 2;

/// Distributes this node's statements over the cluster, and runs the tasks that other nodes send to this node.
pub(crate) struct Stages {
    engine: Arc<Engine>,
    sessions: TaskSessions,
    worker: Arc<Worker>,
    _sweep: DropGuard,
    service: Routes,
    pub(crate) jobs: StatementJobs,
    chooser: Chooser,
    /// Bytes of memory for all statements on this node.
    memory_bytes: u64,
    buffer_bytes: usize,
}

impl Stages {
    /// Creates the worker that runs tasks on this node.
    ///
    /// `base` is the session state in which statements are planned, and `io` is the runtime for reads.
    pub(crate) fn new(
        engine: Arc<Engine>,
        base: &SessionState,
        runtime_env: Arc<RuntimeEnv>,
        io: &Handle,
        config: &SqlConfig,
    ) -> Self {
        let plans = Arc::new(TaskPlans::new(engine.metrics().stage_plans.clone()));
        let sessions = TaskSessions::new(Arc::clone(&engine), base, io.clone(), Arc::clone(&plans));
        let worker =
            Worker::from_session_builder(sessions.clone()).with_runtime_env(runtime_env).with_version(PLAN_VERSION.as_str());
        let service = Routes::new(worker.clone().into_worker_server()).prepare();
        let worker = Arc::new(worker);
        let stopped = CancellationToken::new();
        io.spawn(sweep(plans, Arc::downgrade(&worker), stopped.clone()));
        let buffer_bytes = config.memory_bytes as usize / config.statements / BUFFER_SHARE;
        Self {
            engine,
            sessions,
            worker,
            _sweep: stopped.drop_guard(),
            service,
            jobs: StatementJobs::default(),
            chooser: Chooser::new(config.one_node_bytes),
            memory_bytes: config.memory_bytes,
            buffer_bytes,
        }
    }

    /// Returns the nodes among `nodes` that cannot run tasks, because they are marked as unhealthy, have left the cluster, or
    /// have restarted.
    pub(crate) async fn lost(&self, nodes: &[String]) -> Vec<String> {
        let set_aside = self.engine.peers().health().set_aside();
        let sick: Vec<String> = nodes.iter().filter(|id| set_aside.contains_key(*id)).cloned().collect();
        if !sick.is_empty() {
            return sick;
        }
        let others = nodes.iter().filter(|id| *id != self.engine.cluster().node_id());
        let asked = others.map(|id| async move { self.sessions.ping(id).await.is_err().then(|| id.clone()) });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Logs an error if this node's advertised location leads to another node, or to none. The check is a ping with this node's
    /// key, which no other node accepts.
    pub(crate) async fn check_location(&self) {
        let map = self.engine.slot_map();
        let me = map.nodes().iter().find(|node| node.id == self.engine.cluster().node_id());
        let Some(location) = me.filter(|me| placement::url(&me.id).is_ok()).and_then(|me| me.uri.clone()) else { return };
        let mut cause = String::new();
        for look in 0..LOCATION_LOOKS {
            let Err(failure) = self.sessions.ping(self.engine.cluster().node_id()).await else { return };
            cause = failure;
            if look == 0 {
                flightcache_base::log!(warn, location, cause, "this node does not reach itself at its --advertise yet");
            }
            // The DNS name of a new host takes a while to resolve.
            tokio::time::sleep(LOCATION_PAUSE).await;
        }
        flightcache_base::log!(
            error,
            location,
            cause,
            "this node is not where it says: give it an --advertise of its own that others reach"
        );
    }

    /// Refuses a call unless it comes from a node of the cluster.
    fn check<B>(&self, request: &Request<B>, caller: &Caller) -> Result<()> {
        let cluster = self.engine.cluster();
        let shown = request.headers().get(KEY_HEADER).map_or(&b""[..], |key| key.as_bytes());
        let is_node = cluster.profile(cluster.node_id()).is_some_and(|profile| profile.is_key(shown));
        if is_node { caller.check_server() } else { Caller::nobody().check_server() }
    }

    /// Handles a call from another node. The `ScanMeter` in the request's extensions counts the call's work.
    pub(crate) async fn answer<B>(&self, request: Request<B>, caller: &Caller) -> Result<Response<tonic::body::Body>>
    where
        B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
        B::Error: Into<tower::BoxError>,
    {
        self.check(&request, caller)?;
        if request.uri().path() == READ_PATH {
            self.engine.metrics().stage_reads.inc();
        }
        let mut service = self.service.clone();
        let meter: Arc<ScanMeter> = request.extensions().get().cloned().unwrap_or_default();
        let statement = request.headers().get(STATEMENT_HEADER).and_then(|id| id.to_str().ok()).map(str::to_owned);
        if statement.is_some() {
            share_garbage();
        }
        let sender = request.headers().get(SENDER_HEADER).and_then(|id| id.to_str().ok()).unwrap_or_default().to_owned();
        let cluster = Arc::clone(self.engine.cluster());
        let sender_lost = async move {
            let has_sender = |map: &SlotMap| map.nodes().iter().any(|node| node.id == sender);
            cluster.until(has_sender).await;
            cluster.until(|map| !has_sender(map)).await;
        };
        let sender_lost = (request.uri().path() == PLAN_PATH).then(|| sender_lost.boxed());
        let payer = meter.payer();
        let call = async move {
            let call = TaskCall { meter: Arc::clone(&meter), ended: CancellationToken::new() };
            let running = call.ended.clone().drop_guard();
            let answer = CALL.scope(call, service.call(request)).await;
            answer.unwrap_or_else(|never| match never {}).map(|body| {
                tonic::body::Body::new(body.map_frame(move |mut frame| {
                    let _held = &running;
                    if let Some(trailers) = frame.trailers_mut() {
                        tell(&meter, trailers);
                    }
                    frame
                }))
            })
        };
        self.jobs.answer(statement, sender_lost, payer, call.boxed()).await
    }
}

/// Adds the call's scan statistics and CPU time to the response's trailers.
fn tell(meter: &ScanMeter, trailers: &mut HeaderMap) {
    trailers.insert(TIME_TRAILER, HeaderValue::from(meter.as_ref().used_by_jobs().as_micros() as u64));
    let response = meter.for_response();
    let value = serde_json::to_vec(&response).ok().and_then(|json| HeaderValue::from_bytes(&json).ok());
    if let Some(value) = value.filter(|_| response.stats != ScanStats::default()) {
        trailers.insert(SCAN_STATS_TRAILER, value);
    }
}
