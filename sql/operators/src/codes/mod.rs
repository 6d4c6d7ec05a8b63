//! Groups by integer dictionary codes in place of the columns that come from the build side of a join.
//!
//! ```text
//!                                     Decode: code -> name, city
//!  Aggregate by name, city             Aggregate by code
//!   Join                      ---->     Join
//!    customers                           Encode: name, city -> code
//!    sales                                customers
//!                                        sales
//! ```
//!
//! The strings are then hashed once for each build row and copied once for each group, instead of for each joined row. Equal
//! values have equal codes, so duplicate build keys need no care. The operators in between see an ordinary integer column, and
//! can repartition and spill it. Each task has its own dictionary, so a task that ends with a partial aggregate decodes the keys
//! of its states before they cross the network.
//!
//! `route.rs` carries a code up to the aggregate, and `exec.rs` has the dictionary and both operators.
//! `values.rs` assigns the codes.

mod exec;
mod route;
mod values;

use std::sync::Arc;

use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode, PhysicalGroupBy};
use datafusion::physical_plan::analyze::AnalyzeExec;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::recursive_query::RecursiveQueryExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::{ExecutionPlanProperties as _, InputOrderMode, Partitioning};
use flightcache_grouping::arrays::is_text;
use flightcache_grouping::keys::KeyTable;

pub(crate) use self::exec::result_before_decoding;
use self::exec::{CodesExec, Dictionary};
pub(crate) use self::route::column;
use self::route::{build_side_of, columns_in, with_code};
use crate::{CompactBatchesExec, Expr, Plan, TopRowsExec};

/// Makes aggregates group by integer dictionary codes in place of the strings of a join's build side.
pub fn group_by_codes(plan: Plan) -> Result<Plan> {
    let plan = rewritten(plan, true)?;
    let coded = plan.downcast_ref::<AggregateExec>().and_then(|aggregate| match aggregate.mode() {
        AggregateMode::Partial => over_coded_rows(aggregate),
        AggregateMode::PartialReduce => {
            let coded = CodedRows::of_states(aggregate, aggregate.input())?;
            Some((regrouped(aggregate, coded.keys, coded.rows)?, coded.dictionaries))
        }
        _ => None,
    });
    Ok(match coded {
        Some((states, dictionaries)) => CodesExec::decode(states, dictionaries, &plan),
        None => plan,
    })
}

/// Returns whether a plan holds a dictionary of codes, which cannot spill.
pub fn has_codes(plan: &Plan) -> bool {
    plan.is::<CodesExec>() || plan.children().into_iter().any(has_codes)
}

/// Rewrites all aggregates of a plan to group by dictionary codes. A code hashes to a different partition than its value, so
/// `may_repartition` must be false if an operator above may rely on the partitioning.
fn rewritten(plan: Plan, may_repartition: bool) -> Result<Plan> {
    if plan.is::<RecursiveQueryExec>() {
        return Ok(plan);
    }
    let ignores_partitions = plan.is::<ProjectionExec>()
        || plan.is::<FilterExec>()
        || plan.is::<CooperativeExec>()
        || plan.is::<SortExec>()
        || plan.is::<CompactBatchesExec>()
        || plan.is::<TopRowsExec>()
        || as_partial(&plan).is_some();
    let mixes_partitions = is_exchange(&plan) || plan.is::<SortPreservingMergeExec>() || plan.is::<AnalyzeExec>();
    let child = |child| rewritten(child, mixes_partitions || (may_repartition && ignores_partitions)).map(Transformed::yes);
    let plan = plan.map_children(child)?.data;
    let is_allowed = may_repartition || plan.output_partitioning().partition_count() == 1;
    Ok(is_allowed.then(|| by_codes(&plan)).flatten().unwrap_or(plan))
}

/// Returns whether `plan` only moves rows between partitions.
pub(crate) fn is_exchange(plan: &Plan) -> bool {
    plan.is::<RepartitionExec>() || plan.is::<CoalescePartitionsExec>()
}

pub(crate) fn as_partial(plan: &Plan) -> Option<&AggregateExec> {
    plan.downcast_ref::<AggregateExec>().filter(|aggregate| *aggregate.mode() == AggregateMode::Partial)
}

/// Rewrites a final aggregate, and the partial aggregate below it, to group by dictionary codes.
fn by_codes(plan: &Plan) -> Option<Plan> {
    let last = plan.downcast_ref::<AggregateExec>()?;
    if matches!(last.mode(), AggregateMode::Single | AggregateMode::SinglePartitioned) {
        let (groups, dictionaries) = over_coded_rows(last)?;
        return Some(CodesExec::decode(groups, dictionaries, plan));
    }
    matches!(last.mode(), AggregateMode::Final | AggregateMode::FinalPartitioned).then_some(())?;
    let exchange = Some(last.input()).filter(|input| is_exchange(input) && input.fetch().is_none());
    let states = exchange.map_or(last.input(), |exchange| exchange.children()[0]);
    let CodedRows { rows: states, keys, dictionaries } = CodedRows::of_states(last, states)?;
    let states: Plan = match exchange.map(|exchange| exchange.output_partitioning().partition_count()) {
        None => states,
        Some(1) => Arc::new(CoalescePartitionsExec::new(states)),
        Some(partitions) => {
            let by_keys = Partitioning::Hash(keys.iter().map(|(key, _)| Arc::clone(key)).collect(), partitions);
            Arc::new(RepartitionExec::try_new(states, by_keys).ok()?)
        }
    };
    Some(CodesExec::decode(regrouped(last, keys, states)?, dictionaries, plan))
}

/// Rewrites an aggregate over raw rows (not partial states) to group by dictionary codes.
fn over_coded_rows(aggregate: &AggregateExec) -> Option<(Plan, Vec<Arc<Dictionary>>)> {
    let arguments = aggregate.aggr_expr().iter().flat_map(|function| function.expressions());
    let operands: Vec<Expr> = arguments.chain(aggregate.filter_expr().iter().flatten().cloned()).collect();
    let coded = CodedRows::new(aggregate.input(), aggregate.group_expr(), columns_in(&operands))?;
    Some((regrouped(aggregate, coded.keys, coded.rows)?, coded.dictionaries))
}

/// Returns a copy of `aggregate` that groups `input` by `keys`. Returns `None` if the aggregate has grouping sets or a limit,
/// or depends on the row order.
pub(crate) fn regrouped(aggregate: &AggregateExec, keys: Vec<(Expr, String)>, input: Plan) -> Option<Plan> {
    let is_plain = !aggregate.group_expr().has_grouping_set()
        && *aggregate.input_order_mode() == InputOrderMode::Linear
        && aggregate.limit_options().is_none()
        && aggregate.aggr_expr().iter().all(|function| function.order_bys().is_empty());
    let keys = is_plain.then(|| PhysicalGroupBy::new_single(keys))?;
    let functions = aggregate.aggr_expr().to_vec();
    let filters = aggregate.filter_expr().to_vec();
    Some(Arc::new(AggregateExec::try_new(*aggregate.mode(), keys, functions, filters, input, aggregate.input_schema()).ok()?))
}

/// The input of an aggregate, with a further column for the codes of each dictionary.
struct CodedRows {
    rows: Plan,
    /// The new group keys: the codes of each dictionary, and then the keys that are not encoded.
    keys: Vec<(Expr, String)>,
    dictionaries: Vec<Arc<Dictionary>>,
}

impl CodedRows {
    /// Dictionary-encodes the group keys of the `states` that the aggregate `merging` reads.
    fn of_states(merging: &AggregateExec, states: &Plan) -> Option<Self> {
        let state_columns = merging.group_expr().expr().len()..states.schema().fields().len();
        let (rows, dictionaries) = if let Some(partial) = as_partial(states) {
            over_coded_rows(partial)?
        } else {
            // The partial aggregate was pushed below the join, so the states are the join's output.
            let coded = Self::new(states, merging.group_expr(), state_columns.clone().collect())?;
            let columns = coded.keys.into_iter().chain(state_columns.clone().map(|at| column(states, at)));
            (Arc::new(ProjectionExec::try_new(columns, coded.rows).ok()?) as Plan, coded.dictionaries)
        };
        let keys = (0..rows.schema().fields().len() - state_columns.len()).map(|at| column(&rows, at)).collect();
        Some(Self { rows, keys, dictionaries })
    }

    /// Dictionary-encodes the group keys that come from a join's build side, for each build side that supplies a string key.
    /// `read` lists the other columns that the aggregate reads.
    fn new(rows: &Plan, grouping: &PhysicalGroupBy, mut read: Vec<usize>) -> Option<Self> {
        let schema = rows.schema();
        let type_of = |column: usize| schema.field(column).data_type().clone();
        // Each build side is listed with the positions of its keys, and with their columns in `rows`.
        let mut sides: Vec<(usize, Vec<usize>, Vec<usize>)> = Vec::new();
        for (position, (key, _)) in grouping.expr().iter().enumerate() {
            let column = key.downcast_ref::<Column>().map(Column::index).filter(|&column| KeyTable::supports(&[type_of(column)]));
            let Some((side, column)) = column.and_then(|column| build_side_of(rows, column)).zip(column) else { continue };
            if let Some((_, positions, columns)) = sides.iter_mut().find(|(known, ..)| *known == side) {
                positions.push(position);
                columns.push(column);
            } else {
                sides.push((side, vec![position], vec![column]));
            }
        }
        sides.retain(|(.., columns)| columns.iter().any(|&column| is_text(&type_of(column))));
        let is_plain = |position: &usize| sides.iter().all(|(_, positions, _)| !positions.contains(position));
        let plain: Vec<_> =
            (0..grouping.expr().len()).filter(is_plain).map(|position| grouping.expr()[position].clone()).collect();
        read.extend(columns_in(plain.iter().map(|(key, _)| key)));
        let mut coded = Self { rows: Arc::clone(rows), keys: Vec::new(), dictionaries: Vec::new() };
        for (_, positions, columns) in sides {
            let dictionary =
                Dictionary::new(positions, &columns.iter().map(|&column| type_of(column)).collect::<Vec<_>>()).ok()?;
            let unread: Vec<usize> = columns.iter().copied().filter(|column| !read.contains(column)).collect();
            coded.rows = with_code(&coded.rows, &columns, &unread, &dictionary)?;
            coded.keys.push(column(&coded.rows, schema.fields().len() + coded.keys.len()));
            coded.dictionaries.push(dictionary);
        }
        coded.keys.extend(plain);
        (!coded.dictionaries.is_empty()).then_some(coded)
    }
}

#[cfg(test)]
mod tests;
