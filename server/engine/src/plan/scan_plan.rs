//! A scan's plan, which says before any data is read which row groups of which object versions the scan reads, and the schema of
//! its result.

use std::any::Any;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use arrow::buffer::BooleanBuffer;
use arrow::datatypes::SchemaRef;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::table_problems::UNREADABLE;
use flightcache_datafusion::fields::FieldPath;
use flightcache_datafusion::predicate::TypedPredicate;
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest};
use flightcache_table::{DeletedRows, TableDefinition};

use super::aggregate::Aggregate;
use super::calls::BoundCalls;
use crate::describe::{DescribedFile, DescribedSnapshot, ROWS, wants_all_rows};
use crate::filter::Predicate;

/// The use that a caller makes of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Purpose {
    /// The plan's rows are read.
    Read,
    /// The plan is used to warm the cache, or to check versions. A column with incompatible types in different files is not an
    /// error.
    Describe,
    /// The plan's objects are shown to a user. Like `Describe`, but unreadable files are counted as left out instead of failing.
    Show,
    /// The plan shows which versions a statement must confirm. It holds no footer.
    Confirm,
}

/// Everything that is decided about a scan before its data is read.
pub struct ScanPlan {
    pub request: ScanRequest,
    /// The decoded predicate, if the scan comes from the server's own SQL engine. In that case `request` holds only a
    /// placeholder for the predicate, so use `encoded_request` to build a ticket.
    pub(super) typed: Option<Arc<TypedPredicate>>,
    /// Whether the reader may resume an interrupted scan by running it again and skipping the rows already received. If so,
    /// every run must return the same rows. This is false only for the server's own SQL engine, which never resumes a scan.
    pub(super) is_resumable: bool,
    /// The schema of the scan's rows.
    pub schema: SchemaRef,
    /// All columns of the table, followed by the fields that the scan reads as columns.
    pub(crate) table: SchemaRef,
    /// The paths of the nested fields and computed columns that are appended to `table`. A computed column also has the
    /// function calls that produce it.
    pub(super) fields: Arc<[(FieldPath, Option<BoundCalls>)]>,
    /// The output columns, in order, as indexes into `table`.
    pub(crate) output: Vec<usize>,
    pub(crate) predicate: Option<Arc<Predicate>>,
    /// If set, the scan returns the partial results of this aggregate instead of rows.
    pub(crate) aggregate: Option<Arc<Aggregate>>,
    pub(crate) objects: Vec<ObjectPlan>,
    /// A hash of the objects' URLs and versions; zero if an object has no version.
    pub(crate) versions: u64,
    /// The value of `now()` in the filter, in microseconds since 1970.
    pub(super) asked_at_us: i64,
    pub(crate) snapshot: Arc<DescribedSnapshot>,
    /// Whether a request has already checked if the plan's versions need confirming (`read_path/confirm.rs`).
    pub(crate) was_confirmed: AtomicBool,
    /// See [`ScanPlan::answer_format`].
    pub(super) answer_format: OnceLock<Arc<dyn Any + Send + Sync>>,
    /// Hashes of the plan's expressions, which are part of the keys in the result cache. The first request that uses that cache
    /// computes them (`scan/reuse_keys.rs`).
    pub(crate) digests: OnceLock<crate::reuse::PlanDigests>,
}

#[derive(Clone)]
pub(crate) struct ObjectPlan {
    /// The file, whose columns include the fields that the scan reads.
    pub(crate) file: DescribedFile,
    pub(crate) row_groups: Vec<RowGroupPlan>,
    /// Number of row groups that statistics and Bloom filters ruled out.
    pub(crate) pruned: u64,
    /// Whether the scan reads the whole object, rather than row groups that a ticket names. If so, and the object is overwritten,
    /// its new version can be read instead.
    pub(crate) whole: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct RowGroupPlan {
    pub number: u32,
    /// Number of rows, excluding deleted rows.
    pub rows: u64,
    /// The index of the row group's first row in the file.
    pub(crate) first_row: u64,
    /// Number of rows, including deleted rows.
    pub(crate) file_rows: u64,
    /// See [`RowGroupPlan::bytes`].
    pub(super) span: (u64, u64),
    /// Bit `i` is set if statistics prove conjunct `i` of the filter true for all of its rows.
    pub(crate) proven: u64,
    /// Estimated bytes of the output columns as Arrow.
    pub(crate) decoded_bytes: u64,
    /// Bytes in the object of all columns that are read, the filter's included.
    pub(crate) compressed_bytes: u64,
}

impl RowGroupPlan {
    /// Returns a copy of this row group's plan that skips the filter conditions in the bit set `conjuncts`, as if statistics
    /// had shown them to be true for all rows.
    pub(crate) fn without(self, conjuncts: u64) -> Self {
        Self { proven: self.proven | conjuncts, ..self }
    }

    /// Returns a copy in which no row is deleted.
    pub(crate) fn undeleted(self) -> Self {
        Self { rows: self.file_rows, ..self }
    }

    /// Returns the row group's byte range in the object, covering all columns.
    pub(crate) fn bytes(&self) -> std::ops::Range<u64> {
        self.span.0..self.span.1
    }
}

/// One row group of one object of a plan. It is the unit that is assigned to an owner and scanned. Units sort in
/// the plan's order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Unit {
    /// An index into the plan's objects.
    pub object: usize,
    /// An index into that object's planned row groups.
    at: usize,
    pub row_group: u32,
}

impl std::ops::Deref for ObjectPlan {
    type Target = DescribedFile;

    fn deref(&self) -> &DescribedFile {
        &self.file
    }
}

impl ObjectPlan {
    /// Returns the file columns that the table's `columns` are read from, ascending and distinct.
    pub(crate) fn file_columns(&self, columns: &[usize]) -> Vec<usize> {
        let mut files: Vec<usize> = columns.iter().filter_map(|&column| self.columns[column].file_column()).collect();
        files.sort_unstable();
        files.dedup();
        files
    }
}

impl ScanPlan {
    /// Returns whether the output ends with an extra column that has the index of each row in its file.
    pub(crate) fn has_row_index(&self) -> bool {
        self.schema.fields().len() > self.output.len()
    }

    /// Returns whether the plan reads the table's column `name`, or a field of that column.
    pub(crate) fn reads_column(&self, name: &str) -> bool {
        let columns = self.snapshot.schema.fields();
        let root = |column: usize| column.checked_sub(columns.len()).map_or(column, |field| self.fields[field].0.column);
        self.read_columns().into_iter().any(|column| columns[root(column)].name() == name)
    }

    /// Returns the plan's row groups, in the order of their rows.
    pub(crate) fn units(&self) -> impl Iterator<Item = Unit> {
        let of_object = |(object, plan): (usize, &ObjectPlan)| {
            plan.row_groups
                .iter()
                .enumerate()
                .map(move |(at, group)| Unit { object, at, row_group: group.number })
                .collect::<Vec<_>>()
        };
        self.objects.iter().enumerate().flat_map(of_object)
    }

    pub(crate) fn row_group(&self, unit: Unit) -> &RowGroupPlan {
        &self.objects[unit.object].row_groups[unit.at]
    }

    /// Returns the row group `unit`, and the later planned row groups of its object.
    pub(crate) fn row_groups_from(&self, unit: Unit) -> &[RowGroupPlan] {
        &self.objects[unit.object].row_groups[unit.at..]
    }

    /// Returns a copy of the plan that is restricted to `units`, which must be in the plan's order.
    pub(crate) fn of_units(&self, units: &[Unit]) -> Self {
        let of_object = |units: &[Unit]| {
            let ObjectPlan { file, row_groups, .. } = &self.objects[units[0].object];
            ObjectPlan {
                file: file.clone(),
                row_groups: units.iter().map(|unit| row_groups[unit.at]).collect(),
                pruned: 0,
                whole: false,
            }
        };
        self.of_objects(units.chunk_by(|a, b| a.object == b.object).map(of_object).collect())
    }

    /// Marks the plan as resumable, so that every run returns the same rows. This lets one node continue a response that
    /// another node started.
    pub(crate) fn resumable(self) -> Self {
        Self { is_resumable: true, ..self }
    }

    /// Returns whether the scan may skip optional dynamic filters that remove few rows. Skipping depends on the row groups seen
    /// so far, so the returned rows can then differ between runs.
    pub(crate) fn may_skip_hints(&self) -> bool {
        !self.is_resumable || self.aggregate.is_some()
    }

    /// Returns a plan that computes a different `aggregate` over `columns` for the single row group `unit`. The filter
    /// conditions in the bit set `left_out` are not applied.
    pub(crate) fn regrouped(&self, unit: Unit, aggregate: Arc<Aggregate>, columns: Vec<usize>, left_out: u64) -> Result<Self> {
        let mut plan = Self { aggregate: Some(aggregate), ..self.of_units(&[unit]).of_columns(columns)? };
        plan.objects[0].row_groups = vec![self.row_group(unit).without(left_out)];
        Ok(plan)
    }

    /// Returns a plan that reads only the given rows of some row groups, whether they are deleted or not. Each row group comes
    /// with a bit set of filter conditions that are not applied.
    pub(crate) fn of_selections(&self, selections: impl Iterator<Item = (Unit, BooleanBuffer, u64)>) -> Self {
        let object = |(unit, rows, left_out): (Unit, BooleanBuffer, u64)| {
            let group = RowGroupPlan { rows: rows.count_set_bits() as u64, ..self.row_group(unit).without(left_out) };
            let mut file = self.objects[unit.object].file.clone();
            file.deleted = Some(Arc::new(DeletedRows::all_but(group.first_row, rows)));
            ObjectPlan { file, row_groups: vec![group], pruned: 0, whole: false }
        };
        self.of_objects(selections.map(object).collect())
    }

    /// Returns a plan that fetches the given row numbers from the row groups `units`, which must belong to one object. The new
    /// plan has no filter, and outputs every column that this plan reads.
    pub fn of_rows(&self, units: &[Unit], rows: Vec<u64>) -> Result<Self> {
        let part = self.of_units(units).of_columns(self.read_columns())?;
        // If all columns are read, omit the list of names, because two columns may have the same name.
        let columns =
            part.request.columns.clone().filter(|names| names.len() < self.table.fields().len() || !self.fields.is_empty());
        let request =
            ScanRequest { columns, rows: Some(rows), populate: self.request.populate, ..ScanRequest::new(&self.request.url) };
        Ok(Self { request, typed: None, predicate: None, ..part })
    }

    /// Returns the response format for this plan's schema. The first call computes the format with `make`, and later calls
    /// return the cached value.
    pub fn answer_format<T: Any + Send + Sync>(&self, make: impl FnOnce() -> Result<T>) -> Result<Arc<T>> {
        if let Some(Ok(made)) = self.answer_format.get().map(|made| Arc::clone(made).downcast()) {
            return Ok(made);
        }
        let made = Arc::new(make()?);
        // A concurrent response may have set the value first.
        let _ = self.answer_format.set(Arc::clone(&made) as Arc<dyn Any + Send + Sync>);
        Ok(made)
    }

    pub fn answer_schema(&self) -> &SchemaRef {
        self.aggregate.as_ref().map_or(&self.schema, |aggregate| &aggregate.answer)
    }

    /// Returns the number of result rows, or `None` if a filter or an aggregate determines it.
    pub fn exact_rows(&self) -> Option<u64> {
        if self.aggregate.is_some() {
            return None;
        }
        if let Some(rows) = &self.request.rows {
            return self.predicate.is_none().then(|| (rows.len() as u64).min(self.request.limit.unwrap_or(u64::MAX)));
        }
        let rows: u64 = self.row_groups().map(|group| group.rows).sum();
        match (&self.predicate, rows) {
            (None, rows) => Some(rows.min(self.request.limit.unwrap_or(u64::MAX))),
            (Some(_), 0) => Some(0),
            (Some(_), _) => None,
        }
    }

    /// Returns whether the scan returns every row of its row groups.
    pub fn returns_all_rows(&self) -> bool {
        wants_all_rows(&self.request)
    }

    /// Estimates the bytes of the output columns as Arrow, ignoring the filter and the limit.
    pub fn estimated_bytes(&self) -> u64 {
        self.row_groups().map(|group| group.decoded_bytes).sum()
    }

    pub fn row_groups(&self) -> impl Iterator<Item = &RowGroupPlan> {
        self.objects.iter().flat_map(|object| &object.row_groups)
    }

    /// Returns the columns that the output and the filter read, in ascending order as indexes into `table`.
    pub(crate) fn read_columns(&self) -> Vec<usize> {
        let mut columns = self.output.clone();
        columns.extend(self.predicate.iter().flat_map(|predicate| predicate.columns()));
        columns.sort_unstable();
        columns.dedup();
        columns
    }

    /// Returns a copy of the plan with other output columns, given as indexes into `table`.
    pub(crate) fn of_columns(&self, output: Vec<usize>) -> Result<Self> {
        let schema = self.table.project(&output).map_err(Error::internal_from)?;
        let names = schema.fields().iter().map(|field| field.name().clone()).collect();
        let request = ScanRequest { columns: Some(names), ..self.request.clone() };
        Ok(Self { request, schema: Arc::new(schema), output, ..self.of_objects(self.objects.clone()) })
    }

    /// Returns a copy of the plan with `objects` in place of its own.
    pub(super) fn of_objects(&self, objects: Vec<ObjectPlan>) -> Self {
        Self {
            request: self.request.clone(),
            typed: self.typed.clone(),
            schema: Arc::clone(&self.schema),
            table: Arc::clone(&self.table),
            fields: Arc::clone(&self.fields),
            output: self.output.clone(),
            predicate: self.predicate.clone(),
            aggregate: self.aggregate.clone(),
            objects,
            snapshot: Arc::clone(&self.snapshot),
            was_confirmed: AtomicBool::new(false),
            answer_format: OnceLock::new(),
            digests: OnceLock::new(),
            ..*self
        }
    }

    /// Records a scan error as a problem of the table, if a file caused the error. Errors that have a `cause` come from
    /// evaluating an expression, and are not recorded.
    pub(crate) fn note_failure(&self, error: &Error, meter: &ScanMeter) {
        if error.cause.is_none() && matches!(error.kind, ErrorKind::Corrupt | ErrorKind::Unsupported) {
            let url = self.snapshot.definition.as_ref().map_or(self.request.url.as_str(), TableDefinition::url);
            meter.table_problems().inspect(|problems| problems.add(url, UNREADABLE, ROWS, &error.message));
        }
    }
}
