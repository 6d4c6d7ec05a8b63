//! The rule that routes each hash join's keys to the scans that they can reduce.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{JoinType, NullEquality, Result};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr_common::physical_expr::is_volatile;
use datafusion::physical_plan::joins::HashJoinExec;
use datafusion::physical_plan::recursive_query::RecursiveQueryExec;
use datafusion::physical_plan::{ExecutionPlan, replace_children_if_necessary};
use flightcache_dialect::PhysicalRule;
use flightcache_dialect::walk::for_each_physical;
use flightcache_proto::predicate;

use super::collect::{BuildKey, CollectKeysExec};
use super::columns::{column_of, origins};
use super::recheck::rechecked;
use crate::scan::join_keys::{self, JoinFilter, ScanFilter};
use crate::scan::source::cached_scan;
use crate::scan::spread::{InStages, with_source};

/// Filters the cache's scans by the keys of the hash joins above them.
///
/// A key is pushed through projections, filters, unions, the keys of aggregates and windows, and other joins, where it also
/// follows equal keys to the other side. In each scan that it reaches, it replaces the join's own dynamic filter, which holds
/// only the bounds if there are more than 150 keys.
///
/// This rule must run after all rules that move joins or scans, including
/// [`AGGREGATE_PUSHDOWN`](crate::rules::AGGREGATE_PUSHDOWN). The resulting plan must run in one process, because the operator
/// that collects the keys cannot be serialised.
pub const JOIN_FILTERS: PhysicalRule = PhysicalRule::Whole("flightcache_join_filters", |plan, config| {
    let filtered = add_join_filters(Arc::clone(&plan), config)?;
    if InStages::of(config).is_some() { with_joined_columns(plan, &filtered) } else { Ok(filtered) }
});

/// Applies [`JOIN_FILTERS`] to a plan that runs in one process. Joins that already have their filters stay as they are.
pub fn add_join_filters(plan: Arc<dyn ExecutionPlan>, config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
    if config.optimizer.enable_dynamic_filter_pushdown { route(plan, &[], config) } else { Ok(plan) }
}

/// Tells each scan of `plan` which of its columns have join filters in `filtered`. Tasks add those filters themselves.
fn with_joined_columns(plan: Arc<dyn ExecutionPlan>, filtered: &Arc<dyn ExecutionPlan>) -> Result<Arc<dyn ExecutionPlan>> {
    let mut columns: Vec<Vec<usize>> = Vec::new();
    for_each_physical(filtered, |plan| {
        columns.extend(cached_scan(&**plan).map(|(_, source)| source.join_filters.iter().map(|it| it.column.index()).collect()));
    });
    let mut columns = columns.into_iter();
    plan.transform_up(|plan| {
        let scan = with_source(&*plan, |source| source.joined_columns = columns.next().unwrap_or_default());
        Ok(scan.map_or(Transformed::no(plan), Transformed::yes))
    })
    .data()
}

/// Returns whether a join's result is the same without the probe rows whose keys are absent from its build side.
pub fn drops_unmatched_probe_rows(join: &HashJoinExec) -> bool {
    !join.null_aware && !matches!(join.join_type(), JoinType::Right | JoinType::Full | JoinType::RightAnti | JoinType::RightMark)
}

/// A join filter that is being pushed down the plan.
struct Traveller {
    filter: Arc<JoinFilter>,
    /// The id of the join's own dynamic filter.
    replaces: Option<u64>,
    /// Number of scans that the filter has reached so far.
    scans: Cell<usize>,
}

/// The index of an operator's output column, and the filter on that column.
type Route = (usize, Rc<Traveller>);

/// Pushes join filters down to the scans of `plan`. `routes` holds the filters of the joins above, each with the output column
/// that it applies to. Joins within `plan` add their own filters.
fn route(plan: Arc<dyn ExecutionPlan>, routes: &[Route], config: &ConfigOptions) -> Result<Arc<dyn ExecutionPlan>> {
    if plan.children().is_empty() {
        return Ok(filtered_scan(&*plan, routes).unwrap_or(plan));
    }
    // Add no join filters inside a recursive query. A filter is built only once, but the join's keys differ in each iteration.
    if plan.is::<RecursiveQueryExec>() {
        return Ok(plan);
    }
    let origins: Vec<_> = routes.iter().map(|(column, _)| origins(&*plan, *column, config)).collect();
    let join = plan.downcast_ref::<HashJoinExec>();
    let own = join.map_or_default(own_routes);
    let scans = |at: usize| routes[at].1.scans.get();
    let mut is_covered = vec![false; routes.len()];
    let mut rechecks = Vec::new();
    let mut children = Vec::new();
    for (child, input) in plan.children().into_iter().enumerate() {
        let mut passed: Vec<Route> = Vec::new();
        let mut to_recheck = Vec::new();
        for (at, origins) in origins.iter().enumerate() {
            for origin in origins.iter().filter(|origin| origin.child == child) {
                // Skip a filter from a higher join if it was already applied to this join's build side. This join derives its
                // own filter from the remaining build rows, so that filter removes at least the same rows from the probe side.
                if is_covered[at] && own.iter().any(|((column, _), _)| *column == origin.column) {
                    continue;
                }
                passed.push((origin.column, Rc::clone(&routes[at].1)));
                to_recheck.extend(origin.needs_recheck.then_some(at));
            }
        }
        if child == 1 {
            passed.extend(own.iter().map(|(route, _)| route.clone()));
        }
        let before: Vec<usize> = (0..routes.len()).map(scans).collect();
        children.push(route(Arc::clone(input), &passed, config)?);
        rechecks.extend(to_recheck.into_iter().filter(|&at| scans(at) > before[at]));
        // Check that the filter is pushed down for only one column. Its count of reached scans is shared by all its columns, so
        // otherwise an increase would not prove that this column reached a scan.
        let is_alone = |at: usize| routes.iter().filter(|(_, other)| Rc::ptr_eq(other, &routes[at].1)).count() == 1;
        is_covered = (0..routes.len()).map(|at| scans(at) > before[at] && is_alone(at)).collect();
    }
    let used: Vec<BuildKey> = own.into_iter().filter(|((_, key), _)| key.scans.get() > 0).map(|(_, key)| key).collect();
    if let Some(join) = join.filter(|_| !used.is_empty()) {
        let nulls_match = join.null_equality() == NullEquality::NullEqualsNull;
        children[0] = Arc::new(CollectKeysExec::new(Arc::clone(&children[0]), used, nulls_match));
    }
    let plan = replace_children_if_necessary(plan, children)?;
    rechecked(plan, rechecks.into_iter().map(|at| (routes[at].0, Arc::clone(&routes[at].1.filter))))
}

/// Creates a filter for each key of a join, to be pushed down its probe side. Returns no filters if the join's result depends on
/// unmatched probe rows.
fn own_routes(join: &HashJoinExec) -> Vec<(Route, BuildKey)> {
    if !drops_unmatched_probe_rows(join) || join.left().is::<CollectKeysExec>() {
        return Vec::new();
    }
    let replaces = join.dynamic_expressions_produced().first().and_then(|filter| filter.expression_id());
    let of_key = |(build, probe): &(Arc<dyn PhysicalExpr>, Arc<dyn PhysicalExpr>)| {
        let column = column_of(probe, &join.right().schema())?;
        let data_type = build.data_type(&join.left().schema()).ok().filter(join_keys::is_supported)?;
        if is_volatile(build) {
            return None;
        }
        let name = build.downcast_ref::<Column>().map_or_else(|| build.to_string(), |column| column.name().to_owned());
        let (filter, settle) = JoinFilter::new(name);
        let traveller = Traveller { filter: Arc::clone(&filter), replaces, scans: Cell::new(0) };
        Some(((column, Rc::new(traveller)), BuildKey { expr: Arc::clone(build), data_type, filter, settle }))
    };
    join.on().iter().filter_map(of_key).collect()
}

/// If `plan` is a scan of the cache, returns a copy that also applies the join filters in `routes`. Only filters on a table
/// column are added. Returns `None` if there are none.
fn filtered_scan(plan: &dyn ExecutionPlan, routes: &[Route]) -> Option<Arc<dyn ExecutionPlan>> {
    let (config, source) = cached_scan(plan).filter(|_| !routes.is_empty())?;
    // Scans that were converted from native Parquet scans, and scans whose server takes no hints, keep `DataFusion`'s own dynamic join
    // filter.
    if config.limit.is_some() || source.routed.is_some() || source.table.predicate_version < predicate::HINTS_VERSION {
        return None;
    }
    let table = &source.table.schema;
    let mut filtered = source.clone();
    for (column, traveller) in routes {
        let expr = match &source.aggregate {
            Some(pushed) => pushed.key(*column),
            None => source.projection.source.expr_iter().nth(*column),
        };
        let Some(column) = expr.and_then(|expr| column_of(&expr, table)) else { continue };
        let column = Column::new(table.field(column).name(), column);
        filtered.join_filters.push(ScanFilter { column, filter: Arc::clone(&traveller.filter) });
        filtered.dynamic.retain(|filter| traveller.replaces.is_none() || filter.expression_id() != traveller.replaces);
        traveller.scans.set(traveller.scans.get() + 1);
    }
    if filtered.join_filters.len() == source.join_filters.len() {
        return None;
    }
    with_source(plan, |source| *source = filtered)
}
