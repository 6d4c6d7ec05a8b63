//! Binds a request's columns, filter and aggregate to a table's schema.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use arrow::datatypes::{Fields, Schema, SchemaRef};
use flightcache_datafusion::fields::{FieldColumns, FieldPath};
use flightcache_datafusion::predicate::TypedPredicate;
use flightcache_datafusion::schema::conflict;
use flightcache_datafusion::{ROW_INDEX_COLUMN, row_index_field};
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest, Ticket};
use flightcache_table::{column_position, metadata_of_part};

use super::aggregate::Aggregate;
use super::calls::BoundCalls;
use super::planner::ScanPlanner;
use super::scan_plan::{Purpose, ScanPlan};
use super::shares::answer_hash;
use crate::describe::DescribedSnapshot;
use crate::filter::RequestFilter;

/// Maximum number of columns that an error about an unknown column lists.
const MAX_LISTED_COLUMNS: usize = 20;
/// Maximum number of a scan's columns that are found by linear search. With more columns, a hash map is built.
const MAX_SEARCHED_COLUMNS: usize = 32;

impl ScanPlanner {
    /// Binds a ticket's columns, filter and aggregate to a table's schema. The plan has no objects yet.
    pub(super) fn bind(
        &self,
        ticket: &Ticket,
        typed: Option<Arc<TypedPredicate>>,
        purpose: Purpose,
        snapshot: Arc<DescribedSnapshot>,
        asked_at_us: i64,
    ) -> Result<ScanPlan> {
        let request = ticket.request().clone();
        let mut columns = FieldColumns::new(&snapshot.schema);
        let is_real = snapshot.schema.fields().find(ROW_INDEX_COLUMN).is_some();
        let may_index = request.aggregation.is_none() && request.rows.is_none() && !is_real;
        let names = request.columns.as_deref();
        let before_index = names.and_then(<[_]>::split_last).filter(|(last, _)| may_index && *last == ROW_INDEX_COLUMN);
        let output = output_columns(&request, before_index.map(|(_, names)| names).or(names), &snapshot.schema, &mut columns)?;
        let schema = answer_schema(&request, &columns.schema(), &output, before_index.is_some());
        if matches!(ticket, Ticket::Share(share) if share.schema_hash != 0 && share.schema_hash != answer_hash(&request, &schema))
        {
            let message =
                format!("{}: the answer's schema changed since the ticket was made; ask for the flight again", request.url);
            return Err(Error::new(ErrorKind::Changed, message));
        }
        if purpose == Purpose::Read
            && let Some(conflict) = schema.fields().iter().find_map(|field| conflict(field))
        {
            return Err(Error::new(conflict.kind, format!("{}: {}", request.url, conflict.message)));
        }
        let filter = RequestFilter { planner: &self.opener.filters, request: &request, asked_at_us };
        let predicate = filter.predicate(typed.as_deref(), &mut columns)?.map(Arc::new);
        let aggregate = request.aggregation.as_ref().map(|bytes| self.aggregates.read(bytes, &schema)).transpose()?;
        // Only the tables that can be pinned to a snapshot have deleted rows.
        let may_lose_rows = self.reuses_results && snapshot.header.pinned.is_some();
        let aggregate = if may_lose_rows { aggregate.map(Aggregate::with_counts) } else { aggregate };
        if aggregate.is_some() && (request.limit.is_some() || request.rows.is_some()) {
            return Err(Error::invalid(format!(
                "{}: neither limits nor row numbers can be combined with aggregates",
                request.url
            )));
        }
        // Computed columns must be evaluated under time and memory limits, which lookups by row number do not provide.
        if request.rows.is_some() && columns.paths().any(|path| !path.calls.is_empty()) {
            return Err(Error::invalid(format!("{}: row numbers cannot be combined with computed columns", request.url)));
        }
        let with_calls = |path: &FieldPath| {
            Ok((path.clone(), BoundCalls::of(path, snapshot.schema.fields(), self.opener.filters.functions())?))
        };
        let fields = columns.paths().map(with_calls).collect::<Result<_>>()?;
        Ok(ScanPlan {
            request,
            is_resumable: typed.is_none(),
            typed,
            schema,
            table: columns.schema(),
            fields,
            output,
            predicate,
            aggregate,
            objects: Vec::new(),
            versions: 0,
            asked_at_us,
            snapshot,
            was_confirmed: false.into(),
            answer_format: OnceLock::new(),
            digests: OnceLock::new(),
        })
    }
}

/// Returns the columns that a request names as indexes into `columns`, or all of the table's columns if it names none. A path to
/// a nested field adds that field to `columns`.
fn output_columns(
    request: &ScanRequest,
    names: Option<&[String]>,
    table: &Schema,
    columns: &mut FieldColumns,
) -> Result<Vec<usize>> {
    let Some(names) = names else { return Ok((0..table.fields().len()).collect()) };
    // Build a hash map if there are many names, because thousands of linear searches would take longer than the scan. Insert in
    // reverse order, so that the first column wins if names are duplicated.
    let indexed = if names.len() > MAX_SEARCHED_COLUMNS { &table.fields()[..] } else { &[] };
    let exact: HashMap<&String, usize> = indexed.iter().enumerate().rev().map(|(at, field)| (field.name(), at)).collect();
    let find = |name: &String| {
        exact.get(name).copied().or_else(|| column_position(table.fields(), name)).or_else(|| columns.add(name)).ok_or_else(
            || {
                if let Some(conflict) = name.split('.').next().and_then(|root| conflict(table.field_with_name(root).ok()?)) {
                    return conflict;
                }
                let known: Vec<_> = table.fields().iter().take(MAX_LISTED_COLUMNS).map(|field| field.name().as_str()).collect();
                let more = if table.fields().len() > MAX_LISTED_COLUMNS { ", …" } else { "" };
                Error::new(
                    ErrorKind::NotFound,
                    format!("{}: no column {name:?}; there are {}{more}", request.url, known.join(", ")),
                )
            },
        )
    };
    names.iter().map(find).collect()
}

/// Returns the schema of a scan's rows, with the part of the files' metadata that still applies to those rows.
fn answer_schema(request: &ScanRequest, table: &Schema, output: &[usize], has_row_index: bool) -> SchemaRef {
    let fields = output.iter().map(|&column| Arc::clone(&table.fields()[column]));
    let fields: Fields = fields.chain(has_row_index.then(|| Arc::new(row_index_field()))).collect();
    if request.aggregation.is_some() {
        return Arc::new(Schema::new(fields));
    }
    let keeps_rows = request.filter.is_none() && request.predicate.is_none() && request.rows.is_none() && request.limit.is_none();
    let metadata = metadata_of_part(table.metadata().clone(), request.columns.is_some().then_some(&fields), keeps_rows);
    Arc::new(Schema::new_with_metadata(fields, metadata))
}
