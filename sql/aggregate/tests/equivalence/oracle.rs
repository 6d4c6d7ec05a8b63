//! Runs a statement twice: by `DataFusion` alone over the selected rows, and with our states in place of its partial aggregate.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray, RecordBatch};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{cast, filter_record_batch};
use arrow::datatypes::DataType;
use arrow::row::{RowConverter, SortField};
use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::datasource::MemTable;
use datafusion::datasource::memory::MemorySourceConfig;
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode};
use datafusion::physical_plan::projection::ProjectionExec;
use datafusion::physical_plan::{ExecutionPlan, collect};
use datafusion::prelude::{SessionConfig, SessionContext};
use flightcache_aggregate::{Aggregator, ChunkColumn, Column, Conversion, Cursor, Merger, Paths, Plan};
use flightcache_piece::{Chunk, Selection};

use crate::table::{Form, chunk};

pub(crate) struct Oracle {
    table: RecordBatch,
    context: SessionContext,
    chunks: HashMap<(String, Form), Chunk>,
}

/// How the table is read.
#[derive(Clone, Debug)]
pub(crate) struct Reading {
    /// The storage formats of the column chunks, which are assigned to the columns in rotation.
    pub(crate) forms: Vec<Form>,
    /// The selected rows of each row group. All row groups share the table's chunks.
    pub(crate) masks: Vec<BooleanBuffer>,
    /// Whether partial aggregation results are emitted and merged after each batch, instead of only at the end.
    pub(crate) emits_early: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) paths: Paths,
    pub(crate) states: Vec<RecordBatch>,
    pub(crate) has_failed: bool,
}

impl Oracle {
    pub(crate) fn new(table: RecordBatch) -> Self {
        let state =
            SessionStateBuilder::new().with_config(SessionConfig::new().with_target_partitions(1)).with_default_features();
        let context = SessionContext::new_with_state(state.with_physical_optimizer_rules(Vec::new()).build());
        context.remove_optimizer_rule("single_distinct_aggregation_to_group_by");
        Self { table, context, chunks: HashMap::new() }
    }

    /// Creates an oracle whose session treats overflow as an error.
    pub(crate) fn checked(table: RecordBatch) -> Self {
        let oracle = Self::new(table);
        let mut state = oracle.context.state();
        flightcache_datafusion::checked::register(&mut state).unwrap();
        Self { context: state.into(), ..oracle }
    }

    pub(crate) fn all_rows(&self, form: Form) -> Reading {
        Reading { forms: vec![form], masks: vec![BooleanBuffer::new_set(self.table.num_rows())], emits_early: false }
    }

    /// Runs `sql` with this crate's aggregator and with plain `DataFusion`, and asserts that both return the same rows or both
    /// fail.
    pub(crate) async fn check(&mut self, sql: &str, reading: &Reading) -> Outcome {
        let selected = |mask: &BooleanBuffer| filter_record_batch(&self.table, &BooleanArray::new(mask.clone(), None)).unwrap();
        let rows = MemTable::try_new(self.table.schema(), vec![reading.masks.iter().map(selected).collect()]).unwrap();
        self.context.deregister_table("t").unwrap();
        self.context.register_table("t", Arc::new(rows)).unwrap();
        let theirs = self.context.sql(sql).await.unwrap().create_physical_plan().await.unwrap();
        let expected = collect(Arc::clone(&theirs), self.context.task_ctx()).await;
        let mut outcome = None;
        let ours = theirs.transform_up(|node| {
            let partial = node.downcast_ref::<AggregateExec>().filter(|exec| *exec.mode() == AggregateMode::Partial);
            let Some(partial) = partial else { return Ok(Transformed::no(node)) };
            let states = outcome.insert(self.aggregate(partial, reading)?).states.clone();
            Ok(Transformed::yes(MemorySourceConfig::try_new_exec(&[states], node.schema(), None)? as Arc<dyn ExecutionPlan>))
        });
        let ours = match ours {
            Ok(ours) => collect(ours.data, self.context.task_ctx()).await,
            Err(error) => Err(error),
        };
        match (ours, expected) {
            (Ok(found), Ok(expected)) => {
                assert!(
                    sorted(&found) == sorted(&expected),
                    "{sql}, {:?}\n{}\n{}",
                    reading.forms,
                    shown(&found),
                    shown(&expected)
                );
                outcome.expect("the statement has a partial aggregate")
            }
            (Err(_), Err(_)) => Outcome { has_failed: true, ..Outcome::default() },
            (ours, expected) => panic!("{sql}, {:?}: {:?}, but DataFusion: {:?}", reading.forms, ours.err(), expected.err()),
        }
    }

    fn aggregate(&mut self, exec: &AggregateExec, reading: &Reading) -> Result<Outcome> {
        let plan = Arc::new(Plan::new(exec)?);
        let mut input = exec.input();
        while let Some(projection) = input.downcast_ref::<ProjectionExec>() {
            input = projection.input();
        }
        let names = input.schema().fields().iter().map(|field| field.name().clone()).collect::<Vec<_>>();
        let keys: Vec<_> = names.into_iter().zip(reading.forms.iter().copied().cycle()).collect();
        for (name, form) in &keys {
            self.chunks.entry((name.clone(), *form)).or_insert_with(|| chunk(&in_file(&self.table, name), *form));
        }
        let mut aggregator = Aggregator::new(Arc::clone(&plan));
        let mut merger = Merger::new(Arc::clone(&plan));
        for mask in &reading.masks {
            let columns = keys.iter().map(|key| self.column(key)).collect();
            let mut cursor = Cursor::open(&plan, columns, Selection::matching(mask.clone()))?;
            while cursor.rows_left() > 0 {
                aggregator.step(&mut cursor)?;
                if reading.emits_early {
                    merger.push(aggregator.emit()?)?;
                }
            }
            aggregator.release_chunks();
        }
        merger.push(aggregator.emit()?)?;
        Ok(Outcome { paths: aggregator.paths(), states: merger.emit()?.into_iter().collect(), has_failed: false })
    }

    fn column(&self, key: &(String, Form)) -> Column<'_> {
        let array = &self.table[key.0.as_str()];
        if key.0 == "region" {
            return Column::Constant(array.slice(0, 1));
        }
        let data_type = file_type(&key.0).unwrap_or_else(|| array.data_type().clone());
        let to = array.data_type().clone();
        let conversion = (data_type != to).then(|| Box::new(move |array: &ArrayRef| Ok(cast(array, &to).unwrap())) as Conversion);
        Column::Chunk(ChunkColumn { chunk: &self.chunks[key], data_type, conversion, name_error: Box::new(|error| error) })
    }
}

/// Returns the type of `column` in the file, if it differs from the column's type in the table.
fn file_type(column: &str) -> Option<DataType> {
    match column {
        "kind" => Some(DataType::Utf8View),
        "saw" => Some(DataType::Int32),
        _ => None,
    }
}

fn in_file(table: &RecordBatch, column: &str) -> ArrayRef {
    file_type(column).map_or_else(|| Arc::clone(&table[column]), |data_type| cast(&table[column], &data_type).unwrap())
}

fn sorted(batches: &[RecordBatch]) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    for batch in batches {
        let fields = batch.columns().iter().map(|column| SortField::new(column.data_type().clone())).collect();
        let rows = RowConverter::new(fields).unwrap().convert_columns(batch.columns()).unwrap();
        all.extend(rows.iter().map(|row| row.data().to_vec()));
    }
    all.sort_unstable();
    all
}

fn shown(batches: &[RecordBatch]) -> String {
    let text = arrow::util::pretty::pretty_format_batches(batches).unwrap().to_string();
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines.truncate(16);
    lines.join("\n")
}
