//! The sessions in which this node runs the tasks of distributed statements.

use std::sync::Arc;
use std::time::Duration;

use datafusion::common::DataFusionError;
use datafusion::execution::{SessionState, SessionStateBuilder};
use datafusion::prelude::SessionConfig;
use datafusion_distributed::{
    ChannelResolver as _, DistributedExt as _, DistributedTaskContext, GetWorkerInfoRequest, WorkerPlanRewriteEvent,
    WorkerPlanRewriteEventResponse, WorkerQueryContext, WorkerSessionBuilder,
};
use flightcache_base::caller::Caller;
use flightcache_base::opaque::Opaque;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_engine::engine::Engine;
use flightcache_macros::async_impl;
use flightcache_pipeline::StepBound;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::channels::NodeChannels;
use super::codec::PlanCodec;
use super::join_keys::NodeKeys;
use super::placement;
use super::reports::Reporter;
use super::task_plans::TaskPlans;
use crate::request::from_datafusion;
use crate::resolve::LocalCache;

/// Time after which a node that has not responded to a ping counts as lost.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

tokio::task_local! {
    pub(super) static CALL: TaskCall;
}

/// The context of the call with which another node submits a task. The call lasts as long as the task's statement.
#[derive(Clone)]
pub(super) struct TaskCall {
    /// Counts what the task reads here.
    pub(super) meter: Arc<ScanMeter>,
    pub(super) ended: CancellationToken,
}

/// Builds the session state in which each task runs. Cheap to clone.
#[derive(Clone)]
pub(super) struct TaskSessions {
    engine: Arc<Engine>,
    io: Handle,
    plans: Arc<TaskPlans>,
    keys: Arc<NodeKeys>,
    /// The state that each task copies. An encoded plan refers to functions by name, so it has the functions of statements.
    template: Arc<Opaque<SessionState>>,
}

impl TaskSessions {
    /// Takes the options and functions from `base`, the session state in which this node plans statements.
    pub(super) fn new(engine: Arc<Engine>, base: &SessionState, io: Handle, plans: Arc<TaskPlans>) -> Self {
        let mut template = SessionStateBuilder::new()
            .with_runtime_env(Arc::clone(base.runtime_env()))
            .with_scalar_functions(base.scalar_functions().values().map(StepBound::function).collect())
            .with_aggregate_functions(base.aggregate_functions().values().cloned().collect())
            .with_higher_order_functions(base.higher_order_functions().values().cloned().collect())
            .with_window_functions(datafusion::functions_window::all_default_window_functions())
            .build();
        template.config_mut().options_mut().execution = base.config_options().execution.clone();
        Self { engine, io, plans, keys: Arc::default(), template: Arc::new(Opaque::new(template)) }
    }

    /// Checks that a node accepts tasks. The error is the text of the cause.
    pub(super) async fn ping(&self, node: &str) -> Result<(), String> {
        let asked = async {
            let mut worker =
                self.channels(Arc::default(), Reporter::default()).get_worker_client_for_url(&placement::url(node)?).await?;
            worker.get_worker_info(GetWorkerInfoRequest {}).await
        };
        let response = tokio::time::timeout(PING_TIMEOUT, asked).await.map_err(|_| "nobody answers")?;
        response.map(drop).map_err(|error| from_datafusion(&error).message)
    }

    fn channels(&self, meter: Arc<ScanMeter>, reporter: Reporter) -> NodeChannels {
        NodeChannels { engine: Arc::clone(&self.engine), io: self.io.clone(), meter, reporter }
    }

    /// Installs the plan codec and the channels to other nodes in `config`. `meter` counts what the tasks read.
    pub(super) fn connect(&self, config: &mut SessionConfig, meter: &Arc<ScanMeter>, reporter: Reporter) {
        // The node that planned the statement has checked what its user may read.
        let cache = LocalCache::new(Arc::clone(&self.engine), Caller::everybody(), self.io.clone(), Arc::clone(meter));
        config.set_distributed_user_codec(PlanCodec(Arc::new(cache), Arc::clone(&self.keys)));
        config.set_distributed_channel_resolver(self.channels(Arc::clone(meter), reporter));
    }
}

#[async_impl]
impl WorkerSessionBuilder for TaskSessions {
    async fn build_session_state(&self, context: WorkerQueryContext) -> Result<SessionState, DataFusionError> {
        let mut builder = context.builder;
        let config = builder.config().get_or_insert_default();
        if config.get_extension::<DistributedTaskContext>().is_some_and(|task| task.task_count > 0) {
            self.engine.metrics().stage_tasks.inc();
            config.set_extension(Arc::new(self.plans.add()));
        }
        config.options_mut().execution = self.template.config_options().execution.clone();
        // There is no gRPC call context if this node coordinates the statement itself. The task's plan then already holds the
        // usage counters and the cancellation token.
        let call = CALL.try_with(TaskCall::clone).ok();
        self.connect(config, &call.as_ref().map_or_default(|call| Arc::clone(&call.meter)), Reporter::default());
        if let Some(TaskCall { ended, .. }) = call {
            config.set_distributed_worker_plan_rewrite_handler(move |event: WorkerPlanRewriteEvent<'_>| {
                flightcache_pipeline::end_joins_with(&ended, event.plan).map(WorkerPlanRewriteEventResponse::new)
            });
        }
        let mut state = SessionState::clone(&self.template);
        std::mem::swap(state.config_mut(), config);
        Ok(state)
    }
}
