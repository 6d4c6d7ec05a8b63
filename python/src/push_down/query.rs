//! The result of an optimised plan, as a table with one partition.

use std::fmt;
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::{Field, Fields, Schema, SchemaRef};
use datafusion::catalog::{Session, TableProvider};
use datafusion::common::runtime::SpawnedTask;
use datafusion::common::tree_node::TreeNodeRecursion;
use datafusion::common::{Result, project_schema};
use datafusion::error::DataFusionError;
use datafusion::execution::{SendableRecordBatchStream, SessionState, TaskContext};
use datafusion::logical_expr::{Expr, LogicalPlan, TableType};
use datafusion::physical_expr::{EquivalenceProperties, PhysicalExpr};
use datafusion::physical_plan::execution_plan::{Boundedness, EmissionType};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{DisplayAs, DisplayFormatType, ExecutionPlan, Partitioning, PlanProperties, displayable};
use flightcache_macros::async_impl;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _};

use super::tasks::spawning;
use crate::engine::execute_plan;

/// Returns a unique name for the column at `index`. A query result may have duplicate column names, but a table may not.
pub(super) fn column_name(index: usize) -> String {
    format!("column_{index}")
}

/// An optimised plan, with the session that runs it.
#[derive(Clone, Debug)]
pub(super) struct PushedPlan {
    pub(super) plan: LogicalPlan,
    pub(super) state: SessionState,
    /// Whether the plan has a function or a table that may be written in Python.
    pub(super) calls_python: bool,
}

impl PushedPlan {
    /// Returns the plan as a table whose columns have the metadata of `expected`. The operators are planned once without being
    /// run, so that an error is found while the caller can still fall back to the original DataFrame.
    pub(super) async fn into_table(self, expected: &Schema) -> Result<Arc<dyn TableProvider>> {
        let (operators, _) = self.clone().operators().await?;
        let planned = operators.schema();
        let fields = planned.fields().iter().zip(expected.fields()).enumerate().map(|(index, (field, original))| {
            Field::clone(field).with_name(column_name(index)).with_metadata(original.metadata().clone())
        });
        let schema = Arc::new(Schema::new_with_metadata(fields.collect::<Fields>(), planned.metadata().clone()));
        // The first line is wider than a box of the format `tree`, which therefore cuts the name before its first line break.
        let name = format!("PushedDown with these operators:\n{}", displayable(&*operators).indent(false).to_string().trim_end());
        Ok(Arc::new(PushedTable { plan: self, schema, name }))
    }

    /// Plans operators over the tables' current files.
    ///
    /// A panic must not reach the FFI, which would abort the process. So planning runs in a task, as the operators do. Dropping the
    /// future cancels the task.
    async fn operators(self) -> Result<(Arc<dyn ExecutionPlan>, Arc<TaskContext>)> {
        let Self { plan, mut state, calls_python } = self;
        state.mark_start_execution();
        let planning = async move { Ok((state.query_planner().create_physical_plan(&plan, &state).await?, state.task_ctx())) };
        let task = spawning(calls_python, || SpawnedTask::spawn(planning));
        task.join().await.map_err(|e| DataFusionError::ExecutionJoin(Box::new(e)))?
    }
}

#[derive(Clone, Debug)]
struct PushedTable {
    plan: PushedPlan,
    schema: SchemaRef,
    /// The name of the table's scan, which lists the planned operators. The FFI shows only an operator's name in `explain()`.
    name: String,
}

#[async_impl]
impl TableProvider for PushedTable {
    fn schema(&self) -> SchemaRef {
        Arc::clone(&self.schema)
    }

    fn table_type(&self) -> TableType {
        TableType::View
    }

    async fn scan(
        &self,
        _state: &dyn Session,
        projection: Option<&Vec<usize>>,
        _filters: &[Expr],
        _limit: Option<usize>,
    ) -> Result<Arc<dyn ExecutionPlan>> {
        let output = EquivalenceProperties::new(project_schema(&self.schema, projection)?);
        let properties =
            PlanProperties::new(output, Partitioning::UnknownPartitioning(1), EmissionType::Both, Boundedness::Bounded);
        let columns = projection.cloned().unwrap_or_else(|| (0..self.schema.fields().len()).collect());
        Ok(Arc::new(PushedScan { table: self.clone(), columns, properties: Arc::new(properties) }))
    }
}

/// A scan of a [`PushedTable`], which plans and runs new operators for each execution.
#[derive(Debug)]
struct PushedScan {
    table: PushedTable,
    /// The indexes of the table's columns that the scan returns.
    columns: Vec<usize>,
    properties: Arc<PlanProperties>,
}

impl DisplayAs for PushedScan {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl ExecutionPlan for PushedScan {
    fn name(&self) -> &str {
        &self.table.name
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn children(&self) -> Vec<&Arc<dyn ExecutionPlan>> {
        Vec::new()
    }

    fn apply_expressions(
        &self,
        _: &mut dyn FnMut(&Arc<dyn PhysicalExpr>) -> Result<TreeNodeRecursion>,
    ) -> Result<TreeNodeRecursion> {
        Ok(TreeNodeRecursion::Continue)
    }

    fn with_new_children(self: Arc<Self>, _: Vec<Arc<dyn ExecutionPlan>>) -> Result<Arc<dyn ExecutionPlan>> {
        Ok(self)
    }

    fn execute(&self, _: usize, _: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let calls_python = self.table.plan.calls_python;
        let started =
            self.table.plan.clone().operators().map(|planned| planned.and_then(|(plan, context)| execute_plan(plan, context)));
        let mut batches = started.try_flatten_stream().boxed();
        let batches = futures::stream::poll_fn(move |context| spawning(calls_python, || batches.poll_next_unpin(context)));
        let schema = self.schema();
        let columns = self.columns.clone();
        // If an operator's task panics, polling the stream resumes that panic, so it is caught here.
        let renamed = std::panic::AssertUnwindSafe(batches).catch_unwind().map(move |batch| {
            let batch = batch.map_err(|_| DataFusionError::Internal("an operator has panicked".to_owned()))??;
            let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
            Ok(RecordBatch::try_new_with_options(Arc::clone(&schema), batch.project(&columns)?.into_parts().1, &options)?)
        });
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), renamed)))
    }
}
