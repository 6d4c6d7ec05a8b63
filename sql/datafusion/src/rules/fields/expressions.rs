//! Replaces the field accesses in expressions by columns that hold the accessed nested fields, which are called *parts*.
//!
//! A path is pushed through any expression that only selects among values: `l[1].x` is the first of the fields `x`, and
//! `first_value(s).x` is `first_value(s.x)`. Any other expression gets its whole operands, so that a test of a struct can still
//! distinguish NULL from a struct of NULLs.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field};
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{Column, DFSchema, Result};
use datafusion::functions_nested::{cardinality, empty, extract, length, reverse};
use datafusion::logical_expr::expr::{Cast, NullTreatment, ScalarFunction};
use datafusion::logical_expr::{Expr, ExprSchemable as _, ScalarUDF, cast};
use flightcache_dialect::walk::with_stack;
use flightcache_frontend::markers::Marker;

use super::lambdas::{self, Variable};
use super::steps::{self, FieldAccess, Path, part_column, places, take, to_plain_field};
use crate::expressions::amended::built_in;
use crate::expressions::casts::cast_never_fails;
use crate::expressions::fields::is_access;

/// For each column of a plan, the paths of the nested fields that are used. A column without paths is unused.
pub(super) type Needs = Vec<Vec<Path>>;

/// Adds a path unless it is already present, and returns its position.
pub(super) fn add(paths: &mut Vec<Path>, path: &[FieldAccess]) -> usize {
    paths.iter().position(|known| known == path).unwrap_or_else(|| {
        paths.push(path.to_vec());
        paths.len() - 1
    })
}

/// Rewrites expressions over one schema.
pub(super) struct Rewriter<'a> {
    pub(super) schema: &'a DFSchema,
    pub(super) needs: Needs,
    /// The parameters of the lambdas around the expression, innermost last.
    pub(super) variables: Vec<Variable>,
    /// Whether the current expression is evaluated only for some of the rows.
    pub(super) is_conditional: bool,
    /// Whether nested field accesses remain expressions over the top-level columns, instead of becoming columns of their own.
    pub(super) is_in_place: bool,
}

impl<'a> Rewriter<'a> {
    /// Creates a rewriter. `needs` is padded with empty entries if it is shorter than the schema.
    pub(super) fn new(schema: &'a DFSchema, mut needs: Needs) -> Self {
        needs.resize(schema.fields().len(), Vec::new());
        Self { schema, needs, variables: Vec::new(), is_conditional: false, is_in_place: false }
    }

    pub(super) fn whole(&mut self, expr: Expr) -> Result<Expr> {
        self.part(expr, &[])
    }

    /// Returns a rewritten expression for the nested field of `expr` at `path`.
    pub(super) fn part(&mut self, expr: Expr, path: &[FieldAccess]) -> Result<Expr> {
        with_stack(|| match expr {
            Expr::Column(column) => self.column(&column, path),
            Expr::LambdaVariable(variable) => self.variable(variable, path),
            Expr::Alias(alias) if !path.is_empty() && alias.metadata.is_none() => self.part(*alias.expr, path),
            Expr::ScalarFunction(mut call) if let Some(steps) = steps::of_call(&call, self.schema) => {
                self.part(call.args.swap_remove(0), &[&steps, path].concat())
            }
            other if path.is_empty() => self.operands(other, &[]),
            other => {
                let (_, field) = other.to_field(self.schema)?;
                let passed = self.passed(&other, &field, path)?;
                Ok(take(self.operands(other, passed)?, &field, path, passed.len()))
            }
        })
    }

    fn column(&mut self, column: &Column, path: &[FieldAccess]) -> Result<Expr> {
        let at = self.schema.index_of_column(column)?;
        let field = self.schema.field(at);
        let passed = if self.is_conditional { steps::infallible(path) } else { path };
        add(&mut self.needs[at], passed);
        let mut part = if self.is_in_place || passed.is_empty() {
            take(column.clone().into(), field, passed, 0)
        } else {
            part_column(&self.schema.qualified_field(at).into(), passed).into()
        };
        if passed.len() < path.len() {
            // Mark the operand as opaque so that the cast stays conditional. Otherwise, if the expression is pushed into a scan,
            // the scan would compute the cast for all rows.
            Marker::Opaque.put(&mut part);
        }
        Ok(take(part, field, path, passed.len()))
    }

    /// Returns the leading part of the field `path` that can be read from the first operand of `expr` instead of from its
    /// `result`. For example, `x` qualifies in `first_value(s).x`, which equals `first_value(s.x)`.
    pub(super) fn passed<'p>(&self, expr: &Expr, result: &Field, path: &'p [FieldAccess]) -> Result<&'p [FieldAccess]> {
        let path = to_plain_field(result, path);
        let passes = match expr {
            Expr::ScalarFunction(call) => selects_items(call) && self.has_part(&call.args[0], path)?,
            Expr::HigherOrderFunction(call) => lambdas::selects_items(call) && self.may_zip(call)?,
            Expr::Cast(cast) => self.casts_by_field(cast, result, path)?,
            Expr::AggregateFunction(call) => {
                !call.params.distinct && selects_row(call.func.name(), &call.params.args, call.params.null_treatment)
            }
            Expr::WindowFunction(call) => selects_row(call.fun.name(), &call.params.args, call.params.null_treatment),
            _ => false,
        };
        Ok(if passes { path } else { &[] })
    }

    fn has_part(&self, expr: &Expr, path: &[FieldAccess]) -> Result<bool> {
        Ok(places(&expr.to_field(self.schema)?.1, path).count() == path.len())
    }

    /// Returns whether a cast preserves the position and values of the field at `path`, as when a union merges two struct types.
    fn casts_by_field(&self, cast: &Cast, result: &Field, path: &[FieldAccess]) -> Result<bool> {
        let (_, operand) = cast.expr.to_field(self.schema)?;
        let shape = |whole| places(whole, path).map(|place| (place.position, place.is_in_list));
        let from = steps::part_type(&operand, path);
        let to = steps::part_type(result, path);
        Ok(shape(&operand).eq(shape(result)) && (from.equals_datatype(&to) || cast_never_fails(&from, &to)))
    }

    /// Rewrites an expression's operands so that they read only the nested fields that are used. The field path
    /// [`passed`](Self::passed) is applied to the first operand instead of the result: `first_value(s).x` becomes
    /// `first_value(s.x)`.
    fn operands(&mut self, expr: Expr, passed: &[FieldAccess]) -> Result<Expr> {
        let was_conditional = self.is_conditional;
        let variables = self.variables.len();
        let mut first = passed.to_vec();
        match expr {
            Expr::HigherOrderFunction(call) if self.may_zip(&call)? && passed.is_empty() != lambdas::selects_items(&call) => {
                return self.zipped(call, passed);
            }
            Expr::Cast(Cast { expr: operand, field }) if !passed.is_empty() => {
                let from = steps::part_type(&operand.to_field(self.schema)?.1, passed);
                let to = steps::part_type(&field, passed);
                return self.part(*operand, passed).map(|part| if from == to { part } else { cast(part, to) });
            }
            Expr::ScalarFunction(ref call) if counts_items(call) => first = self.lengths_of(&call.args[0])?,
            Expr::IsNull(ref operand) | Expr::IsNotNull(ref operand) => first = self.lengths_of(operand)?,
            Expr::AggregateFunction(ref call) => self.is_conditional |= call.params.filter.is_some(),
            Expr::WindowFunction(ref call) => self.is_conditional |= call.params.filter.is_some(),
            Expr::Lambda(ref lambda) => {
                self.is_conditional = true;
                self.variables.extend(lambda.params.iter().map(|name| Variable::whole(name)));
            }
            _ => {}
        }
        // `CASE` and similar expressions evaluate their later operands only for some rows. `AND` and `OR` do not count, because
        // they guarantee no evaluation order.
        let is_lazy = expr.short_circuits() && !matches!(expr, Expr::BinaryExpr(_));
        let rewritten = expr.map_children(|operand| {
            let operand = self.part(operand, &std::mem::take(&mut first));
            self.is_conditional |= is_lazy;
            operand.map(Transformed::yes)
        });
        self.is_conditional = was_conditional;
        self.variables.truncate(variables);
        Ok(rewritten?.data)
    }

    /// For a list of structs, returns the path of one field that is enough to determine the list lengths. The path is empty for
    /// any other type.
    pub(super) fn lengths_of(&self, list: &Expr) -> Result<Path> {
        let (_, field) = list.to_field(self.schema)?;
        if !matches!(field.data_type(), DataType::List(_) | DataType::LargeList(_)) {
            return Ok(Vec::new());
        }
        let column = list.try_as_col().and_then(|column| self.schema.maybe_index_of_column(column));
        Ok(steps::to_lengths(&field, column.map_or(&[], |at| &self.needs[at])))
    }
}

/// Returns whether an expression may use only some nested fields of an operand.
pub(super) fn may_take_part(expr: &Expr) -> bool {
    match expr {
        Expr::ScalarFunction(call) => is_access(&call.func) || counts_items(call),
        other => matches!(other, Expr::HigherOrderFunction(_) | Expr::IsNull(_) | Expr::IsNotNull(_)),
    }
}

/// Returns whether an expression merely picks values out of a column or a lambda variable, so that it can be duplicated for each
/// nested field that is needed.
pub(super) fn is_selection(whole: &Expr) -> bool {
    let mut expr = whole;
    loop {
        expr = match expr {
            Expr::Column(_) | Expr::LambdaVariable(_) => return !whole.is_volatile(),
            Expr::Alias(alias) if alias.metadata.is_none() => &alias.expr,
            Expr::Cast(cast) => &cast.expr,
            Expr::ScalarFunction(call) if is_access(&call.func) || selects_items(call) => &call.args[0],
            Expr::HigherOrderFunction(call) if lambdas::selects_items(call) => &call.args[0],
            _ => return false,
        };
    }
}

/// Returns whether a call is of one of `functions`. Names alone do not decide, because a user's function may have the same name.
fn is_one_of(call: &ScalarFunction, functions: &[Arc<ScalarUDF>]) -> bool {
    let function = built_in(&call.func);
    !call.args.is_empty() && functions.iter().any(|known| known.name() == function.name() && **known == *function)
}

/// Returns whether a call selects items of a list by their positions.
fn selects_items(call: &ScalarFunction) -> bool {
    is_one_of(call, &[extract::array_element_udf(), extract::array_slice_udf(), reverse::array_reverse_udf()])
}

/// Returns whether a call depends only on the length of a list.
fn counts_items(call: &ScalarFunction) -> bool {
    is_one_of(call, &[length::array_length_udf(), cardinality::cardinality_udf(), empty::array_empty_udf()])
}

/// Returns whether an aggregate or window function returns its first argument from one row, where the choice of row does not
/// depend on that argument.
fn selects_row(name: &str, arguments: &[Expr], nulls: Option<NullTreatment>) -> bool {
    // The third argument of `lag` is a default.
    matches!(name, "first_value" | "last_value" | "nth_value" | "lag" | "lead")
        && nulls != Some(NullTreatment::IgnoreNulls)
        && matches!(arguments, [value] | [value, _] if is_selection(value))
}
