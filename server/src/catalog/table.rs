//! Tables for query planners: objects and row groups, and statistics from the footers (NULLs, minimum and maximum). Statistics are marked as
//! exact only if the footers leave no doubt.

use std::cmp::Ordering;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, BooleanArray};
use arrow::datatypes::DataType;
use datafusion::common::stats::Precision;
use datafusion::common::{ColumnStatistics, ScalarValue, Statistics};
use flightcache_datafusion::schema;
use flightcache_proto::action::{Bounds, SortedBy, SourcesInfo, TableInfo, TableInfoPart, TableObject};
use flightcache_proto::{Error, Result, ScanRequest, Ticket, aggregation, predicate};
use futures::{Stream, TryStreamExt as _};
use parquet::arrow::arrow_reader::statistics::StatisticsConverter;
use parquet::basic::{SortOrder, Type as PhysicalType};
use parquet::file::metadata::{RowGroupMetaData, SortingColumn};

use super::Catalog;
use super::footer::Footer;
use super::plan::{ColumnSource, ObjectPlan, ScanPlan};
use crate::access::Caller;
use crate::meter::ScanMeter;
use crate::object::UrlTarget;

/// Estimated bytes of a part's objects, and a bound on its statistics. Together they stay well below 4 MiB, which is the longest message that
/// plain clients take.
const PART_BYTES: usize = 1 << 20;
/// A plan keeps the parts that describe it if there are no more than this.
const MAX_KEPT_PARTS: usize = 4;

impl Catalog {
    /// The sources that the caller may read, and the versions of predicates and aggregations that the server takes.
    pub fn sources_info(&self, caller: &Caller) -> SourcesInfo {
        SourcesInfo {
            sources: self.sources.iter().flat_map(|source| caller.readable_within(source.root())).collect(),
            predicate_version: predicate::VERSION,
            aggregation_version: aggregation::VERSION,
            ..SourcesInfo::default()
        }
    }

    /// Describes an object, a prefix or a glob as a table. With `now`, the store is asked for the current versions; otherwise they are as fresh
    /// as the source asks. The description comes in parts, each of which fits a message. With a `limit`, the table has only as many objects as
    /// that many rows take.
    pub async fn table(
        self: &Arc<Self>,
        url: &str,
        now: bool,
        limit: Option<u64>,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<(TableInfo, impl Stream<Item = Result<TableInfoPart>> + Send + use<>)> {
        if now {
            let target = self.sources.resolve(url, caller)?;
            self.listings.invalidate(url);
            if let UrlTarget::Object(object) = target {
                self.footers.invalidate(object.url());
            }
        }
        let plan = self.plan(&Ticket::Scan(ScanRequest { limit, ..ScanRequest::new(url) }), caller, meter).await?;
        let mut parts = Box::pin(Arc::clone(self).described(Arc::clone(&plan), Arc::clone(meter)));
        let first = parts.try_next().await?.unwrap_or_default();
        let table = TableInfo {
            predicate_version: predicate::VERSION,
            aggregation_version: aggregation::VERSION,
            schema: schema::write(&plan.table),
            spans_objects: plan.spans_objects,
            objects: first.objects,
            objects_total: plan.objects.len() as u64,
            statistics: first.statistics,
        };
        Ok((table, parts))
    }

    /// Describes the objects of a plan, some at a time. There is at least one part, even if there are no objects.
    fn described(
        self: Arc<Self>,
        plan: Arc<ScanPlan>,
        meter: Arc<ScanMeter>,
    ) -> impl Stream<Item = Result<TableInfoPart>> + Send {
        async_stream::try_stream! {
            // It depends on the footers only, as the plan does.
            if let Some(parts) = plan.described.get() {
                for part in parts.iter() {
                    yield part.clone();
                }
                return;
            }
            let mut kept = Some(Vec::new());
            let mut start = 0;
            while start < plan.objects.len() || start == 0 {
                let part = self.described_from(&plan, start, &meter).await?;
                start += part.objects.len().max(1);
                kept = kept.filter(|parts| parts.len() < MAX_KEPT_PARTS);
                if let Some(parts) = &mut kept {
                    parts.push(part.clone());
                }
                yield part;
            }
            if let Some(parts) = kept {
                // Another request may have been first.
                let _ = plan.described.set(parts.into());
            }
        }
    }

    async fn described_from(self: &Arc<Self>, plan: &ScanPlan, start: usize, meter: &Arc<ScanMeter>) -> Result<TableInfoPart> {
        let (mut objects, mut statistics, mut bytes) = (Vec::new(), Vec::new(), 0);
        for object in &plan.objects[start..] {
            let footer = self.open(&object.footer, meter).await?;
            let described = ObjectDescription { plan, object, footer: &footer };
            objects.push(described.object());
            statistics.push(described.statistics());
            // Estimated: a URL, each row group's rows, bytes and offset, and each column's bounds and counts.
            bytes +=
                256 + object.footer.object.url().len() + 32 * footer.metadata.num_row_groups() + 112 * plan.table.fields().len();
            if bytes >= PART_BYTES {
                break;
            }
        }
        let write = |statistics: &[Statistics]| {
            let written = flightcache_datafusion::statistics::write(&plan.table, statistics);
            written.map_err(|e| Error::internal(format!("{}: {}", plan.request.url, e.strip_backtrace())))
        };
        let mut written = write(&statistics)?;
        // Bounds of strings may be longer than estimated.
        while written.len() > PART_BYTES && objects.len() > 1 {
            objects.truncate(objects.len() / 2);
            written = write(&statistics[..objects.len()])?;
        }
        Ok(TableInfoPart { objects, statistics: written })
    }

    /// Invalidates the objects of a table after some turned out overwritten. Whoever plans the table next gets current versions.
    pub(crate) fn invalidate_table(&self, url: &str, table: &TableInfo) {
        self.listings.invalidate(url);
        for object in &table.objects {
            self.footers.invalidate(&object.url);
        }
    }
}

impl Catalog {
    /// Least and greatest values of a column of one object, by row group, as far as its statistics tell.
    pub async fn bounds(self: &Arc<Self>, url: &str, column: &str, caller: &Caller) -> Result<Bounds> {
        let request = ScanRequest { columns: Some(vec![column.to_owned()]), ..ScanRequest::new(url) };
        let plan = self.plan(&Ticket::Scan(request), caller, &Arc::default()).await?;
        let ([object], [column]) = (&plan.objects[..], &plan.output[..]) else {
            return Err(Error::invalid(format!(
                "{url}: bounds are of one object's row groups, there are {}",
                plan.objects.len()
            )));
        };
        let footer = self.open(&object.footer, &Arc::default()).await?;
        let groups = footer.metadata.row_groups();
        let data_type = plan.table.field(*column).data_type();
        let known = match &object.columns[*column] {
            ColumnSource::File(column) => converter(&footer, *column, data_type)
                .and_then(|converter| Some((converter.row_group_mins(groups).ok()?, converter.row_group_maxes(groups).ok()?))),
            ColumnSource::Constant(_) => None,
        };
        let (least, greatest) = known.unwrap_or_else(|| {
            let unknown = arrow::array::new_null_array(data_type, groups.len());
            (Arc::clone(&unknown), unknown)
        });
        let written = flightcache_datafusion::statistics::write_bounds(least, greatest);
        let bounds = written.map_err(|e| Error::internal(format!("{url}: {}", e.strip_backtrace())))?;
        Ok(Bounds { version: object.footer.version().map(ToString::to_string), bounds })
    }
}

/// Where a row group begins.
fn offset(group: &RowGroupMetaData) -> u64 {
    let first = group.columns().first();
    let offset = first.map(|column| column.dictionary_page_offset().unwrap_or_else(|| column.data_page_offset()));
    offset.unwrap_or_default().unsigned_abs()
}

#[derive(Clone, Copy)]
struct ObjectDescription<'a> {
    plan: &'a ScanPlan,
    object: &'a ObjectPlan,
    footer: &'a Footer,
}

impl<'a> ObjectDescription<'a> {
    fn object(self) -> TableObject {
        let Self { plan, object, footer } = self;
        TableObject {
            url: footer.object.url().to_owned(),
            version: footer.version().map(ToString::to_string),
            bytes: footer.size,
            row_groups: (0..footer.metadata.num_row_groups() as u32)
                .map(|group| (footer.row_group_rows(group) as u64, plan.decoded_bytes(&object.columns, footer, group)))
                .collect(),
            offsets: footer.metadata.row_groups().iter().map(offset).collect(),
            columns: footer.schema.fields().len() as u64,
            sorted_by: self.sorted_by().unwrap_or_default(),
        }
    }

    fn statistics(self) -> Statistics {
        Statistics {
            num_rows: Precision::Absent,
            total_byte_size: Precision::Absent,
            column_statistics: (0..self.plan.table.fields().len()).map(|column| self.of_column(column)).collect(),
        }
    }

    fn groups(self) -> impl Iterator<Item = &'a RowGroupMetaData> {
        self.footer.metadata.row_groups().iter().filter(|group| group.num_rows() > 0)
    }

    /// The columns that an object's rows are sorted by. The footer states that for each row group by itself. Statistics have to show that the
    /// row groups follow each other in the same order.
    fn sorted_by(self) -> Option<Vec<SortedBy>> {
        let Self { plan, object, footer } = self;
        let groups: Vec<_> = self.groups().collect();
        let said = groups.first()?.sorting_columns()?;
        if groups.iter().any(|group| group.sorting_columns().is_none_or(|columns| columns != said)) {
            return None;
        }
        let parquet = footer.metadata.file_metadata().schema_descr();
        let column = |said: &SortingColumn| {
            let leaf = usize::try_from(said.column_idx).ok().filter(|&leaf| leaf < parquet.num_columns())?;
            let is_it = |source: &ColumnSource| matches!(source, ColumnSource::File(column) if footer.leaves(*column) == (leaf..leaf + 1));
            let column = object.columns.iter().position(is_it)?;
            let data_type = plan.table.field(column).data_type();
            // Parquet does not say where a sorted column has NaN and negative zero, and some types have no defined order.
            let is_plain =
                !data_type.is_nested() && !data_type.is_floating() && parquet.column(leaf).sort_order() != SortOrder::UNDEFINED;
            is_plain.then_some(SortedBy { column: column as u32, descending: said.descending, nulls_first: said.nulls_first })
        };
        let mut sorted_by: Vec<_> = said.iter().map_while(column).collect();
        if groups.len() > 1 {
            let first = *sorted_by.first()?;
            let ColumnSource::File(column) = object.columns[first.column as usize] else { return None };
            let data_type = plan.table.field(first.column as usize).data_type();
            let converter = converter(footer, column, data_type)?;
            let (least, greatest) =
                (converter.row_group_mins(groups.iter().copied()).ok()?, converter.row_group_maxes(groups.iter().copied()).ok()?);
            let nulls = converter.row_group_null_counts(groups.iter().copied()).ok()?;
            if nulls.null_count() + least.null_count() + greatest.null_count() > 0
                || nulls.values().iter().any(|&nulls| nulls > 0)
            {
                return None;
            }
            // Truncated statistics will do: they are still bounds.
            let value = |values: &ArrayRef, group: usize| ScalarValue::try_from_array(values, group).ok();
            for group in 1..groups.len() {
                let (before, after) = if first.descending {
                    (value(&greatest, group)?, value(&least, group - 1)?)
                } else {
                    (value(&greatest, group - 1)?, value(&least, group)?)
                };
                match before.partial_cmp(&after)? {
                    Ordering::Less => {}
                    // Two row groups share a value of the first column. Their rows of that value may be in any order in the other columns.
                    Ordering::Equal => sorted_by.truncate(1),
                    Ordering::Greater => return None,
                }
            }
        }
        Some(sorted_by)
    }

    fn of_column(self, column: usize) -> ColumnStatistics {
        let rows: usize = self.groups().map(|group| group.num_rows() as usize).sum();
        let data_type = self.plan.table.field(column).data_type();
        let of_width = data_type.primitive_width().map(|width| Precision::Exact(width * rows));
        let known = match &self.object.columns[column] {
            ColumnSource::Constant(value) => ColumnStatistics {
                null_count: Precision::Exact(if value.is_null() { rows } else { 0 }),
                min_value: Precision::Exact(value.clone()),
                max_value: Precision::Exact(value.clone()),
                ..ColumnStatistics::new_unknown()
            },
            ColumnSource::File(file_column) => {
                let known = self.of_chunks(*file_column, data_type);
                known.unwrap_or_else(ColumnStatistics::new_unknown).with_byte_size(self.uncompressed(*file_column))
            }
        };
        match of_width {
            Some(bytes) => known.with_byte_size(bytes),
            None => known,
        }
    }

    /// The uncompressed Parquet size of a column that is a single leaf. `DataFusion`'s own Parquet scans state the same.
    fn uncompressed(self, column: usize) -> Precision<usize> {
        let leaves = self.footer.leaves(column);
        if leaves.len() != 1 || self.footer.schema.field(column).data_type().is_nested() {
            return Precision::Absent;
        }
        let bytes = self.groups().map(|group| group.column(leaves.start).uncompressed_size().unsigned_abs()).sum::<u64>();
        Precision::Inexact(bytes as usize)
    }

    fn of_chunks(self, column: usize, data_type: &DataType) -> Option<ColumnStatistics> {
        let footer = self.footer;
        let converter = converter(footer, column, data_type)?;
        let leaf = footer.leaves(column).start;
        let parquet = footer.metadata.file_metadata().schema_descr();
        let null_counts = converter.row_group_null_counts(self.groups()).ok()?;
        let null_count = if null_counts.null_count() == 0 {
            Precision::Exact(null_counts.values().iter().sum::<u64>() as usize)
        } else {
            Precision::Absent
        };
        // Old writers compared everything as signed numbers, or as they pleased.
        let column = parquet.column(leaf);
        let is_signed_number = column.sort_order() == SortOrder::SIGNED
            && matches!(column.physical_type(), PhysicalType::BOOLEAN | PhysicalType::INT32 | PhysicalType::INT64);
        let is_sound = self
            .groups()
            .all(|group| group.column(leaf).statistics().is_none_or(|s| !s.is_min_max_deprecated() || is_signed_number));
        // Row groups of nothing but NULLs have no least value, and need none.
        let all_null: Vec<bool> =
            self.groups().zip(null_counts.iter()).map(|(group, nulls)| nulls == Some(group.num_rows().unsigned_abs())).collect();
        let fold = |values: ArrayRef, exact: BooleanArray, is_better: fn(&ScalarValue, &ScalarValue) -> bool| {
            let mut best: Option<ScalarValue> = None;
            let mut is_exact = !data_type.is_floating();
            for (at, &is_empty) in all_null.iter().enumerate() {
                let value = ScalarValue::try_from_array(&values, at).ok()?;
                if value.is_null() && is_empty {
                    continue;
                }
                if value.is_null() {
                    return None;
                }
                is_exact &= exact.is_valid(at) && exact.value(at) || !is_text(data_type);
                if best.as_ref().is_none_or(|best| is_better(&value, best)) {
                    best = Some(value);
                }
            }
            // Writers leave NaN out; it is greater than all numbers.
            Some(best.map_or(Precision::Absent, |best| if is_exact { Precision::Exact(best) } else { Precision::Inexact(best) }))
        };
        let min = || {
            let values = converter.row_group_mins(self.groups()).ok()?;
            fold(values, converter.row_group_is_min_value_exact(self.groups()).ok()?, |a, b| a < b)
        };
        let max = || {
            let values = converter.row_group_maxes(self.groups()).ok()?;
            fold(values, converter.row_group_is_max_value_exact(self.groups()).ok()?, |a, b| a > b)
        };
        let bounded = |value: Option<Precision<ScalarValue>>| match value {
            Some(value) if is_sound => value,
            _ => Precision::Absent,
        };
        Some(ColumnStatistics {
            null_count,
            min_value: bounded(min()),
            max_value: bounded(max()),
            ..ColumnStatistics::new_unknown()
        })
    }
}

/// Converts the statistics of a root column that is a single leaf.
fn converter<'a>(footer: &'a Footer, column: usize, data_type: &DataType) -> Option<StatisticsConverter<'a>> {
    let leaves = footer.leaves(column);
    if leaves.len() != 1 || data_type.is_nested() {
        return None;
    }
    let parquet = footer.metadata.file_metadata().schema_descr();
    let converter = StatisticsConverter::from_column_index(leaves.start, footer.schema.field(column), parquet).ok()?;
    Some(converter.with_missing_null_counts_as_zero(false))
}

/// Types whose least and greatest values writers may cut short.
fn is_text(data_type: &DataType) -> bool {
    data_type.is_string() || data_type.is_binary() || matches!(data_type, DataType::FixedSizeBinary(_))
}
