//! What is known of a table at one time: its schema, its objects, their statistics.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use arrow::datatypes::{Schema, SchemaRef};
use datafusion::common::stats::Precision;
use datafusion::common::{Result, Statistics, internal_err};
use datafusion::physical_expr::{PhysicalExpr, conjunction_opt};
use flightcache_proto::Error;
use flightcache_proto::action::{SourcesInfo, TableInfo, TableObject};
use flightcache_proto::predicate::FIELDS_VERSION;

use crate::error::to_datafusion;
use crate::fields::{CALLS_VERSION, FieldColumns};
use crate::{prune, schema, statistics};

/// A table as it was at one time.
#[derive(Clone, Debug)]
pub struct TableSnapshot {
    pub(crate) url: String,
    /// Without the files' metadata, which is not true of what statements compute.
    pub(crate) schema: SchemaRef,
    /// The server stated a snapshot, so it takes requests for parts of the table.
    pub(crate) has_parts: bool,
    /// Of an Iceberg or Delta table: the text that names this very state.
    pub(crate) pinned: Option<String>,
    /// A plan has begun to read it.
    pub(crate) is_read: Arc<AtomicBool>,
    /// Of the predicates that the server reads.
    pub(crate) predicate_version: u32,
    /// Of the aggregations that it reads.
    pub(crate) aggregation_version: u32,
    /// For shares: the schema as an IPC message, where objects do not determine it.
    pub(crate) ipc_schema: Option<Vec<u8>>,
    pub(crate) objects: Vec<Arc<TableObject>>,
    /// One for each object.
    pub(crate) of_objects: Vec<Arc<Statistics>>,
    pub(crate) statistics: Statistics,
}

impl TableSnapshot {
    /// The versions of predicates and of aggregations that its server reads.
    pub fn versions(&self) -> (u32, u32) {
        (self.predicate_version, self.aggregation_version)
    }

    /// Its objects, each with its statistics.
    pub fn objects(&self) -> impl Iterator<Item = (&Arc<TableObject>, &Arc<Statistics>)> {
        self.objects.iter().zip(&self.of_objects)
    }

    /// The same table with these objects, each with its statistics.
    pub fn with_objects(self, objects: impl IntoIterator<Item = (Arc<TableObject>, Arc<Statistics>)>) -> Result<Self> {
        let (objects, of_objects): (Vec<_>, Vec<Arc<Statistics>>) = objects.into_iter().unzip();
        let statistics = merged(of_objects.iter().map(AsRef::as_ref), &self.schema)?;
        Ok(Self { objects, of_objects, statistics, ..self })
    }

    /// Parses a description.
    pub fn read(url: &str, info: TableInfo) -> Result<Self> {
        let unreadable = |e| to_datafusion(Error::internal(format!("{url}: the server's schema: {e}")));
        let (header, schema) = schema::read_with_header(&info.schema).map_err(unreadable)?;
        let schema = Schema::new(schema.fields);
        let mut of_objects = statistics::read(&schema, &info.statistics)?;
        if of_objects.len() != info.objects.len() {
            return internal_err!("{url}: statistics of {} objects for {}", of_objects.len(), info.objects.len());
        }
        for (object, statistics) in info.objects.iter().zip(&mut of_objects) {
            // As of native Parquet, of columns it is known what they take, not of objects: joins are ordered by what is known of both sides.
            statistics.num_rows = Precision::Exact(object.row_groups.iter().map(|(rows, _)| *rows).sum::<u64>() as usize);
        }
        Ok(Self {
            url: url.to_owned(),
            has_parts: header.id != 0,
            pinned: header.pinned,
            is_read: Arc::default(),
            predicate_version: info.predicate_version,
            aggregation_version: info.aggregation_version,
            statistics: merged(of_objects.iter(), &schema)?,
            schema: Arc::new(schema),
            ipc_schema: info.spans_objects.then_some(info.schema),
            objects: info.objects.into_iter().map(Arc::new).collect(),
            of_objects: of_objects.into_iter().map(Arc::new).collect(),
        })
    }

    /// Expressions over its columns, with their fields and costly calls as columns of their own if its server reads those apart.
    /// Also returns the schema that they are over then.
    pub(crate) fn with_field_columns(
        &self,
        exprs: impl IntoIterator<Item = Arc<dyn PhysicalExpr>>,
    ) -> Result<(Vec<Arc<dyn PhysicalExpr>>, SchemaRef)> {
        let mut columns = FieldColumns::new(&self.schema);
        let of_fields = |expr| match self.predicate_version {
            CALLS_VERSION.. => columns.with_calls(expr).and_then(|expr| columns.physical(expr)),
            FIELDS_VERSION.. => columns.physical(expr),
            _ => Ok(expr),
        };
        Ok((exprs.into_iter().map(of_fields).collect::<Result<_>>()?, columns.schema()))
    }

    /// Of each object, whether it may have rows that all of these are true for.
    pub(crate) fn may_pass(&self, filters: &[Arc<dyn PhysicalExpr>]) -> Vec<bool> {
        let filter = conjunction_opt(filters.iter().cloned());
        filter.map_or_else(|| vec![true; self.objects.len()], |filter| prune::may_pass(filter, &self.schema, &self.of_objects))
    }

    /// The same with its first columns alone, and nothing known of them.
    pub(crate) fn first_columns(self, columns: usize) -> Result<Self> {
        let first: Vec<_> = (0..columns.min(self.schema.fields().len())).collect();
        let schema = Arc::new(self.schema.project(&first)?);
        Ok(Self { statistics: Statistics::new_unknown(&schema), schema, of_objects: Vec::new(), ..self })
    }

    /// Columns that are read through a cache, of objects that are yet to be known.
    pub(crate) fn of_columns(url: &str, schema: SchemaRef, server: &SourcesInfo) -> Self {
        Self {
            url: url.to_owned(),
            has_parts: false,
            pinned: None,
            is_read: Arc::default(),
            predicate_version: server.predicate_version,
            aggregation_version: server.aggregation_version,
            ipc_schema: None,
            objects: Vec::new(),
            of_objects: Vec::new(),
            statistics: Statistics::new_unknown(&schema),
            schema,
        }
    }
}

/// Objects of no rows have no least value, and partition columns that no row has.
pub(crate) fn merged<'a>(objects: impl Iterator<Item = &'a Statistics>, schema: &Schema) -> Result<Statistics> {
    let objects: Vec<_> = objects.filter(|object| object.num_rows != Precision::Exact(0)).collect();
    if objects.is_empty() {
        return Ok(Statistics { num_rows: Precision::Exact(0), ..Statistics::new_unknown(schema) });
    }
    let mut table = Statistics::try_merge_iter(objects.iter().copied(), schema)?;
    statistics::merge_distinct_counts(&mut table, &objects);
    Ok(table)
}
