//! The sessions in which this node runs the tasks of distributed statements.

use std::sync::Arc;
use std::time::Duration;

use datafusion::common::DataFusionError;
use datafusion::common::config::ExecutionOptions;
use datafusion::execution::SessionState;
use datafusion::logical_expr::{AggregateUDF, HigherOrderUDF, ScalarUDF};
use datafusion::prelude::SessionConfig;
use datafusion_distributed::{
    ChannelResolver as _, DistributedExt as _, DistributedTaskContext, GetWorkerInfoRequest, WorkerPlanRewriteEvent,
    WorkerPlanRewriteEventResponse, WorkerQueryContext, WorkerSessionBuilder,
};
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_engine::engine::Engine;
use flightcache_engine::plan::StepBound;
use flightcache_macros::async_impl;
use http::HeaderName;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::channels::NodeChannels;
use super::codec::PlanCodec;
use super::task_plans::TaskPlans;
use super::{placement, with_our_algorithms};
use crate::request::from_datafusion;
use crate::resolve::LocalCache;

/// Number of rows of a partition that a task aggregates before it may skip partial aggregation as ineffective.
///
/// This is ten times `DataFusion`'s default, which assumes that unaggregated rows cross no network.
const GROUPING_PROBE_ROWS: usize = 1_000_000;
/// Time after which a node that has not responded to a ping counts as lost.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The header that marks the tasks of a statement that runs again with only operators that can spill.
pub(super) const SPILLS_HEADER: HeaderName = HeaderName::from_static("flightcache-spills");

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
    options: Arc<ExecutionOptions>,
    /// The scalar functions of a statement's session. An encoded plan refers to functions by name, so tasks need the same
    /// functions.
    functions: Arc<[Arc<ScalarUDF>]>,
    aggregates: Arc<[Arc<AggregateUDF>]>,
    higher_order: Arc<[Arc<HigherOrderUDF>]>,
}

impl TaskSessions {
    /// Takes the options and functions from `base`, the session state in which this node plans statements.
    pub(super) fn new(engine: Arc<Engine>, base: &SessionState, io: Handle, plans: Arc<TaskPlans>) -> Self {
        let options = Arc::new(ExecutionOptions {
            skip_partial_aggregation_probe_rows_threshold: GROUPING_PROBE_ROWS,
            ..base.config_options().execution.clone()
        });
        Self {
            engine,
            io,
            plans,
            options,
            functions: base.scalar_functions().values().map(StepBound::function).collect(),
            aggregates: base.aggregate_functions().values().cloned().collect(),
            higher_order: base.higher_order_functions().values().cloned().collect(),
        }
    }

    /// Checks that a node accepts tasks. The error is the text of the cause.
    pub(super) async fn ping(&self, node: &str) -> Result<(), String> {
        let asked = async {
            let mut worker = self.channels(Arc::default()).get_worker_client_for_url(&placement::url(node)?).await?;
            worker.get_worker_info(GetWorkerInfoRequest {}).await
        };
        let response = tokio::time::timeout(PING_TIMEOUT, asked).await.map_err(|_| "nobody answers")?;
        response.map(drop).map_err(|error| from_datafusion(&error).error.message)
    }

    fn channels(&self, meter: Arc<ScanMeter>) -> NodeChannels {
        NodeChannels { engine: Arc::clone(&self.engine), io: self.io.clone(), meter }
    }

    /// Installs the plan codec and the channels to other nodes in `config`. `meter` counts what the tasks read.
    pub(super) fn connect(&self, config: &mut SessionConfig, meter: &Arc<ScanMeter>) {
        // The node that planned the statement has checked what its user may read.
        let cache = LocalCache::new(Arc::clone(&self.engine), Caller::everybody(), self.io.clone(), Arc::clone(meter));
        config.set_distributed_user_codec(PlanCodec(Arc::new(cache)));
        config.set_distributed_channel_resolver(self.channels(Arc::clone(meter)));
    }
}

#[async_impl]
impl WorkerSessionBuilder for TaskSessions {
    async fn build_session_state(&self, context: WorkerQueryContext) -> Result<SessionState, DataFusionError> {
        let WorkerQueryContext { mut builder, headers } = context;
        let spills = headers.contains_key(SPILLS_HEADER);
        let config = builder.config().get_or_insert_default();
        if config.get_extension::<DistributedTaskContext>().is_some_and(|task| task.task_count > 0) {
            self.engine.metrics().stage_tasks.inc();
            config.set_extension(Arc::new(self.plans.add()));
        }
        config.options_mut().execution = ExecutionOptions::clone(&self.options);
        // There is no gRPC call context if this node coordinates the statement itself. The task's plan then already holds the
        // usage counters and the cancellation token.
        let call = CALL.try_with(TaskCall::clone).ok();
        self.connect(config, &call.as_ref().map(|call| Arc::clone(&call.meter)).unwrap_or_default());
        let ended = call.map(|call| call.ended);
        config.set_distributed_worker_plan_rewrite_handler(move |event: WorkerPlanRewriteEvent<'_>| {
            let plan = match &ended {
                Some(ended) => flightcache_pipeline::end_joins_with(ended, event.plan)?,
                None => event.plan,
            };
            with_our_algorithms(plan, spills).map(WorkerPlanRewriteEventResponse::new)
        });
        Ok(builder
            .with_scalar_functions(self.functions.to_vec())
            .with_aggregate_functions(self.aggregates.to_vec())
            .with_higher_order_functions(self.higher_order.to_vec())
            .build())
    }
}
