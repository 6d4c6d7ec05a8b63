//! Operators that replace group keys with integer codes before an aggregate and restore the keys afterwards, and the dictionary
//! that they share.

use std::fmt;
use std::sync::{Arc, OnceLock};

use arrow::array::{ArrayRef, AsArray as _, RecordBatch, UInt32Array, new_null_array};
use arrow::datatypes::{DataType, Field, Schema, UInt32Type};
use datafusion::common::{Result, resources_err};
use datafusion::execution::memory_pool::{MemoryConsumer, MemoryReservation};
use datafusion::execution::{SendableRecordBatchStream, TaskContext};
use datafusion::physical_expr::EquivalenceProperties;
use datafusion::physical_plan::metrics::{BaselineMetrics, ExecutionPlanMetricsSet, MetricsSet};
use datafusion::physical_plan::stream::RecordBatchStreamAdapter;
use datafusion::physical_plan::{DisplayAs, DisplayFormatType, ExecutionPlan, PlanProperties};
use futures::StreamExt as _;
use parking_lot::RwLock;

use super::values::NumberedRows;
use crate::task::batch_of;
use crate::{MAX_ROWS, Plan};

/// The distinct values of the group keys that the build side of one join supplies.
///
/// Its memory is released when the plan is dropped. If it does not fit, the statement runs again without codes.
pub(super) struct Dictionary {
    /// The position of each encoded column among the aggregate's keys.
    positions: Vec<usize>,
    /// The distinct keys and their codes. The lock is held while one batch is processed, and never across an await. A panic
    /// under the lock fails the statement.
    table: RwLock<NumberedRows>,
    reservation: OnceLock<MemoryReservation>,
}

impl fmt::Debug for Dictionary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.positions.fmt(f)
    }
}

impl Dictionary {
    pub(super) fn new(positions: Vec<usize>, types: &[DataType]) -> Result<Arc<Self>> {
        let mut table = NumberedRows::new(types);
        // Reserve entry 0 for the key whose columns are all NULL. That key is encoded as a NULL code, so that it falls into the
        // same group as the NULL-padded rows of an outer join.
        table.add(&types.iter().map(|data_type| new_null_array(data_type, 1)).collect::<Vec<_>>())?;
        Ok(Arc::new(Self { positions, table: RwLock::new(table), reservation: OnceLock::new() }))
    }

    fn encode(&self, columns: &[ArrayRef], context: &TaskContext) -> Result<ArrayRef> {
        let mut table = self.table.write();
        let numbers = table.add(columns)?;
        let reservation =
            self.reservation.get_or_init(|| MemoryConsumer::new("HashJoinInput[codes]").register(context.memory_pool()));
        reservation.try_resize(table.bytes())?;
        if table.len() > MAX_ROWS {
            return resources_err!("the build side of a join has more than {MAX_ROWS} rows");
        }
        let nulls = numbers.contains(&0).then(|| numbers.iter().map(|&number| number > 0).collect());
        Ok(Arc::new(UInt32Array::new(numbers.into(), nulls)))
    }

    fn decode(&self, codes: &ArrayRef) -> Result<Vec<ArrayRef>> {
        let numbers: Vec<u32> = codes.as_primitive::<UInt32Type>().iter().map(Option::unwrap_or_default).collect();
        self.table.read().take(&numbers)
    }
}

#[derive(Clone, Debug)]
enum Direction {
    /// Appends a column with the dictionary code of each row's values in the given columns.
    Encode(Arc<Dictionary>, Vec<usize>),
    /// Replaces the first columns, which hold the codes of these dictionaries, by the original keys.
    Decode(Vec<Arc<Dictionary>>),
}

#[derive(Clone, Debug)]
pub(super) struct CodesExec {
    input: Plan,
    direction: Direction,
    properties: Arc<PlanProperties>,
    metrics: ExecutionPlanMetricsSet,
}

impl CodesExec {
    /// Appends a column with the dictionary code of `columns` to `input`, and replaces the columns in `unread` by placeholders.
    pub(super) fn encode(input: &Plan, columns: Vec<usize>, unread: &[usize], dictionary: &Arc<Dictionary>) -> Plan {
        let mut fields = input.schema().fields().to_vec();
        for &at in unread {
            fields[at] = Arc::new(Field::new(fields[at].name(), DataType::Null, true));
        }
        fields.push(Arc::new(Field::new(format!("__code_{}", fields[columns[0]].name()), DataType::UInt32, true)));
        let properties = PlanProperties::clone(input.properties())
            .with_eq_properties(EquivalenceProperties::new(Arc::new(Schema::new(fields))));
        Self::plan(Arc::clone(input), Direction::Encode(Arc::clone(dictionary), columns), Arc::new(properties))
    }

    /// Decodes the dictionary codes in `groups` back to key values, so that the output matches that of the `original` aggregate.
    pub(super) fn decode(groups: Plan, dictionaries: Vec<Arc<Dictionary>>, original: &Plan) -> Plan {
        Self::plan(groups, Direction::Decode(dictionaries), Arc::clone(original.properties()))
    }

    fn plan(input: Plan, direction: Direction, properties: Arc<PlanProperties>) -> Plan {
        Arc::new(Self { input, direction, properties, metrics: ExecutionPlanMetricsSet::new() })
    }

    fn apply(&self, batch: &RecordBatch, context: &TaskContext) -> Result<RecordBatch> {
        let schema = self.schema();
        let mut columns = batch.columns().to_vec();
        match &self.direction {
            Direction::Encode(dictionary, encoded) => {
                columns.push(dictionary.encode(batch.project(encoded)?.columns(), context)?);
                for &at in encoded.iter().filter(|&&at| schema.field(at).data_type().is_null()) {
                    columns[at] = new_null_array(&DataType::Null, batch.num_rows());
                }
            }
            Direction::Decode(dictionaries) => {
                let mut keys = Vec::new();
                for (dictionary, codes) in dictionaries.iter().zip(columns.drain(..dictionaries.len())) {
                    keys.extend(dictionary.positions.iter().copied().zip(dictionary.decode(&codes)?));
                }
                keys.sort_by_key(|&(position, _)| position);
                for (position, key) in keys {
                    columns.insert(position, key);
                }
            }
        }
        batch_of(&schema, columns, batch.num_rows())
    }
}

/// If `plan` decodes dictionary-encoded group keys, returns the input index of its output `column`. Returns `None` for any
/// other operator, or unless `column` lies after all the decoded keys.
pub(crate) fn result_before_decoding(plan: &Plan, column: usize) -> Option<usize> {
    let Direction::Decode(dictionaries) = &plan.downcast_ref::<CodesExec>()?.direction else { return None };
    let positions = || dictionaries.iter().flat_map(|dictionary| &dictionary.positions);
    positions().all(|&position| position < column).then(|| column - positions().count() + dictionaries.len())
}

impl DisplayAs for CodesExec {
    fn fmt_as(&self, _: DisplayFormatType, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let columns = match &self.direction {
            Direction::Encode(_, columns) => columns.clone(),
            Direction::Decode(dictionaries) => dictionaries.iter().flat_map(|dictionary| dictionary.positions.clone()).collect(),
        };
        let names: Vec<String> = columns.into_iter().map(|at| self.schema().field(at).name().clone()).collect();
        write!(f, "{}: keys=[{}]", self.name(), names.join(", "))
    }
}

impl ExecutionPlan for CodesExec {
    flightcache_dialect::single_input_operator!(|old, input| Self::plan(
        input,
        old.direction.clone(),
        Arc::clone(&old.properties)
    ));

    fn name(&self) -> &'static str {
        if matches!(self.direction, Direction::Encode(..)) { "EncodeKeysExec" } else { "DecodeKeysExec" }
    }

    fn properties(&self) -> &Arc<PlanProperties> {
        &self.properties
    }

    fn execute(&self, partition: usize, context: Arc<TaskContext>) -> Result<SendableRecordBatchStream> {
        let metrics = BaselineMetrics::new(&self.metrics, partition);
        let operator = self.clone();
        let batches = self.input.execute(partition, Arc::clone(&context))?.map(move |batch| {
            let _timer = metrics.elapsed_compute().timer();
            operator.apply(&batch?, &context).inspect(|batch| metrics.record_output(batch.num_rows()))
        });
        Ok(Box::pin(RecordBatchStreamAdapter::new(self.schema(), batches)))
    }

    fn metrics(&self) -> Option<MetricsSet> {
        Some(self.metrics.clone_inner())
    }
}
