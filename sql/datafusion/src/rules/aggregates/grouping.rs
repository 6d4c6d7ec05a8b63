//! A partial aggregate apart from its input, so that it can be placed over another.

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
use crate::aggregate::needed_version;

/// The keys and aggregates of a partial aggregate. Its output is the keys, then the states of each aggregate.
#[derive(Clone)]
pub(super) struct Grouping {
    /// Each with the name of its column.
    pub(super) keys: Vec<(Expr, String)>,
    pub(super) measures: Vec<Measure>,
}

/// One aggregate of a [`Grouping`].
#[derive(Clone)]
pub(super) struct Measure {
    /// Gives the function, its name and the types. Its own arguments are over the input that it was planned with.
    pub(super) planned: Arc<AggregateFunctionExpr>,
    pub(super) arguments: Vec<Expr>,
    pub(super) filter: Option<Expr>,
}

impl Grouping {
    /// `None` if `aggregate` has grouping sets, or an aggregate that no server computes.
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

    /// Whether the states of a finer grouping can stand for its own. `DataFusion` has other states of two functions where there
    /// is no key.
    pub(super) fn may_refine(&self) -> bool {
        let has_other_states = |measure: &Measure| matches!(measure.planned.fun().name(), "approx_distinct" | "corr");
        !self.keys.is_empty() || !self.measures.iter().any(has_other_states)
    }

    /// The arguments and filters of all aggregates.
    pub(super) fn operands(&self) -> impl Iterator<Item = &Expr> {
        self.measures.iter().flat_map(|measure| measure.arguments.iter().chain(&measure.filter))
    }

    /// The input's columns that it reads, ascending.
    pub(super) fn columns(&self) -> Vec<usize> {
        let all = self.keys.iter().map(|(key, _)| key).chain(self.operands());
        all.flat_map(collect_columns).map(|column| column.index()).collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The same grouping with `inputs[i]` in place of its column `i`.
    pub(super) fn inlined(&self, inputs: &[Expr]) -> Option<Self> {
        self.rewritten(&mut |expr| inlined(expr, inputs))
    }

    /// The same grouping with each key, argument and filter as `rewrite` makes it.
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

    /// The same aggregates by other keys.
    pub(super) fn by(&self, keys: &FinerKeys) -> Self {
        Self { keys: keys.keys.clone(), measures: self.measures.clone() }
    }

    /// The partial aggregate over `input`.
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

    /// This grouping's output from `input`, given its keys and its states as expressions over that.
    pub(super) fn projected(&self, keys: Vec<Expr>, states: Vec<Expr>, input: Plan) -> Option<Plan> {
        let fields = self.measures.iter().map(|measure| measure.planned.state_fields().ok()).collect::<Option<Vec<_>>>()?;
        let names = self.keys.iter().map(|(_, name)| name).chain(fields.iter().flatten().map(|field| field.name()));
        let exprs: Vec<_> = keys.into_iter().chain(states).zip(names.cloned()).collect();
        Some(Arc::new(ProjectionExec::try_new(exprs, input).ok()?))
    }
}

/// The keys of a finer grouping: the parts of some expressions from which those can be computed later, once for each row of states.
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

    /// Adds a key unless it is there, and returns its column in the finer grouping's output.
    pub(super) fn add(&mut self, key: &Expr) -> Column {
        let at = self.keys.iter().position(|(known, _)| known == key).unwrap_or_else(|| {
            // `DataFusion` moves a filter through an aggregate by name, so only a column itself may have its name.
            let own = key.downcast_ref::<Column>().map(Column::name);
            let own = own.filter(|own| !own.starts_with("__key_") && self.keys.iter().all(|(_, name)| name != own));
            let name = own.map_or_else(|| format!("__key_{}", self.keys.len()), str::to_owned);
            self.keys.push((Arc::clone(key), name));
            self.keys.len() - 1
        });
        Column::new(&self.keys[at].1, at)
    }

    /// An expression over the finer grouping's output. Its largest parts for which `is_key` holds become keys. `None` if it reads a column
    /// outside those.
    pub(super) fn split(&mut self, expr: &Expr, is_key: &dyn Fn(&Expr) -> bool) -> Option<Expr> {
        replace_parts(expr, &mut |part| is_key(part).then(|| Arc::new(self.add(part)) as Expr))
    }

    /// The columns of states in the finer grouping's output.
    pub(super) fn states(&self, output: &Schema) -> Vec<Expr> {
        columns(output).split_off(self.len())
    }
}

/// Replaces the largest parts of an expression that read columns and for which `replacement` has one. `None` if a column remains.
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
