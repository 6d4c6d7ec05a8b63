//! Tasks of statements that other nodes answer.

use std::sync::Arc;

use async_trait::async_trait;
use datafusion::common::DataFusionError;
use datafusion::common::config::ExecutionOptions;
use datafusion::execution::SessionState;
use datafusion::logical_expr::ScalarUDF;
use datafusion::prelude::SessionConfig;
use datafusion_distributed::{
    ChannelResolver as _, DistributedExt as _, DistributedTaskContext, WorkerChannel, WorkerQueryContext, WorkerSessionBuilder,
};
use tokio::runtime::Handle;
use url::Url;

use super::super::local::LocalCache;
use super::channels::NodeChannels;
use super::codec::PlanCodec;
use crate::access::Caller;
use crate::catalog::GrowthBound;
use crate::engine::Engine;
use crate::metrics::ScanMeter;

tokio::task_local! {
    /// Of the call that brings a task: counts what the task reads here.
    pub(super) static CALL_METER: Arc<ScanMeter>;
}

/// What tasks run in. Cheap to clone.
#[derive(Clone)]
pub(super) struct TaskSessions {
    engine: Arc<Engine>,
    io: Handle,
    options: Arc<ExecutionOptions>,
    /// Plans name functions: these are the ones that check what they make.
    functions: Arc<[Arc<ScalarUDF>]>,
}

impl TaskSessions {
    /// As statements have them that are planned here.
    pub(super) fn new(engine: Arc<Engine>, base: &SessionState, io: Handle) -> Self {
        let options = Arc::new(base.config_options().execution.clone());
        Self { engine, io, options, functions: GrowthBound::functions(base.scalar_functions().values()).into() }
    }

    /// What runs tasks at a node.
    pub(super) async fn worker(&self, url: &Url) -> Result<Box<dyn WorkerChannel>, DataFusionError> {
        self.channels(Arc::default()).get_worker_client_for_url(url).await
    }

    fn channels(&self, meter: Arc<ScanMeter>) -> NodeChannels {
        NodeChannels::new(Arc::clone(&self.engine), self.io.clone(), meter)
    }

    /// Has plans told to other nodes, and read from them. What they read is counted by `meter`.
    pub(super) fn connect(&self, config: &mut SessionConfig, meter: &Arc<ScanMeter>) {
        // The node that planned the statement has checked what its user may read.
        let cache = LocalCache::new(Arc::clone(&self.engine), Caller::everybody(), self.io.clone(), Arc::clone(meter));
        config.set_distributed_user_codec(PlanCodec(Arc::new(cache)));
        config.set_distributed_channel_resolver(self.channels(Arc::clone(meter)));
    }
}

#[async_trait]
impl WorkerSessionBuilder for TaskSessions {
    async fn build_session_state(&self, context: WorkerQueryContext) -> Result<SessionState, DataFusionError> {
        let WorkerQueryContext { mut builder, .. } = context;
        let config = builder.config().get_or_insert_default();
        if config.get_extension::<DistributedTaskContext>().is_some_and(|task| task.task_count > 0) {
            self.engine.metrics().stage_tasks.inc();
        }
        config.options_mut().execution = ExecutionOptions::clone(&self.options);
        self.connect(config, &CALL_METER.try_with(Arc::clone).unwrap_or_default());
        Ok(builder.with_scalar_functions(self.functions.to_vec()).build())
    }
}
