//! Computes a subplan once although it occurs several times in a statement. `DataFusion` would compute each copy, and the copies'
//! rows might differ.

mod exec;

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use datafusion::catalog::Session;
use datafusion::common::Result;
use datafusion::common::tree_node::Transformed;
use datafusion::execution::context::QueryPlanner;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::{Extension, Limit, LogicalPlan, UserDefinedLogicalNode, UserDefinedLogicalNodeCore, lit};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_planner::{DefaultPhysicalPlanner, ExtensionPlanner, PhysicalPlanner};
use flightcache_dialect::walk::PlanWalks as _;
use flightcache_macros::async_impl;
use parking_lot::Mutex;

pub use self::exec::RepeatedExec;
use self::exec::SharedRows;

/// Marks `input` as one copy of an optimised subplan that occurs several times. All copies with the same `name` share one result,
/// which stays in memory until the statement ends. If the result does not fit, each copy computes its own.
pub fn mark_repeated(name: String, input: LogicalPlan) -> LogicalPlan {
    Repeated { name, input, must_share: false }.into_plan()
}

/// Marks `input` as one occurrence of an unoptimised subplan. All occurrences with the same `name` must share one result.
///
/// A dummy limit on top blocks filter pushdown. Otherwise a filter that reads no column could be pushed into one occurrence,
/// and change the shared result.
pub(crate) fn repeat(name: String, input: LogicalPlan) -> LogicalPlan {
    let input = Arc::new(Repeated { name, input, must_share: true }.into_plan());
    LogicalPlan::Limit(Limit { skip: None, fetch: Some(Box::new(lit(i64::MAX))), input })
}

/// Prefixes the names of a plan's shared subplans, and renumbers its volatile calls. This prevents collisions when the plan is
/// embedded in another plan that was analysed separately.
pub fn prefix_repeated(plan: LogicalPlan, prefix: &str) -> Result<LogicalPlan> {
    let renamed = plan.transform_up_with_subqueries_dyn(|node| {
        let marked = if let LogicalPlan::Extension(marked) = &node { marked.node.as_any().downcast_ref() } else { None };
        let Some(Repeated { name, input, must_share }) = marked else { return Ok(Transformed::no(node)) };
        Ok(Transformed::yes(
            Repeated { name: format!("{prefix}{name}"), input: input.clone(), must_share: *must_share }.into_plan(),
        ))
    });
    crate::expressions::renumbered(renamed?.data)
}

/// Returns whether `plan` is a shared subplan that [`repeat`] has marked.
pub(crate) fn is_repeated(plan: &LogicalPlan) -> bool {
    matches!(plan, LogicalPlan::Limit(limit) if matches!(&*limit.input, LogicalPlan::Extension(marked) if marked.node.as_any().is::<Repeated>()))
}

/// Creates the physical operators for the shared subplans of one statement. The lock is held only to look up a subplan's name.
#[derive(Default)]
pub struct RepeatedPlanner(Mutex<HashMap<String, Arc<SharedRows>>>);

#[async_impl]
impl ExtensionPlanner for RepeatedPlanner {
    async fn plan_extension(
        &self,
        _: &dyn PhysicalPlanner,
        node: &dyn UserDefinedLogicalNode,
        _: &[&LogicalPlan],
        inputs: &[Arc<dyn ExecutionPlan>],
        _: &dyn Session,
        _: &PhysicalPlanningContext,
    ) -> Result<Option<Arc<dyn ExecutionPlan>>> {
        Ok(node.as_any().downcast_ref::<Repeated>().zip(inputs.first()).map(|(Repeated { name, must_share, .. }, input)| {
            let mut known = self.0.lock();
            let rows = Arc::clone(known.entry(name.clone()).or_insert_with(|| Arc::new(SharedRows::new(*must_share))));
            Arc::new(RepeatedExec::new(name.clone(), Arc::clone(input), rows)) as _
        }))
    }
}

/// `DataFusion`'s physical planner, extended with a [`RepeatedPlanner`]. A session that uses this crate's rules needs this
/// planner, or another with the same extension.
#[derive(Debug)]
pub struct CorrectedPlanner;

#[async_impl]
impl QueryPlanner for CorrectedPlanner {
    async fn create_physical_plan(&self, plan: &LogicalPlan, session: &dyn Session) -> Result<Arc<dyn ExecutionPlan>> {
        let planner = DefaultPhysicalPlanner::with_extension_planners(vec![Arc::new(RepeatedPlanner::default())]);
        planner.create_physical_plan(plan, session).await
    }
}

/// A logical node that marks one copy of a subplan whose result is shared. All copies have the same name.
#[derive(Debug, PartialEq, Eq, PartialOrd, Hash)]
struct Repeated {
    name: String,
    input: LogicalPlan,
    /// Whether the copies must share one result, because computing them separately could give different rows. If so, the
    /// statement fails when the result does not fit in memory.
    must_share: bool,
}

impl Repeated {
    fn into_plan(self) -> LogicalPlan {
        LogicalPlan::Extension(Extension { node: Arc::new(self) })
    }
}

impl UserDefinedLogicalNodeCore for Repeated {
    flightcache_dialect::single_input_node!("Repeated", self.input, |old, input| Self { name: old.name.clone(), input, ..*old });

    fn fmt_for_explain(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Repeated: {}", self.name)
    }
}
