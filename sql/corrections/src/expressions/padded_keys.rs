//! Gives a partition key such as `month=05` the spelling of its folder wherever a statement turns it into text. The key is an
//! integer, so `year || month || day` would otherwise merge days.

use arrow::datatypes::DataType;
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{Column, DFSchema, Result};
use datafusion::functions::expr_fn::{character_length, lpad};
use datafusion::functions_nested::expr_fn::array_replace_all;
use datafusion::logical_expr::expr_rewriter::NamePreserver;
use datafusion::logical_expr::utils::grouping_set_to_exprlist;
use datafusion::logical_expr::{Cast, Distinct, Expr, LogicalPlan, TryCast, cast, lit, when};
use datafusion::optimizer::AnalyzerRule;
use flightcache_datafusion::schema::PADDED_KEY;
use flightcache_dialect::walk::with_stack;
use flightcache_piece::leaf_types;

/// Functions that return values of their first argument, by themselves or in a list.
const CHOOSING: &str = "min max any_value first_value last_value nth_value arg_min arg_max mode lag lead coalesce nvl nullif \
    greatest least corrected make_array array_agg array_element array_sort array_distinct array_slice array_min array_max";

/// This rule follows type coercion, after which every conversion to text is a cast.
#[derive(Debug)]
pub struct SpellPaddedKeys;

impl AnalyzerRule for SpellPaddedKeys {
    fn name(&self) -> &'static str {
        "spell_padded_keys"
    }

    fn analyze(&self, plan: LogicalPlan, _: &ConfigOptions) -> Result<LogicalPlan> {
        plan.transform_up_with_subqueries(|node| {
            let names = NamePreserver::new(&node);
            let inputs: Vec<LogicalPlan> =
                if makes_text(&node) { node.inputs().into_iter().cloned().collect() } else { Vec::new() };
            if inputs.is_empty() {
                return Ok(Transformed::no(node));
            }
            node.map_expressions(|expr| {
                let name = names.save(&expr);
                Ok(spelled(expr, &|column| is_input_padded(column, inputs.iter()))?.update_data(|expr| name.restore(expr)))
            })
        })
        .data()
    }
}

/// Applies the rule to the filter of a scan.
pub fn spell_padded_keys(filter: Expr, table: &DFSchema) -> Result<Expr> {
    let is_key =
        |column: &Column| table.qualified_field_from_column(column).is_ok_and(|it| it.1.metadata().contains_key(PADDED_KEY));
    spelled(filter, &is_key).data()
}

fn printed(expr: &Expr) -> Option<&Expr> {
    let (Expr::Cast(Cast { expr, field }) | Expr::TryCast(TryCast { expr, field })) = expr else { return None };
    field.data_type().is_string().then_some(expr)
}

/// Returns the positions of the arguments that a call prints without a cast. A pattern such as `%d` asks for a number.
fn printed_arguments(expr: &Expr) -> std::ops::Range<usize> {
    let Expr::ScalarFunction(call) = expr else { return 0..0 };
    let pattern = call.args.first().and_then(|it| it.as_literal()?.try_as_str()?);
    match (call.name(), pattern) {
        ("array_to_string", _) => 0..1,
        ("printf", Some(pattern)) if !pattern.replace("%%", "").replace("%s", "").contains('%') => 1..call.args.len(),
        ("format", Some(pattern))
            if pattern.split('{').skip(1).all(|it| it.find(':').is_none_or(|at| it[..at].contains('}'))) =>
        {
            1..call.args.len()
        }
        _ => 0..0,
    }
}

fn makes_text(node: &LogicalPlan) -> bool {
    let mut is_found = false;
    let _ = node.apply_expressions(|expr| {
        is_found |= expr.exists(|part| Ok(printed(part).is_some() || !printed_arguments(part).is_empty()))?;
        Ok(datafusion::common::tree_node::TreeNodeRecursion::Continue)
    });
    is_found
}

fn spelled(expr: Expr, is_key: &dyn Fn(&Column) -> bool) -> Result<Transformed<Expr>> {
    expr.transform_up(|mut expr| {
        if let Expr::Cast(Cast { field, .. }) | Expr::TryCast(TryCast { field, .. }) = &expr
            && let Some(key) = printed(&expr).filter(|it| is_padded(it, is_key))
        {
            return padded(key, field.data_type()).map(Transformed::yes);
        }
        let positions = printed_arguments(&expr);
        let Expr::ScalarFunction(call) = &mut expr else { return Ok(Transformed::no(expr)) };
        let (is_of_list, mut is_changed) = (call.name() == "array_to_string", false);
        for key in call.args[positions].iter_mut().filter(|it| is_padded(it, is_key)) {
            *key = if is_of_list {
                let texts = cast(key.clone(), DataType::new_list(DataType::Utf8, true));
                (0..10).fold(texts, |texts, digit| array_replace_all(texts, lit(format!("{digit}")), lit(format!("0{digit}"))))
            } else {
                padded(key, &DataType::Utf8)?
            };
            is_changed = true;
        }
        Ok(Transformed::new_transformed(expr, is_changed))
    })
}

/// Puts a zero before a single digit. Another branch of a `CASE` may have any value.
fn padded(key: &Expr, to: &DataType) -> Result<Expr> {
    let text = cast(key.clone(), to.clone());
    let is_digit = cast(character_length(text.clone()), DataType::Int64).eq(lit(1_i64));
    when(is_digit, cast(lpad(vec![text.clone(), lit(2_i64), cast(lit("0"), to.clone())]), to.clone())).otherwise(text)
}

/// Returns whether an expression returns the values of a padded key unchanged.
fn is_padded(expr: &Expr, is_key: &dyn Fn(&Column) -> bool) -> bool {
    let (name, arguments) = match expr {
        Expr::Column(column) => return is_key(column),
        Expr::OuterReferenceColumn(field, _) => {
            return field.metadata().contains_key(PADDED_KEY) && field.data_type().is_integer();
        }
        Expr::Alias(alias) => return is_padded(&alias.expr, is_key),
        Expr::ScalarSubquery(query) => return is_column_padded(&query.subquery, 0),
        Expr::Case(case) => {
            return case.when_then_expr.iter().map(|(_, then)| then).chain(&case.else_expr).any(|it| is_padded(it, is_key));
        }
        Expr::ScalarFunction(call) => (call.name(), &call.args),
        Expr::AggregateFunction(call) => (call.func.name(), &call.params.args),
        Expr::WindowFunction(call) => (call.fun.name(), &call.params.args),
        _ => return false,
    };
    CHOOSING.split(' ').any(|known| known == name) && arguments.first().is_some_and(|first| is_padded(first, is_key))
}

fn is_input_padded<'a>(column: &Column, mut inputs: impl Iterator<Item = &'a LogicalPlan>) -> bool {
    inputs.any(|input| input.schema().maybe_index_of_column(column).is_some_and(|at| is_column_padded(input, at)))
}

/// Traces a column of a plan back to its table.
fn is_column_padded(plan: &LogicalPlan, at: usize) -> bool {
    let Some(field) = plan.schema().fields().get(at).filter(|it| leaf_types(it.data_type()).iter().all(|of| of.is_integer()))
    else {
        return false;
    };
    let inputs = plan.inputs();
    let computed =
        |expr: Option<&Expr>| expr.is_some_and(|expr| is_padded(expr, &|it| is_input_padded(it, inputs.iter().copied())));
    with_stack(|| match plan {
        LogicalPlan::TableScan(_) => field.metadata().contains_key(PADDED_KEY),
        LogicalPlan::Projection(projection) => computed(projection.expr.get(at)),
        LogicalPlan::Distinct(Distinct::On(on)) => computed(on.select_expr.get(at)),
        LogicalPlan::Aggregate(all) => match (at + all.aggr_expr.len()).checked_sub(plan.schema().fields().len()) {
            Some(call) => computed(all.aggr_expr.get(call)),
            None => computed(grouping_set_to_exprlist(&all.group_expr).unwrap_or_default().get(at).copied()),
        },
        LogicalPlan::Window(window) if at >= window.input.schema().fields().len() => {
            computed(window.window_expr.get(at - window.input.schema().fields().len()))
        }
        LogicalPlan::Unnest(unnest) => is_column_padded(&unnest.input, unnest.dependency_indices[at]),
        LogicalPlan::Union(_) | LogicalPlan::SubqueryAlias(_) => inputs.iter().any(|input| is_column_padded(input, at)),
        _ => is_input_padded(&Column::from(plan.schema().qualified_field(at)), inputs.iter().copied()),
    })
}
