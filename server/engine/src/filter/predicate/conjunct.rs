//! A conjunct is one operand of a filter's top-level `AND`. Each conjunct is evaluated separately, is checked against
//! statistics separately, and has its own part in the cache key of a result.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arrow::array::{Array as _, ArrayRef, AsArray as _, RecordBatch, RecordBatchOptions};
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::{DataType, Schema, SchemaRef};
use datafusion::common::tree_node::{Transformed, TreeNode as _};
use datafusion::common::{Column, DFSchema, DataFusionError};
use datafusion::logical_expr::{ColumnarValue, Expr};
use datafusion::physical_expr::PhysicalExpr;
use datafusion_proto::logical_plan::DefaultLogicalExtensionCodec;
use datafusion_proto::logical_plan::to_proto::serialize_expr;
use flightcache_base::opaque::Opaque;
use flightcache_datafusion::checked;
use flightcache_datafusion::kernels::with_kernels;
use flightcache_frontend::markers::Marker;
use flightcache_piece::SoughtValues;
use flightcache_proto::{Error, ErrorKind, Result};
use prost::Message as _;

use super::shape::{ConjunctShape, sought_values};
use super::{Binder, depends_on_time, of_expression, on_stack};
use crate::filter::open_ended::is_open_ended;
use crate::reuse::ColumnUse;

/// Maximum number of characters of a filter that an error message shows.
const MAX_EXCERPT_CHARS: usize = 1_000;

/// A boolean expression over some columns of a table.
pub(crate) struct Conjunct {
    expr: Opaque<Expr>,
    /// The physical expression, bound to `schema`.
    physical: Arc<dyn PhysicalExpr>,
    /// The form of `physical` that is evaluated, which has the faster kernels.
    faster: Arc<dyn PhysicalExpr>,
    /// The table columns that the conjunct refers to, in ascending order.
    columns: Vec<usize>,
    /// The fields of `columns`.
    schema: SchemaRef,
    shape: ConjunctShape,
    is_hint: bool,
    /// Whether the expression may nest too deeply for a thread's regular stack.
    is_deep: bool,
    is_open_ended: bool,
    canonical: OnceLock<Option<Vec<u8>>>,
    sought: OnceLock<Option<SoughtValues>>,
    /// Numbers of rows that were recently tested, and that matched. They affect only the order of evaluation, never a result.
    tested: AtomicU64,
    matched: AtomicU64,
    /// Whether the last index lookup for this condition left only a few candidate rows. This is only a performance hint, and
    /// never affects results.
    pub(crate) has_few_candidates: AtomicBool,
}

impl Conjunct {
    /// Binds `expr`, which must already be simplified. `may_fail` returns whether computing a column can fail for some rows.
    pub(super) fn new(binder: Binder<'_>, expr: Expr, is_hint: bool, may_fail: impl Fn(&usize) -> bool) -> Result<Self> {
        let invalid = |e: DataFusionError| of_expression(&e);
        let (columns, schema) = referenced_columns(&expr, binder.table)?;
        let physical = binder.planner.physical(expr.clone(), &schema).map_err(invalid)?;
        let data_type = physical.data_type(schema.inner()).map_err(invalid)?;
        if !matches!(data_type, DataType::Boolean | DataType::Null) {
            return Err(Error::invalid(format!("it is of type {data_type}, not boolean")));
        }
        Ok(Self {
            shape: if columns.iter().any(may_fail) { ConjunctShape::General } else { ConjunctShape::of(&expr, &schema) },
            is_open_ended: is_open_ended(&expr),
            expr: Opaque::new(expr),
            faster: with_kernels(&physical, schema.inner()),
            physical,
            columns,
            schema: Arc::clone(schema.inner()),
            is_hint,
            is_deep: binder.is_deep,
            canonical: OnceLock::new(),
            sought: OnceLock::new(),
            tested: AtomicU64::new(0),
            matched: AtomicU64::new(0),
            has_few_candidates: AtomicBool::new(false),
        })
    }

    /// Returns the table columns that the conjunct refers to, in ascending order.
    pub(crate) fn columns(&self) -> &[usize] {
        &self.columns
    }

    /// Returns the fields of [`Conjunct::columns`].
    pub(crate) fn schema(&self) -> &Schema {
        &self.schema
    }

    pub(crate) fn shape(&self) -> &ConjunctShape {
        &self.shape
    }

    /// Returns the values for which a single-column conjunct is true, if they are few and can be looked up in an index.
    pub(crate) fn sought(&self) -> Option<&SoughtValues> {
        let [field] = &self.schema.fields()[..] else { return None };
        self.sought.get_or_init(|| on_stack(self.is_deep, || sought_values(&self.expr, field.data_type()))).as_ref()
    }

    /// Returns whether this condition is an optional dynamic filter from a join or a top-k. The client checks the rows again,
    /// so the scan may return rows that fail the condition.
    pub(crate) fn is_hint(&self) -> bool {
        self.is_hint
    }

    /// Returns whether evaluating this condition may take unbounded time or memory, in which case it must run under resource
    /// limits.
    pub(crate) fn is_open_ended(&self) -> bool {
        self.is_open_ended
    }

    /// Returns the columns that an aggregate must be grouped by, so that this condition can filter its groups instead of the
    /// input rows. Returns `None` if the condition cannot be applied to groups.
    pub(crate) fn uses(&self) -> Option<Vec<ColumnUse>> {
        self.canonical().filter(|_| !self.is_open_ended && !self.columns.is_empty())?;
        (0..self.columns.len()).map(|column| ColumnUse::exact(&self.schema, column)).collect()
    }

    pub(super) fn is_deep(&self) -> bool {
        self.is_deep
    }

    pub(super) fn physical(&self) -> &Arc<dyn PhysicalExpr> {
        &self.physical
    }

    /// Returns a canonical encoding, which is equal only for conjuncts that compute the same result from the same values. Returns
    /// `None` for hints, and for conjuncts that have no such encoding.
    ///
    /// The encoding includes the full types of columns and literals. A column appears as its position in [`Conjunct::columns`].
    pub(crate) fn canonical(&self) -> Option<&[u8]> {
        self.canonical.get_or_init(|| on_stack(self.is_deep, || self.write_canonical())).as_deref()
    }

    fn write_canonical(&self) -> Option<Vec<u8>> {
        // A function is encoded by its name alone, so the name must fully determine its behavior. That is not true of a
        // function that tests a Bloom filter, for example.
        let is_opaque = |expr: &Expr| matches!(expr, Expr::ScalarFunction(call) if !is_known_by_name(call.func.name()));
        if self.is_hint || depends_on_time(&self.expr) || self.expr.exists(|expr| Ok(is_opaque(expr))).ok()? {
            return None;
        }
        let by_position = Expr::clone(&self.expr).transform(|expr| match expr {
            Expr::Column(column) => {
                let position = self.schema.index_of(&column.name)?;
                Ok(Transformed::yes(Expr::Column(Column::new_unqualified(position.to_string()))))
            }
            other => Ok(Transformed::no(other)),
        });
        let mut bytes =
            serialize_expr(&by_position.ok()?.data, &DefaultLogicalExtensionCodec {}).ok()?.encode_length_delimited_to_vec();
        let types: Vec<&DataType> = self.schema.fields().iter().map(|field| field.data_type()).collect();
        bytes.extend_from_slice(format!("{types:?}").as_bytes());
        Some(bytes)
    }

    /// Returns a mask of the rows for which the conjunct is true. `arrays` are the columns of [`Conjunct::columns`], in the
    /// table's types.
    pub(crate) fn evaluate(&self, arrays: Vec<ArrayRef>, rows: usize) -> Result<BooleanBuffer> {
        on_stack(self.is_deep, || {
            let options = RecordBatchOptions::new().with_row_count(Some(rows));
            let batch = RecordBatch::try_new_with_options(Arc::clone(&self.schema), arrays, &options);
            let value = batch.map_err(DataFusionError::from).and_then(|batch| self.evaluate_lazily(&batch)?.into_array(rows));
            let value = value.map_err(|error| {
                // Truncate the filter, because error messages are sent in a gRPC header of limited size.
                let filter: String = self.expr.to_string().chars().take(MAX_EXCERPT_CHARS).collect();
                of_expression(&error).about(format!("filter {filter}"))
            })?;
            let Some(value) = value.as_boolean_opt() else { return Ok(BooleanBuffer::new_unset(rows)) };
            // A row for which the condition is NULL does not match.
            Ok(value.nulls().map_or_else(|| value.values().clone(), |nulls| value.values() & nulls.inner()))
        })
    }

    /// Evaluates all operands of `AND` and `OR` for all rows, which is fastest. If that fails, retries with short-circuit
    /// evaluation.
    fn evaluate_lazily(&self, batch: &RecordBatch) -> Result<ColumnarValue, DataFusionError> {
        self.faster.evaluate(batch).or_else(|error| checked::guarded(&self.physical)?.ok_or(error)?.evaluate(batch))
    }

    /// Records how many rows an evaluation tested, and how many of them matched. The earlier counts are halved each time.
    pub(crate) fn observe(&self, tested: usize, matched: usize) {
        for (count, rows) in [(&self.tested, tested), (&self.matched, matched)] {
            count.store(count.load(Ordering::Relaxed) / 2 + rows as u64, Ordering::Relaxed);
        }
    }

    /// Returns the fraction of recently tested rows that matched, or `None` before the first evaluation.
    pub(crate) fn selectivity(&self) -> Option<f64> {
        let tested = self.tested.load(Ordering::Relaxed);
        (tested > 0).then(|| (self.matched.load(Ordering::Relaxed) as f64 / tested as f64).min(1.0))
    }
}

/// Returns whether a name identifies a single known function, of `DataFusion` or of this project.
fn is_known_by_name(name: &str) -> bool {
    static NAMES: OnceLock<Vec<String>> = OnceLock::new();
    let names = NAMES.get_or_init(|| {
        let functions = datafusion::execution::SessionStateDefaults::default_scalar_functions();
        functions.iter().map(|function| function.name().to_owned()).collect()
    });
    flightcache_functions::is_known(name)
        || names.iter().any(|known| known == name)
        || checked::is_function(name)
        || Marker::is_function(name)
}

/// Returns the table columns that an expression refers to, in ascending order, and their fields.
pub(super) fn referenced_columns(expr: &Expr, table: &Schema) -> Result<(Vec<usize>, DFSchema)> {
    let mut columns = Vec::new();
    for column in expr.column_refs() {
        let column = table.index_of(&column.name).map_err(|e| Error::new(ErrorKind::NotFound, e.to_string()))?;
        if let Some(conflict) = flightcache_datafusion::schema::conflict(table.field(column)) {
            return Err(conflict);
        }
        columns.push(column);
    }
    columns.sort_unstable();
    // Make all fields nullable. Partition columns and columns merged from several files can be NULL even if one file declares
    // them as required.
    let fields: Vec<_> = columns.iter().map(|&column| table.field(column).clone().with_nullable(true)).collect();
    let schema = DFSchema::try_from(Schema::new(fields)).map_err(|e| of_expression(&e))?;
    Ok((columns, schema))
}
