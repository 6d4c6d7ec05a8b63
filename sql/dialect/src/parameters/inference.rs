//! Infers the types of a plan's parameters by passing expected types down: from a node to its inputs, and from an expression to
//! its operands.
//!
//! In `WITH p AS (SELECT ? AS low) SELECT * FROM t, p WHERE fare > coalesce(low, 0)`:
//!
//! 1. the comparison wants the type of `fare` on its right;
//! 2. `coalesce` passes that on to the column `p.low`, which has no type yet;
//! 3. the projection that makes this column passes it on to `$1`.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::DataType;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Column, DFSchema, Result};
use datafusion::logical_expr::expr::{Between, BinaryExpr, Case, Cast, InSubquery, SetComparison, TryCast};
use datafusion::logical_expr::type_coercion::functions::UDFCoercionExt;
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Distinct, Expr, ExprSchemable as _, LogicalPlan, Operator, WindowFunctionDefinition};

use super::arguments::{self, Role};
use super::operands::{KnownOperand, wider};
use super::parameter::{Parameter, item_type};
use crate::walk::{ExprWalks as _, PlanWalks as _, with_stack};

/// The type that the context expects of an expression, if it is known.
type Wanted<'a> = Option<&'a Parameter>;

/// Returns the inferred type of each parameter, keyed by name. A parameter is omitted if its context implies no type.
pub(super) fn infer(plan: &LogicalPlan) -> Result<HashMap<String, Parameter>> {
    let mut inference = Inference::default();
    inference.plan(plan)?;
    let Inference { mut parameters, twins, .. } = inference;
    for (tested, twin) in twins {
        if let Some(parameter) = parameters.get(&twin).cloned() {
            parameters.entry(tested).or_insert(parameter);
        }
    }
    Ok(parameters)
}

#[derive(Default)]
struct Inference {
    parameters: HashMap<String, Parameter>,
    /// The expected types of columns that are still untyped because their values come from parameters.
    columns: HashMap<Column, Parameter>,
    /// The names of the parameters visited so far, in order, except for operands of `IS [NOT] NULL`.
    used: Vec<String>,
    /// Parameters in `? IS [NOT] NULL` tests that still need a type. Each will take the type of a nearby parameter. The number
    /// is the length of `used` when the test was visited, and serves to find that neighbour.
    tested: Vec<(String, usize)>,
    /// Pairs each parameter in an `IS NULL` test with the nearest other parameter, which supplies its type. In
    /// `? IS NULL OR a = ?`, clients bind the same value to both.
    twins: Vec<(String, String)>,
    is_in_having: bool,
}

impl Inference {
    fn plan(&mut self, plan: &LogicalPlan) -> Result<()> {
        let outer = self.is_in_having;
        self.is_in_having = matches!(plan, LogicalPlan::Filter(filter) if matches!(*filter.input, LogicalPlan::Aggregate(_)));
        self.node(plan)?;
        self.is_in_having = outer;
        let inputs = || plan.inputs().into_iter().try_for_each(|input| self.plan(input));
        with_stack(inputs)
    }

    fn node(&mut self, node: &LogicalPlan) -> Result<()> {
        let inputs = node.inputs();
        let schema = match inputs[..] {
            [input] => Arc::clone(input.schema()),
            _ => Arc::new(merge_schema(&inputs)),
        };
        let wanted = match node {
            LogicalPlan::Projection(projection) => {
                for (at, expr) in projection.expr.iter().enumerate() {
                    self.expr(expr, self.wanted_of(node, at).as_ref(), &schema)?;
                }
                return Ok(());
            }
            LogicalPlan::Values(values) => {
                for at in 0..node.schema().fields().len() {
                    let column: Vec<&Expr> = values.values.iter().filter_map(|row| row.get(at)).collect();
                    self.alike(&column, self.wanted_of(node, at).as_ref(), &schema)?;
                }
                return Ok(());
            }
            LogicalPlan::SubqueryAlias(_) | LogicalPlan::Union(_) | LogicalPlan::RecursiveQuery(_) => {
                for at in 0..node.schema().fields().len() {
                    let known = inputs.iter().find_map(|input| column_type(input, at));
                    let wanted = known.map(Parameter::from).or_else(|| self.wanted_of(node, at));
                    for input in &inputs {
                        self.want_column(input, at, wanted.as_ref());
                    }
                }
                return Ok(());
            }
            LogicalPlan::Join(join) => {
                join.on.iter().try_for_each(|(left, right)| self.alike(&[left, right], None, &schema))?;
                return join.filter.iter().try_for_each(|filter| self.expr(filter, Some(&DataType::Boolean.into()), &schema));
            }
            LogicalPlan::Filter(_) => Some(DataType::Boolean.into()),
            LogicalPlan::Limit(_) => Some(DataType::Int64.into()),
            _ => None,
        };
        node.apply_expressions_dyn(|expr| self.expr(expr, wanted.as_ref(), &schema).map(|()| TreeNodeRecursion::Continue))?;
        Ok(())
    }

    fn wanted_of(&self, plan: &LogicalPlan, at: usize) -> Option<Parameter> {
        (!self.columns.is_empty()).then(|| self.columns.get(&plan.schema().qualified_field(at).into()).cloned())?
    }

    fn want_column(&mut self, plan: &LogicalPlan, at: usize, wanted: Wanted<'_>) {
        if let Some(wanted) = wanted.filter(|_| at < plan.schema().fields().len() && column_type(plan, at).is_none()) {
            self.columns.insert(plan.schema().qualified_field(at).into(), wanted.clone());
        }
    }

    fn expr(&mut self, expr: &Expr, wanted: Wanted<'_>, schema: &DFSchema) -> Result<()> {
        let used_before = self.used.len();
        let tested_before = self.tested.len();
        with_stack(|| self.operands(expr, wanted, schema))?;
        if self.used.len() > used_before {
            for (tested, next) in self.tested.drain(tested_before..) {
                self.twins.push((tested, self.used[next.min(self.used.len() - 1)].clone()));
            }
        }
        Ok(())
    }

    fn operands(&mut self, expr: &Expr, wanted: Wanted<'_>, schema: &DFSchema) -> Result<()> {
        match expr {
            Expr::Placeholder(placeholder) => self.parameter(&placeholder.id, wanted),
            Expr::Column(column) | Expr::OuterReferenceColumn(_, column) => {
                if let Some(wanted) = wanted.filter(|_| self.type_of(expr, schema).is_none()) {
                    self.columns.insert(column.clone(), wanted.clone());
                }
            }
            Expr::IsNull(inner) | Expr::IsNotNull(inner) => match &**inner {
                Expr::Placeholder(placeholder) => self.tested.push((placeholder.id.clone(), self.used.len())),
                inner => self.expr(inner, None, schema)?,
            },
            Expr::Alias(alias) => self.expr(&alias.expr, wanted, schema)?,
            Expr::Negative(inner) => self.expr(inner, Some(wanted.unwrap_or(&any_number())), schema)?,
            Expr::Cast(Cast { field, .. }) | Expr::TryCast(TryCast { field, .. }) => {
                self.children(expr, Some(&field.data_type().clone().into()), schema)?;
            }
            Expr::Not(_)
            | Expr::IsTrue(_)
            | Expr::IsFalse(_)
            | Expr::IsUnknown(_)
            | Expr::IsNotTrue(_)
            | Expr::IsNotFalse(_)
            | Expr::IsNotUnknown(_)
            | Expr::BinaryExpr(BinaryExpr { op: Operator::And | Operator::Or, .. }) => {
                self.children(expr, Some(&DataType::Boolean.into()), schema)?;
            }
            Expr::Like(_) | Expr::SimilarTo(_) => self.children(expr, Some(&DataType::Utf8.into()), schema)?,
            // The remaining cases compute types, which is expensive, so skip expressions that cannot involve a parameter.
            _ if !has_open_place(expr, schema)? => {}
            Expr::BinaryExpr(binary) => self.binary(binary, wanted, schema)?,
            Expr::Between(Between { expr, low, high, .. }) => self.alike(&[expr, low, high], None, schema)?,
            Expr::InList(list) => self.alike(&[&*list.expr].into_iter().chain(&list.list).collect::<Vec<_>>(), None, schema)?,
            Expr::Case(case) => self.case(case, wanted, schema)?,
            Expr::InSubquery(InSubquery { expr, subquery, .. }) | Expr::SetComparison(SetComparison { expr, subquery, .. }) => {
                self.expr(expr, column_type(&subquery.subquery, 0).map(Parameter::from).as_ref(), schema)?;
                self.want_column(&subquery.subquery, 0, self.type_of(expr, schema).map(Parameter::from).as_ref());
                self.plan(&subquery.subquery)?;
            }
            Expr::ScalarSubquery(subquery) => {
                self.want_column(&subquery.subquery, 0, wanted);
                self.plan(&subquery.subquery)?;
            }
            Expr::Exists(exists) => self.plan(&exists.subquery.subquery)?,
            Expr::ScalarFunction(call) => self.call(&*call.func, &call.args, wanted, schema)?,
            Expr::AggregateFunction(call) => {
                self.call(&*call.func, &call.params.args, wanted, schema)?;
                self.clauses(expr, call.params.args.len(), call.params.filter.as_deref(), schema)?;
            }
            Expr::WindowFunction(call) => {
                match &call.fun {
                    WindowFunctionDefinition::AggregateUDF(function) => {
                        self.call(&**function, &call.params.args, wanted, schema)?;
                    }
                    WindowFunctionDefinition::WindowUDF(function) => self.call(&**function, &call.params.args, wanted, schema)?,
                }
                self.clauses(expr, call.params.args.len(), call.params.filter.as_deref(), schema)?;
            }
            _ => self.children(expr, None, schema)?,
        }
        Ok(())
    }

    /// Records one use of a parameter and the type expected there. The first use determines the type, but a later use can widen
    /// it, for example from an integer to a double.
    fn parameter(&mut self, name: &str, wanted: Wanted<'_>) {
        self.used.push(name.to_owned());
        let Some(wanted) = wanted.filter(|wanted| !wanted.data_type.is_null()) else { return };
        let known = self.parameters.entry(name.to_owned()).or_insert_with(|| wanted.clone());
        known.data_type = wider(&known.data_type, Some(&wanted.data_type)).clone();
    }

    fn children(&mut self, expr: &Expr, wanted: Wanted<'_>, schema: &DFSchema) -> Result<()> {
        expr.apply_children_dyn(|child| self.expr(child, wanted, schema).map(|()| TreeNodeRecursion::Continue))?;
        Ok(())
    }

    /// Infers parameter types in the `FILTER`, `PARTITION BY` and `ORDER BY` clauses of an aggregate or a window function.
    fn clauses(&mut self, call: &Expr, arguments: usize, filter: Option<&Expr>, schema: &DFSchema) -> Result<()> {
        let mut at = 0;
        call.apply_children_dyn(|child| {
            at += 1;
            if at > arguments {
                let is_filter = filter.is_some_and(|filter| std::ptr::eq(filter, child));
                self.expr(child, is_filter.then(|| DataType::Boolean.into()).as_ref(), schema)?;
            }
            Ok(TreeNodeRecursion::Continue)
        })?;
        Ok(())
    }

    /// Infers one common type for expressions that are compared with each other, or that are alternatives for one result.
    fn alike(&mut self, exprs: &[&Expr], wanted: Wanted<'_>, schema: &DFSchema) -> Result<()> {
        let types = exprs.iter().filter_map(|expr| self.type_of(expr, schema));
        let common = match types.reduce(|common, next| wider(&common, Some(&next)).clone()) {
            Some(known) => {
                let data_type = wider(&known, wanted.map(|wanted| &wanted.data_type)).clone();
                Some(Parameter { takes_any_number: self.is_in_having && data_type.is_decimal(), data_type })
            }
            None => wanted.cloned(),
        };
        exprs.iter().try_for_each(|expr| self.expr(expr, common.as_ref(), schema))
    }

    fn binary(&mut self, binary: &BinaryExpr, wanted: Wanted<'_>, schema: &DFSchema) -> Result<()> {
        let BinaryExpr { left, op, right } = binary;
        if !op.is_numerical_operators() && *op != Operator::StringConcat {
            return self.alike(&[left, right], None, schema);
        }
        let result = wanted.map(|wanted| &wanted.data_type);
        let opposite = |expr, data_type: &DataType, is_left| KnownOperand { expr, data_type, is_left }.opposite(*op, result);
        let left_type = self.type_of(left, schema);
        let of_left = match self.type_of(right, schema) {
            Some(right_type) => opposite(right, &right_type, false),
            None if *op == Operator::StringConcat => DataType::Utf8.into(),
            None => {
                let usable = result.filter(|result| result.is_floating() || result.is_decimal() || result.is_temporal());
                usable.map_or_else(any_number, |result| result.clone().into())
            }
        };
        let of_right = match &left_type {
            None if of_left.takes_any_number => of_left.clone(),
            known => opposite(left, known.as_ref().unwrap_or(&of_left.data_type), true),
        };
        self.expr(left, Some(&of_left), schema)?;
        self.expr(right, Some(&of_right), schema)
    }

    fn case(&mut self, case: &Case, wanted: Wanted<'_>, schema: &DFSchema) -> Result<()> {
        let whens = case.when_then_expr.iter().map(|(when, _)| &**when);
        let conditions: Vec<&Expr> = case.expr.as_deref().into_iter().chain(whens).collect();
        if case.expr.is_some() {
            self.alike(&conditions, None, schema)?;
        } else {
            conditions.iter().try_for_each(|condition| self.expr(condition, Some(&DataType::Boolean.into()), schema))?;
        }
        let results: Vec<&Expr> = case.when_then_expr.iter().map(|(_, then)| &**then).chain(case.else_expr.as_deref()).collect();
        self.alike(&results, wanted, schema)
    }

    fn call(&mut self, function: &impl UDFCoercionExt, args: &[Expr], wanted: Wanted<'_>, schema: &DFSchema) -> Result<()> {
        // `struct` is the row constructor in a comparison such as `(day, id) > (?, ?)`.
        if let ("struct", Some(DataType::Struct(fields))) = (function.name(), wanted.map(|wanted| &wanted.data_type)) {
            let field = |at: usize| fields.get(at).map(|field| Parameter::from(field.data_type().clone()));
            return args.iter().enumerate().try_for_each(|(at, arg)| self.expr(arg, field(at).as_ref(), schema));
        }
        if arguments::role(function.name(), 0).is_none() {
            let mut types: Vec<DataType> = args.iter().map(|arg| self.type_of(arg, schema).unwrap_or(DataType::Null)).collect();
            arguments::complete(function, &mut types);
            return args.iter().zip(types).try_for_each(|(arg, data_type)| self.expr(arg, Some(&data_type.into()), schema));
        }
        let mut values = Vec::new();
        for (at, arg) in args.iter().enumerate() {
            match arguments::role(function.name(), at) {
                Some(Role::Value | Role::Item) => values.push(arg),
                Some(Role::Count) => self.expr(arg, Some(&DataType::Int64.into()), schema)?,
                Some(Role::Condition) => self.expr(arg, Some(&DataType::Boolean.into()), schema)?,
                Some(Role::Unrelated) | None => self.expr(arg, None, schema)?,
            }
        }
        if arguments::role(function.name(), 0) == Some(Role::Item) {
            let item = wanted.and_then(|list| item_type(&list.data_type)).map(|item| Parameter::from(item.clone()));
            return self.alike(&values, item.as_ref(), schema);
        }
        self.alike(&values, wanted, schema)
    }

    /// Returns an expression's type, or `None` if the type depends only on untyped parameters. `DataFusion`'s guesses for such
    /// parameters are ignored.
    fn type_of(&self, expr: &Expr, schema: &DFSchema) -> Option<DataType> {
        let is_open = |expr: &Expr| matches!(expr, Expr::Placeholder(_));
        match expr {
            Expr::Placeholder(placeholder) => self.parameters.get(&placeholder.id).map(|known| known.data_type.clone()),
            Expr::BinaryExpr(binary) if binary.op.is_numerical_operators() && is_open(&binary.left) && is_open(&binary.right) => {
                None
            }
            Expr::Alias(alias) => self.type_of(&alias.expr, schema),
            _ => settled(expr.get_type(schema).ok()?),
        }
    }
}

fn any_number() -> Parameter {
    Parameter { data_type: DataType::Int64, takes_any_number: true }
}

fn column_type(plan: &LogicalPlan, at: usize) -> Option<DataType> {
    // Before type coercion, a union reports the types of its first input, so the other inputs must be searched too.
    let mut plans = vec![plan];
    while let Some(plan) = plans.pop() {
        if let Some(data_type) = settled(plan.schema().fields().get(at)?.data_type().clone()) {
            return Some(data_type);
        }
        if matches!(plan, LogicalPlan::Union(_) | LogicalPlan::Distinct(Distinct::All(_))) {
            plans.extend(plan.inputs());
        }
    }
    None
}

/// Returns the type without dictionary encoding, or `None` if it is not fully known: `Null`, or a list or struct of `Null`.
fn settled(data_type: DataType) -> Option<DataType> {
    match data_type {
        DataType::Dictionary(_, values) => settled(*values),
        DataType::Struct(fields) if fields.iter().any(|field| field.data_type().is_null()) => None,
        other => (!item_type(&other).unwrap_or(&other).is_null()).then_some(other),
    }
}

/// Returns whether an expression may involve a parameter: directly, in a subquery, or through an untyped column.
fn has_open_place(expr: &Expr, schema: &DFSchema) -> Result<bool> {
    expr.exists_dyn(|expr| {
        Ok(match expr {
            Expr::Placeholder(_) | Expr::ScalarSubquery(_) | Expr::InSubquery(_) | Expr::SetComparison(_) | Expr::Exists(_) => {
                true
            }
            Expr::Column(_) | Expr::OuterReferenceColumn(..) => expr.get_type(schema).is_ok_and(|data_type| data_type.is_null()),
            _ => false,
        })
    })
}
