//! Walks over `DataFusion`'s logical plans and expressions.

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::logical_expr::{Expr, LogicalPlan};

type Visited = Result<TreeNodeRecursion>;
type Rewritten<T> = Result<Transformed<T>>;

fn stop_if(is_found: bool) -> TreeNodeRecursion {
    if is_found { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue }
}

/// Calls a generic traversal method of `DataFusion` through a non-generic function, so that the method is compiled only once.
macro_rules! compile_once {
    ($method:ident $(<$life:lifetime>)? ($this:ident: $node:ty, $f:ident: $item:ty => $step:ty) -> $result:ty) => {{
        // If the function were inlined into another crate, the traversal would be compiled again there.
        #[inline(never)]
        fn walk$(<$life>)?(node: $node, f: &mut dyn FnMut($item) -> $step) -> $result {
            node.$method(f)
        }
        walk($this, &mut $f)
    }};
}

/// Traversals of an [`Expr`] that are compiled only once. Each behaves like `DataFusion`'s method without the suffix `_dyn`.
pub trait ExprWalks: Sized {
    fn apply_dyn<'n>(&'n self, f: impl FnMut(&'n Expr) -> Visited) -> Visited;
    fn apply_children_dyn<'n>(&'n self, f: impl FnMut(&'n Expr) -> Visited) -> Visited;
    fn exists_dyn(&self, f: impl FnMut(&Expr) -> Result<bool>) -> Result<bool>;
    fn transform_up_dyn(self, f: impl FnMut(Expr) -> Rewritten<Expr>) -> Rewritten<Expr>;
}

impl ExprWalks for Expr {
    fn apply_dyn<'n>(&'n self, mut f: impl FnMut(&'n Expr) -> Visited) -> Visited {
        compile_once!(apply<'n>(self: &'n Expr, f: &'n Expr => Visited) -> Visited)
    }

    fn apply_children_dyn<'n>(&'n self, mut f: impl FnMut(&'n Expr) -> Visited) -> Visited {
        compile_once!(apply_children<'n>(self: &'n Expr, f: &'n Expr => Visited) -> Visited)
    }

    fn exists_dyn(&self, mut f: impl FnMut(&Expr) -> Result<bool>) -> Result<bool> {
        compile_once!(exists(self: &Expr, f: &Expr => Result<bool>) -> Result<bool>)
    }

    fn transform_up_dyn(self, mut f: impl FnMut(Expr) -> Rewritten<Expr>) -> Rewritten<Expr> {
        compile_once!(transform_up(self: Expr, f: Expr => Rewritten<Expr>) -> Rewritten<Expr>)
    }
}

/// Traversals of a [`LogicalPlan`] that are compiled only once. Each behaves like `DataFusion`'s method without the suffix
/// `_dyn`.
pub trait PlanWalks: Sized {
    fn apply_dyn<'n>(&'n self, f: impl FnMut(&'n LogicalPlan) -> Visited) -> Visited;
    fn apply_expressions_dyn(&self, f: impl FnMut(&Expr) -> Visited) -> Visited;
    fn apply_with_subqueries_dyn(&self, f: impl FnMut(&LogicalPlan) -> Visited) -> Visited;
    fn exists_dyn(&self, f: impl FnMut(&LogicalPlan) -> Result<bool>) -> Result<bool>;
    /// Returns whether `f` holds for one of the node's own expressions. Their operands are not visited.
    fn exists_expression(&self, f: impl FnMut(&Expr) -> Result<bool>) -> Result<bool>;
    /// Returns whether `f` holds for a node of the plan or of its subqueries.
    fn exists_with_subqueries(&self, f: impl FnMut(&LogicalPlan) -> Result<bool>) -> Result<bool>;
    fn map_children_dyn(self, f: impl FnMut(LogicalPlan) -> Rewritten<LogicalPlan>) -> Rewritten<LogicalPlan>;
    fn map_expressions_dyn(self, f: impl FnMut(Expr) -> Rewritten<Expr>) -> Rewritten<LogicalPlan>;
    fn map_subqueries_dyn(self, f: impl FnMut(LogicalPlan) -> Rewritten<LogicalPlan>) -> Rewritten<LogicalPlan>;
    fn transform_down_dyn(self, f: impl FnMut(LogicalPlan) -> Rewritten<LogicalPlan>) -> Rewritten<LogicalPlan>;
    fn transform_up_dyn(self, f: impl FnMut(LogicalPlan) -> Rewritten<LogicalPlan>) -> Rewritten<LogicalPlan>;
    fn transform_up_with_subqueries_dyn(self, f: impl FnMut(LogicalPlan) -> Rewritten<LogicalPlan>) -> Rewritten<LogicalPlan>;
}

impl PlanWalks for LogicalPlan {
    fn apply_dyn<'n>(&'n self, mut f: impl FnMut(&'n LogicalPlan) -> Visited) -> Visited {
        compile_once!(apply<'n>(self: &'n LogicalPlan, f: &'n LogicalPlan => Visited) -> Visited)
    }

    fn apply_expressions_dyn(&self, mut f: impl FnMut(&Expr) -> Visited) -> Visited {
        compile_once!(apply_expressions(self: &LogicalPlan, f: &Expr => Visited) -> Visited)
    }

    fn apply_with_subqueries_dyn(&self, mut f: impl FnMut(&LogicalPlan) -> Visited) -> Visited {
        compile_once!(apply_with_subqueries(self: &LogicalPlan, f: &LogicalPlan => Visited) -> Visited)
    }

    fn exists_dyn(&self, mut f: impl FnMut(&LogicalPlan) -> Result<bool>) -> Result<bool> {
        compile_once!(exists(self: &LogicalPlan, f: &LogicalPlan => Result<bool>) -> Result<bool>)
    }

    fn exists_expression(&self, mut f: impl FnMut(&Expr) -> Result<bool>) -> Result<bool> {
        Ok(self.apply_expressions_dyn(|expr| f(expr).map(stop_if))? == TreeNodeRecursion::Stop)
    }

    fn exists_with_subqueries(&self, mut f: impl FnMut(&LogicalPlan) -> Result<bool>) -> Result<bool> {
        Ok(self.apply_with_subqueries_dyn(|node| f(node).map(stop_if))? == TreeNodeRecursion::Stop)
    }

    fn map_children_dyn(self, mut f: impl FnMut(LogicalPlan) -> Rewritten<LogicalPlan>) -> Rewritten<LogicalPlan> {
        compile_once!(map_children(self: LogicalPlan, f: LogicalPlan => Rewritten<LogicalPlan>) -> Rewritten<LogicalPlan>)
    }

    fn map_expressions_dyn(self, mut f: impl FnMut(Expr) -> Rewritten<Expr>) -> Rewritten<LogicalPlan> {
        compile_once!(map_expressions(self: LogicalPlan, f: Expr => Rewritten<Expr>) -> Rewritten<LogicalPlan>)
    }

    fn map_subqueries_dyn(self, mut f: impl FnMut(LogicalPlan) -> Rewritten<LogicalPlan>) -> Rewritten<LogicalPlan> {
        compile_once!(map_subqueries(self: LogicalPlan, f: LogicalPlan => Rewritten<LogicalPlan>) -> Rewritten<LogicalPlan>)
    }

    fn transform_down_dyn(self, mut f: impl FnMut(LogicalPlan) -> Rewritten<LogicalPlan>) -> Rewritten<LogicalPlan> {
        compile_once!(transform_down(self: LogicalPlan, f: LogicalPlan => Rewritten<LogicalPlan>) -> Rewritten<LogicalPlan>)
    }

    fn transform_up_dyn(self, mut f: impl FnMut(LogicalPlan) -> Rewritten<LogicalPlan>) -> Rewritten<LogicalPlan> {
        compile_once!(transform_up(self: LogicalPlan, f: LogicalPlan => Rewritten<LogicalPlan>) -> Rewritten<LogicalPlan>)
    }

    fn transform_up_with_subqueries_dyn(
        self,
        mut f: impl FnMut(LogicalPlan) -> Rewritten<LogicalPlan>,
    ) -> Rewritten<LogicalPlan> {
        compile_once!(transform_up_with_subqueries(self: LogicalPlan, f: LogicalPlan => Rewritten<LogicalPlan>) -> Rewritten<LogicalPlan>)
    }
}
