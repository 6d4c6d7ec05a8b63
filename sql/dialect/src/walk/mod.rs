//! Traversals of syntax trees and logical plans. Each traversal is compiled only once, whatever its visitor.
//!
//! The walks of `sqlparser` and `DataFusion` are generic over their visitor, so each closure compiles a whole walk again. For a syntax
//! tree that is 0.7 MB of unoptimised code, and for a plan up to 0.2 MB. The functions here call the same walks with a trait object.
//! They cost one indirect call for each node.
//!
//! Physical plans and expressions need none of this: their walks are small.

mod logical;
mod syntax;

pub use self::logical::{ExprWalks, PlanWalks};
pub use self::syntax::{SyntaxNode, visit, visit_expressions, visit_expressions_mut, visit_mut, visit_relations};

/// Runs one step of a recursion over a plan or an expression, and first grows the stack if little of it is left.
#[doc(hidden)]
pub fn with_stack<T>(step: impl FnOnce() -> T) -> T {
    stacker::maybe_grow(256 << 10, 4 << 20, step)
}
