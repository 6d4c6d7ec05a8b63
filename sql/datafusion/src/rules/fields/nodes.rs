//! Propagates which nested fields are needed from each node of a plan to its inputs.

use std::collections::HashSet;
use std::sync::Arc;

use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{Column, DFSchema, JoinType, Result};
use datafusion::logical_expr::expr_rewriter::{NamePreserver, SavedName};
use datafusion::logical_expr::utils::merge_schema;
use datafusion::logical_expr::{Aggregate, Expr, ExprSchemable as _, Extension, Join, LogicalPlan, Projection, Union, Window};
use flightcache_dialect::walk::{PlanWalks as _, with_stack};

use super::expressions::{Needs, Rewriter, add, is_selection};
use super::steps::{FieldAccess, Path, infallible, is_part, part_column, take};
use super::{scans, unnest};

/// Rewrites a plan so that it keeps all its output columns, while its inputs return only the nested fields that it uses.
pub(super) fn with_all_columns(plan: LogicalPlan) -> Result<Transformed<LogicalPlan>> {
    let needs = vec![vec![Path::new()]; plan.schema().fields().len()];
    narrow(plan, &needs).map(Transformed::yes)
}

/// Rewrites a plan to have a column for each nested field in `needs`. The result may lack the other columns.
fn narrow(plan: LogicalPlan, needs: &[Vec<Path>]) -> Result<LogicalPlan> {
    with_stack(|| {
        let schema = Arc::clone(plan.schema());
        let plan = plan.map_subqueries_dyn(with_all_columns)?.data;
        take_missing(pass_on(plan, needs)?, &schema, needs)
    })
}

pub(super) fn narrow_input(input: Arc<LogicalPlan>, needs: &[Vec<Path>]) -> Result<Arc<LogicalPlan>> {
    narrow(Arc::unwrap_or_clone(input), needs).map(Arc::new)
}

/// Pushes the required nested fields, `needs`, down to a node's inputs. The resulting plan returns each of these fields, either
/// as its own column or inside an enclosing value.
fn pass_on(plan: LogicalPlan, needs: &[Vec<Path>]) -> Result<LogicalPlan> {
    match plan {
        LogicalPlan::Projection(node) => projection(node, needs),
        LogicalPlan::Aggregate(node) => aggregate(node, needs),
        LogicalPlan::Window(node) => window(node, needs),
        LogicalPlan::Join(node) => join(node, needs),
        LogicalPlan::Filter(node) => scans::filter(node, needs),
        LogicalPlan::Union(node) if needs.iter().flatten().any(|path| !path.is_empty()) => union(node, needs),
        LogicalPlan::Unnest(node) if unnest::can_narrow(&node) => unnest::narrow(node, needs),
        LogicalPlan::SubqueryAlias(_) => same_columns(plan, needs.to_vec())?.recompute_schema(),
        LogicalPlan::Sort(ref sort) if sort.fetch.is_none() => same_columns(plan, needs.to_vec()),
        LogicalPlan::Sort(_) | LogicalPlan::Limit(_) => same_columns(plan, without_casts(needs)),
        LogicalPlan::Extension(ref node) if passes_any_columns(node) => same_columns(plan, without_casts(needs)),
        other => Ok(other.map_children_dyn(with_all_columns)?.data),
    }
}

/// Adds a projection if the plan lacks a column for a needed nested field, or has such a column that is no longer needed. `needs`
/// has one entry for each column of `schema`.
fn take_missing(plan: LogicalPlan, schema: &DFSchema, needs: &[Vec<Path>]) -> Result<LogicalPlan> {
    let present: HashSet<Column> = plan.schema().columns().into_iter().collect();
    let mut unused: HashSet<&Column> = present.iter().filter(|column| is_part(&column.name)).collect();
    let mut is_complete = true;
    let mut items = Vec::new();
    for ((whole, field), paths) in schema.columns().iter().zip(schema.fields()).zip(needs) {
        for path in paths {
            let taken = (1..=path.len()).rfind(|&steps| present.contains(&part_column(whole, &path[..steps]))).unwrap_or(0);
            let part = part_column(whole, path);
            is_complete &= taken == path.len();
            unused.remove(&part);
            items.push(named(take(part_column(whole, &path[..taken]).into(), field, path, taken), part));
        }
    }
    if is_complete && unused.is_empty() {
        Ok(plan)
    } else {
        Projection::try_new(items, Arc::new(plan)).map(LogicalPlan::Projection)
    }
}

pub(super) fn named(expr: Expr, column: Column) -> Expr {
    SavedName::Saved { relation: column.relation, name: column.name }.restore(expr)
}

/// Shortens each chain of field accesses and casts in `needs`, so that it ends before its first cast that may fail. A scan can
/// then evaluate the chains without failing on rows that a later operator would have removed.
pub(super) fn without_casts(needs: &[Vec<Path>]) -> Needs {
    needs.iter().map(|paths| distinct(paths.iter().map(|path| infallible(path)))).collect()
}

pub(super) fn distinct<'a>(paths: impl Iterator<Item = &'a [FieldAccess]>) -> Vec<Path> {
    let mut distinct = Vec::new();
    for path in paths {
        add(&mut distinct, path);
    }
    distinct
}

/// Returns whether an extension node passes its input's columns through unchanged, and reads none of them itself. A view's
/// security barrier is such a node.
fn passes_any_columns(Extension { node }: &Extension) -> bool {
    matches!(node.inputs()[..], [input] if Arc::ptr_eq(input.schema(), node.schema()))
        && node.expressions().is_empty()
        && node.necessary_children_exprs(&[]).is_some_and(|needed| needed.iter().all(Vec::is_empty))
}

/// Pushes the needed nested fields through a node that has the same columns as its only input.
fn same_columns(plan: LogicalPlan, needs: Needs) -> Result<LogicalPlan> {
    let input = Arc::clone(plan.inputs()[0].schema());
    let mut rewriter = Rewriter::new(&input, needs);
    let plan = plan.map_expressions_dyn(|expr| rewriter.whole(expr).map(Transformed::yes))?.data;
    Ok(plan.map_children_dyn(|input| narrow(input, &rewriter.needs).map(Transformed::yes))?.data)
}

fn projection(node: Projection, needs: &[Vec<Path>]) -> Result<LogicalPlan> {
    let input = Arc::clone(node.input.schema());
    let mut rewriter = Rewriter::new(&input, Needs::new());
    let mut items = Vec::new();
    for ((expr, whole), paths) in node.expr.iter().zip(node.schema.columns()).zip(needs) {
        let may_repeat = is_selection(expr);
        for path in distinct(paths.iter().map(|path| if may_repeat { &path[..] } else { &[] })) {
            items.push(named(rewriter.part(expr.clone(), &path)?, part_column(&whole, &path)));
        }
    }
    Projection::try_new(items, narrow_input(node.input, &rewriter.needs)?).map(LogicalPlan::Projection)
}

/// Rewrites the calls of an aggregate or a window, which are the last columns of `schema`.
fn calls(rewriter: &mut Rewriter<'_>, calls: &[Expr], schema: &DFSchema, needs: &[Vec<Path>]) -> Result<Vec<Expr>> {
    let mut items = Vec::new();
    for (call, at) in calls.iter().zip(schema.fields().len() - calls.len()..) {
        let whole = Column::from(schema.qualified_field(at));
        let unaliased = call.clone().unalias();
        let passed = needs[at].iter().map(|path| rewriter.passed(&unaliased, schema.field(at), path));
        let mut paths = distinct(passed.collect::<Result<Vec<_>>>()?.into_iter());
        paths.resize(paths.len().max(1), Path::new());
        for path in paths {
            items.push(named(rewriter.part(call.clone(), &path)?, part_column(&whole, &path)));
        }
    }
    Ok(items)
}

fn aggregate(node: Aggregate, needs: &[Vec<Path>]) -> Result<LogicalPlan> {
    let input = Arc::clone(node.input.schema());
    let mut rewriter = Rewriter::new(&input, Needs::new());
    let mut key = |key: Expr| {
        let name = NamePreserver::new_for_projection().save(&key);
        Ok(Transformed::yes(name.restore(rewriter.whole(key)?)))
    };
    let keys = node.group_expr.into_iter().map(|expr| match expr {
        Expr::GroupingSet(_) => Ok(expr.map_children(&mut key)?.data),
        _ => Ok(key(expr)?.data),
    });
    let keys = keys.collect::<Result<_>>()?;
    let calls = calls(&mut rewriter, &node.aggr_expr, &node.schema, needs)?;
    Aggregate::try_new(narrow_input(node.input, &rewriter.needs)?, keys, calls).map(LogicalPlan::Aggregate)
}

fn window(node: Window, needs: &[Vec<Path>]) -> Result<LogicalPlan> {
    let input = Arc::clone(node.input.schema());
    let mut rewriter = Rewriter::new(&input, needs[..input.fields().len()].to_vec());
    let calls = calls(&mut rewriter, &node.window_expr, &node.schema, needs)?;
    Window::try_new(calls, narrow_input(node.input, &rewriter.needs)?).map(LogicalPlan::Window)
}

fn join(mut node: Join, needs: &[Vec<Path>]) -> Result<LogicalPlan> {
    let schemas = [&node.left, &node.right].map(|side| Arc::clone(side.schema()));
    let [left_width, right_width] = schemas.each_ref().map(|schema| schema.fields().len());
    let (left, right) = match node.join_type {
        JoinType::Inner | JoinType::Left | JoinType::Right | JoinType::Full => needs.split_at(left_width),
        JoinType::LeftSemi | JoinType::LeftAnti | JoinType::LeftMark => (&needs[..left_width], &[][..]),
        JoinType::RightSemi | JoinType::RightAnti | JoinType::RightMark => (&[][..], &needs[..right_width]),
    };
    let mut sides = [Rewriter::new(&schemas[0], without_casts(left)), Rewriter::new(&schemas[1], without_casts(right))];
    for (left, right) in &mut node.on {
        for (key, side) in [left, right].into_iter().zip(&mut sides) {
            // A cast to the same type serves only to give a computed key a name.
            let is_idle = matches!(&*key, Expr::Cast(cast) if cast.expr.get_type(side.schema)? == key.get_type(side.schema)?);
            *key = match side.whole(std::mem::take(key))? {
                Expr::Cast(cast) if is_idle && cast.expr.try_as_col().is_some() => *cast.expr,
                other => other,
            };
        }
    }
    if let Some(filter) = node.filter.take() {
        let both = merge_schema(&[&node.left, &node.right]);
        let mut rewriter = Rewriter::new(&both, Needs::new());
        rewriter.is_conditional = true;
        node.filter = Some(rewriter.whole(filter)?);
        for (at, paths) in rewriter.needs.iter().enumerate().filter(|(_, paths)| !paths.is_empty()) {
            let side = &mut sides[usize::from(at >= left_width)];
            let at = side.schema.index_of_column(&both.qualified_field(at).into())?;
            for path in paths {
                add(&mut side.needs[at], path);
            }
        }
    }
    // A mark join's output column takes its table qualifier from the other side's columns, so each side keeps at least one
    // column.
    if matches!(node.join_type, JoinType::LeftMark | JoinType::RightMark) {
        for side in sides.iter_mut().filter(|side| side.needs.iter().all(Vec::is_empty)) {
            side.needs.iter_mut().take(1).for_each(|paths| paths.push(Path::new()));
        }
    }
    node.left = narrow_input(node.left, &sides[0].needs)?;
    node.right = narrow_input(node.right, &sides[1].needs)?;
    LogicalPlan::Join(node).recompute_schema()
}

/// Pushes the needed nested fields through a union. Union columns are matched by position, so each input gets a projection of
/// exactly these fields.
fn union(node: Union, needs: &[Vec<Path>]) -> Result<LogicalPlan> {
    let parts = |from: &DFSchema| {
        let wholes = from.columns().into_iter().zip(node.schema.iter()).zip(needs);
        let parts = wholes.flat_map(|((column, whole), paths)| {
            paths.iter().map(move |path| named(take(column.clone().into(), whole.1, path, 0), part_column(&whole.into(), path)))
        });
        parts.collect::<Vec<_>>()
    };
    let fields = parts(&node.schema).iter().map(|part| part.to_field(&node.schema)).collect::<Result<_>>()?;
    let schema = Arc::new(DFSchema::new_with_metadata(fields, node.schema.metadata().clone())?);
    let narrowed = |input: Arc<LogicalPlan>| {
        let projection = Projection::try_new(parts(input.schema()), input)?;
        Ok(Arc::new(with_all_columns(LogicalPlan::Projection(projection))?.data))
    };
    Ok(LogicalPlan::Union(Union { inputs: node.inputs.into_iter().map(narrowed).collect::<Result<_>>()?, schema }))
}
