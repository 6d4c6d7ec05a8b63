//! Traversals of syntax trees and logical plans. Each traversal is compiled only once, whatever its visitor.
//!
//! The traversals of `sqlparser` and `DataFusion` are generic over their visitor, so each closure instantiates the whole
//! traversal again. That adds 0.7 MB of unoptimised code for a syntax tree, and up to 0.2 MB for a plan. The functions here
//! pass a trait object instead, at the cost of one indirect call per node.
//!
//! Physical plans and expressions need no such wrappers, because their traversals compile to little code.

mod logical;
mod read;
mod syntax;

pub use self::logical::{ExprWalks, PlanWalks};
pub use self::read::{
    contains, descend_while, for_each_expr, for_each_node, for_each_part, for_each_physical, for_each_subexpression, has_node,
    has_subexpression,
};
pub use self::syntax::{SyntaxNode, has_expression, visit, visit_expressions, visit_expressions_mut, visit_mut, visit_relations};

/// Runs one step of a recursion over a plan or an expression, and first grows the stack if little of it is left.
pub fn with_stack<T>(step: impl FnOnce() -> T) -> T {
    stacker::maybe_grow(256 << 10, 4 << 20, step)
}
