//! Checks that the arguments of table functions are constants, because these arguments are evaluated during planning.

use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    DataType as SqlType, Expr as SqlExpr, FunctionArg, FunctionArgExpr, Statement, TableFactor, UnaryOperator, Visitor,
};
use flightcache_dialect::walk::visit;
use flightcache_dialect::{is_own_table_function, series_function};
use flightcache_proto::{Error, ErrorKind, Result};

use super::Grammar;
use super::long_values::VALUES_FUNCTION;

pub(super) fn check(statement: &Statement, grammar: Grammar) -> Result<()> {
    visit(statement, &mut ConstantArguments(grammar)).break_value().map_or(Ok(()), Err)
}

struct ConstantArguments(Grammar);

impl Visitor for ConstantArguments {
    type Break = Error;

    fn pre_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<Error> {
        let (name, arguments) = match table {
            TableFactor::Table { name, args: Some(arguments), .. } => (name, &arguments.args),
            TableFactor::Function { name, args, .. } => (name, args),
            _ => return ControlFlow::Continue(()),
        };
        // In the PostgreSQL dialect, only the internal function for long `VALUES` lists stays a table function. The others are
        // rewritten to a subquery or an `UNNEST`.
        let is_of_engine = name.to_string().to_lowercase().contains(VALUES_FUNCTION);
        if self.0 == Grammar::Postgres && !is_of_engine {
            return ControlFlow::Continue(());
        }
        // Require constant arguments, with two exceptions. Our own table functions, such as `read_parquet`, check their
        // arguments separately. Series functions are rewritten to an `UNNEST`, which accepts computed arguments.
        if is_own_table_function(name) || series_function(name).is_some() || arguments.iter().all(is_constant) {
            return ControlFlow::Continue(());
        }
        let message = format!("{name} in place of a table takes constants; in place of a value it takes what is computed");
        ControlFlow::Break(Error::new(ErrorKind::Unsupported, message))
    }
}

fn is_constant(argument: &FunctionArg) -> bool {
    fn is(expr: &SqlExpr) -> bool {
        match expr {
            SqlExpr::Value(_) | SqlExpr::Interval(_) | SqlExpr::TypedString { .. } => true,
            SqlExpr::UnaryOp { op: UnaryOperator::Minus | UnaryOperator::Plus, expr } | SqlExpr::Nested(expr) => is(expr),
            SqlExpr::Cast { expr, data_type, .. } => is(expr) && !matches!(data_type, SqlType::Array(_)),
            _ => false,
        }
    }
    match argument {
        FunctionArg::Named { arg, .. } | FunctionArg::ExprNamed { arg, .. } | FunctionArg::Unnamed(arg) => {
            matches!(arg, FunctionArgExpr::Expr(expr) if is(expr))
        }
    }
}
