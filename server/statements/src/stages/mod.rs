//! Statements that run on all nodes of a cluster.
//!
//! Owners filter and aggregate their row groups for any statement. If much data is then left to join, sort or group, the statement
//! is cut into stages by `datafusion-distributed`, and every node runs a task of each. A task that scans reads the row groups that
//! its node owns.
//!
//! ```text
//!  plan --mod.rs--> stages --placement.rs--> a task for each node --channels.rs, codec.rs--> jobs.rs, worker.rs there --> rows, to other tasks
//! ```
//!
//! The node that receives a statement checks what the user may read, and the other nodes do not check again. So a node accepts
//! tasks only from other nodes: a caller must present the key that the node publishes by gossip
//! ([`Profile`](flightcache_cluster::Profile)).
//!
//! No task outlives its consumer: dropping a plan here ends its streams, and with them the tasks on all nodes.
//!
//! Tests: `server/tests/it/stages.rs`, `ci/tests/test_oracle.py`.

mod analyze;
mod channels;
mod codec;
mod drain;
mod jobs;
mod merge;
mod one_node;
mod placement;
mod plan_version;
mod task_plans;
mod worker;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use datafusion::catalog::Session;
use datafusion::common::DataFusionError;
use datafusion::execution::context::QueryPlanner;
use datafusion::execution::runtime_env::RuntimeEnv;
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::execution::{SessionState, TaskContext};
use datafusion::logical_expr::{LogicalPlan, PlanType, StringifiedPlan};
use datafusion::physical_optimizer::PhysicalOptimizerRule as _;
use datafusion::physical_plan::analyze::AnalyzeExec;
use datafusion::physical_plan::explain::ExplainExec;
use datafusion::physical_plan::{ExecutionPlan, displayable};
use datafusion_distributed::{
    DistributedExec, DistributedExt as _, MaybeEncoded, NetworkBoundaryExt as _, SessionStateBuilderExt as _, Worker,
    display_plan_ascii,
};
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::log::excerpt;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::join_filters::JoinFilters;
use flightcache_datafusion::{output_size, spread};
use flightcache_engine::engine::Engine;
use flightcache_macros::async_impl;
use flightcache_proto::scan::SCAN_STATS_TRAILER;
use flightcache_proto::{Result, ScanStats};
use futures::FutureExt as _;
use futures::future::join_all;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::BodyExt as _;
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::service::Routes;
use tower::Service as _;

pub(crate) use self::analyze::analyze;
use self::analyze::nodes_of_tasks;
use self::channels::KEY_HEADER;
use self::drain::drain_shuffles;
use self::jobs::{STATEMENT_HEADER, StatementJobs};
use self::merge::{merge_on_each_node, merges_as_they_come};
use self::one_node::{garbles_rows, needs_one_node};
use self::placement::Placement;
pub use self::plan_version::PLAN_VERSION;
use self::task_plans::{TaskPlans, share_garbage, sweep};
use self::worker::{CALL, SPILLS_HEADER, TaskCall, TaskSessions};
use crate::plan::Spilling;

/// Path prefix of the gRPC service that receives other nodes' calls for tasks.
pub const PATH: &str = "/worker.WorkerService/";
/// Path of the call that requests a task's rows.
const READ_PATH: &str = "/worker.WorkerService/ExecuteTask";
/// Maximum number of times that a node tries to reach itself at its advertised location, after it has started to serve.
const LOCATION_LOOKS: usize = 6;
const LOCATION_PAUSE: Duration = Duration::from_secs(5);
/// Maximum size of an encoded plan that is sent to other nodes. A larger plan, such as one over tens of thousands of files, runs
/// on one node.
const MAX_PLAN_BYTES: usize = 16 << 20;
/// The network receive buffers of one task may together use the statement's memory budget divided by this number.
/// `MAX_BUFFER_BYTES` limits the buffer for each sending node.
///
/// `datafusion-distributed` reserves this memory without checking the limit, and a paused reader lets the buffers fill. So they
/// are kept small, to leave memory for other statements.
const BUFFER_SHARE: usize = 2;
const MAX_BUFFER_BYTES: usize = 2 << 20;

/// Distributes this node's statements over the cluster, and runs the tasks that other nodes send to this node.
pub(crate) struct Stages {
    engine: Arc<Engine>,
    sessions: TaskSessions,
    worker: Arc<Worker>,
    _sweep: DropGuard,
    service: Routes,
    pub(crate) jobs: StatementJobs,
    /// A statement runs on one node if each of its scans returns fewer bytes than this.
    min_bytes: u64,
    buffer_bytes: usize,
}

/// A plan, ready to run.
pub(crate) struct ReadyPlan {
    pub(crate) plan: Arc<dyn ExecutionPlan>,
    pub(crate) context: Arc<TaskContext>,
    /// Ids of the nodes that run the plan. Empty if only this node runs it.
    pub(crate) nodes: Vec<String>,
    /// Whether the statement is an `EXPLAIN ANALYZE` of a distributed plan, which returns metrics instead of rows.
    pub(crate) is_analyzed: bool,
}

impl ReadyPlan {
    /// Prepares a plan to run on this node alone.
    pub(crate) fn here(plan: Arc<dyn ExecutionPlan>, state: &SessionState) -> Self {
        Self { plan, context: state.task_ctx(), nodes: Vec::new(), is_analyzed: false }
    }
}

/// Substitutes Flightcache's own operators in the part of a plan that runs on this node. The stages below that part are rewritten
/// on their own nodes. With `spills`, all memory goes to `DataFusion`'s algorithms, which can spill.
pub(crate) fn with_our_algorithms(plan: Arc<dyn ExecutionPlan>, spills: bool) -> Result<Arc<dyn ExecutionPlan>, DataFusionError> {
    let rewrite = if spills { flightcache_operators::hand_over_at_once } else { flightcache_operators::substitute };
    rewrite(plan, &|plan| plan.is_network_boundary())
}

impl Stages {
    /// Creates the worker that runs tasks on this node.
    ///
    /// `base` is the session state in which statements are planned, `io` is the runtime for reads, and `memory` is one
    /// statement's share of the SQL memory, in bytes.
    pub(crate) fn new(
        engine: Arc<Engine>,
        base: &SessionState,
        runtime_env: Arc<RuntimeEnv>,
        io: &Handle,
        min_bytes: u64,
        memory: usize,
    ) -> Self {
        let plans = Arc::new(TaskPlans::new(engine.metrics().stage_plans.clone()));
        let sessions = TaskSessions::new(Arc::clone(&engine), base, io.clone(), Arc::clone(&plans));
        let worker =
            Worker::from_session_builder(sessions.clone()).with_runtime_env(runtime_env).with_version(PLAN_VERSION.as_str());
        let service = Routes::new(worker.clone().into_worker_server()).prepare();
        let worker = Arc::new(worker);
        let stopped = CancellationToken::new();
        io.spawn(sweep(plans, Arc::downgrade(&worker), stopped.clone()));
        let buffer_bytes = memory / BUFFER_SHARE;
        Self {
            engine,
            sessions,
            worker,
            _sweep: stopped.drop_guard(),
            service,
            jobs: StatementJobs::default(),
            min_bytes,
            buffer_bytes,
        }
    }

    /// Distributes a plan over all nodes except those in `lost`, if its scans return enough data to make that worthwhile or if it
    /// has run out of memory. Otherwise prepares it to run on this node. `meter` counts what the nodes read.
    pub(crate) async fn ready(
        &self,
        plan: Arc<dyn ExecutionPlan>,
        state: &SessionState,
        spilling: Spilling,
        lost: &BTreeSet<String>,
        meter: &Arc<ScanMeter>,
    ) -> Result<ReadyPlan, DataFusionError> {
        // Join filters pass a join's keys to its scans. They work only within one process, so add them only to a plan that runs
        // on this node alone.
        let with_join_filters = |plan| JoinFilters.optimize(plan, state.config_options());
        if let Some(analyze) = plan.downcast_ref::<AnalyzeExec>() {
            let ready = Box::pin(self.ready(Arc::clone(analyze.input()), state, spilling, lost, meter)).await?;
            let is_spread = !ready.nodes.is_empty();
            return Ok(if is_spread {
                ReadyPlan { is_analyzed: true, ..ready }
            } else {
                ReadyPlan::here(with_join_filters(plan)?, state)
            });
        }
        let local = with_join_filters(Arc::clone(&plan))?;
        let wants_all_nodes = match spilling {
            Spilling::AsEstimated => self.leaves_much_work(&local),
            Spilling::OnAllNodes | Spilling::All => true,
            Spilling::InFewPartitions => false,
        };
        let is_spread = wants_all_nodes && !needs_one_node(&*plan, &|part| self.reads_much(part));
        let here = || Ok(ReadyPlan::here(local, state));
        let Some(placement) = is_spread.then(|| Placement::new(&self.engine, lost)).flatten() else { return here() };
        let of_all = self.state(state, Arc::clone(&plan), &placement, spilling, meter)?;
        let context = of_all.task_ctx();
        let untold = match MaybeEncoded::Decoded(Arc::clone(&plan)).encode(&context) {
            Ok(bytes) if bytes.len() <= MAX_PLAN_BYTES => None,
            Ok(bytes) => Some(format!("a plan of {} bytes", bytes.len())),
            Err(error) => Some(error.strip_backtrace()),
        };
        if let Some(cause) = untold {
            flightcache_base::log!(
                info,
                cause = excerpt(&cause),
                "a statement runs on one node: it cannot be sent to the others, as its plan is too large or cannot be encoded"
            );
            return here();
        }
        let spread = of_all.query_planner().create_physical_plan(&LogicalPlan::default(), &of_all).await?;
        if !spread.is::<DistributedExec>() || merges_as_they_come(&spread)? || garbles_rows(&spread)? {
            return here();
        }
        let plan = drain_shuffles(merge_on_each_node(spread)?)?;
        share_garbage();
        Ok(ReadyPlan { plan, context, nodes: placement.nodes, is_analyzed: false })
    }

    /// Returns the `EXPLAIN` output for a plan as it would run, with its stages and their nodes if it is distributed.
    pub(crate) async fn explain(
        &self,
        told: &ExplainExec,
        plan: Arc<dyn ExecutionPlan>,
        state: &SessionState,
    ) -> Result<Arc<dyn ExecutionPlan>, DataFusionError> {
        let ready = self.ready(Arc::clone(&plan), state, Spilling::AsEstimated, &BTreeSet::new(), &Arc::default()).await?;
        let mut plans = told.stringified_plans().to_vec();
        let shown = if ready.nodes.is_empty() {
            let reason = if !self.reads_much(&*plan) {
                format!("no scan reads as much as sql_one_node ({})", ByteSize(self.min_bytes))
            } else if !self.leaves_much_work(&ready.plan) {
                format!("no scan is expected to return as much as sql_one_node ({})", ByteSize(self.min_bytes))
            } else if Placement::new(&self.engine, &BTreeSet::new()).is_none() {
                "no other node has its version and its sources".to_owned()
            } else {
                "this plan cannot be cut into stages".to_owned()
            };
            // Reuse the text from `DataFusion`'s `EXPLAIN`, which is in the format that the user requested. If adding join
            // filters has changed the plan, that text is outdated, so format the plan again.
            let unchanged =
                plans.iter().find(|told| told.plan_type == PlanType::FinalPhysicalPlan && Arc::ptr_eq(&ready.plan, &plan));
            let operators = unchanged
                .map_or_else(|| displayable(&*ready.plan).indent(told.verbose()).to_string(), |told| told.plan.to_string());
            format!("{operators}Nodes: this one, as {reason}. Row groups are read at their owners.")
        } else {
            display_plan_ascii(&*ready.plan, false) + &nodes_of_tasks(&ready.nodes)
        };
        plans.retain(|plan| plan.plan_type != PlanType::FinalPhysicalPlan);
        plans.push(StringifiedPlan::new(PlanType::FinalPhysicalPlan, shown));
        Ok(Arc::new(ExplainExec::new(told.schema(), plans, told.verbose())))
    }

    /// Returns whether a scan is expected to return enough data to distribute the operators above it. A threshold of 0 or 1 byte
    /// distributes every statement, however little its scans return.
    fn leaves_much_work(&self, plan: &Arc<dyn ExecutionPlan>) -> bool {
        if self.min_bytes <= 1 { self.reads_much(&**plan) } else { output_size::returns_much(plan, self.min_bytes) }
    }

    fn reads_much(&self, plan: &dyn ExecutionPlan) -> bool {
        let bytes = spread::size(plan).map_or(0, |size| size.bytes);
        bytes >= self.min_bytes || plan.children().into_iter().any(|child| self.reads_much(&**child))
    }

    /// Returns the session state in which `plan` is cut into stages and executed.
    fn state(
        &self,
        state: &SessionState,
        plan: Arc<dyn ExecutionPlan>,
        placement: &Placement,
        spilling: Spilling,
        meter: &Arc<ScanMeter>,
    ) -> Result<SessionState, DataFusionError> {
        let mut config = state.config().clone();
        self.sessions.connect(&mut config, meter);
        config.set_distributed_local_worker_context(
            self.worker.to_local_worker_context(placement::url(self.engine.cluster().node_id())?),
        );
        config.set_distributed_worker_connection_buffer_budget_bytes(
            // With a budget of zero bytes, no rows could arrive.
            (self.buffer_bytes / placement.nodes.len()).clamp(1, MAX_BUFFER_BYTES),
        )?;
        // Every child of a union runs on all nodes, so that each node reads its own row groups.
        config.set_distributed_children_isolator_unions(false)?;
        placement.place(&mut config, if spilling == Spilling::AsEstimated { self.min_bytes } else { 0 });
        if spilling.is_forced() {
            config.set_distributed_passthrough_headers(HeaderMap::from_iter([(SPILLS_HEADER, HeaderValue::from(1))]))?;
        }
        let builder = SessionStateBuilder::new_from_existing(state.clone()).with_config(config);
        Ok(builder.with_query_planner(Arc::new(Planned(plan))).with_distributed_planner().build())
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
        self.jobs.answer(statement, payer, call.boxed()).await
    }
}

/// Adds the call's scan statistics to the response's trailers.
fn tell(meter: &ScanMeter, trailers: &mut HeaderMap) {
    let response = meter.for_response();
    let value = serde_json::to_vec(&response).ok().and_then(|json| HeaderValue::from_bytes(&json).ok());
    if let Some(value) = value.filter(|_| response.stats != ScanStats::default()) {
        trailers.insert(SCAN_STATS_TRAILER, value);
    }
}

/// A query planner that returns an existing physical plan.
#[derive(Debug)]
struct Planned(Arc<dyn ExecutionPlan>);

#[async_impl]
impl QueryPlanner for Planned {
    async fn create_physical_plan(&self, _: &LogicalPlan, _: &dyn Session) -> Result<Arc<dyn ExecutionPlan>, DataFusionError> {
        Ok(Arc::clone(&self.0))
    }
}
