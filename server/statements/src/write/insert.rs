//! Converts the rows of an `INSERT` to the columns and types of its table.
//!
//! All rows of parameters together make one stream, and so one append.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use arrow::array::{ArrayRef, Int64Array, NullArray, RecordBatch, StringArray};
use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::logical_expr::{LogicalPlanBuilder, cast, placeholder};
use flightcache_datafusion::schema::fixed_bytes;
use flightcache_dialect::parameters::bind;
use flightcache_engine::footers::announced_schema;
use flightcache_proto::cause::Cause;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::column_position;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{Batches, InnerQuery, convert_columns};
use crate::parse::{Cell, ValueRows, with_column_types};
use crate::plan::assign::{assign, spelled};
use crate::request::{Parameters, from_datafusion};
use crate::run::slices;

/// Maximum bytes of the fixed-width values and the constants in one converted batch.
/// A NULL that takes no bytes in the input may become a wide value.
const MAX_FIXED_BYTES: u64 = 16 << 20;

pub(super) struct Insert {
    pub(super) schema: SchemaRef,
    /// The index of the table's column for each value of a row.
    positions: Vec<usize>,
    /// The cells of `VALUES`, or `None` if the rows come from a query.
    values: Option<ValueRows>,
    /// The query that returns the rows. If `values` is set, the query computes only the expressions among the values.
    pub(super) query: Option<InnerQuery>,
    /// The session's time zone.
    zone: Option<Arc<str>>,
}

impl Insert {
    pub(super) fn new(
        schema: SchemaRef,
        columns: &[String],
        values: Option<ValueRows>,
        mut query: Option<InnerQuery>,
        zone: Option<Arc<str>>,
    ) -> Result<Self> {
        let mut seen = HashSet::new();
        let position = |name: &String| match column_position(schema.fields(), name) {
            Some(at) if seen.insert(at) => Ok(at),
            Some(_) => Err(Error::invalid(format!("INSERT names the column {name:?} twice"))),
            None => {
                Err(Error::new(ErrorKind::NotFound, format!("the table has no column {name:?}")).because(Cause::UnknownColumn))
            }
        };
        let mut positions = columns.iter().map(position).collect::<Result<Vec<_>>>()?;
        if columns.is_empty() {
            positions.extend(0..schema.fields().len());
        }
        if let Some(query) = &mut query {
            // The values of an extension type, such as a UUID, can be converted only with the whole field, so they keep their type.
            let fields = positions.iter().map(|&at| schema.field(at));
            let types =
                fields.map(|field| if field.extension_type_name().is_some() { &DataType::Null } else { field.data_type() });
            with_column_types(&mut query.request.handle.sql, types);
        }
        let insert = Self { schema, positions, values, query, zone };
        insert.value_rows().iter().try_for_each(|row| insert.check_width(row.len()))?;
        Ok(insert)
    }

    /// Returns the schema of all parameters of the `INSERT`, in the order in which drivers bind them. `of_query` holds the
    /// parameters within the query or within expressions, such as `? + 1`. A bare `?` in the `VALUES` list takes its type from
    /// its target column.
    pub(super) fn parameters(&self, of_query: &Schema, is_exact: bool) -> Result<SchemaRef> {
        let key = |name: &str| (parameter_position(name).unwrap_or(usize::MAX), name.to_owned());
        let mut fields: BTreeMap<_, _> = of_query.fields().iter().map(|field| (key(field.name()), Field::clone(field))).collect();
        let mut by_type: HashMap<&DataType, Field> = HashMap::new();
        for (cell, &at) in self.value_rows().iter().flat_map(|row| row.iter().zip(&self.positions)) {
            let Cell::Parameter(name) = cell else { continue };
            let data_type = self.schema.field(at).data_type();
            if !by_type.contains_key(data_type) {
                by_type.insert(data_type, if is_exact { Field::new("", data_type.clone(), true) } else { announced(data_type)? });
            }
            fields.insert(key(name), by_type[data_type].clone().with_name(name));
        }
        Ok(Arc::new(Schema::new(fields.into_values().collect::<Vec<_>>())))
    }

    /// Returns the rows to insert. The query runs once for each row of parameters, and `urls` is set to the tables that it reads.
    pub(super) fn batches(self, parameters: Option<Batches>, urls: Arc<OnceLock<Vec<String>>>) -> Batches {
        let mut bindings = match parameters {
            Some(batches) => batches.map_ok(Some).boxed(),
            None => stream::iter([Ok(None)]).boxed(),
        };
        let batches = async_stream::try_stream! {
            while let Some(bound) = bindings.try_next().await? {
                self.check_parameters(bound.as_ref())?;
                let pieces: Vec<Option<RecordBatch>> = bound.map_or_else(|| vec![None], |batch| slices(batch).map(Some).collect());
                for piece in pieces {
                    let rows = piece.as_ref().map_or(1, RecordBatch::num_rows);
                    let step = if self.query.is_some() { 1 } else { self.max_rows() };
                    for start in (0..rows).step_by(step) {
                        let bound = piece.as_ref().map(|piece| piece.slice(start, step.min(rows - start)));
                        let mut batches = self.batches_for(bound, &urls);
                        while let Some(batch) = batches.try_next().await? {
                            yield batch;
                        }
                    }
                }
            }
        };
        batches.boxed()
    }

    /// Returns the rows to insert for the parameter rows `bound`. If there is a query, `bound` has at most one row.
    fn batches_for<'a>(
        &'a self,
        bound: Option<RecordBatch>,
        urls: &'a OnceLock<Vec<String>>,
    ) -> stream::BoxStream<'a, Result<RecordBatch>> {
        let batches = async_stream::try_stream! {
            let mut computed = Vec::new();
            if let Some(query) = &self.query {
                let parameters = bound.as_ref().map(Parameters::of_row).transpose()?;
                let mut answer = query.run(parameters).await?;
                urls.get_or_init(|| std::mem::take(&mut answer.urls));
                if let Some(values) = &self.values {
                    computed = one_row(answer.batches, values.expression_count()).await?;
                } else {
                    self.check_width(answer.schema.fields().len())?;
                    let step = self.max_rows();
                    while let Some(batch) = answer.batches.try_next().await? {
                        for start in (0..batch.num_rows()).step_by(step) {
                            let piece = batch.slice(start, step.min(batch.num_rows() - start));
                            let columns = piece.columns().iter().zip(answer.schema.fields()).zip(&self.positions);
                            let columns: Vec<_> = columns.map(|((values, own), at)| spelled(values, own, self.schema.field(*at))).collect();
                            let converted = self.convert(&columns, piece.num_rows())?;
                            yield converted;
                        }
                    }
                }
            }
            for row in self.value_rows() {
                let converted = self.convert_cells(row, bound.as_ref(), &computed)?;
                yield converted;
            }
        };
        batches.boxed()
    }

    fn convert_cells(&self, row: &[Cell], bound: Option<&RecordBatch>, computed: &[ArrayRef]) -> Result<RecordBatch> {
        let rows = bound.map_or(1, RecordBatch::num_rows);
        let value = |(cell, &column): (&Cell, &usize)| match cell {
            Cell::Null => Ok(Arc::new(NullArray::new(rows)) as ArrayRef),
            Cell::Text(text) => Ok(Arc::new(StringArray::from(vec![text.as_str(); rows])) as ArrayRef),
            Cell::Integer(number) => Ok(Arc::new(Int64Array::from_value(*number, rows)) as ArrayRef),
            Cell::Expression(at) => match self.values.as_ref().and_then(|values| values.number(*at)) {
                Some(digits) if self.schema.field(column).data_type().is_decimal() => {
                    Ok(Arc::new(StringArray::from(vec![digits])) as ArrayRef)
                }
                _ => Ok(Arc::clone(&computed[*at])),
            },
            Cell::Parameter(name) => {
                let column = bound.and_then(|bound| match parameter_position(name) {
                    Some(at) => bound.columns().get(at),
                    None => bound.column_by_name(name),
                });
                column
                    .cloned()
                    .ok_or_else(|| Error::invalid(format!("parameters are not bound: {name}")).because(Cause::UnboundParameter))
            }
        };
        self.convert(&row.iter().zip(&self.positions).map(value).collect::<Result<Vec<_>>>()?, rows)
    }

    /// Puts values into their columns. The other columns are NULL.
    fn convert(&self, values: &[ArrayRef], rows: usize) -> Result<RecordBatch> {
        let mut columns = vec![Arc::new(NullArray::new(rows)) as ArrayRef; self.schema.fields().len()];
        for (value, &at) in values.iter().zip(&self.positions) {
            columns[at] = Arc::clone(value);
        }
        convert_columns(&columns, &self.schema, |values, field| assign(values, field, self.zone.as_ref()))
    }

    fn check_width(&self, values: usize) -> Result<()> {
        if values == self.positions.len() {
            return Ok(());
        }
        Err(Error::invalid(format!("INSERT has {values} values for {} columns", self.positions.len())).because(Cause::Syntax))
    }

    fn check_parameters(&self, bound: Option<&RecordBatch>) -> Result<(), Error> {
        let Some(bound) = bound else { return Ok(()) };
        if announced_schema(bound.schema_ref()) != **bound.schema_ref() {
            return Err(Error::new(
                ErrorKind::Unsupported,
                "parameters are values, not dictionaries. Bulk ingestion takes those",
            ));
        }
        match self.values.as_ref().map(|values| values.parameters.len()) {
            Some(count) if count != bound.num_columns() => {
                Err(Error::invalid(format!("INSERT has {count} parameters, and {} are bound", bound.num_columns())))
            }
            _ => Ok(()),
        }
    }

    fn value_rows(&self) -> &[Vec<Cell>] {
        self.values.as_ref().map_or(&[], |values| &values.rows)
    }

    fn max_rows(&self) -> usize {
        let text_bytes = self.values.as_ref().map_or(0, |values| values.text_bytes as u64);
        let row_bytes = fixed_bytes(&DataType::Struct(self.schema.fields().clone())).saturating_add(text_bytes);
        (MAX_FIXED_BYTES / row_bytes).max(1) as usize
    }
}

/// Returns the values of a query's only row. Fails unless the query returns exactly one row of `columns` columns.
async fn one_row(mut batches: Batches, columns: usize) -> Result<Vec<ArrayRef>> {
    match (batches.try_next().await?, batches.try_next().await?) {
        (Some(row), None) if row.num_rows() == 1 && row.num_columns() == columns => Ok(row.columns().to_vec()),
        _ => Err(Error::invalid("each expression in VALUES has to give one value")),
    }
}

/// Returns the zero-based index of a positional parameter such as `$1`, or `None` for a named parameter.
fn parameter_position(name: &str) -> Option<usize> {
    name.get(1..)?.parse::<usize>().ok()?.checked_sub(1)
}

/// Returns the field that is reported to clients for a parameter of this type. It is the same field as in
/// `SELECT CAST(? AS type)`.
fn announced(data_type: &DataType) -> Result<Field> {
    let select = LogicalPlanBuilder::empty(true).project([cast(placeholder("$1"), data_type.clone())]);
    let bound = select.and_then(LogicalPlanBuilder::build).and_then(|plan| bind(plan, None)).map_err(|e| from_datafusion(&e))?;
    Ok(bound.parameters.field(0).clone())
}
