//! Plans hidden select items. Each item costs as much as its own text, however many columns and aggregates its query has.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use arrow::datatypes::FieldRef;
use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::common::{Column, DFSchema, DFSchemaRef, ExprSchema, Result, TableReference};
use datafusion::logical_expr::expr_rewriter::normalize_col_with_schemas_and_ambiguity_check;
use datafusion::logical_expr::planner::RelationPlannerContext;
use datafusion::logical_expr::utils::{expand_qualified_wildcard, expand_wildcard};
use datafusion::logical_expr::{Aggregate, Expr, LogicalPlan};
use datafusion::sql::sqlparser::ast::Expr as SqlExpr;
use flightcache_dialect::nodes::{normalized, quoted};
use flightcache_dialect::walk::visit_expressions_mut;

use super::narrow::{Hidden, names_in};
use super::unfit;

/// A schema whose columns are found by a hash of their names.
#[derive(Debug)]
pub(super) struct Columns {
    schema: DFSchemaRef,
    /// The indexes of the columns, keyed by their names in lower case.
    by_name: HashMap<String, Vec<usize>>,
}

impl ExprSchema for Columns {
    fn field_from_column(&self, column: &Column) -> Result<&FieldRef> {
        Ok(self.schema.field(self.find(column.relation.as_ref(), &column.name, true)?))
    }
}

impl Columns {
    pub(super) fn new(schema: &DFSchemaRef) -> Self {
        let mut by_name = HashMap::<_, Vec<_>>::new();
        for (at, field) in schema.fields().iter().enumerate() {
            by_name.entry(field.name().to_lowercase()).or_default().push(at);
        }
        Self { schema: Arc::clone(schema), by_name }
    }

    /// Returns the index of the only column called `name`. If there is no exact match, an unquoted name matches in any letter
    /// case.
    fn find(&self, table: Option<&TableReference>, name: &str, is_quoted: bool) -> Result<usize> {
        let field = |at: usize| self.schema.qualified_field(at);
        let is_of_table = |at: &usize| table.is_none_or(|table| field(*at).0.is_some_and(|other| table.resolved_eq(other)));
        let alike = self.by_name.get(&name.to_lowercase()).into_iter().flatten().copied().filter(is_of_table);
        let (exact, others): (Vec<_>, Vec<_>) = alike.partition(|at| field(*at).1.name() == name);
        match (&exact[..], &others[..]) {
            ([at], _) => Ok(*at),
            ([], [at]) if !is_quoted => Ok(*at),
            _ => Err(unfit()),
        }
    }
}

/// The `FROM` clause against which hidden items are planned.
pub(super) struct Source<'a> {
    pub(super) plan: &'a LogicalPlan,
    pub(super) columns: Columns,
    pub(super) using: Vec<HashSet<Column>>,
    pub(super) context: &'a mut dyn RelationPlannerContext,
}

impl Source<'_> {
    /// Returns the expressions that an item stands for.
    pub(super) fn select(&mut self, item: Hidden) -> Result<Vec<Expr>> {
        let schema = self.plan.schema();
        let (expr, alias) = match item {
            Hidden::Wildcard { .. } if schema.fields().is_empty() => return Err(unfit()),
            Hidden::Wildcard { table: None, options } => return expand_wildcard(schema, self.plan, Some(&options)),
            Hidden::Wildcard { table: Some(table), options } => return expand_qualified_wildcard(&table, schema, Some(&options)),
            Hidden::Column { table, name, is_quoted, alias } => {
                (Expr::Column(schema.qualified_field(self.columns.find(table.as_ref(), &name, is_quoted)?).into()), alias)
            }
            // An error must not reach the user, because it would list only the columns that the item names.
            Hidden::Computed { expr, alias } => (self.computed(*expr).map_err(|_| unfit())?, alias),
        };
        Ok(vec![match alias.filter(|alias| expr.try_as_col().is_none_or(|column| column.name != *alias)) {
            Some(alias) => expr.alias(alias),
            None => expr,
        }])
    }

    fn computed(&mut self, mut expr: SqlExpr) -> Result<Expr> {
        let Columns { schema, by_name } = &self.columns;
        let mut named: Vec<usize> = names_in(&expr).iter().filter_map(|name| by_name.get(name)).flatten().copied().collect();
        named.sort_unstable();
        let fields = named.into_iter().map(|at| schema.qualified_field(at)).map(|(table, it)| (table.cloned(), Arc::clone(it)));
        let named = DFSchema::new_with_metadata(fields.collect(), HashMap::new())?;
        let planned = self.context.sql_to_expr(expr.clone(), &named).or_else(|_| {
            visit_expressions_mut(&mut expr, |part| self.respell(part));
            self.context.sql_to_expr(expr, &named)
        });
        normalize_col_with_schemas_and_ambiguity_check(planned?, &[&[&named]], &self.using)
    }

    /// Gives an unquoted name the letter case of the only column that it matches.
    fn respell(&self, expr: &mut SqlExpr) {
        let (table, name) = match expr {
            SqlExpr::Identifier(name) => (None, name),
            SqlExpr::CompoundIdentifier(names) => {
                let [table, name] = &mut names[..] else { return };
                (Some(TableReference::bare(normalized(table))), name)
            }
            _ => return,
        };
        if let Ok(at) = self.columns.find(table.as_ref(), &normalized(name), name.quote_style.is_some()) {
            *name = quoted(self.columns.schema.field(at).name());
        }
    }
}

/// The keys and calls of a query's aggregate, to which the calls of the hidden items are added.
#[derive(Default)]
pub(super) struct Grouping {
    keys: Vec<Expr>,
    calls: Vec<Expr>,
    known: HashSet<Expr>,
}

impl Grouping {
    pub(super) fn of(aggregate: &Aggregate) -> Result<Self> {
        if aggregate.group_expr.iter().any(|key| matches!(key, Expr::GroupingSet(_))) {
            return Err(unfit());
        }
        let known = aggregate.group_expr.iter().chain(&aggregate.aggr_expr).cloned().collect();
        Ok(Self { keys: aggregate.group_expr.clone(), calls: aggregate.aggr_expr.clone(), known })
    }

    /// Rewrites an item in terms of the aggregate's columns. Fails if it reads a column that is no key.
    pub(super) fn rebase(&mut self, item: Expr) -> Result<Expr> {
        let rebased = item.transform_down(|part| {
            if matches!(part, Expr::AggregateFunction(_)) && self.known.insert(part.clone()) {
                self.calls.push(part.clone());
            } else if !self.known.contains(&part) {
                return if matches!(part, Expr::Column(_)) { Err(unfit()) } else { Ok(Transformed::no(part)) };
            }
            let (table, name) = part.qualified_name();
            Ok(Transformed::new(Expr::Column(Column::new(table, name)), true, TreeNodeRecursion::Jump))
        });
        Ok(rebased?.data)
    }

    pub(super) fn over(self, input: Arc<LogicalPlan>) -> Result<LogicalPlan> {
        Aggregate::try_new(input, self.keys, self.calls).map(LogicalPlan::Aggregate)
    }
}
