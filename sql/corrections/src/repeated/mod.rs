//! Plans that a statement has several times, and computes once. `DataFusion` computes each copy, and the copies' rows may differ.

mod exec;

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use datafusion::catalog::Session;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{DFSchemaRef, Result, internal_err};
use datafusion::execution::context::QueryPlanner;
use datafusion::logical_expr::physical_planning_context::PhysicalPlanningContext;
use datafusion::logical_expr::{Expr, Extension, Limit, LogicalPlan, UserDefinedLogicalNode, UserDefinedLogicalNodeCore, lit};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_planner::{DefaultPhysicalPlanner, ExtensionPlanner, PhysicalPlanner};
use flightcache_dialect::walk::PlanWalks as _;
use flightcache_macros::async_impl;

use self::exec::{RepeatedExec, SharedRows};

/// Marks a copy of an optimised plan. All copies of one name share their rows, which are held in memory until the statement ends.
/// If the rows do not fit, each copy computes its own.
pub fn mark_repeated(name: String, input: LogicalPlan) -> LogicalPlan {
    Repeated { name, input, must_share: false }.into_plan()
}

/// Marks a copy of a plan that is yet to be optimised. The limit stops conditions without columns, which the optimizer would move into one copy.
pub(crate) fn repeat(name: String, input: LogicalPlan) -> LogicalPlan {
    let input = Arc::new(Repeated { name, input, must_share: true }.into_plan());
    LogicalPlan::Limit(Limit { skip: None, fetch: Some(Box::new(lit(i64::MAX))), input })
}

/// Gives the marked copies in a plan other names, and its volatile calls other numbers, before it becomes part of a plan that was
/// analysed without it.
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

/// Whether a plan is a result of [`repeat`].
pub(crate) fn is_repeated(plan: &LogicalPlan) -> bool {
    matches!(plan, LogicalPlan::Limit(limit) if matches!(&*limit.input, LogicalPlan::Extension(marked) if marked.node.as_any().is::<Repeated>()))
}

/// Plans the marked copies of one statement. The lock is held only to look up a name.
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
            let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            let rows = Arc::clone(known.entry(name.clone()).or_insert_with(|| Arc::new(SharedRows::new(*must_share))));
            Arc::new(RepeatedExec::new(name.clone(), Arc::clone(input), rows)) as _
        }))
    }
}

/// `DataFusion`'s physical planner with a [`RepeatedPlanner`]. A corrected session needs it, or a planner of its own that has one too.
#[derive(Debug)]
pub struct CorrectedPlanner;

#[async_impl]
impl QueryPlanner for CorrectedPlanner {
    async fn create_physical_plan(&self, plan: &LogicalPlan, session: &dyn Session) -> Result<Arc<dyn ExecutionPlan>> {
        let planner = DefaultPhysicalPlanner::with_extension_planners(vec![Arc::new(RepeatedPlanner::default())]);
        planner.create_physical_plan(plan, session).await
    }
}

/// One copy of a repeated plan. All copies have the same name.
#[derive(Debug, PartialEq, Eq, PartialOrd, Hash)]
struct Repeated {
    name: String,
    input: LogicalPlan,
    /// The copies' rows may differ, so the statement fails if the shared ones do not fit memory.
    must_share: bool,
}

impl Repeated {
    fn into_plan(self) -> LogicalPlan {
        LogicalPlan::Extension(Extension { node: Arc::new(self) })
    }
}

impl UserDefinedLogicalNodeCore for Repeated {
    fn name(&self) -> &'static str {
        "Repeated"
    }

    fn inputs(&self) -> Vec<&LogicalPlan> {
        vec![&self.input]
    }

    fn schema(&self) -> &DFSchemaRef {
        self.input.schema()
    }

    fn expressions(&self) -> Vec<Expr> {
        Vec::new()
    }

    fn fmt_for_explain(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Repeated: {}", self.name)
    }

    fn with_exprs_and_inputs(&self, _: Vec<Expr>, inputs: Vec<LogicalPlan>) -> Result<Self> {
        match <[_; 1]>::try_from(inputs) {
            Ok([input]) => Ok(Self { name: self.name.clone(), input, must_share: self.must_share }),
            Err(inputs) => internal_err!("{} inputs for one repeated plan", inputs.len()),
        }
    }
}
