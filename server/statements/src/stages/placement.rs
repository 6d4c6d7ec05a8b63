//! Which node runs which part of a statement.

use std::collections::BTreeSet;
use std::sync::Arc;

use datafusion::common::DataFusionError;
use datafusion::physical_plan::ExecutionPlanProperties as _;
use datafusion::prelude::SessionConfig;
use datafusion_distributed::{
    DesiredTaskCountEvent, DesiredTaskCountEventResponse, DistributedExt as _, DistributedLeafExec, RouteTasksEvent,
    RouteTasksEventResponse, ScaleUpLeafNodeEvent, ScaleUpLeafNodeEventResponse, WorkerResolver,
};
use flightcache_datafusion::spread;
use flightcache_engine::engine::Engine;
use flightcache_proto::{NodeState, Part, Slot, SlotMap};
use url::Url;

use super::Plan;

/// The nodes that run a statement, and the slot map that determines what each node reads. A placement stays the same for the
/// whole statement.
#[derive(Clone)]
pub(super) struct Placement {
    map: Arc<SlotMap>,
    pub(super) nodes: Vec<String>,
    urls: Vec<Url>,
}

/// Returns the URL by which tasks refer to a node.
pub(super) fn url(node: &str) -> Result<Url, DataFusionError> {
    Url::parse(&format!("flightcache://{node}")).map_err(|e| DataFusionError::External(e.into()))
}

impl Placement {
    /// Selects the active nodes that have this node's version and sources, and are neither in `lost` nor marked as unhealthy.
    /// Returns `None` if fewer than two nodes qualify.
    pub(super) fn new(engine: &Engine, lost: &BTreeSet<String>) -> Option<Self> {
        let cluster = engine.cluster();
        let map = engine.peers().serving_map();
        let set_aside = engine.peers().health().set_aside();
        let version = cluster.profile(cluster.node_id())?.version.clone();
        let is_of_version = |id: &str| cluster.profile(id).is_some_and(|profile| profile.version == version);
        let takes_part =
            |id: &str| is_of_version(id) && cluster.has_own_sources(id) && !lost.contains(id) && !set_aside.contains_key(id);
        let active = map.nodes().iter().filter(|node| node.state == NodeState::Active && takes_part(&node.id));
        let nodes: Vec<String> = active.map(|node| node.id.clone()).collect();
        let urls = nodes.iter().filter_map(|node| url(node).ok()).collect::<Vec<_>>();
        (nodes.len() > 1 && urls.len() == nodes.len()).then_some(Self { map, nodes, urls })
    }

    /// Returns the index of the task that reads a row group. That is the task on the row group's owner, if the owner runs one.
    fn task_of(&self, url: &str, row_group: u32, tasks: usize) -> usize {
        let slot = Slot::of(url, Part::RowGroup(row_group));
        let owner = &self.map.owner(slot).id;
        let at = self.nodes.iter().position(|node| node == owner).filter(|_| tasks == self.nodes.len());
        at.unwrap_or(usize::from(slot.get()) % tasks)
    }

    /// Configures the distributed planner to use this placement. A scan of fewer than `min_bytes` bytes gets a single task, and
    /// so does an operator for which `stays_here` is true.
    pub(super) fn place(&self, config: &mut SessionConfig, min_bytes: u64, stays_here: fn(&Plan) -> bool) {
        config.set_distributed_worker_resolver(self.clone());
        let count = self.nodes.len();
        config.set_distributed_desired_task_count_handler(move |event: DesiredTaskCountEvent<'_>| {
            if stays_here(event.plan) {
                return Some(Ok(DesiredTaskCountEventResponse::maximum(1)));
            }
            let size = spread::size(&**event.plan)?;
            Some(Ok(match size {
                // Run a scan with a row limit as a single task. Several tasks would each apply the limit, and together return
                // too many rows.
                size if size.is_limited => DesiredTaskCountEventResponse::maximum(1),
                // Run a scan with one partition as a single task. The operators above such a scan were planned to see all rows,
                // so the rows must not be split across nodes.
                _ if event.plan.output_partitioning().partition_count() == 1 => DesiredTaskCountEventResponse::maximum(1),
                size if size.bytes < min_bytes => DesiredTaskCountEventResponse::desired(1),
                _ => DesiredTaskCountEventResponse::desired(count),
            }))
        });
        let placement = self.clone();
        let has_all_owners = self.map.nodes().iter().all(|node| node.state != NodeState::Active || self.nodes.contains(&node.id));
        let placed = if has_all_owners { spread::at_owner } else { std::convert::identity };
        config.set_distributed_scale_up_leaf_node_handler(move |event: ScaleUpLeafNodeEvent<'_>| {
            spread::size(&**event.plan)?;
            if event.task_count == 1 {
                return Some(Ok(ScaleUpLeafNodeEventResponse::new(Arc::clone(event.plan))));
            }
            let tasks = event.task_count;
            let parts = spread::parts(&**event.plan, tasks, |url, row_group| placement.task_of(url, row_group, tasks));
            let leaf =
                parts.and_then(|parts| DistributedLeafExec::try_new(Arc::clone(event.plan), parts.into_iter().map(placed)));
            Some(leaf.map(|leaf| ScaleUpLeafNodeEventResponse::new(Arc::new(leaf))))
        });
        let urls = self.urls.clone();
        config.set_distributed_route_tasks_handler(move |event: RouteTasksEvent<'_>| {
            (event.task_count == urls.len()).then(|| Ok(RouteTasksEventResponse::new(urls.clone())))
        });
    }
}

impl WorkerResolver for Placement {
    fn get_urls(&self) -> Result<Vec<Url>, DataFusionError> {
        Ok(self.urls.clone())
    }
}
