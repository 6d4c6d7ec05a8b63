//! Walks over `sqlparser`'s syntax tree.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    ColumnDef, Expr, ExprWithAlias, Function, Join, NamedWindowExpr, ObjectName, OrderBy, Query, Select, SelectItem, SetExpr,
    Statement, TableFactor, ValueWithSpan, Visit, VisitMut, Visitor, VisitorMut,
};

/// A node at which a walk can start. To start at another type, add it to the list in this file.
pub trait SyntaxNode {
    /// [`visit`] for a visitor that stops without a value.
    fn walk(&self, visitor: &mut dyn Visitor<Break = ()>) -> ControlFlow<()>;

    /// [`visit_mut`] for a visitor that stops without a value.
    fn walk_mut(&mut self, visitor: &mut dyn VisitorMut<Break = ()>) -> ControlFlow<()>;
}

macro_rules! syntax_nodes {
    ($($node:ty),*) => {$(
        // Inlined into another crate, a method would compile the walk again there.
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

/// Replaces [`Visit::visit`].
pub fn visit<V: Visitor>(node: &impl SyntaxNode, visitor: &mut V) -> ControlFlow<V::Break> {
    let mut adapter = Adapter { visitor, stopped_with: None };
    let _ = node.walk(&mut adapter);
    adapter.stopped_with.map_or(ControlFlow::Continue(()), ControlFlow::Break)
}

/// Replaces [`VisitMut::visit`].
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

/// Calls `f` for each expression, inner ones first.
pub fn visit_expressions_mut<B>(node: &mut impl SyntaxNode, mut f: impl FnMut(&mut Expr) -> ControlFlow<B>) -> ControlFlow<B> {
    struct Expressions<'a, B>(&'a mut dyn FnMut(&mut Expr) -> ControlFlow<B>);

    impl<B> VisitorMut for Expressions<'_, B> {
        type Break = B;

        fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<B> {
            (self.0)(expr)
        }
    }

    visit_mut(node, &mut Expressions(&mut f))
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

/// Forwards to a visitor, and keeps the value that it stops with.
///
/// A walk has two of these. One gives any visitor the `Break` of the trait object. The other makes the trait object a sized visitor.
struct Adapter<'a, V: ?Sized, B> {
    visitor: &'a mut V,
    stopped_with: Option<B>,
}

macro_rules! forward_visits {
    ($($pre:ident, $post:ident: $node:ty;)*) => {
        // A method that a new parser adds must be forwarded too.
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
