//! Limits on the size and depth of a plan, both as built and as it may become once optimised.
//!
//! A text of a few hundred words can produce a plan of 2⁴⁰ nodes.
//!
//! The optimizer merges filters into one chain of `AND`, turns subqueries into joins, and replaces columns by the
//! expressions that compute them. Each rewrite makes a tree that is deeper than any in the text, and trees are
//! cloned and dropped by recursion.

use std::collections::HashMap;

use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::common::{Column, Result, resources_err};
use datafusion::logical_expr::utils::iter_conjunction;
use datafusion::logical_expr::{Expr, LogicalPlan};
use flightcache_frontend::count_nested_fields;

const MAX_NODES: usize = 20_000;
/// Maximum number of expressions in a plan.
/// Even the longest text stays below this, unless it references a common table expression twice.
const MAX_EXPRESSIONS: usize = 2_000_000;
/// Maximum number of nodes, conditions and subqueries between a plan's root and one of its tables.
const MAX_DEPTH: usize = 4_000;
/// Maximum depth of an expression once its columns are inlined. This is slightly more than the depth allowed in a text.
const MAX_INLINED_DEPTH: usize = 2_500;
/// Maximum number of column references in an expression once it is inlined, as when a condition is pushed below a projection.
const MAX_INLINED: u64 = 100_000;
/// Maximum number of nested fields in the columns of all nodes.
const MAX_NESTED_FIELDS: usize = 2_000_000;

/// Refuses a plan that is too large.
///
/// Call this before any other traversal of the plan. A traversal visits a common table expression once for each reference, which
/// can take exponential time.
pub(super) fn check(plan: &LogicalPlan) -> Result<()> {
    Census::default().plan(plan, 0).map(drop)
}

/// The size of an expression in which each column is replaced by the expression that computes it.
#[derive(Clone, Copy)]
struct Inlined {
    /// Number of column references that remain in the expression after all computed columns have been inlined.
    references: u64,
    depth: usize,
}

impl Inlined {
    const COLUMN: Self = Self { references: 1, depth: 1 };

    fn max(self, other: Self) -> Self {
        Self { references: self.references.max(other.references), depth: self.depth.max(other.depth) }
    }
}

/// For each computed column of a plan node's inputs, the size of its fully inlined expression, by unqualified name. If several
/// columns share a name, the largest size is kept.
type Computed<'a> = HashMap<&'a str, Inlined>;

#[derive(Default)]
struct Census {
    nodes: usize,
    expressions: usize,
    nested_fields: usize,
}

impl Census {
    /// Adds the size of `plan`, which lies `above` levels below the root, to the totals. Returns for each output column the size
    /// of its fully inlined expression.
    fn plan(&mut self, plan: &LogicalPlan, above: usize) -> Result<Vec<Inlined>> {
        self.nodes += 1;
        if self.nodes > MAX_NODES {
            return resources_err!("the statement's plan has more than {MAX_NODES} nodes");
        }
        for field in plan.schema().fields() {
            self.nested_fields += count_nested_fields(field.data_type())?;
        }
        if self.nested_fields > MAX_NESTED_FIELDS {
            return resources_err!("the types of the statement's plan have more than {MAX_NESTED_FIELDS} fields");
        }
        let mut depth = above + 1 + conditions(plan);
        let mut subqueries = Vec::new();
        plan.apply_subqueries(|subquery| {
            subqueries.push(subquery.clone());
            Ok(TreeNodeRecursion::Continue)
        })?;
        depth += subqueries.len();
        if depth > MAX_DEPTH {
            return resources_err!(
                "the statement's plan has more than {MAX_DEPTH} levels, where each condition and subquery is one"
            );
        }
        for subquery in &subqueries {
            self.plan(subquery, depth)?;
        }
        let mut inputs = Vec::new();
        let mut computed = Computed::new();
        for input in plan.inputs() {
            let columns = self.plan(input, depth)?;
            for (field, column) in input.schema().fields().iter().zip(&columns).filter(|(_, column)| column.depth > 1) {
                computed.entry(field.name()).and_modify(|known| *known = known.max(*column)).or_insert(*column);
            }
            inputs.push(columns);
        }
        let mut expressions = Vec::new();
        plan.apply_expressions(|expr| {
            expressions.push(self.expression(expr, &computed)?);
            Ok(TreeNodeRecursion::Continue)
        })?;
        Ok(output(plan, &inputs, expressions))
    }

    fn expression(&mut self, expr: &Expr, computed: &Computed) -> Result<Inlined> {
        let mut inlined = Inlined { references: 0, depth: 0 };
        let mut pending = vec![(expr, 0)];
        while let Some((expr, above)) = pending.pop() {
            self.expressions += 1;
            let own = match expr {
                Expr::Column(Column { name, .. }) => computed.get(name.as_str()).copied().unwrap_or(Inlined::COLUMN),
                // An alias adds nothing to the size, because the optimizer removes it.
                Expr::Alias(_) => Inlined { references: 0, depth: 0 },
                _ => Inlined { references: 0, depth: 1 },
            };
            inlined.references = inlined.references.saturating_add(own.references);
            inlined.depth = inlined.depth.max(above + own.depth);
            expr.apply_children(|child| {
                pending.push((child, above + own.depth));
                Ok(TreeNodeRecursion::Continue)
            })?;
        }
        if self.expressions > MAX_EXPRESSIONS {
            return resources_err!("the statement's plan has more than {MAX_EXPRESSIONS} expressions");
        }
        if inlined.depth > MAX_INLINED_DEPTH {
            return resources_err!("an expression of the statement would have more than {MAX_INLINED_DEPTH} levels");
        }
        if inlined.references > MAX_INLINED {
            return resources_err!("an expression of the statement would refer to columns more than {MAX_INLINED} times");
        }
        // Count a constant expression as one column reference, because inlining copies it to every use too.
        Ok(inlined.max(Inlined::COLUMN))
    }
}

/// Returns the number of conjuncts in a node's filter or join condition.
fn conditions(plan: &LogicalPlan) -> usize {
    match plan {
        LogicalPlan::Filter(filter) => iter_conjunction(&filter.predicate).count(),
        LogicalPlan::Join(join) => join.on.len() + join.filter.iter().flat_map(iter_conjunction).count(),
        _ => 0,
    }
}

/// Returns the inlined size of each output column of a node, from the sizes of its input columns and its own expressions.
fn output(plan: &LogicalPlan, inputs: &[Vec<Inlined>], mut expressions: Vec<Inlined>) -> Vec<Inlined> {
    let width = plan.schema().fields().len();
    let mut columns = match plan {
        LogicalPlan::Projection(_) => expressions,
        // Keep only the sizes of the grouping expressions, which come first. A filter on an aggregate's result cannot be pushed
        // down, so aggregate expressions are never inlined.
        LogicalPlan::Aggregate(aggregate) => {
            expressions.truncate(aggregate.group_expr.len());
            expressions
        }
        LogicalPlan::Union(_) => {
            let largest = |at| inputs.iter().filter_map(|input| input.get(at).copied()).fold(Inlined::COLUMN, Inlined::max);
            (0..width).map(largest).collect()
        }
        // Other nodes return the columns of their inputs side by side, and compute any further columns themselves.
        _ => inputs.concat(),
    };
    columns.resize(width, Inlined::COLUMN);
    columns
}

#[cfg(test)]
mod tests {
    use datafusion::prelude::SessionContext;

    use super::*;

    async fn checked(sql: &str) -> Result<()> {
        let context = SessionContext::new();
        context.sql("CREATE TABLE trips AS VALUES (1, 'a'), (2, 'b')").await?;
        check(&context.state().create_logical_plan(sql).await?)
    }

    /// Returns a query with a chain of `count` common table expressions, each of which reads the previous one.
    fn steps(count: usize, first: &str, step: &str, last: &str) -> String {
        let steps: Vec<_> =
            (1..=count).map(|at| format!(", t{at} AS ({})", step.replace("{}", &format!("t{}", at - 1)))).collect();
        format!("WITH t0 AS ({first}){} {}", steps.concat(), last.replace("{}", &format!("t{count}")))
    }

    #[tokio::test]
    async fn what_doubles_at_each_step_is_refused() {
        let first = "SELECT column1 AS id FROM trips";
        let unions = |count| steps(count, first, "SELECT * FROM {} UNION ALL SELECT * FROM {}", "SELECT * FROM {}");
        // Building the plan takes as long as walking it, so use no more steps than are needed to exceed the limit.
        let sums = |count| steps(count, first, "SELECT id + id AS id FROM {}", "SELECT * FROM {} WHERE id > 0");
        let groups = |count| {
            steps(count, first, "SELECT id + id AS id, count(*) FROM {} GROUP BY id + id", "SELECT * FROM {} WHERE id > 0")
        };
        for sql in [unions(16), sums(40), groups(40)] {
            let error = checked(&sql).await.unwrap_err();
            assert!(matches!(error, datafusion::common::DataFusionError::ResourcesExhausted(_)), "{error}");
        }
        for sql in [unions(4), sums(8), groups(8)] {
            checked(&sql).await.unwrap();
        }
    }

    #[tokio::test]
    async fn ordinary_statements_pass() {
        let values: Vec<_> = (0..50_000).map(|value| value.to_string()).collect();
        for sql in [
            "SELECT a.column1, row_number() OVER (ORDER BY b.column2) FROM trips a LEFT JOIN trips b ON a.column1 = b.column1 WHERE EXISTS (SELECT 1 FROM trips c WHERE c.column1 = a.column1)",
            "SELECT DISTINCT unnest([1, 2]) AS x FROM trips ORDER BY x LIMIT 1",
            "SELECT column2, sum(column1) AS s FROM trips GROUP BY ROLLUP (column2) HAVING sum(column1) > 1",
            &format!("SELECT * FROM trips WHERE column1 IN ({})", values.join(",")),
        ] {
            checked(sql).await.unwrap();
        }
    }
}
