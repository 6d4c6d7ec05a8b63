//! Walks over `sqlparser`'s syntax tree.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    ColumnDef, Expr, ExprWithAlias, Function, Join, NamedWindowExpr, ObjectName, OrderBy, Query, Select, SelectItem, SetExpr,
    Statement, TableFactor, ValueWithSpan, Visit, VisitMut, Visitor, VisitorMut,
};

/// A syntax tree node at which a traversal can start. To support another type, add it to `syntax_nodes!` in this file.
pub trait SyntaxNode {
    /// Traverses the node like [`visit`], with a visitor whose `Break` carries no value.
    fn walk(&self, visitor: &mut dyn Visitor<Break = ()>) -> ControlFlow<()>;

    /// Traverses the node like [`visit_mut`], with a visitor whose `Break` carries no value.
    fn walk_mut(&mut self, visitor: &mut dyn VisitorMut<Break = ()>) -> ControlFlow<()>;
}

macro_rules! syntax_nodes {
    ($($node:ty),*) => {$(
        // If these methods were inlined into another crate, the traversal would be compiled again there.
        impl SyntaxNode for $node {
            #[inline(never)]
            fn walk(&self, visitor: &mut dyn Visitor<Break = ()>) -> ControlFlow<()> {
                Visit::visit(self, &mut Adapter { visitor, stopped_with: None })
            }

            #[inline(never)]
            fn walk_mut(&mut self, visitor: &mut dyn VisitorMut<Break = ()>) -> ControlFlow<()> {
                VisitMut::visit(self, &mut Adapter { visitor, stopped_with: None })
            }
        }
    )*};
}

syntax_nodes!(
    ColumnDef,
    Expr,
    ExprWithAlias,
    Function,
    Join,
    NamedWindowExpr,
    OrderBy,
    Query,
    Select,
    SelectItem,
    SetExpr,
    Statement,
    TableFactor
);

impl<T: SyntaxNode> SyntaxNode for Box<T> {
    fn walk(&self, visitor: &mut dyn Visitor<Break = ()>) -> ControlFlow<()> {
        T::walk(self, visitor)
    }

    fn walk_mut(&mut self, visitor: &mut dyn VisitorMut<Break = ()>) -> ControlFlow<()> {
        T::walk_mut(self, visitor)
    }
}

impl<T: SyntaxNode> SyntaxNode for Option<T> {
    fn walk(&self, visitor: &mut dyn Visitor<Break = ()>) -> ControlFlow<()> {
        self.iter().try_for_each(|node| node.walk(visitor))
    }

    fn walk_mut(&mut self, visitor: &mut dyn VisitorMut<Break = ()>) -> ControlFlow<()> {
        self.iter_mut().try_for_each(|node| node.walk_mut(visitor))
    }
}

impl<T: SyntaxNode> SyntaxNode for Vec<T> {
    fn walk(&self, visitor: &mut dyn Visitor<Break = ()>) -> ControlFlow<()> {
        self.iter().try_for_each(|node| node.walk(visitor))
    }

    fn walk_mut(&mut self, visitor: &mut dyn VisitorMut<Break = ()>) -> ControlFlow<()> {
        self.iter_mut().try_for_each(|node| node.walk_mut(visitor))
    }
}

/// Traverses `node` like [`Visit::visit`], without compiling the traversal again for each visitor type.
pub fn visit<V: Visitor>(node: &impl SyntaxNode, visitor: &mut V) -> ControlFlow<V::Break> {
    let mut adapter = Adapter { visitor, stopped_with: None };
    let _ = node.walk(&mut adapter);
    adapter.stopped_with.map_or(ControlFlow::Continue(()), ControlFlow::Break)
}

/// Traverses `node` like [`VisitMut::visit`], without compiling the traversal again for each visitor type.
pub fn visit_mut<V: VisitorMut>(node: &mut impl SyntaxNode, visitor: &mut V) -> ControlFlow<V::Break> {
    let mut adapter = Adapter { visitor, stopped_with: None };
    let _ = node.walk_mut(&mut adapter);
    adapter.stopped_with.map_or(ControlFlow::Continue(()), ControlFlow::Break)
}

/// Calls `f` for each expression, outer ones first.
pub fn visit_expressions<B>(node: &impl SyntaxNode, mut f: impl FnMut(&Expr) -> ControlFlow<B>) -> ControlFlow<B> {
    struct Expressions<'a, B>(&'a mut dyn FnMut(&Expr) -> ControlFlow<B>);

    impl<B> Visitor for Expressions<'_, B> {
        type Break = B;

        fn pre_visit_expr(&mut self, expr: &Expr) -> ControlFlow<B> {
            (self.0)(expr)
        }
    }

    visit(node, &mut Expressions(&mut f))
}

/// Returns whether any expression matches.
pub fn has_expression(node: &impl SyntaxNode, mut is_match: impl FnMut(&Expr) -> bool) -> bool {
    visit_expressions(node, |expr| if is_match(expr) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }).is_break()
}

/// Calls `f` for each expression, inner ones first.
pub fn visit_expressions_mut(node: &mut impl SyntaxNode, mut f: impl FnMut(&mut Expr)) {
    struct Expressions<'a>(&'a mut dyn FnMut(&mut Expr));

    impl VisitorMut for Expressions<'_> {
        type Break = ();

        fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
            (self.0)(expr);
            ControlFlow::Continue(())
        }
    }

    let _ = visit_mut(node, &mut Expressions(&mut f));
}

/// Calls `f` for each name of a table.
pub fn visit_relations<B>(node: &impl SyntaxNode, mut f: impl FnMut(&ObjectName) -> ControlFlow<B>) -> ControlFlow<B> {
    struct Relations<'a, B>(&'a mut dyn FnMut(&ObjectName) -> ControlFlow<B>);

    impl<B> Visitor for Relations<'_, B> {
        type Break = B;

        fn pre_visit_relation(&mut self, name: &ObjectName) -> ControlFlow<B> {
            (self.0)(name)
        }
    }

    visit(node, &mut Relations(&mut f))
}

/// Forwards calls to a visitor, and stores the `Break` value with which the visitor stops.
///
/// Each traversal uses two adapters. The first converts the visitor's `Break` type to `()`, as the trait object requires. The
/// second wraps the trait object, because `sqlparser` needs a sized visitor.
struct Adapter<'a, V: ?Sized, B> {
    visitor: &'a mut V,
    stopped_with: Option<B>,
}

macro_rules! forward_visits {
    ($($pre:ident, $post:ident: $node:ty;)*) => {
        // The lint fails if a new version of `sqlparser` adds a method that is not forwarded.
        #[deny(clippy::missing_trait_methods)]
        impl<V: Visitor + ?Sized> Visitor for Adapter<'_, V, V::Break> {
            type Break = ();
            $(forward_visits!($pre, &$node); forward_visits!($post, &$node);)*
        }

        #[deny(clippy::missing_trait_methods)]
        impl<V: VisitorMut + ?Sized> VisitorMut for Adapter<'_, V, V::Break> {
            type Break = ();
            $(forward_visits!($pre, &mut $node); forward_visits!($post, &mut $node);)*
        }
    };
    ($method:ident, $node:ty) => {
        fn $method(&mut self, node: $node) -> ControlFlow<()> {
            if let ControlFlow::Break(value) = self.visitor.$method(node) {
                self.stopped_with = Some(value);
                return ControlFlow::Break(());
            }
            ControlFlow::Continue(())
        }
    };
}

forward_visits! {
    pre_visit_statement, post_visit_statement: Statement;
    pre_visit_query, post_visit_query: Query;
    pre_visit_select, post_visit_select: Select;
    pre_visit_table_factor, post_visit_table_factor: TableFactor;
    pre_visit_relation, post_visit_relation: ObjectName;
    pre_visit_expr, post_visit_expr: Expr;
    pre_visit_value, post_visit_value: ValueWithSpan;
}
