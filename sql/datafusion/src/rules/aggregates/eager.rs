//! The rule that aggregates before a join: eager aggregation (Yan and Larson, VLDB 1995).
//!
//! Take `SELECT d.region, avg(f.price) FROM f JOIN d ON f.shop = d.id GROUP BY d.region`.
//!
//! 1. All aggregates read one side of the join, `f`.
//! 2. That side is grouped by all else that is needed of it: here `f.shop`.
//! 3. The join pairs each row of states with the rows of `d` that each of the group's rows would have met.
//! 4. The final aggregate merges the states. Those that met two rows are merged twice, as the rows would have counted twice.
//!
//! If aggregating at the scan would produce too many groups, the aggregate may still be placed between two joins: for example,
//! above the join with a calendar table, and below the joins with a few small tables. The later joins, and the group keys from
//! their tables, are then computed once per group instead of once per row.
//!
//! An `unnest` repeats rows as a join does. So to count the words of `unnest(string_split(message, ' '))`, the messages are counted
//! first, and each distinct message is split once.
//!
//! The states are `DataFusion`'s own, so no aggregate is rewritten and no result changes its type.

use std::sync::Arc;

use arrow::datatypes::Schema;
use datafusion::common::{JoinSide, JoinType};
use datafusion::physical_expr::expressions::{CastExpr, Column, Literal, case, is_null, lit};
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::joins::HashJoinExec;
use datafusion::physical_plan::joins::utils::{ColumnIndex, JoinFilter, build_join_schema};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::unnest::{ListUnnest, UnnestExec};
use datafusion::physical_plan::{ChildrenPropertiesMode, ExecutionPlan as _, ReplaceChildrenOptions};
use flightcache_dialect::PhysicalRule;

use super::cases::by_cases;
use super::estimate::Estimator;
use super::expressions::{cannot_fail, column, columns, inlined, is_finer_key, is_null_of_nulls, refined_times};
use super::grouping::{FinerKeys, Grouping, Measure, replace_parts};
use super::scan_rows::ScanRows;
use super::{Expr, Plan};
use crate::scan::spread::InStages;

/// Minimum estimated number of input rows per group at which the aggregate is moved down to the scan. The join's selectivity does
/// not matter: its filter reaches the scan either way, and reduces rows and groups alike.
const MIN_REDUCTION: f64 = 4.0;
/// Minimum estimated number of input rows per group for aggregating above a join, which may have removed most of the rows.
const MIN_JOINED_REDUCTION: f64 = 32.0;
/// Minimum number of rows per scan request for aggregating before a join. Joining fewer rows costs less than an additional
/// operator.
const MIN_ROWS: f64 = 1_000.0;

/// Moves a partial aggregate below joins, towards the cache scan that its aggregates read, if statistics show that this reduces
/// the rows.
///
/// This rule must run after the sides of joins are chosen, and before filters and repartitions are placed.
/// [`with_rules`](crate::rules::with_rules) puts it there.
pub const EAGER_AGGREGATION: PhysicalRule = PhysicalRule::BottomUp("flightcache_eager_aggregation", |node, config| {
    let (partitions, in_stages) = (config.execution.target_partitions, InStages::of(config).is_some());
    let ways = [false, true].map(|between_joins| Eager { partitions, in_stages, between_joins });
    let Some(states) = ways.iter().find_map(|eager| eager.input_of_final(node)) else { return Ok(None) };
    Arc::clone(node).replace_children(vec![states], ReplaceChildrenOptions::new(ChildrenPropertiesMode::Recompute)).map(Some)
});

struct Eager {
    partitions: usize,
    in_stages: bool,
    /// Whether the partial aggregate may be placed above a lower join, instead of directly above the scan.
    between_joins: bool,
}

impl Eager {
    /// If `plan` is a final aggregate, returns the plan that replaces the partial aggregate below it.
    fn input_of_final(&self, plan: &Plan) -> Option<Plan> {
        let last = plan.downcast_ref::<AggregateExec>()?;
        let partial = last.input().downcast_ref::<AggregateExec>()?;
        let is_pair = matches!(last.mode(), AggregateMode::Final | AggregateMode::FinalPartitioned)
            && *partial.mode() == AggregateMode::Partial;
        if !is_pair || ScanRows::of(partial.input()).is_some() {
            return None;
        }
        // `inlined(&[])` substitutes nothing here. It is called to reject volatile expressions.
        self.states(&Grouping::of(partial).filter(Grouping::may_refine)?.inlined(&[])?, partial.input())
    }

    /// Builds a plan that is equivalent to applying the partial aggregate `grouping` to the plan `rows`, but aggregates closer
    /// to a scan.
    fn states(&self, grouping: &Grouping, rows: &Plan) -> Option<Plan> {
        if let Some(scan) = ScanRows::of(rows) {
            let estimator = Estimator::new(&scan, self.partitions)?;
            let over_table = grouping.inlined(&scan.columns)?;
            // If there would be very many groups, joining first is cheaper than aggregating first. A remote scan is the
            // exception, because aggregating there also saves network traffic.
            let joins_first = (self.in_stages || scan.source.is_local()) && estimator.has_many_combinations(&over_table);
            let pays = estimator.rows >= MIN_ROWS && estimator.least_reduction(&over_table) >= MIN_REDUCTION && !joins_first;
            estimator.is_in_range(&over_table).then_some(())?;
            // Require a group key. Without one, the new aggregate would emit a row even for an empty input, and the join would
            // see that extra row.
            return (pays && !grouping.keys.is_empty()).then(|| Some(Arc::new(grouping.partial(Arc::clone(rows))?) as Plan))?;
        }
        if rows.fetch().is_some() {
            return None;
        }
        if let Some(projection) = rows.downcast_ref::<ProjectionExec>() {
            let inputs: Vec<_> = projection.projection_expr().expr_iter().collect();
            return self.states(&grouping.inlined(&inputs)?, projection.input());
        }
        if let Some(filter) = rows.downcast_ref::<FilterExec>() {
            return self.below_filter(grouping, filter);
        }
        if let Some(unnest) = rows.downcast_ref::<UnnestExec>() {
            return self.below_unnest(grouping, unnest);
        }
        let join = rows.downcast_ref::<HashJoinExec>()?;
        let below = |grouping: &Grouping| {
            [JoinSide::Right, JoinSide::Left].into_iter().find_map(|side| self.below_join(grouping, join, side))
        };
        below(grouping).or_else(|| by_cases(grouping, &rows.schema(), &below))
    }

    /// Places the partial aggregate directly above `rows`, a join result, if `grouping` reads the columns of only one scan and
    /// reduces the rows enough.
    fn above_join(&self, grouping: &Grouping, rows: &Plan) -> Option<Plan> {
        (self.between_joins && !grouping.keys.is_empty() && ScanRows::of(rows).is_none()).then_some(())?;
        let (scan, over_table) = traced(grouping, rows)?;
        let estimator = Estimator::new(&scan, self.partitions)?;
        let pays = estimator.rows >= MIN_ROWS && estimator.least_reduction(&over_table) >= MIN_JOINED_REDUCTION;
        (pays && estimator.is_in_range(&over_table)).then(|| Some(Arc::new(grouping.partial(Arc::clone(rows))?) as Plan))?
    }

    fn below_filter(&self, grouping: &Grouping, filter: &FilterExec) -> Option<Plan> {
        let schema = filter.input().schema();
        let kept = filter.projection().as_ref().map(|kept| kept.iter().map(|&index| column(&schema, index)).collect());
        let grouping = grouping.inlined(&kept.unwrap_or_else(|| columns(&schema)))?;
        grouping.operands().all(|operand| cannot_fail(operand, &schema)).then_some(())?;
        let mut finer = FinerKeys::default();
        // Group by the predicate's value too, so that the filter can run after the aggregate. This causes no new errors,
        // because the filter evaluated the predicate for all rows anyway.
        let predicate = Arc::new(finer.add(&inlined(filter.predicate(), &[])?));
        let is_key = |part: &Expr| is_finer_key(part, &schema);
        let keys = grouping.keys.iter().map(|(key, _)| finer.split(key, &is_key)).collect::<Option<_>>()?;
        let states = FilterExec::try_new(predicate, self.states(&grouping.by(&finer), filter.input())?).ok()?;
        grouping.projected(keys, finer.states(&states.schema()), Arc::new(states))
    }

    /// Aggregates before one computed list is unnested, if no aggregate reads its items.
    fn below_unnest(&self, grouping: &Grouping, unnest: &UnnestExec) -> Option<Plan> {
        let &[ListUnnest { index_in_input_schema: list, depth }] = unnest.list_column_indices() else { return None };
        let projection = unnest.input().downcast_ref::<ProjectionExec>().filter(|_| unnest.struct_column_indices().is_empty())?;
        let inputs: Vec<_> = projection.projection_expr().expr_iter().collect();
        let schema = projection.input().schema();
        let measures = Some(grouping.by(&FinerKeys::default())).filter(|it| !it.columns().contains(&list))?.inlined(&inputs)?;
        measures.operands().all(|operand| cannot_fail(operand, &schema)).then_some(())?;
        // The columns keep their positions, so the keys stay as they are. A column that no key reads becomes a placeholder.
        let read = Grouping { keys: grouping.keys.clone(), measures: Vec::new() }.columns();
        let mut finer = FinerKeys::default();
        let mut kept = Vec::new();
        for (at, input) in projection.expr().iter().enumerate() {
            let expr = if at == list || read.contains(&at) { inlined(&input.expr, &[])? } else { lit(false) };
            kept.push((finer.split(&expr, &|part| is_finer_key(part, &schema))?, unnest.schema().field(at).name().clone()));
        }
        let states = self.states(&measures.by(&finer), projection.input())?;
        kept.extend(finer.states(&states.schema()).into_iter().zip((0..).map(|at| format!("__state_{at}"))));
        kept[list].1.clone_from(&projection.expr()[list].alias);
        let lists: Plan = Arc::new(ProjectionExec::try_new(kept, states).ok()?);
        let mut fields = lists.schema().fields().to_vec();
        fields[list] = Arc::clone(&unnest.schema().fields()[list]);
        let unnested = vec![ListUnnest { index_in_input_schema: list, depth }];
        let items = UnnestExec::new(lists, unnested, Vec::new(), Arc::new(Schema::new(fields)), unnest.options().clone()).ok()?;
        let keys = grouping.keys.iter().map(|(key, _)| Arc::clone(key)).collect();
        grouping.projected(keys, columns(&items.schema()).split_off(inputs.len()), Arc::new(items))
    }

    /// Builds a plan that is equivalent to applying the partial aggregate `grouping` to `join`, but aggregates the input on
    /// `side` before the join.
    fn below_join(&self, grouping: &Grouping, join: &HashJoinExec, side: JoinSide) -> Option<Plan> {
        let is_left = side == JoinSide::Left;
        let (is_padded, has_other) = role(*join.join_type(), is_left)?;
        let (input, other) = if is_left { (join.left(), join.right()) } else { (join.right(), join.left()) };
        let schema = input.schema();
        let origins = origins(join);
        let is_of_input = |expr: &Expr| collect_columns(expr).iter().all(|column| origins[column.index()].side == side);
        let to_input = columns_of_side(&origins, side, &schema);
        grouping.operands().all(is_of_input).then_some(())?;
        let measures = grouping.by(&FinerKeys::default()).inlined(&to_input)?;
        measures.operands().all(|operand| cannot_fail(operand, &schema)).then_some(())?;

        let mut finer = FinerKeys::default();
        let is_key = |part: &Expr| is_finer_key(part, &schema);
        let mut on = join.on().to_vec();
        for (left, right) in &mut on {
            let own = if is_left { left } else { right };
            // Group by the column rather than by its cast, because a join's dynamic filter can reach the scan only through a
            // plain column key.
            *own = finer.split(&inlined(own, &[])?, &|part| !part.is::<CastExpr>() && is_key(part))?;
        }
        let filter = match join.filter() {
            Some(filter) => Some(filter_of_keys(filter, side, &mut finer, &columns(&schema), &is_key)?),
            None => None,
        };
        // Rewrites a group key to read the new join's output. The columns of the aggregated side start at `input_at`, and those
        // of the other side at `other_at`.
        let key_over = |finer: &mut FinerKeys, key: &Expr, input_at: usize, other_at: usize| {
            replace_parts(key, &mut |part| {
                if !is_of_input(part) {
                    let index = origins[part.downcast_ref::<Column>()?.index()].index;
                    return Some(Arc::new(Column::new(other.schema().field(index).name(), other_at + index)));
                }
                // On the NULL-padded side of an outer join, only plain columns may become group keys. An expression such as
                // `coalesce(a, 0)` would give a different result for padded rows if it were computed below the join.
                let part = inlined(part, &to_input).filter(|part| is_key(part) && (!is_padded || part.is::<Column>()))?;
                let added = finer.add(&part);
                Some(Arc::new(Column::new(added.name(), input_at + added.index())))
            })
        };
        // Rewrite the keys twice. This first pass only collects the keys of the pushed-down aggregate, because the second pass
        // needs their count.
        grouping.keys.iter().try_for_each(|(key, _)| key_over(&mut finer, key, 0, 0).map(drop))?;
        let state_columns = measures.measures.iter().map(|measure| Some(measure.planned.state_fields().ok()?.len()));
        let state_columns = state_columns.collect::<Option<Vec<_>>>()?;
        let key_columns = finer.len();
        let input_at = if is_left || !has_other { 0 } else { other.schema().fields().len() };
        let other_at = if is_left { key_columns + state_columns.iter().sum::<usize>() } else { 0 };
        let keys: Vec<Expr> =
            grouping.keys.iter().map(|(key, _)| key_over(&mut finer, key, input_at, other_at)).collect::<Option<_>>()?;

        let finer_grouping = measures.by(&finer);
        let states = self.states(&finer_grouping, input).or_else(|| self.above_join(&finer_grouping, input))?;
        let children = if is_left { vec![states, Arc::clone(other)] } else { vec![Arc::clone(other), states] };
        let builder = join.builder().reset_state().with_on(on).with_filter(filter).with_projection(None);
        let joined = builder.with_new_children(children).ok()?.build_exec().ok()?;
        // Reject keys that cast a timestamp to a finer unit. Such a cast may overflow on rows that a later join removes, and only
        // a scan's statistics could rule that out.
        keys.iter().all(|key| refined_times(key, &joined.schema()).is_empty()).then_some(())?;
        let mut joined_states = columns(&joined.schema()).into_iter().skip(input_at + key_columns);
        let mut states = Vec::new();
        for (measure, count) in measures.measures.iter().zip(state_columns) {
            let own: Vec<_> = joined_states.by_ref().take(count).collect();
            states.extend(if is_padded { padded(measure, own)? } else { own });
        }
        grouping.projected(keys, states, joined)
    }
}

/// Returns the side and the input index of each output column of a join.
fn origins(join: &HashJoinExec) -> Vec<ColumnIndex> {
    let (_, all) = build_join_schema(&join.left().schema(), &join.right().schema(), join.join_type());
    join.projection.as_ref().map_or_else(|| all.clone(), |kept| kept.iter().map(|&index| all[index].clone()).collect())
}

/// Finds the scan below joins that supplies all columns of a grouping. Returns the scan, and the grouping rewritten over its
/// table's columns.
fn traced<'a>(grouping: &Grouping, rows: &'a Plan) -> Option<(ScanRows<'a>, Grouping)> {
    if let Some(scan) = ScanRows::of(rows) {
        return grouping.inlined(&scan.columns).map(|over_table| (scan, over_table));
    }
    if let Some(projection) = rows.downcast_ref::<ProjectionExec>() {
        return traced(&grouping.inlined(&projection.projection_expr().expr_iter().collect::<Vec<_>>())?, projection.input());
    }
    let join = rows.downcast_ref::<HashJoinExec>()?;
    let origins = origins(join);
    let read = grouping.columns();
    let side = origins[*read.first()?].side;
    let input = if side == JoinSide::Left { join.left() } else { join.right() };
    let (is_padded, _) = role(*join.join_type(), side == JoinSide::Left)?;
    (!is_padded && read.iter().all(|&column| origins[column].side == side)).then_some(())?;
    traced(&grouping.inlined(&columns_of_side(&origins, side, &input.schema()))?, input)
}

/// Maps a join's output columns to expressions over its input on `side`. Columns of the other side get a placeholder that is
/// never inlined.
fn columns_of_side(origins: &[ColumnIndex], side: JoinSide, input: &Schema) -> Vec<Expr> {
    origins.iter().map(|origin| if origin.side == side { column(input, origin.index) } else { lit(false) }).collect()
}

/// Returns whether a join pads the given input with NULLs, and whether it returns the other input's columns.
///
/// Returns `None` for a mark join, and if the join does not return the given input's rows.
fn role(join: JoinType, is_left: bool) -> Option<(bool, bool)> {
    match join {
        JoinType::Inner => Some((false, true)),
        JoinType::Left => Some((!is_left, true)),
        JoinType::Right => Some((is_left, true)),
        JoinType::Full => Some((true, true)),
        JoinType::LeftSemi | JoinType::LeftAnti => is_left.then_some((false, false)),
        JoinType::RightSemi | JoinType::RightAnti => (!is_left).then_some((false, false)),
        JoinType::LeftMark | JoinType::RightMark => None,
    }
}

/// Rewrites a join's condition for an input on `side` that is aggregated before the join. The columns that the condition reads
/// from that input are added to the aggregate's keys.
fn filter_of_keys(
    filter: &JoinFilter,
    side: JoinSide,
    finer: &mut FinerKeys,
    columns: &[Expr],
    is_key: &dyn Fn(&Expr) -> bool,
) -> Option<JoinFilter> {
    let mut origins = filter.column_indices().to_vec();
    for origin in origins.iter_mut().filter(|origin| origin.side == side) {
        origin.index = finer.add(columns.get(origin.index).filter(|column| is_key(column))?).index();
    }
    Some(JoinFilter::new(inlined(filter.expression(), &[])?, origins, Arc::clone(filter.schema())))
}

/// Corrects an aggregate's partial states after an outer join. Where the join has padded the states with NULLs, they are replaced
/// by the states that aggregating one all-NULL row would give.
fn padded(measure: &Measure, states: Vec<Expr>) -> Option<Vec<Expr>> {
    let [argument] = &measure.arguments[..] else { return None };
    let is_constant = argument.downcast_ref::<Literal>().is_some_and(|literal| !literal.value().is_null());
    let count: i64 = match measure.planned.fun().name() {
        _ if measure.planned.is_distinct() => return None,
        "avg" | "max" | "min" | "sum" if is_null_of_nulls(argument) => return Some(states),
        "count" if is_null_of_nulls(argument) => 0,
        "count" if is_constant && measure.filter.is_none() => 1,
        _ => return None,
    };
    let or_count = |state: Expr| case(None, vec![(is_null(Arc::clone(&state)).ok()?, lit(count))], Some(state)).ok();
    states.into_iter().map(or_count).collect()
}
