//! Rewrites the operand types of a plan bottom-up, and tracks where the values of its columns come from.

use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Column, DFSchema, DFSchemaRef, Result, ScalarValue};
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::{
    Cast, Distinct, Expr, ExprSchemable as _, JoinConstraint, LogicalPlan, Projection, Subquery, Union, Values, cast,
};
use flightcache_dialect::walk::{PlanWalks as _, with_stack};

use super::super::plan::{visible_columns, with_type};
use super::expressions::converted;
use super::{Columns, DOUBLE_DIGITS, Kind, NARROW_DIGITS, Operand, Pass};
use crate::stand_in::stand_in;

/// The scale of the decimal type to which `DataFusion` coerces a double.
const PLACES_OF_DOUBLE: i16 = 15;

impl Pass<'_> {
    /// Rewrites a top-level plan. Result columns of literals such as `0.15` become decimals. Those that the rewrite has turned
    /// from doubles into 256-bit decimals are cast back, because few clients can read such decimals.
    pub(super) fn result(&mut self, plan: LogicalPlan) -> Result<LogicalPlan> {
        let (plan, columns) = self.plan(plan)?;
        if !columns.values().any(|operand| operand.is_wide() || operand.can_be_exact()) {
            return Ok(plan);
        }
        let types = (0..plan.schema().fields().len()).filter_map(|at| match column_at(plan.schema(), &columns, at) {
            wide if wide.kind == Kind::Exact && wide.is_wide() => Some((at, DataType::Float64)),
            written => (written.can_be_exact() && written.digits() <= DOUBLE_DIGITS).then(|| (at, written.decimal_type(false))),
        });
        let types = types.collect();
        self.retype_all(plan, types)
    }

    fn plan(&mut self, plan: LogicalPlan) -> Result<(LogicalPlan, Columns)> {
        use LogicalPlan as P;
        let depth = self.scopes.len();
        let is_join = matches!(plan, P::Join(_));
        let is_statement = matches!(plan, P::Explain(_) | P::Analyze(_) | P::Ddl(_) | P::Copy(_));
        let has_fixed_types = matches!(plan, P::RecursiveQuery(_) | P::Dml(_));
        let mut inputs = Vec::new();
        let plan = plan.map_children_dyn(|input| {
            if is_statement {
                return self.result(input).map(Transformed::yes);
            }
            let before = Arc::clone(input.schema());
            let (mut input, mut columns) = with_stack(|| self.plan(input))?;
            if has_fixed_types {
                columns.clear();
                input =
                    self.retype_all(input, before.fields().iter().map(|field| field.data_type().clone()).enumerate().collect())?;
            }
            // Bring this input's columns into scope, because the right input of a lateral join can refer to the left input.
            if is_join {
                self.scopes.push((Arc::clone(input.schema()), columns.clone()));
            }
            inputs.push(columns);
            Ok(Transformed::yes(input))
        });
        self.scopes.truncate(depth);
        let (plan, columns) = match plan?.data {
            P::Union(union) => return self.union(union, &inputs),
            P::SubqueryAlias(alias) => {
                let renamed = inputs.into_iter().flatten().filter_map(|(column, operand)| {
                    let at = alias.input.schema().maybe_index_of_column(&column)?;
                    Some((Column::from(alias.schema.qualified_field(at)), operand))
                });
                let columns = renamed.collect();
                (P::SubqueryAlias(alias), columns)
            }
            P::Unnest(unnest) => {
                let known: Columns = inputs.into_iter().flatten().collect();
                let columns = unnest.schema.iter().zip(&unnest.dependency_indices).filter_map(|((table, field), &at)| {
                    let operand = column_at(unnest.input.schema(), &known, at);
                    let planned = unnest.input.schema().field(at).data_type();
                    let is_followed = operand.is_followed() || operand.is_mistaken_for(planned);
                    let is_item = operand.kind != Kind::Open && !field.data_type().is_nested();
                    is_followed.then(|| (Column::from((table, field)), if is_item { operand.item() } else { operand }))
                });
                let columns = columns.collect();
                (P::Unnest(unnest), columns)
            }
            plan => {
                self.scopes.push((visible_columns(&plan), inputs.into_iter().flatten().collect()));
                let rewritten = if let P::Values(values) = plan { self.values(values) } else { self.expressions(plan) };
                self.scopes.truncate(depth);
                rewritten?
            }
        };
        Ok((if self.is_changed { plan.recompute_schema()? } else { plan }, columns))
    }

    fn expressions(&mut self, mut plan: LogicalPlan) -> Result<(LogicalPlan, Columns)> {
        use LogicalPlan as P;
        if let P::Join(join) = &mut plan {
            for (left, right) in &mut join.on {
                self.choose_among_compared(vec![left, right])?;
                // `USING` supports only plain columns as join keys, so switch to `ON` if a key has become an expression.
                if left.try_as_col().is_none() || right.try_as_col().is_none() {
                    join.join_constraint = JoinConstraint::On;
                }
            }
        }
        let replaces_columns = matches!(plan, P::Projection(_) | P::Aggregate(_) | P::Distinct(Distinct::On(_)));
        let makes_columns = replaces_columns || matches!(plan, P::Window(_));
        let visible = self.scopes.last().map_or_default(|(_, columns)| columns.clone());
        let mut columns = if replaces_columns { Columns::new() } else { visible.clone() };
        let names = NamePreserver::new(&plan);
        let plan = plan.map_expressions_dyn(|mut expr| {
            if let Expr::Column(column) = &expr {
                columns.extend(visible.get(column).map(|operand| (column.clone(), operand.clone())));
                return Ok(Transformed::no(expr));
            }
            let name = names.save(&expr);
            let mut operand = self.operand(&mut expr, false)?;
            if makes_columns && operand.would_lose_digits() {
                self.prefer_exact(&mut expr, &mut operand)?;
            }
            let expr = if self.is_changed { name.restore(expr) } else { expr };
            let mut follow = |expr: &Expr, operand: Operand, is_followed: bool, pass: &Self| {
                if makes_columns && (is_followed || operand.is_mistaken_for(&pass.typed(expr).data_type)) {
                    let (table, name) = expr.qualified_name();
                    columns.insert(Column::new(table, name), operand);
                }
            };
            if let Expr::GroupingSet(sets) = &expr {
                for key in sets.distinct_expr() {
                    follow(key, self.operand(&mut key.clone(), false)?, false, self);
                }
            } else {
                let is_followed = operand.is_followed();
                follow(&expr, operand, is_followed, self);
            }
            Ok(Transformed::yes(expr))
        })?;
        // A projection below `UNION BY NAME` reports the types of the union's first branch, so use the types of its input.
        if let P::Projection(Projection { expr, input, schema, .. }) = &plan.data {
            for (item, (table, field)) in expr.iter().zip(schema.iter()) {
                if let Some(column) = item.try_as_col().filter(|column| column.relation.is_none())
                    && let Some(at) = input.schema().maybe_index_of_column(column)
                    && let operand = column_at(input.schema(), &visible, at)
                    && operand.is_mistaken_for(field.data_type())
                {
                    columns.insert(Column::from((table, field)), operand);
                }
            }
        }
        Ok((plan.data, columns))
    }

    /// Rewrites a `VALUES` list. The planner has already cast each column to a common type. That type is kept, unless it forces
    /// doubles into a decimal, in which case the column becomes a double.
    fn values(&mut self, mut values: Values) -> Result<(LogicalPlan, Columns)> {
        let mut columns = Columns::new();
        for (at, (table, field)) in Arc::clone(&values.schema).iter().enumerate() {
            let mut cells: Vec<_> = values.values.iter_mut().filter_map(|row| row.get_mut(at)).collect();
            let mut operands = Vec::new();
            for cell in cells.iter_mut().filter(|cell| !cell.as_literal().is_some_and(ScalarValue::is_null)) {
                let mut operand = self.operand(cell, false)?;
                match &mut **cell {
                    // Recognise the casts that the planner inserts when a column of `VALUES` mixes doubles with integers or
                    // decimals.
                    Expr::Cast(Cast { expr, .. }) if matches!(field.data_type(), DataType::Decimal128(30.., 15..)) => {
                        operand = self.typed(expr);
                    }
                    Expr::Cast(Cast { expr, .. })
                        if operand.kind == Kind::Float && matches!(**expr, Expr::Literal(ScalarValue::Int64(_), _)) =>
                    {
                        operand = self.operand(expr, false)?;
                    }
                    cell if operand.kind == Kind::Exact => {
                        *cell = cast(std::mem::take(cell), field.data_type().clone());
                        operand.kind = if operand.has_decimal || operand.is_wide() { Kind::Exact } else { Kind::Written };
                    }
                    _ => {}
                }
                operands.push(operand);
            }
            let Ok((common, is_converted)) = Operand::common(&operands) else { continue };
            if common.would_lose_digits() && field.data_type().is_floating() {
                let exact = Operand { kind: Kind::Exact, data_type: common.decimal_type(false), ..common };
                for cell in cells {
                    if let Expr::Cast(widened) = cell {
                        *cell = std::mem::take(&mut widened.expr);
                    }
                    self.operand(cell, true)?;
                    *cell = cast(std::mem::take(cell), exact.data_type.clone());
                }
                values.schema = Arc::new(with_type(&values.schema, at, &exact.data_type)?);
                columns.insert(Column::from((table, field)), exact);
                self.is_changed = true;
            } else if common.kind == Kind::Written && field.data_type().is_floating() {
                columns.insert(Column::from((table, field)), common);
            } else if common.kind == Kind::Float && is_converted && field.data_type().is_decimal() {
                for cell in cells {
                    let value = match std::mem::take(cell) {
                        Expr::Cast(cast) => *cast.expr,
                        other => other,
                    };
                    *cell = cast(value, DataType::Float64);
                }
                values.schema = Arc::new(with_type(&values.schema, at, &DataType::Float64)?);
                self.is_changed = true;
            }
        }
        Ok((LogicalPlan::Values(values), columns))
    }

    fn union(&mut self, mut union: Union, inputs: &[Columns]) -> Result<(LogicalPlan, Columns)> {
        let mut columns = Columns::new();
        let schemas: Vec<DFSchemaRef> = union.inputs.iter().map(|input| Arc::clone(input.schema())).collect();
        for at in 0..union.schema.fields().len() {
            let operands: Vec<_> = schemas.iter().zip(inputs).map(|(schema, known)| column_at(schema, known, at)).collect();
            let (mut common, is_converted) = Operand::common_of_columns(&operands)?;
            // A union of a `Decimal128` and literals such as `0.15` may get a 256-bit common type. Narrow it to 128 bits, the
            // width that `DataFusion` would choose, unless that would round the values.
            let decimals = || operands.iter().filter(|operand| operand.kind == Kind::Decimal);
            if common.is_wide()
                && !decimals().any(Operand::is_wide)
                && let Some(places) = decimals().map(|decimal| decimal.places).max()
                && common.places <= places.max(PLACES_OF_DOUBLE)
            {
                common.whole = NARROW_DIGITS - common.places;
                common.data_type = common.decimal_type(false);
            }
            // The union's column must also be retyped if an input subtracts ranks, as in `rank() - rank()`, which was rewritten
            // from unsigned to signed.
            if is_converted || common.kind == Kind::Rank && common.data_type != *union.schema.field(at).data_type() {
                for (input, operand) in union.inputs.iter_mut().zip(&operands) {
                    let mut own = LogicalPlan::clone(input);
                    // Round a double to its own scale first, which removes the floating-point error.
                    if operand.can_be_exact() && common.data_type.is_decimal() {
                        own = self.retype(own, at, &operand.decimal_type(false))?;
                    }
                    *input = Arc::new(self.retype(own, at, &common.data_type)?);
                }
                union.schema = Arc::new(with_type(&union.schema, at, &common.data_type)?);
                self.is_changed = true;
            }
            if common.is_followed() || common.is_mistaken_for(union.schema.field(at).data_type()) {
                columns.insert(Column::from(union.schema.qualified_field(at)), common);
            }
        }
        Ok((LogicalPlan::Union(union), columns))
    }

    /// Rewrites the operand types in a subquery, and returns the type information of its first column. `compared` is the value
    /// that is compared with that column, as in `compared IN (subquery)`.
    pub(super) fn subquery(&mut self, subquery: &mut Subquery, compared: Option<&mut Expr>) -> Result<Operand> {
        let (mut plan, columns) = self.plan(Arc::unwrap_or_clone(std::mem::take(&mut subquery.subquery)))?;
        let first = column_at(plan.schema(), &columns, 0);
        if let Some(value) = compared {
            let mut operand = self.operand(value, false)?;
            if let Some(common) = self.common_of_compared(&[operand.clone(), first.clone()])? {
                self.convert(value, &mut operand, &common.data_type)?;
                plan = self.retype(plan, 0, &common.data_type)?;
            }
        }
        subquery.subquery = Arc::new(plan);
        Ok(first)
    }

    /// Casts the column at index `at` of a plan to `to`. Unlike `DataFusion`'s equivalent, this adds no unnecessary alias.
    fn retype(&mut self, plan: LogicalPlan, at: usize, to: &DataType) -> Result<LogicalPlan> {
        self.retype_all(plan, vec![(at, to.clone())])
    }

    fn retype_all(&mut self, plan: LogicalPlan, mut types: Vec<(usize, DataType)>) -> Result<LogicalPlan> {
        types.retain(|(at, to)| plan.schema().fields().get(*at).is_some_and(|field| field.data_type() != to));
        if types.is_empty() {
            return Ok(plan);
        }
        let (mut exprs, input) = match plan {
            LogicalPlan::Projection(projection) => (projection.expr, projection.input),
            other => (other.schema().iter().map(Expr::from).collect(), Arc::new(other)),
        };
        for (at, to) in types {
            let name = NamePreserver::new_for_projection().save(&exprs[at]);
            let value = std::mem::take(&mut exprs[at]).unalias();
            let is_of_double = to.is_decimal() && value.get_type(input.schema()).is_ok_and(|of| of.is_floating());
            exprs[at] =
                name.restore(if is_of_double { stand_in(&value, cast(value.clone(), to)) } else { converted(value, &to) });
        }
        self.is_changed = true;
        Projection::try_new(exprs, input).map(LogicalPlan::Projection)
    }
}

fn column_at(schema: &DFSchema, known: &Columns, at: usize) -> Operand {
    let Some(field) = schema.fields().get(at) else { return Operand::of_type(&DataType::Null) };
    known.get(&Column::from(schema.qualified_field(at))).cloned().unwrap_or_else(|| Operand::of_type(field.data_type()))
}
