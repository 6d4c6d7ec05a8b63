//! Drops the rows that cannot be among the first of their partition, before a window's sort gets them.
//!
//! ```text
//!  Filter: rank <= 3               Filter: rank <= 3
//!   Window: rank                    Window: rank
//!    Sort                 ---->      Sort
//!     Repartition                     Repartition
//!      rows                            TopRows
//!                                       rows
//! ```
//!
//! For each partition the operator keeps the three least [words](crate::sort::words) of the first key of the order. A row with a greater word
//! has three rows before it. All other rows pass, and the window and the filter decide as before. So the operator may stop at any time: when
//! its memory is full it emits the rows that it holds, and when its table grows too large it lets all further ones pass.

use std::fmt;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, BooleanArray, RecordBatch};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{SortOptions, filter_record_batch};
use arrow::datatypes::{DataType, Schema};
use datafusion::common::config::ConfigOptions;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _, TreeNodeRecursion};
use datafusion::common::{Result, ScalarValue, internal_err};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::logical_expr::Operator;
use datafusion::physical_expr::expressions::{BinaryExpr, Column, Literal};
use datafusion::physical_expr::split_conjunction;
use datafusion::physical_optimizer::PhysicalOptimizerRule;
use datafusion::physical_plan::coalesce_partitions::CoalescePartitionsExec;
use datafusion::physical_plan::execution_plan::replace_children_if_necessary;
use datafusion::physical_plan::filter::FilterExec;
use datafusion::physical_plan::metrics::{ExecutionPlanMetricsSet, MetricBuilder, MetricsSet};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::repartition::RepartitionExec;
use datafusion::physical_plan::sorts::sort::SortExec;
use datafusion::physical_plan::sorts::sort_preserving_merge::SortPreservingMergeExec;
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{DisplayAs, DisplayFormatType, ExecutionPlan, PlanProperties};
use flightcache_size::copied_bytes;
use futures::{Stream, TryStreamExt as _};

use crate::compact_batches::own;
use crate::keys::KeyTable;
use crate::sort::words::{has_words, words};
use crate::task::Task;
use crate::window::{sorted_calls, window_function};
use crate::{Batches, Expr, MAX_ROWS, Plan};

/// A better word moves the worse ones of its partition, so there must be few.
const MAX_PLACES: usize = 128;
/// The table may have so many more places than it has seen rows. Beyond that, most partitions keep all their rows.
const SPARE_PLACES: usize = 1 << 20;

/// Which rows are wanted. Columns are given by their numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopRows {
    pub partition: Vec<usize>,
    /// The first key of the order.
    pub key: usize,
    pub options: SortOptions,
    /// The greatest rank.
    pub places: usize,
    /// Rows with equal keys take one place together, as for `dense_rank`.
    pub is_dense: bool,
}

impl TopRows {
    fn partition_types(&self, schema: &Schema) -> Option<Vec<DataType>> {
        self.partition.iter().map(|&column| Some(schema.fields().get(column)?.data_type().clone())).collect()
    }

    fn is_supported(&self, schema: &Schema) -> bool {
        (1..=MAX_PLACES).contains(&self.places)
            && schema.fields().get(self.key).is_some_and(|key| has_words(key.data_type()))
            && self.partition_types(schema).is_some_and(|types| types.is_empty() || KeyTable::supports(&types))
    }
}

/// Puts a [`TopRowsExec`] below each window whose rank a filter bounds.
#[derive(Debug)]
pub struct KeepTopRows;

impl PhysicalOptimizerRule for KeepTopRows {
    fn optimize(&self, plan: Plan, _: &ConfigOptions) -> Result<Plan> {
        plan.transform_up(|plan| {
            let Some(filter) = plan.downcast_ref::<FilterExec>() else { return Ok(Transformed::no(plan)) };
            let mut bounds = split_conjunction(filter.predicate()).into_iter().filter_map(upper_bound);
            match bounds.find_map(|(column, places)| below_window(filter.input(), column, places)) {
                Some(input) => replace_children_if_necessary(plan, vec![input]).map(Transformed::yes),
                None => Ok(Transformed::no(plan)),
            }
        })
        .data()
    }

    fn name(&self) -> &'static str {
        "keep_top_rows"
    }

    fn schema_check(&self) -> bool {
        true
    }
}

fn column_of(expr: &Expr) -> Option<usize> {
    expr.downcast_ref::<Column>().map(Column::index)
}

/// The column that a condition bounds, and its greatest value. The simplifier has put the constant on the right.
fn upper_bound(condition: &Expr) -> Option<(usize, usize)> {
    let comparison = condition.downcast_ref::<BinaryExpr>()?;
    let &ScalarValue::UInt64(Some(bound)) = comparison.right().downcast_ref::<Literal>()?.value() else { return None };
    let greatest = match comparison.op() {
        Operator::Eq | Operator::LtEq => bound,
        Operator::Lt => bound.checked_sub(1)?,
        _ => return None,
    };
    Some((column_of(comparison.left())?, greatest.try_into().ok()?))
}

fn with_input(plan: &Plan, input: Plan) -> Option<Plan> {
    replace_children_if_necessary(Arc::clone(plan), vec![input]).ok()
}

/// The plan with a [`TopRowsExec`], if `column` is the rank of a window at its top.
fn below_window(plan: &Plan, column: usize, places: usize) -> Option<Plan> {
    if let Some(projection) = plan.downcast_ref::<ProjectionExec>() {
        return with_input(plan, below_window(projection.input(), column_of(&projection.expr()[column].expr)?, places)?);
    }
    let calls = sorted_calls(&**plan)?;
    let input = plan.children()[0];
    let bounded = calls.get(column.checked_sub(input.schema().fields().len())?)?;
    let key = bounded.order_by().first()?;
    let name =
        |call: &Arc<dyn datafusion::physical_expr::window::WindowExpr>| Some(window_function(&**call)?.fun().name().to_owned());
    // Other functions may look at the rows that come later.
    let is_rank = |call| {
        matches!(name(call).as_deref(), Some("row_number" | "rank" | "dense_rank")) && call.order_by().first() == Some(key)
    };
    let rows = TopRows {
        partition: bounded.partition_by().iter().map(column_of).collect::<Option<_>>()?,
        key: column_of(&key.expr)?,
        options: key.options,
        places,
        is_dense: name(bounded)? == "dense_rank",
    };
    with_input(plan, below_sort(input, rows, false).filter(|_| calls.iter().all(is_rank))?)
}

/// Rows that need no sort are left alone: the window streams them.
fn below_sort(plan: &Plan, rows: TopRows, has_passed_sort: bool) -> Option<Plan> {
    let is_sort = plan.is::<SortExec>();
    let only_moves_rows =
        is_sort || plan.is::<SortPreservingMergeExec>() || plan.is::<RepartitionExec>() || plan.is::<CoalescePartitionsExec>();
    if only_moves_rows && plan.fetch().is_none() {
        return with_input(plan, below_sort(plan.children()[0], rows, has_passed_sort || is_sort)?);
    }
    Some(Arc::new(TopRowsExec::try_new(Arc::clone(plan), rows).ok().filter(|_| has_passed_sort)?))
}

/// Returns some of its input, in its order: at least all rows that are wanted.
#[derive(Clone, Debug)]
pub struct TopRowsExec {
    input: Plan,
    rows: TopRows,
    metrics: ExecutionPlanMetricsSet,
}

impl TopRowsExec {
    pub fn try_new(input: Plan, rows: TopRows) -> Result<Self> {
        if !rows.is_supported(&input.schema()) {
            return internal_err!("the top rows cannot be found by these columns");
        }
        Ok(Self { input, rows, metrics: ExecutionPlanMetricsSet::new() })
    }

    pub fn rows(&self) -> &TopRows {
        &self.rows
    }
}

impl DisplayAs for TopRowsExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let schema = self.schema();
        let TopRows { partition, key, options, places, .. } = &self.rows;
        let partition: Vec<&str> = partition.iter().map(|&column| schema.field(column).name().as_str()).collect();
        write!(
            f,
            "TopRowsExec: partition=[{}], order={} {options}, places={places}",
            partition.join(", "),
            schema.field(*key).name()
        )
    }
}

impl ExecutionPlan for TopRowsExec {
    fn name(&self) -> &'static str {
        "TopRowsExec"
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        self.input.properties()
    }

    fn children(&self) -> Vec<&Plan> {
        vec![&self.input]
    }

    fn maintains_input_order(&self) -> Vec<bool> {
        vec![true]
    }

    fn apply_expressions(&self, _: &mut dyn FnMut(&Expr) -> Result<TreeNodeRecursion>) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn with_new_children(self: Arc<Self>, children: Vec<Plan>) -> Result<Plan> {
        match <[_; 1]>::try_from(children) {
            Ok([input]) => Ok(Arc::new(Self::try_new(input, self.rows.clone())?)),
            Err(children) => internal_err!("{} inputs for one", children.len()),
        }
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let output_rows = MetricBuilder::new(&self.metrics).output_rows(partition);
        let task = Task::new(Arc::new(self.clone()), partition, context, &self.metrics);
        let batches = top_rows(Leaders::new(self.rows.clone(), &self.schema()), task.input()?, task);
        Ok(Box::pin(RecordBatchStreamAdapter::new(
            self.schema(),
            batches.inspect_ok(move |batch| output_rows.add(batch.num_rows())),
        )))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }
}

fn top_rows(mut leaders: Leaders, mut input: Batches, task: Task) -> impl Stream<Item = Result<RecordBatch>> {
    async_stream::try_stream! {
        let budget = task.budget();
        let mut kept = Vec::new();
        let mut kept_bytes = 0;
        let mut has_ended = false;
        while !has_ended && leaders.is_worthwhile() && budget.resize(leaders.bytes()) {
            while leaders.is_worthwhile() && budget.resize(leaders.bytes() + kept_bytes) {
                let Some(batch) = input.try_next().await? else {
                    has_ended = true;
                    break;
                };
                let _timer = task.compute_time.timer();
                let candidates = leaders.add(&batch)?;
                kept_bytes += candidates.batch.columns().iter().map(|column| copied_bytes(column)).sum::<usize>();
                kept_bytes += size_of_val(&candidates.partitions[..]);
                kept.push(candidates);
            }
            kept_bytes = 0;
            for candidates in kept.drain(..) {
                let timer = task.compute_time.timer();
                let leading = leaders.leading(&candidates.partitions, &leaders.words(&candidates.batch)?);
                let batch = filter_record_batch(&candidates.batch, &leading)?;
                drop(timer);
                if batch.num_rows() > 0 {
                    yield batch;
                }
                tokio::task::coop::consume_budget().await;
            }
        }
        drop((leaders, budget));
        while let Some(batch) = if has_ended { None } else { input.try_next().await? } {
            yield batch;
        }
    }
}

/// The least words of each partition so far.
struct Leaders {
    rows: TopRows,
    /// `None` if all rows are one partition.
    partitions: Option<KeyTable>,
    /// For each partition, one for each place, ascending.
    words: Vec<u64>,
    seen_rows: usize,
}

/// Rows that may still be wanted, and their partitions.
struct Candidates {
    batch: RecordBatch,
    partitions: Vec<u32>,
}

impl Leaders {
    fn new(rows: TopRows, schema: &Schema) -> Self {
        let partitions = rows.partition_types(schema).filter(|types| !types.is_empty()).map(|types| KeyTable::new(&types));
        Self { rows, partitions, words: Vec::new(), seen_rows: 0 }
    }

    fn bytes(&self) -> usize {
        self.partitions.as_ref().map_or(0, KeyTable::bytes) + self.words.capacity() * size_of::<u64>()
    }

    fn is_worthwhile(&self) -> bool {
        self.words.len() <= (self.seen_rows + SPARE_PLACES).min(MAX_ROWS)
    }

    /// For each row, a word that is less for a row that comes earlier.
    fn words(&self, batch: &RecordBatch) -> Result<Vec<u64>> {
        let key = batch.column(self.rows.key);
        let mut words = words(key)?;
        if self.rows.options.descending {
            for word in &mut words {
                *word = !*word;
            }
        }
        let of_null = if self.rows.options.nulls_first { 0 } else { u64::MAX };
        for (word, is_valid) in words.iter_mut().zip(key.nulls().into_iter().flatten()) {
            *word = if is_valid { *word } else { of_null };
        }
        Ok(words)
    }

    fn add(&mut self, batch: &RecordBatch) -> Result<Candidates> {
        let TopRows { places, is_dense, .. } = self.rows;
        let keys: Vec<ArrayRef> = self.rows.partition.iter().map(|&column| Arc::clone(batch.column(column))).collect();
        let mut partitions = self.partitions.as_mut().map_or_else(|| Ok(vec![0; batch.num_rows()]), |table| table.add(&keys))?;
        self.words.resize(self.partitions.as_ref().map_or(1, KeyTable::len) * places, u64::MAX);
        self.seen_rows += batch.num_rows();
        let words = self.words(batch)?;
        // This also brings the partitions' words into the processor's caches.
        let leading = self.leading(&partitions, &words);
        for row in leading.values().set_indices() {
            let least = &mut self.words[partitions[row] as usize * places..][..places];
            let word = words[row];
            if word < least[places - 1] && !(is_dense && least.contains(&word)) {
                let mut place = places - 1;
                while place > 0 && least[place - 1] > word {
                    least[place] = least[place - 1];
                    place -= 1;
                }
                least[place] = word;
            }
        }
        let leading = self.leading(&partitions, &words);
        // Copying most rows would cost more than it frees.
        if leading.true_count() > batch.num_rows() / 2 {
            return Ok(Candidates { batch: own(batch)?, partitions });
        }
        partitions = leading.values().set_indices().map(|row| partitions[row]).collect();
        Ok(Candidates { batch: own(&filter_record_batch(batch, &leading)?)?, partitions })
    }

    /// The rows that have fewer rows before them than there are places.
    fn leading(&self, partitions: &[u32], words: &[u64]) -> BooleanArray {
        let places = self.rows.places;
        BooleanBuffer::collect_bool(words.len(), |row| words[row] <= self.words[partitions[row] as usize * places + places - 1])
            .into()
    }
}
