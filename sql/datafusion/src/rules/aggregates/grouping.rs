//! Describes a partial aggregate independently of its input, so that it can be placed over another input.

use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::datatypes::Schema;
use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::physical_expr::aggregate::{AggregateExprBuilder, AggregateFunctionExpr};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode, PhysicalGroupBy};
use datafusion::physical_plan::projection::ProjectionExec;

use super::expressions::{columns, inlined};
use super::{Expr, Plan};
use crate::wire::aggregate::needed_version;

/// The keys and aggregates of a partial aggregate. Its output is the keys, then the states of each aggregate.
#[derive(Clone)]
pub(super) struct Grouping {
    /// The group keys, each with the name of its output column.
    pub(super) keys: Vec<(Expr, String)>,
    pub(super) measures: Vec<Measure>,
}

/// One aggregate of a [`Grouping`].
#[derive(Clone)]
pub(super) struct Measure {
    /// The aggregate as originally planned, which supplies the function, the name and the types. Its own arguments still refer to
    /// the original input.
    pub(super) planned: Arc<AggregateFunctionExpr>,
    pub(super) arguments: Vec<Expr>,
    pub(super) filter: Option<Expr>,
}

impl Grouping {
    /// Returns the grouping of `aggregate`, or `None` if it has grouping sets or a function that no server computes.
    pub(super) fn of(aggregate: &AggregateExec) -> Option<Self> {
        if aggregate.group_expr().has_grouping_set() {
            return None;
        }
        let measure = |(planned, filter): (&Arc<AggregateFunctionExpr>, &Option<Expr>)| {
            needed_version(planned)?;
            Some(Measure { planned: Arc::clone(planned), arguments: planned.expressions(), filter: filter.clone() })
        };
        let measures = aggregate.aggr_expr().iter().zip(aggregate.filter_expr()).map(measure).collect::<Option<_>>()?;
        Some(Self { keys: aggregate.group_expr().expr().to_vec(), measures })
    }

    /// Returns whether this aggregate can be computed by merging partial states that are grouped by additional keys. `DataFusion`
    /// uses different states for `approx_distinct` and `corr` when there is no group key.
    pub(super) fn may_refine(&self) -> bool {
        let has_other_states = |measure: &Measure| matches!(measure.planned.fun().name(), "approx_distinct" | "corr");
        !self.keys.is_empty() || !self.measures.iter().any(has_other_states)
    }

    /// Iterates over the arguments and filters of all aggregates.
    pub(super) fn operands(&self) -> impl Iterator<Item = &Expr> {
        self.measures.iter().flat_map(|measure| measure.arguments.iter().chain(&measure.filter))
    }

    /// Returns the indices of the input columns that the grouping reads, in ascending order.
    pub(super) fn columns(&self) -> Vec<usize> {
        let all = self.keys.iter().map(|(key, _)| key).chain(self.operands());
        all.flat_map(collect_columns).map(|column| column.index()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Returns this grouping with each column `i` replaced by `inputs[i]`.
    pub(super) fn inlined(&self, inputs: &[Expr]) -> Option<Self> {
        self.rewritten(&mut |expr| inlined(expr, inputs))
    }

    /// Returns this grouping with `rewrite` applied to each key, argument and filter.
    pub(super) fn rewritten(&self, rewrite: &mut dyn FnMut(&Expr) -> Option<Expr>) -> Option<Self> {
        let keys = self.keys.iter().map(|(key, name)| Some((rewrite(key)?, name.clone()))).collect::<Option<_>>()?;
        let measure = |measure: &Measure| {
            Some(Measure {
                planned: Arc::clone(&measure.planned),
                arguments: measure.arguments.iter().map(&mut *rewrite).collect::<Option<_>>()?,
                filter: match &measure.filter {
                    Some(filter) => Some(rewrite(filter)?),
                    None => None,
                },
            })
        };
        Some(Self { keys, measures: self.measures.iter().map(measure).collect::<Option<_>>()? })
    }

    /// Returns a grouping with the same aggregates and different keys.
    pub(super) fn by(&self, keys: &FinerKeys) -> Self {
        Self { keys: keys.keys.clone(), measures: self.measures.clone() }
    }

    /// Builds the partial aggregate over `input`.
    pub(super) fn partial(&self, input: Plan) -> Option<AggregateExec> {
        let schema = input.schema();
        let aggregate = |Measure { planned, arguments, .. }: &Measure| {
            let builder = AggregateExprBuilder::new(Arc::new(planned.fun().clone()), arguments.clone());
            let builder = builder.schema(Arc::clone(&schema)).alias(planned.name()).with_distinct(planned.is_distinct());
            builder.build().ok().map(Arc::new)
        };
        let aggregates = self.measures.iter().map(aggregate).collect::<Option<_>>()?;
        let filters = self.measures.iter().map(|measure| measure.filter.clone()).collect();
        let keys = PhysicalGroupBy::new_single(self.keys.clone());
        AggregateExec::try_new(AggregateMode::Partial, keys, aggregates, filters, input, schema).ok()
    }

    /// Builds a projection of `input` with the same output columns as this partial aggregate. `keys` computes the group keys,
    /// and `states` computes the partial results.
    pub(super) fn projected(&self, keys: Vec<Expr>, states: Vec<Expr>, input: Plan) -> Option<Plan> {
        let fields = self.measures.iter().map(|measure| measure.planned.state_fields().ok()).collect::<Option<Vec<_>>>()?;
        let names = self.keys.iter().map(|(_, name)| name).chain(fields.iter().flatten().map(|field| field.name()));
        let exprs: Vec<_> = keys.into_iter().chain(states).zip(names.cloned()).collect();
        Some(Arc::new(ProjectionExec::try_new(exprs, input).ok()?))
    }
}

/// The keys of a pushed-down aggregate, which may group more finely than the statement does. They are subexpressions from which
/// the original expressions can be computed later, once per group.
///
/// For `GROUP BY a || to_char(date_trunc('day', at), '%a')` they may be `a` and `date_trunc('day', at)`.
#[derive(Default)]
pub(super) struct FinerKeys {
    keys: Vec<(Expr, String)>,
}

impl FinerKeys {
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Adds a group key unless it is already present, and returns the aggregate's output column for that key.
    pub(super) fn add(&mut self, key: &Expr) -> Column {
        let at = self.keys.iter().position(|(known, _)| known == key).unwrap_or_else(|| {
            // `DataFusion` pushes a filter through an aggregate by column name, so only a plain column key may keep a column's
            // name.
            let own = key.downcast_ref::<Column>().map(Column::name);
            let own = own.filter(|own| !own.starts_with("__key_") && self.keys.iter().all(|(_, name)| name != own));
            let name = own.map_or_else(|| format!("__key_{}", self.keys.len()), str::to_owned);
            self.keys.push((Arc::clone(key), name));
            self.keys.len() - 1
        });
        Column::new(&self.keys[at].1, at)
    }

    /// Rewrites an expression so that it reads the key columns of the pushed-down aggregate.
    ///
    /// Its largest subexpressions for which `is_key` holds are added as keys. Returns `None` if it reads a column outside these
    /// subexpressions.
    pub(super) fn split(&mut self, expr: &Expr, is_key: &dyn Fn(&Expr) -> bool) -> Option<Expr> {
        replace_parts(expr, &mut |part| is_key(part).then(|| Arc::new(self.add(part)) as Expr))
    }

    /// Returns the columns of the aggregate's `output` that hold partial states, which follow the keys.
    pub(super) fn states(&self, output: &Schema) -> Vec<Expr> {
        columns(output).split_off(self.len())
    }
}

/// Replaces the largest subexpressions that read columns and for which `replacement` returns an expression. Returns `None` if a
/// column is left unreplaced.
pub(super) fn replace_parts(expr: &Expr, replacement: &mut dyn FnMut(&Expr) -> Option<Expr>) -> Option<Expr> {
    let mut has_column = false;
    let replaced = Arc::clone(expr).transform_down(|part| {
        if !part.exists(|part| Ok(part.is::<Column>()))? {
            return Ok(Transformed::new(part, false, TreeNodeRecursion::Jump));
        }
        Ok(if let Some(replacement) = replacement(&part) {
            Transformed::new(replacement, true, TreeNodeRecursion::Jump)
        } else {
            has_column |= part.is::<Column>();
            Transformed::no(part)
        })
    });
    replaced.ok().filter(|_| !has_column).map(|replaced| replaced.data)
}
