//! Carries a column of dictionary codes from the build side of a join up through the operators above it.
//!
//! The code becomes the last column of each operator, and all other columns keep their positions. So no expression has to be
//! rewritten. An encoded column that nothing else reads stays as a placeholder of the type NULL, which costs nothing to copy.

use std::sync::Arc;

use datafusion::common::JoinSide;
use datafusion::physical_expr::expressions::Column;
use datafusion::physical_expr::utils::collect_columns;
use datafusion::physical_plan::Partitioning;
use datafusion::physical_plan::coop::CooperativeExec;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::filter::{FilterExec, FilterExecBuilder};
use datafusion::physical_plan::joins::HashJoinExec;
use datafusion::physical_plan::joins::utils::{ColumnIndex, JoinFilter, build_join_schema};
use datafusion::physical_plan::projection::ProjectionExec;

use super::exec::{CodesExec, Dictionary};
use super::is_exchange;
use crate::{Expr, Plan};

/// A column of one of an operator's inputs: the index of the input, and the index of the column.
type InputColumn = (usize, usize);

/// Returns an output column of `plan`, with its name.
pub(crate) fn column(plan: &Plan, at: usize) -> (Expr, String) {
    let name = plan.schema().field(at).name().clone();
    (Arc::new(Column::new(&name, at)), name)
}

pub(super) fn columns_in<'a>(exprs: impl IntoIterator<Item = &'a Expr>) -> Vec<usize> {
    exprs.into_iter().flat_map(collect_columns).map(|column| column.index()).collect()
}

fn input_column(column: &ColumnIndex) -> Option<InputColumn> {
    (column.side != JoinSide::None).then_some((usize::from(column.side == JoinSide::Right), column.index))
}

/// Describes how an operator uses the columns of its inputs.
struct Usage {
    /// The input column that each output column copies, or `None` for a computed column.
    copied: Vec<Option<InputColumn>>,
    /// The input columns that the operator's expressions read.
    read: Vec<InputColumn>,
}

impl Usage {
    /// Describes how `plan` uses its input columns. Returns `None` if a column of dictionary codes cannot be passed through the
    /// operator.
    fn of(plan: &Plan) -> Option<Self> {
        let of_input = |input: usize, columns: Vec<usize>| columns.into_iter().map(move |column| (input, column));
        let selected = |all: Vec<Option<InputColumn>>, kept: Option<&[usize]>| match kept {
            Some(kept) => kept.iter().map(|&at| all[at]).collect(),
            None => all,
        };
        let unchanged = || (0..plan.children()[0].schema().fields().len()).map(|at| Some((0, at))).collect();
        if plan.fetch().is_some() || !plan.dynamic_expressions_produced().is_empty() {
            None
        } else if let Some(projection) = plan.downcast_ref::<ProjectionExec>() {
            let exprs = || projection.expr().iter().map(|column| &column.expr);
            let copied = exprs().map(|expr| Some((0, expr.downcast_ref::<Column>()?.index()))).collect();
            Some(Self { copied, read: of_input(0, columns_in(exprs().filter(|expr| !expr.is::<Column>()))).collect() })
        } else if let Some(filter) = plan.downcast_ref::<FilterExec>() {
            let read = of_input(0, columns_in([filter.predicate()])).collect();
            Some(Self { copied: selected(unchanged(), filter.projection().as_deref()), read })
        } else if let Some(join) = plan.downcast_ref::<HashJoinExec>() {
            let read = of_input(0, columns_in(join.on().iter().map(|(left, _)| left)))
                .chain(of_input(1, columns_in(join.on().iter().map(|(_, right)| right))))
                .chain(join.filter().into_iter().flat_map(JoinFilter::column_indices).filter_map(input_column));
            let copied = selected(joined_columns(join, join.left(), join.right()), join.projection.as_deref());
            Some(Self { copied, read: read.collect() })
        } else if plan.is::<CooperativeExec>() {
            Some(Self { copied: unchanged(), read: Vec::new() })
        } else {
            let read = match plan.properties().output_partitioning() {
                Partitioning::Hash(keys, _) => columns_in(keys),
                Partitioning::RoundRobinBatch(_) | Partitioning::UnknownPartitioning(_) => Vec::new(),
                Partitioning::Range(_) => return None,
            };
            let is_unordered = is_exchange(plan) && plan.properties().output_ordering().is_none();
            is_unordered.then(|| Self { copied: unchanged(), read: of_input(0, read).collect() })
        }
    }
}

/// Returns the source of each column that a join of these inputs has before its projection.
fn joined_columns(join: &HashJoinExec, left: &Plan, right: &Plan) -> Vec<Option<InputColumn>> {
    build_join_schema(&left.schema(), &right.schema(), join.join_type()).1.iter().map(input_column).collect()
}

/// Finds the highest join whose build side supplies `column`, and returns its depth below `plan`. The search descends only
/// through the probe sides of joins, so the depth identifies the join.
pub(super) fn build_side_of(plan: &Plan, column: usize) -> Option<usize> {
    match Usage::of(plan)?.copied[column]? {
        (0, _) if plan.is::<HashJoinExec>() => Some(0),
        (input, column) => Some(1 + build_side_of(plan.children()[input], column)?),
    }
}

/// Appends a column with the dictionary code of `columns` to the output of `plan`. The columns must come from one build side.
/// Those in `unread` may become placeholders.
pub(super) fn with_code(plan: &Plan, columns: &[usize], unread: &[usize], dictionary: &Arc<Dictionary>) -> Option<Plan> {
    let Usage { copied, mut read } = Usage::of(plan)?;
    read.extend(copied.iter().enumerate().filter(|(at, _)| !unread.contains(at)).filter_map(|(_, source)| *source));
    let (side, _) = copied[columns[0]]?;
    let columns: Vec<usize> = columns.iter().map(|&at| Some(copied[at]?.1)).collect::<Option<_>>()?;
    let unread: Vec<usize> = columns.iter().copied().filter(|&at| !read.contains(&(side, at))).collect();
    let mut inputs: Vec<Plan> = plan.children().into_iter().cloned().collect();
    let code = inputs[side].schema().fields().len();
    inputs[side] = if side == 0 && plan.is::<HashJoinExec>() {
        CodesExec::encode(&inputs[side], columns, &unread, dictionary)
    } else {
        with_code(&inputs[side], &columns, &unread, dictionary)?
    };
    let outputs = copied.into_iter().chain([Some((side, code))]);
    if let Some(join) = plan.downcast_ref::<HashJoinExec>() {
        let all = joined_columns(join, &inputs[0], &inputs[1]);
        let kept = outputs.map(|source| all.iter().position(|other| *other == source)).collect::<Option<_>>()?;
        join.builder().reset_state().with_projection(Some(kept)).with_new_children(inputs).ok()?.build_exec().ok()
    } else if let Some(projection) = plan.downcast_ref::<ProjectionExec>() {
        let exprs = projection.expr().iter().cloned().chain([column(&inputs[0], code).into()]);
        Some(Arc::new(ProjectionExec::try_new(exprs, inputs.pop()?).ok()?))
    } else if let Some(filter) = plan.downcast_ref::<FilterExec>() {
        let builder = FilterExecBuilder::new(Arc::clone(filter.predicate()), inputs.pop()?);
        Some(Arc::new(builder.apply_projection(Some(outputs.flatten().map(|(_, at)| at).collect())).ok()?.build().ok()?))
    } else {
        replace_children_if_necessary(Arc::clone(plan), inputs).ok()
    }
}
