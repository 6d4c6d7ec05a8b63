//! Plans `PIVOT` as aggregates with `FILTER`, and `UNPIVOT` as lists that are unnested side by side. Both read their input once,
//! and name their columns as `DuckDB` does. `tokens/pivot.rs` describes how their clauses are encoded in the syntax tree.

use std::collections::HashSet;

use arrow::datatypes::DataType;
use datafusion::common::{Column, DFSchema, Result, UnnestOptions, plan_datafusion_err, plan_err};
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{Expr as PlanExpr, ExprSchemable as _, LogicalPlan, LogicalPlanBuilder, cast, lit};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, ExprWithAlias, GroupByExpr, Ident, Select, SelectItem, SetExpr, Value, ValueWithSpan,
};

use super::wildcards::VisibleColumn;
use super::{Planning, column};
use crate::nodes::{self, binary, derived, for_own_expressions, is_subquery, normalized, quoted, select_all};
use crate::refuse;
use crate::tokens::{PIVOT_MARKER, UNPIVOT_MARKER};
use crate::walk::has_expression;

/// Maximum number of columns that a `PIVOT` may generate. Each is an aggregate, and planning time is quadratic in their number.
const MAX_COLUMNS: usize = 1_000;
/// Maximum total number of expression nodes in a `PIVOT`, after its aggregates are copied for each pivot value.
const MAX_TERMS: usize = 100_000;

type Section = Vec<ExprWithAlias>;

/// The clauses of a `PIVOT` or an `UNPIVOT`, without the input table.
#[derive(Debug)]
pub(crate) struct Pivot {
    is_unpivot: bool,
    sections: Vec<Section>,
}

impl Pivot {
    pub(crate) fn new(items: Vec<ExprWithAlias>) -> Result<Self> {
        let mut pivot = Self { is_unpivot: false, sections: Vec::new() };
        for item in items {
            if has_expression(&item.expr, is_subquery) {
                return refuse("a subquery, ANY or ALL in PIVOT or UNPIVOT");
            }
            match (&item.expr, pivot.sections.last_mut()) {
                (Expr::Identifier(name), _) if [PIVOT_MARKER, UNPIVOT_MARKER].contains(&name.value.as_str()) => {
                    pivot.is_unpivot = name.value == UNPIVOT_MARKER;
                    pivot.sections.push(Vec::new());
                }
                (_, Some(section)) => section.push(item),
                (_, None) => return refuse("this form of PIVOT"),
            }
        }
        Ok(pivot)
    }
}

/// Returns the fields of a tuple such as `(a, b)`. Any other expression is returned as a single field.
fn fields(expr: &Expr) -> &[Expr] {
    match expr {
        Expr::Tuple(fields) => fields,
        Expr::Nested(inner) => fields(inner),
        other => std::slice::from_ref(other),
    }
}

/// Appends `_1`, `_2` and so on to a name that is taken.
fn unique(name: &str, taken: &mut HashSet<String>) -> String {
    let mut names = std::iter::once(name.to_owned()).chain((1..=taken.len()).map(|count| format!("{name}_{count}")));
    names.find(|name| taken.insert(name.clone())).unwrap_or_default()
}

impl Planning<'_> {
    pub(super) fn pivot(&mut self, input: LogicalPlan, pivot: &Pivot) -> Result<LogicalPlan> {
        match (&pivot.sections[..], pivot.is_unpivot) {
            ([aggregates, texts, groups, keys @ ..], false) => self.spread(input, aggregates, texts, groups, keys),
            ([names, stacked, excluded, nulls], true) => self.stack(input, names, stacked, excluded, !nulls.is_empty()),
            _ => refuse("this form of PIVOT"),
        }
    }

    /// Plans an expression, and adds the columns that it reads to `used`.
    fn using(&mut self, expr: &Expr, schema: &DFSchema, used: &mut HashSet<Column>) -> Result<PlanExpr> {
        let planned = self.context.sql_to_expr(expr.clone(), schema)?;
        used.extend(planned.column_refs().into_iter().cloned());
        Ok(planned)
    }

    fn spread(
        &mut self,
        input: LogicalPlan,
        aggregates: &Section,
        texts: &Section,
        groups: &Section,
        keys: &[Section],
    ) -> Result<LogicalPlan> {
        let mut used = HashSet::new();
        let mut terms = 0;
        for aggregate in aggregates {
            self.using(&aggregate.expr, input.schema(), &mut used)?;
            for_own_expressions(&mut aggregate.expr.clone(), |_| terms += 1);
        }
        // Each key is computed once, below the aggregates. A cell is one combination of key values: it holds the parts of the
        // column name, and the conditions that select its rows.
        let mut computed = super::columns_of(&input);
        let mut cells: Vec<(Vec<String>, Vec<Expr>)> = vec![Default::default()];
        for (key, values) in keys.iter().filter_map(|section| section.split_first()) {
            let mut names = Vec::new();
            for field in fields(&key.expr) {
                let name = format!("{PIVOT_MARKER}.{}", computed.len());
                computed.push(self.using(field, input.schema(), &mut used)?.alias(&name));
                names.push(Expr::Identifier(quoted(&name)));
            }
            let count = cells.len() * values.len();
            if count * aggregates.len() > MAX_COLUMNS
                || count * terms * (computed.len() - input.schema().fields().len()) > MAX_TERMS
            {
                return plan_err!("PIVOT makes at most {MAX_COLUMNS} columns, of at most {MAX_TERMS} terms in all");
            }
            let own = values.iter().map(|value| self.cell(&names, value)).collect::<Result<Vec<_>>>()?;
            let pairs = cells.iter().flat_map(|cell| own.iter().map(move |own| (cell, own)));
            cells = pairs.map(|(cell, own)| ([&cell.0[..], &own.0].concat(), [&cell.1[..], &own.1].concat())).collect();
        }
        let mut kept = input.schema().columns();
        kept.retain(|column| !used.contains(column));
        if !groups.is_empty() {
            kept = groups.iter().map(|group| self.column(&group.expr, input.schema())).collect::<Result<_>>()?;
        }
        let mut taken = kept.iter().map(|column| column.name.clone()).collect();
        let kept: Vec<_> = kept.into_iter().map(VisibleColumn::new).collect();
        let group_by = GroupByExpr::Expressions(kept.iter().map(|column| column.expr.clone()).collect(), Vec::new());
        let mut projection: Vec<_> = kept.into_iter().map(VisibleColumn::into_item).collect();
        for (name, conditions) in cells {
            for (aggregate, text) in aggregates.iter().zip(texts) {
                let text = (aggregates.len() > 1).then(|| as_name(&text.expr)).flatten();
                let text = text
                    .map(|text| if text.value.eq_ignore_ascii_case("count(*)") { "count_star()".to_owned() } else { text.value });
                let suffix = aggregate.alias.as_ref().map(normalized).or(text);
                let name = name.iter().cloned().chain(suffix).collect::<Vec<_>>().join("_");
                let expr = self.filtered(aggregate.expr.clone(), &conditions)?;
                projection.push(SelectItem::ExprWithAlias { expr, alias: quoted(&unique(&name, &mut taken)) });
            }
        }
        let table = self.as_table(LogicalPlanBuilder::from(input).project(computed)?.build()?, None);
        self.context.plan(derived(nodes::query(SetExpr::Select(Box::new(Select { projection, group_by, ..select_all(table) })))))
    }

    /// Returns the parts of the column name for the pivot value `item`, and the conditions under which `key` equals that value.
    fn cell(&mut self, key: &[Expr], item: &ExprWithAlias) -> Result<(Vec<String>, Vec<Expr>)> {
        if fields(&item.expr).len() != key.len() {
            return plan_err!("the value {} of PIVOT must have {} fields, like its key", item.expr, key.len());
        }
        let mut names = Vec::from_iter(item.alias.as_ref().map(normalized));
        let mut conditions = Vec::new();
        for (key, value) in key.iter().zip(fields(&item.expr)) {
            // An identifier in the list of values is treated as a string literal.
            let value = as_name(value).map_or_else(|| value.clone(), |word| Expr::value(Value::SingleQuotedString(word.value)));
            let schema = DFSchema::empty();
            let simplifier = ExprSimplifier::new(SimplifyContext::default());
            let planned = self.context.sql_to_expr(value.clone(), &schema)?;
            let constant = simplifier.coerce(planned, &schema).and_then(|planned| simplifier.simplify(planned)).ok();
            let constant = constant.as_ref().and_then(PlanExpr::as_literal);
            if item.alias.is_none() {
                let constant = constant.ok_or_else(|| plan_datafusion_err!("the value {value} of PIVOT needs an alias"))?;
                names.push(constant.cast_to(&DataType::Utf8)?.to_string());
            }
            let key = Box::new(key.clone());
            conditions.push(match constant {
                Some(constant) if constant.is_null() => Expr::IsNull(key),
                Some(_) => binary(*key, BinaryOperator::Eq, value),
                None => Expr::IsNotDistinctFrom(key, Box::new(value)),
            });
        }
        Ok((names, conditions))
    }

    /// Adds conditions to the `FILTER` of each aggregate in an expression.
    fn filtered(&self, mut expr: Expr, conditions: &[Expr]) -> Result<Expr> {
        let mut has_aggregate = false;
        for_own_expressions(&mut expr, |part| {
            if let Expr::Function(call) = part
                && call.over.is_none()
                && self.context.context_provider().get_aggregate_meta(&call.name.to_string().to_lowercase()).is_some()
            {
                has_aggregate = true;
                let all = conditions.iter().cloned().chain(call.filter.take().map(Expr::Nested));
                call.filter = all.reduce(|all, next| binary(all, BinaryOperator::And, next)).map(Box::new);
            }
        });
        if has_aggregate { Ok(expr) } else { plan_err!("PIVOT takes aggregates, such as sum(n), and not {expr}") }
    }

    fn column(&mut self, name: &Expr, schema: &DFSchema) -> Result<Column> {
        let planned = self.context.sql_to_expr(name.clone(), schema)?;
        planned
            .try_as_col()
            .cloned()
            .ok_or_else(|| plan_datafusion_err!("PIVOT and UNPIVOT take a column's name in place of {name}"))
    }

    fn stack(
        &mut self,
        input: LogicalPlan,
        names: &Section,
        stacked: &Section,
        excluded: &Section,
        keeps_nulls: bool,
    ) -> Result<LogicalPlan> {
        let schema = input.schema();
        let names = names.iter().flat_map(|item| fields(&item.expr)).map(as_name).collect::<Option<Vec<_>>>();
        let names = names.ok_or_else(|| plan_datafusion_err!("UNPIVOT takes plain names for its new columns"))?;
        let mut stacked = stacked.clone();
        if stacked.is_empty() {
            let excluded = excluded.iter().flat_map(|item| fields(&item.expr));
            let excluded = excluded.map(|name| self.column(name, schema)).collect::<Result<HashSet<_>>>()?;
            let others = schema.columns().into_iter().filter(|column| !excluded.contains(column));
            stacked.extend(others.map(|column| ExprWithAlias { expr: VisibleColumn::new(column).expr, alias: None }));
        }
        if stacked.is_empty() || stacked.iter().any(|item| fields(&item.expr).len() + 1 != names.len()) {
            return plan_err!("UNPIVOT takes one item or more, each with as many columns as it has names for values");
        }
        // The first list holds the labels of the unpivoted columns. Each further list holds the values of one output column.
        let mut lists = vec![Vec::new(); names.len()];
        let mut used = HashSet::new();
        for item in &stacked {
            let mut label = Vec::new();
            for (list, field) in lists[1..].iter_mut().zip(fields(&item.expr)) {
                let field = as_name(field).map_or_else(|| field.clone(), Expr::Identifier);
                let value = self.using(&field, schema, &mut used)?;
                let [source] = Vec::from_iter(value.column_refs())[..] else {
                    return plan_err!("an item of UNPIVOT reads one column, unlike {field}");
                };
                label.push(source.name.clone());
                list.push(if let DataType::Dictionary(_, values) = value.get_type(schema)? {
                    cast(value, *values)
                } else {
                    value
                });
            }
            lists[0].push(lit(item.alias.as_ref().map_or_else(|| label.join("_"), |alias| alias.value.clone())));
        }
        let mut kept = schema.columns();
        kept.retain(|column| !used.contains(column));
        let mut taken = kept.iter().map(|column| column.name.clone()).collect();
        let names: Vec<_> = names.iter().map(|name| unique(&normalized(name), &mut taken)).collect();
        let mut outputs: Vec<_> = kept.into_iter().map(PlanExpr::Column).collect();
        for (list, name) in lists.into_iter().zip(&names) {
            let types = list.iter().filter_map(|value| value.get_type(schema).ok()).filter(|of| !of.is_null());
            if types.map(|of| of.is_string()).collect::<HashSet<_>>().len() > 1 {
                return plan_err!("UNPIVOT cannot put text and other types into its column {name}. Cast them to one type");
            }
            outputs.push(self.scalar("make_array", list)?.alias(name));
        }
        let mut plan = LogicalPlanBuilder::from(input)
            .project(outputs)?
            .unnest_columns_with_options(names.iter().map(Column::new_unqualified).collect(), UnnestOptions::new())?;
        if let Some(present) =
            names[1..].iter().map(|name| column(name).is_not_null()).reduce(PlanExpr::and).filter(|_| !keeps_nulls)
        {
            plan = plan.filter(present)?;
        }
        plan.build()
    }
}

/// Returns an identifier or a string literal as a name. `PIVOT` and `UNPIVOT` accept both spellings.
fn as_name(expr: &Expr) -> Option<Ident> {
    match expr {
        Expr::Identifier(name) => Some(name.clone()),
        Expr::Value(ValueWithSpan { value: Value::SingleQuotedString(text), .. }) => Some(quoted(text)),
        _ => None,
    }
}
