//! What is known of a table at one time: its schema, its objects, their statistics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use arrow::array::UInt64Array;
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::{Field, Schema, SchemaRef};
use datafusion::common::stats::Precision;
use datafusion::common::{ColumnStatistics, Result, Statistics, internal_err};
use datafusion::physical_expr::{PhysicalExpr, conjunction_opt};
use flightcache_proto::Error;
use flightcache_proto::action::{SourcesInfo, TableInfo, TableObject};
use flightcache_proto::predicate::FIELDS_VERSION;

use crate::error::to_datafusion;
use crate::fields::{CALLS_VERSION, FieldColumns};
use crate::statistics::{ColumnArrays, StatisticsSource};
use crate::{prune, schema, statistics};

/// A table as it was at one time. A clone shares all that grows with its objects.
#[derive(Clone, Debug)]
pub struct TableSnapshot {
    pub(crate) url: String,
    /// Without the files' metadata, which is not true of what statements compute.
    pub(crate) schema: SchemaRef,
    /// The server stated a snapshot, so it takes requests for parts of the table.
    pub(crate) has_parts: bool,
    /// Of an Iceberg or Delta table: the text that names this very state.
    pub(crate) pinned: Option<String>,
    /// It was opened without objects, so nothing is known of its rows.
    pub(crate) is_undescribed: bool,
    /// The only columns by which a filter leaves objects undescribed, in lower case. `None` if any column may.
    pub(crate) partition_columns: Option<Arc<[String]>>,
    /// A plan has begun to read it.
    pub(crate) is_read: Arc<AtomicBool>,
    /// Of the predicates that the server reads.
    pub(crate) predicate_version: u32,
    /// Of the aggregations that it reads.
    pub(crate) aggregation_version: u32,
    /// The version of ticket options that the server reads, or zero if it reads none.
    pub(crate) options_version: u32,
    /// For shares: the schema as an IPC message, where objects do not determine it.
    pub(crate) ipc_schema: Option<Vec<u8>>,
    pub(crate) objects: Arc<Objects>,
    /// The statistics that are loaded, by the number of their column.
    pub(crate) columns: BTreeMap<usize, Arc<ColumnArrays>>,
    /// It has the statistics of the other columns.
    pub(crate) source: Option<Arc<dyn StatisticsSource>>,
    /// See [`TableSnapshot::objects`].
    pub(crate) of_objects: Arc<OnceLock<Vec<Arc<Statistics>>>>,
}

#[derive(Debug)]
pub(crate) struct Objects {
    pub(crate) all: Vec<Arc<TableObject>>,
    pub(crate) rows: UInt64Array,
    total_rows: u64,
    /// The columns that any object is sorted by.
    pub(crate) sort_columns: BTreeSet<usize>,
}

impl Objects {
    fn new(all: Vec<Arc<TableObject>>) -> Arc<Self> {
        let rows = UInt64Array::from_iter_values(all.iter().map(|object| object.row_groups.iter().map(|(rows, _)| *rows).sum()));
        let sort_columns = all.iter().flat_map(|object| &object.sorted_by).map(|by| by.column as usize).collect();
        Arc::new(Self { total_rows: rows.values().iter().sum(), all, rows, sort_columns })
    }
}

impl TableSnapshot {
    /// The versions of predicates and of aggregations that its server reads.
    pub fn versions(&self) -> (u32, u32) {
        (self.predicate_version, self.aggregation_version)
    }

    /// Its objects, each with its statistics.
    pub fn objects(&self) -> impl Iterator<Item = (&Arc<TableObject>, &Arc<Statistics>)> {
        let of_objects = self.of_objects.get_or_init(|| {
            (0..self.objects.all.len()).map(|object| Arc::new(self.of_object(object, self.schema.fields().len()))).collect()
        });
        self.objects.all.iter().zip(of_objects)
    }

    /// The same table with these objects, each with its statistics.
    pub fn with_objects(self, objects: impl IntoIterator<Item = (Arc<TableObject>, Arc<Statistics>)>) -> Result<Self> {
        let (objects, of_objects): (Vec<_>, Vec<Arc<Statistics>>) = objects.into_iter().unzip();
        let columns = statistics::by_column(&self.schema, &of_objects.iter().map(AsRef::as_ref).collect::<Vec<_>>())?;
        Ok(Self { columns: numbered(columns), of_objects: Arc::new(of_objects.into()), ..self.with_bare_objects(objects) })
    }

    /// The same table with these objects, and no statistics of their columns.
    #[doc(hidden)]
    #[must_use]
    pub fn with_bare_objects(self, objects: Vec<Arc<TableObject>>) -> Self {
        Self { objects: Objects::new(objects), columns: BTreeMap::new(), source: None, of_objects: Arc::default(), ..self }
    }

    /// The same table, which asks `source` for the statistics of the columns that are used.
    #[doc(hidden)]
    #[must_use]
    pub fn with_statistics_from(self, source: Arc<dyn StatisticsSource>) -> Self {
        Self { source: Some(source), ..self }
    }

    /// The same table, whose scans ask for their objects only with the filters on these columns. Scans that differ in other
    /// filters then get the same description.
    #[doc(hidden)]
    #[must_use]
    pub fn partitioned_by(self, columns: &[Field]) -> Self {
        Self { partition_columns: Some(columns.iter().map(|field| field.name().to_lowercase()).collect()), ..self }
    }

    /// Parses a description.
    pub fn read(url: &str, mut info: TableInfo) -> Result<Self> {
        let objects: Vec<_> = std::mem::take(&mut info.objects).into_iter().map(Arc::new).collect();
        let written = std::mem::take(&mut info.statistics);
        let table = Self::without_objects(url, info)?;
        let (count, columns) = statistics::read_columns(&table.schema, &written)?;
        if count != objects.len() {
            return internal_err!("{url}: statistics of {count} objects for {}", objects.len());
        }
        Ok(Self { columns: numbered(columns), ..table.with_bare_objects(objects) })
    }

    /// Parses a description, and ignores its objects and statistics.
    #[doc(hidden)]
    pub fn without_objects(url: &str, info: TableInfo) -> Result<Self> {
        let unreadable = |e| to_datafusion(Error::internal(format!("{url}: the server's schema: {e}")));
        let (header, schema) = schema::read_with_header(&info.schema).map_err(unreadable)?;
        Ok(Self {
            url: url.to_owned(),
            has_parts: header.id != 0,
            pinned: header.pinned,
            is_undescribed: false,
            partition_columns: None,
            is_read: Arc::default(),
            predicate_version: info.predicate_version,
            aggregation_version: info.aggregation_version,
            options_version: info.options_version,
            schema: Arc::new(Schema::new(schema.fields)),
            ipc_schema: info.spans_objects.then_some(info.schema),
            objects: Objects::new(Vec::new()),
            columns: BTreeMap::new(),
            source: None,
            of_objects: Arc::default(),
        })
    }

    /// The same table with the statistics of these columns too.
    pub(crate) async fn with_columns(self: Arc<Self>, mut columns: BTreeSet<usize>) -> Result<Arc<Self>> {
        columns.retain(|column| *column < self.schema.fields().len() && !self.columns.contains_key(column));
        let Some(source) = self.source.as_ref().filter(|_| !columns.is_empty() && !self.objects.all.is_empty()) else {
            return Ok(self);
        };
        let columns = Vec::from_iter(columns);
        let loaded = source.columns(&columns).await.map_err(to_datafusion)?;
        let mut table = Self { of_objects: Arc::default(), ..Arc::unwrap_or_clone(self) };
        table.columns.extend(columns.into_iter().zip(loaded));
        Ok(Arc::new(table))
    }

    /// The statistics of all objects together, if they are loaded for this column.
    pub(crate) fn column_statistics(&self, column: usize) -> Option<ColumnStatistics> {
        Some(self.columns.get(&column)?.of_all(&self.objects.rows))
    }

    /// The statistics of all objects together.
    pub(crate) fn statistics(&self) -> Statistics {
        if self.is_undescribed {
            return Statistics::new_unknown(&self.schema);
        }
        self.statistics_by(self.objects.total_rows, self.schema.fields().len(), &|column| column.of_all(&self.objects.rows))
    }

    /// The statistics of some objects together. Each has rows.
    pub(crate) fn merged(&self, objects: &[usize]) -> Statistics {
        let rows = objects.iter().map(|&object| self.objects.rows.value(object)).sum();
        if rows == self.objects.total_rows {
            return self.statistics();
        }
        self.statistics_by(rows, self.schema.fields().len(), &|column| column.merged(objects, &self.objects.rows))
    }

    /// The number of columns up to the last one whose statistics are loaded.
    pub(crate) fn loaded_width(&self) -> usize {
        self.columns.last_key_value().map_or(0, |(last, _)| last + 1)
    }

    /// The statistics of the first `columns` of an object.
    pub(crate) fn of_object(&self, object: usize, columns: usize) -> Statistics {
        self.statistics_by(self.objects.rows.value(object), columns, &|column| column.get(object))
    }

    fn statistics_by(&self, rows: u64, columns: usize, of_column: &dyn Fn(&ColumnArrays) -> ColumnStatistics) -> Statistics {
        let mut column_statistics = Vec::with_capacity(columns);
        for (&number, column) in self.columns.range(..columns) {
            column_statistics.resize_with(number, ColumnStatistics::new_unknown);
            column_statistics.push(of_column(column));
        }
        column_statistics.resize_with(columns, ColumnStatistics::new_unknown);
        // As of native Parquet, the bytes of columns are known and those of objects are not. Joins are ordered by what both
        // sides know.
        Statistics { num_rows: Precision::Exact(rows as usize), total_byte_size: Precision::Absent, column_statistics }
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

    /// The objects that may have rows that all of these are true for.
    pub(crate) fn may_pass(&self, filters: &[Arc<dyn PhysicalExpr>]) -> Vec<usize> {
        let rows = self.objects.rows.values();
        let mut objects: Vec<usize> = match conjunction_opt(filters.iter().cloned()) {
            Some(filter) => BooleanBuffer::from(prune::may_pass_in(filter, self)).set_indices().collect(),
            None => (0..rows.len()).collect(),
        };
        objects.retain(|&object| rows[object] > 0);
        objects
    }

    /// The same with its first columns alone, and nothing known of them.
    pub(crate) fn first_columns(self, columns: usize) -> Result<Self> {
        let first: Vec<_> = (0..columns.min(self.schema.fields().len())).collect();
        let schema = Arc::new(self.schema.project(&first)?);
        Ok(Self { schema, columns: BTreeMap::new(), of_objects: Arc::default(), ..self })
    }

    /// Columns that are read through a cache, of objects that are yet to be known.
    pub(crate) fn of_columns(url: &str, schema: SchemaRef, server: &SourcesInfo) -> Self {
        Self {
            url: url.to_owned(),
            has_parts: false,
            pinned: None,
            is_undescribed: true,
            partition_columns: None,
            is_read: Arc::default(),
            predicate_version: server.predicate_version,
            aggregation_version: server.aggregation_version,
            options_version: 0,
            ipc_schema: None,
            objects: Objects::new(Vec::new()),
            columns: BTreeMap::new(),
            source: None,
            of_objects: Arc::default(),
            schema,
        }
    }
}

fn numbered(columns: Vec<ColumnArrays>) -> BTreeMap<usize, Arc<ColumnArrays>> {
    columns.into_iter().map(Arc::new).enumerate().collect()
}
