//! Makes a rule of `DataFusion` from a name and a function. A rule that has no state is a constant of one of these types.

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::logical_expr::LogicalPlan;
use datafusion::optimizer::AnalyzerRule;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::ExecutionPlan;

type Plan = Arc<dyn ExecutionPlan>;

/// An analyzer rule: its name, and the function that rewrites the whole plan.
#[derive(Clone, Copy, Debug)]
pub struct AnalyzerPass(pub &'static str, pub fn(LogicalPlan, &ConfigOptions) -> Result<LogicalPlan>);

impl AnalyzerRule for AnalyzerPass {
    fn name(&self) -> &str {
        self.0
    }

    fn analyze(&self, plan: LogicalPlan, config: &ConfigOptions) -> Result<LogicalPlan> {
        (self.1)(plan, config)
    }
}

/// A physical optimizer rule that keeps the plan's schema: its name, and its function.
#[derive(Clone, Copy, Debug)]
pub enum PhysicalRule {
    /// The function rewrites the whole plan.
    Whole(&'static str, fn(Plan, &ConfigOptions) -> Result<Plan>),
    /// The function is called for each operator, from the leaves up. It returns a replacement, or `None` to keep the operator.
    BottomUp(&'static str, fn(&Plan, &ConfigOptions) -> Result<Option<Plan>>),
}

impl PhysicalOptimizerRule for PhysicalRule {
    fn name(&self) -> &str {
        let (Self::Whole(name, _) | Self::BottomUp(name, _)) = *self;
        name
    }

    fn schema_check(&self) -> bool {
        true
    }

    fn optimize(&self, plan: Plan, config: &ConfigOptions) -> Result<Plan> {
        match *self {
            Self::Whole(_, rewrite) => rewrite(plan, config),
            Self::BottomUp(_, replace) => {
                plan.transform_up(|node| Ok(replace(&node, config)?.map_or(Transformed::no(node), Transformed::yes))).data()
            }
        }
    }
}
