//! Limits the depth of a syntax tree. The check runs before any other traversal, since each level of a traversal takes kilobytes
//! of stack.

use std::ops::ControlFlow;

use datafusion::common::Result;
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{Expr, TableFactor, Visitor};
use flightcache_dialect::walk::visit;

use super::invalid;

/// Maximum nesting depth of expressions and tables. `a OR b OR c` has three levels. Planning time is quadratic in the depth.
const MAX_DEPTH: usize = 2_048;

pub(super) fn check(statement: &Statement) -> Result<()> {
    let walked = match statement {
        Statement::Explain(explain) => return check(&explain.statement),
        Statement::Statement(sql) => visit(sql, &mut Depth(0)),
        Statement::CreateExternalTable(create) => visit(&create.columns, &mut Depth(0)),
        _ => ControlFlow::Continue(()),
    };
    if walked.is_continue() {
        return Ok(());
    }
    Err(invalid(format!(
        "the statement has more than {MAX_DEPTH} levels in one expression, where each AND, OR and + is one. Many values go into IN (…)"
    )))
}

/// A visitor that tracks the current nesting depth, and stops when it exceeds the limit.
struct Depth(usize);

impl Depth {
    fn enter(&mut self) -> ControlFlow<()> {
        self.0 += 1;
        if self.0 > MAX_DEPTH { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn leave(&mut self) -> ControlFlow<()> {
        self.0 -= 1;
        ControlFlow::Continue(())
    }
}

impl Visitor for Depth {
    type Break = ();

    fn pre_visit_expr(&mut self, _: &Expr) -> ControlFlow<()> {
        self.enter()
    }

    fn post_visit_expr(&mut self, _: &Expr) -> ControlFlow<()> {
        self.leave()
    }

    fn pre_visit_table_factor(&mut self, _: &TableFactor) -> ControlFlow<()> {
        self.enter()
    }

    fn post_visit_table_factor(&mut self, _: &TableFactor) -> ControlFlow<()> {
        self.leave()
    }
}
