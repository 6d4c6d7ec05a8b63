//! Finds the columns whose types matter to a statement. An unopened file may have a wider type for such a column.
//!
//! Columns are traced by their unqualified names through the plan as written.
//! Two columns with the same name count as one, which can only cause more files to be opened.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use arrow::datatypes::{DataType, TimeUnit};
use datafusion::common::tree_node::TreeNodeRecursion::Continue;
use datafusion::common::{DFSchema, Result};
use datafusion::logical_expr::binary::BinaryTypeCoercer;
use datafusion::logical_expr::utils::{grouping_set_to_exprlist, merge_schema};
use datafusion::logical_expr::{BinaryExpr, Cast, Distinct, Expr, ExprSchemable as _, LogicalPlan, Operator, TryCast};
use flightcache_dialect::walk::{ExprWalks as _, PlanWalks as _, contains, descend_while, for_each_part};

/// Functions whose text result is the same for any numeric or temporal type of their argument.
const SAME_TEXT: [&str; 6] = ["get_field", "array_element", "to_char", "strftime", "dayname", "monthname"];

/// Functions that compare their arguments for equality.
const MATCHING: [&str; 6] = ["nullif", "array_has", "list_contains", "array_contains", "array_position", "list_position"];

/// The names of the columns whose types matter to a statement, grouped by the reason.
#[expect(clippy::struct_field_names, reason = "each field is named after a reason")]
pub(crate) struct TypeUses {
    /// The columns whose types may change the values that the statement computes. For example, `1 / 2` is not `1.0 / 2`.
    pub(super) by_values: BTreeSet<String>,
    /// The columns whose types may change the types of the result.
    pub(super) by_result: BTreeSet<String>,
    /// The columns that the statement orders, or compares with text. Numbers and text have different orders.
    pub(super) by_order: BTreeSet<String>,
    /// The columns that the statement compares with text other than two digits. Only that shows whether `05` is a number.
    pub(super) by_spelling: BTreeSet<String>,
}

impl TypeUses {
    /// Collects the type uses of a plan. `plan` must not be analysed yet, so that it has only the casts that the statement wrote.
    pub(crate) fn of(mut plan: &LogicalPlan) -> Result<Self> {
        while let LogicalPlan::Explain(_) | LogicalPlan::Analyze(_) = plan {
            plan = plan.inputs()[0];
        }
        // Maps each computed column to the columns that determine its type.
        let mut origins: HashMap<String, Vec<String>> = HashMap::new();
        let mut operands = Vec::new();
        let (mut ordered, mut spelled) = (Vec::new(), Vec::new());
        plan.apply_with_subqueries_dyn(|node| {
            let inputs = node.inputs();
            let schema = if let [input] = inputs[..] { Arc::clone(input.schema()) } else { Arc::new(merge_schema(&inputs)) };
            let types = Types { schema: &schema, known: RefCell::default() };
            let fields = node.schema().fields();
            let computed: Vec<&Expr> = match node {
                LogicalPlan::Projection(projection) => projection.expr.iter().collect(),
                LogicalPlan::Aggregate(all) => {
                    grouping_set_to_exprlist(&all.group_expr)?.into_iter().chain(&all.aggr_expr).collect()
                }
                LogicalPlan::Window(window) => window.window_expr.iter().collect(),
                LogicalPlan::Distinct(Distinct::On(on)) => on.select_expr.iter().collect(),
                _ => Vec::new(),
            };
            for expr in computed {
                let name = expr.qualified_name().1;
                add_origins(expr, &types, origins.entry(name).or_default());
            }
            let mut follows = |to: &str, from: &str| origins.entry(to.to_owned()).or_default().push(from.to_owned());
            match node {
                LogicalPlan::Union(_) | LogicalPlan::RecursiveQuery(_) | LogicalPlan::SubqueryAlias(_) => {
                    let pairs = inputs.iter().flat_map(|input| fields.iter().zip(input.schema().fields()));
                    pairs.filter(|(to, from)| to.name() != from.name()).for_each(|(to, from)| follows(to.name(), from.name()));
                }
                LogicalPlan::Unnest(unnest) => {
                    let pairs = fields.iter().zip(&unnest.dependency_indices);
                    pairs.for_each(|(to, &from)| follows(to.name(), schema.field(from).name()));
                }
                _ => {}
            }
            node.apply_expressions_dyn(|expr| {
                // Some nodes visit temporary copies of their expressions, whose addresses are used again.
                types.known.borrow_mut().clear();
                for_each_part(expr, |part| add_shown(part, &types, &mut operands));
                let is_key = matches!(node, LogicalPlan::Sort(_) | LogicalPlan::Distinct(Distinct::On(_)));
                descend_while(expr, |part| {
                    let is_shown = is_key || shows_order(part, &types);
                    if is_shown {
                        ordered.extend(part.column_refs().into_iter().map(|column| column.name.clone()));
                    }
                    !is_shown
                });
                for_each_part(expr, |part| {
                    if shows_spelling(part, &types) {
                        spelled.extend(part.column_refs().into_iter().map(|column| column.name.clone()));
                    }
                });
                Ok(Continue)
            })
        })?;
        let followed = |mut names: Vec<String>, origins: &HashMap<String, Vec<String>>| {
            let mut found = BTreeSet::new();
            while let Some(name) = names.pop() {
                if found.insert(name.clone()) {
                    names.extend(origins.get(&name).into_iter().flatten().cloned());
                }
            }
            found
        };
        let result = plan.schema().fields().iter().filter(|field| !is_widest(field.data_type()));
        Ok(Self {
            by_values: followed(operands, &origins),
            by_result: followed(result.map(|field| field.name().clone()).collect(), &origins),
            by_order: followed(ordered, &origins),
            by_spelling: followed(spelled, &origins),
        })
    }
}

/// Finds the types of an expression's parts. `DataFusion` derives all types of a chain of operators again for each of its parts.
struct Types<'a> {
    schema: &'a DFSchema,
    /// The types of binary expressions, by their addresses.
    known: RefCell<HashMap<*const Expr, Option<DataType>>>,
}

impl Types<'_> {
    fn of(&self, mut expr: &Expr) -> Option<DataType> {
        let mut chain = Vec::new();
        let mut found = loop {
            let Expr::BinaryExpr(binary) = expr else { break expr.get_type(self.schema).ok() };
            if let Some(known) = self.known.borrow().get(&std::ptr::from_ref(expr)) {
                break known.clone();
            }
            chain.push((expr, binary));
            expr = &binary.left;
        };
        for (expr, binary) in chain.into_iter().rev() {
            let operands = found.zip(self.of(&binary.right));
            found = operands.and_then(|(left, right)| BinaryTypeCoercer::new(&left, &binary.op, &right).get_result_type().ok());
            self.known.borrow_mut().insert(expr, found.clone());
        }
        found
    }
}

/// Returns whether an operation's result may change if its integer operands become text.
fn shows_order(expr: &Expr, types: &Types) -> bool {
    let is_text = |part: &Expr| types.of(part).is_some_and(|of| of.is_string());
    let is_numeral = |part: &Expr| {
        part.as_literal()
            .and_then(|it| it.try_as_str()?)
            .is_some_and(|text| text.parse::<i64>().is_ok_and(|it| it.to_string() == text))
    };
    match expr {
        Expr::BinaryExpr(binary) if matches!(binary.op, Operator::And | Operator::Or) => false,
        Expr::BinaryExpr(BinaryExpr { op: Operator::Eq | Operator::NotEq, .. }) | Expr::InList(_) => {
            contains(expr, |part| is_text(part) && !is_numeral(part))
        }
        Expr::BinaryExpr(_) | Expr::Between(_) => expr.column_refs().len() > 1 || contains(expr, is_text),
        Expr::AggregateFunction(call) => !matches!(call.func.name(), "count" | "sum" | "avg"),
        Expr::ScalarFunction(call) if matches!(call.name(), "greatest" | "least") => true,
        _ => is_matched_with_text(expr, types) || matches!(expr, Expr::WindowFunction(_)),
    }
}

/// Returns whether `expr` compares a value with text in another way than by an operator.
fn is_matched_with_text(expr: &Expr, types: &Types) -> bool {
    let has_text = |of: &DataType| has_leaf(of, &DataType::is_string);
    let is_text = |part: &Expr| types.of(part).is_some_and(|of| has_text(&of));
    match expr {
        Expr::ScalarFunction(call) => MATCHING.contains(&call.name()) && call.args.iter().any(is_text),
        Expr::Case(case) => case.expr.is_some() && case.when_then_expr.iter().any(|(when, _)| is_text(when)),
        Expr::InSubquery(query) => has_text(query.subquery.subquery.schema().field(0).data_type()),
        _ => false,
    }
}

/// Returns whether a comparison's result may change if its integer operands become text of two digits.
fn shows_spelling(expr: &Expr, types: &Types) -> bool {
    let operands: Vec<&Expr> = match expr {
        Expr::BinaryExpr(binary) if binary.op.supports_propagation() => vec![&binary.left, &binary.right],
        Expr::Between(between) => vec![&between.expr, &between.low, &between.high],
        Expr::InList(list) => list.list.iter().chain([&*list.expr]).collect(),
        _ => return is_matched_with_text(expr, types),
    };
    let is_other_text = |part: &&Expr| match part.as_literal().and_then(|it| it.try_as_str()?) {
        Some(text) => !matches!(text.as_bytes(), [b'0'..=b'9', b'0'..=b'9']),
        None => types.of(part).is_some_and(|of| of.is_string()),
    };
    operands.iter().any(is_other_text) && operands.iter().any(|part| types.of(part).is_some_and(|of| of.is_integer()))
}

/// Adds the columns behind the operands of `expr` to `names`, if the operands' types can change the value of `expr`.
fn add_shown(expr: &Expr, types: &Types, names: &mut Vec<String>) {
    if shows_types(expr, types) {
        let _ = expr.apply_children_dyn(|operand| {
            if !types.of(operand).is_some_and(|data_type| data_type.is_string()) {
                add_origins(operand, types, names);
            }
            Ok(Continue)
        });
    }
}

/// Adds the columns that determine an expression's type to `names`.
fn add_origins(expr: &Expr, types: &Types, names: &mut Vec<String>) {
    descend_while(expr, |expr| {
        match expr {
            Expr::Alias(_) => return true,
            Expr::Cast(_) | Expr::TryCast(_) => {}
            Expr::AggregateFunction(call) if call.func.name() == "count" => {}
            _ if types.of(expr).is_some_and(|data_type| is_widest(&data_type)) => {}
            Expr::Column(column) | Expr::OuterReferenceColumn(_, column) => names.push(column.name.clone()),
            Expr::ScalarSubquery(query) => {
                names.extend(query.subquery.schema().fields().iter().map(|field| field.name().clone()));
            }
            Expr::WindowFunction(call) => call.params.args.iter().for_each(|argument| add_origins(argument, types, names)),
            _ => return true,
        }
        false
    });
}

/// Returns whether a column of this type keeps its type when the schemas of more files are merged in, because no wider type
/// exists.
fn is_widest(data_type: &DataType) -> bool {
    matches!(data_type, DataType::Boolean | DataType::Float64)
}

/// Returns whether an operation's result may change if its operands have the same values in wider types.
fn shows_types(expr: &Expr, types: &Types) -> bool {
    use DataType::{Float16, Float32, Float64, Timestamp};
    let result = |is_it: &dyn Fn(&DataType) -> bool| types.of(expr).is_none_or(|data_type| is_it(&data_type));
    let is_narrow = |data_type: &DataType| {
        matches!(data_type, Timestamp(TimeUnit::Second | TimeUnit::Millisecond, _))
            || data_type.is_numeric() && data_type.primitive_width().is_some_and(|bytes| bytes < 8)
    };
    let prints = |operand: &Expr| {
        let has_digits = |data_type: &DataType| data_type.is_numeric() || matches!(data_type, Timestamp(..));
        types.of(operand).is_some_and(|data_type| has_leaf(&data_type, &has_digits))
    };
    match expr {
        Expr::BinaryExpr(binary) => match binary.op {
            Operator::Divide => result(&|data_type| *data_type != Float64),
            Operator::StringConcat => result(&DataType::is_string),
            Operator::Plus | Operator::Minus | Operator::Multiply | Operator::BitwiseShiftLeft => result(&is_narrow),
            _ => false,
        },
        Expr::Negative(_) => result(&is_narrow),
        Expr::Cast(Cast { expr: value, .. }) | Expr::TryCast(TryCast { expr: value, .. }) => {
            // A timestamp's number counts in its unit.
            result(&DataType::is_string) && prints(value)
                || result(&DataType::is_numeric) && matches!(types.of(value), Some(Timestamp(..)))
        }
        Expr::AggregateFunction(call) => call.func.name() == "string_agg" && call.params.args.iter().any(prints),
        Expr::ScalarFunction(call) if call.name() == "abs" => result(&is_narrow),
        Expr::ScalarFunction(call) if !SAME_TEXT.contains(&call.name()) => {
            result(&|data_type| matches!(data_type, Float16 | Float32) || data_type.is_string() && call.args.iter().any(prints))
        }
        _ => false,
    }
}

/// Returns whether a type satisfies `is_it`, or for a nested type, whether any of its leaf types does.
pub(super) fn has_leaf(data_type: &DataType, is_it: &dyn Fn(&DataType) -> bool) -> bool {
    match data_type {
        DataType::Struct(fields) => fields.iter().any(|field| has_leaf(field.data_type(), is_it)),
        DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _) | DataType::Map(item, _) => {
            has_leaf(item.data_type(), is_it)
        }
        other => is_it(other),
    }
}
