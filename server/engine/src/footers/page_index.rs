//! Parquet's page index: where the pages of a leaf are, and which of them a filter rules out.
//!
//! An index that cannot be parsed, or whose pages do not match their chunk, is treated as absent.

use std::ops::Range;
use std::sync::Arc;

use arrow::datatypes::Schema;
use bytes::Bytes;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::{Result, thrift};
use flightcache_table::ColumnSource;
use parquet::basic::Repetition;
use parquet::file::metadata::{
    ColumnChunkMetaData, FileMetaData, PageIndexPolicy, ParquetMetaData, ParquetMetaDataReader, RowGroupMetaData,
};
use parquet::file::page_index::column_index::ColumnIndexMetaData;
use parquet::file::page_index::offset_index::OffsetIndexMetaData;
use parquet::file::statistics::{Statistics, ValueStatistics};
use parquet::schema::types::{SchemaDescriptor, Type};

use super::footer::{Footer, row_group_starts};
use super::indexes::IndexCache;
use super::nan_counts::NanFreeChunks;
use super::schema::FileSchema;

/// Maximum size of a file's page index that is read and cached as a single range for all row groups.
const MAX_WHOLE_BYTES: u64 = 128 << 10;
/// Minimum total size in bytes of a row group's uncached columns for reading individual pages to be considered. Below this
/// size, the columns are loaded whole.
pub(crate) const MIN_PAGED_BYTES: u64 = 1 << 20;

/// The index of one leaf in one row group.
pub(crate) struct PageIndex {
    /// Synthetic metadata of a file that has only this chunk.
    metadata: ParquetMetaData,
    pub(crate) offsets: OffsetIndexMetaData,
    pub(crate) rows: usize,
    is_nan_free: bool,
}

impl Footer {
    /// Returns the byte ranges of a leaf's column index and offset index.
    fn page_index_ranges(&self, chunk: &ColumnChunkMetaData) -> [Option<Range<u64>>; 2] {
        [
            self.index_range(chunk.column_index_offset(), chunk.column_index_length()),
            self.index_range(chunk.offset_index_offset(), chunk.offset_index_length()),
        ]
    }

    /// Returns the range of the whole page index, if it is small and some row group is large enough to be read by pages.
    ///
    /// Only the first and the last row group are inspected, because writers store the indexes in row group order.
    pub(super) fn whole_page_index(&self) -> Option<Range<u64>> {
        let groups = self.metadata.row_groups();
        groups.iter().find(|group| group.compressed_size().unsigned_abs() >= MIN_PAGED_BYTES)?;
        let chunks = groups.first()?.columns().iter().chain(groups.last()?.columns());
        let ranges = chunks.flat_map(|chunk| self.page_index_ranges(chunk)).flatten();
        ranges.reduce(|a, b| a.start.min(b.start)..a.end.max(b.end)).filter(|all| all.end - all.start <= MAX_WHOLE_BYTES)
    }
}

impl IndexCache {
    /// Returns whether an object's whole page index is cached, so that using it costs no request.
    pub(crate) fn has_page_index(&self, footer: &Footer) -> bool {
        footer.whole_page_index().is_some_and(|whole| self.has(footer, whole))
    }

    /// Returns the page index of each of `leaves`. The pages' bounds are read only for the leaves in `bounded`.
    pub(crate) async fn page_indexes(
        &self,
        footer: &Arc<Footer>,
        row_group: u32,
        leaves: &[usize],
        bounded: &[usize],
        meter: &Arc<ScanMeter>,
    ) -> Result<Vec<Option<PageIndex>>> {
        let group = footer.metadata.row_group(row_group as usize);
        let ranges_of = |leaf: &usize| {
            let [bounds, offsets] = footer.page_index_ranges(group.column(*leaf));
            [bounds.filter(|_| bounded.contains(leaf)), offsets]
        };
        let whole = footer.whole_page_index();
        let cached_as = |range: &Range<u64>| {
            whole.clone().filter(|whole| whole.start <= range.start && range.end <= whole.end).unwrap_or_else(|| range.clone())
        };
        let mut read: Vec<Range<u64>> = leaves.iter().flat_map(ranges_of).flatten().map(|range| cached_as(&range)).collect();
        read.sort_unstable_by_key(|range| (range.start, range.end));
        read.dedup();
        let bytes = self.get(footer, read.clone(), meter).await?;
        let bytes_of = |range: Option<Range<u64>>| {
            let (range, cached) = range.map(|range| (range.clone(), cached_as(&range)))?;
            let at = read.binary_search_by_key(&(cached.start, cached.end), |read| (read.start, read.end)).ok()?;
            let bytes = bytes[at].get((range.start - cached.start) as usize..(range.end - cached.start) as usize)?;
            thrift::is_plausible(bytes).then_some(bytes)
        };
        let parse = |leaf: &usize| {
            let [bounds, offsets] = ranges_of(leaf).map(bytes_of);
            // The Parquet library may panic on untrusted bytes.
            let parse = || PageIndex::parse(footer, row_group, *leaf, bounds.unwrap_or_default(), offsets?);
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(parse)).ok()?
        };
        Ok(leaves.iter().map(parse).collect())
    }
}

impl PageIndex {
    fn parse(footer: &Footer, row_group: u32, leaf: usize, bounds: &[u8], offsets: &[u8]) -> Option<Self> {
        let group = footer.metadata.row_group(row_group as usize);
        let (file, chunk) = (footer.metadata.file_metadata(), group.column(leaf));
        // Wrap the leaf column in an optional group, so that it counts as nullable. Even a required field is NULL in rows where
        // its enclosing struct is NULL.
        let around = Type::group_type_builder("field").with_repetition(Repetition::OPTIONAL);
        let around = around.with_fields(vec![chunk.column_descr().self_type_ptr()]).build().ok()?;
        let root = Type::group_type_builder("file").with_fields(vec![Arc::new(around)]).build().ok()?;
        let schema = Arc::new(SchemaDescriptor::new(Arc::new(root)));
        let indexed = ColumnChunkMetaData::builder(schema.column(0))
            .set_column_index_offset((!bounds.is_empty()).then_some(0))
            .set_column_index_length((!bounds.is_empty()).then_some(bounds.len() as i32))
            .set_offset_index_offset(Some(bounds.len() as i64))
            .set_offset_index_length(Some(offsets.len() as i32));
        let indexed = RowGroupMetaData::builder(Arc::clone(&schema)).add_column_metadata(indexed.build().ok()?).build().ok()?;
        let order = file.column_orders().map(|orders| orders.get(leaf).copied().into_iter().collect());
        let file = FileMetaData::new(file.version(), 0, file.created_by().map(str::to_owned), None, schema, order);
        let mut reader = ParquetMetaDataReader::new_with_metadata(ParquetMetaData::new(file, vec![indexed]))
            .with_page_index_policy(PageIndexPolicy::Optional);
        // The library expects bytes after the index, where a file has its footer.
        reader.read_page_indexes(&Bytes::from([bounds, offsets, &[0; 8]].concat())).ok()?;
        let metadata = reader.finish().ok()?;
        let offsets = metadata.offset_index()?.first()?.first()?.clone();

        let (start, length) = chunk.byte_range();
        let (mut end, mut last_row) = (start, None);
        for page in offsets.page_locations() {
            let offset =
                u64::try_from(page.offset).ok().filter(|&offset| last_row.is_none() && offset >= end || offset == end)?;
            end = offset + u64::try_from(page.compressed_page_size).ok().filter(|&size| size > 0)?;
            let follows = last_row.map_or(page.first_row_index == 0, |last| last < page.first_row_index);
            last_row = Some(Some(page.first_row_index).filter(|&row| follows && row < group.num_rows())?);
        }
        (last_row.is_some() && end == start + length).then(|| Self {
            metadata,
            offsets,
            rows: group.num_rows() as usize,
            is_nan_free: footer.nan_free.contains(row_group, leaf),
        })
    }

    /// Returns the row range and the byte range of each data page.
    pub(crate) fn pages(&self) -> impl Iterator<Item = (Range<usize>, Range<u64>)> {
        let pages = self.offsets.page_locations();
        let ends = pages.iter().skip(1).map(|next| next.first_row_index as usize).chain([self.rows]);
        pages.iter().zip(ends).map(|(page, end)| {
            (page.first_row_index as usize..end, page.offset as u64..page.offset as u64 + page.compressed_page_size as u64)
        })
    }

    /// Turns the pages into the row groups of a synthetic footer, so that the rules for row group statistics apply to their
    /// bounds. Returns `None` if the index has no minimum and maximum values.
    pub(crate) fn as_footer(&self, footer: &Footer, source: &ColumnSource) -> Option<Footer> {
        let bounds = self.metadata.column_index()?.first()?.first()?;
        let pages = self.offsets.page_locations().len();
        if matches!(bounds, ColumnIndexMetaData::NONE) || bounds.num_pages() != pages as u64 {
            return None;
        }
        let file = self.metadata.file_metadata();
        let as_row_group = |(at, (rows, _)): (usize, (Range<usize>, _))| {
            let chunk = ColumnChunkMetaData::builder(file.schema_descr().column(0)).set_statistics(statistics(bounds, at)?);
            let group = RowGroupMetaData::builder(file.schema_descr_ptr()).set_num_rows(rows.len() as i64);
            group.add_column_metadata(chunk.build().ok()?).build().ok()
        };
        let metadata = ParquetMetaData::new(file.clone(), self.pages().enumerate().map(as_row_group).collect::<Option<_>>()?);
        let schema = Arc::new(Schema::new(vec![footer.field(source.file_column()?).clone()]));
        let file_schema = FileSchema::of_one_leaf(&schema, file.schema_descr_ptr());
        Some(Footer {
            object: footer.object.clone(),
            id: None,
            size: 0,
            starts: row_group_starts(&metadata),
            metadata,
            schema,
            file_schema: Arc::new(file_schema),
            nan_free: NanFreeChunks::first(if self.is_nan_free { pages as u32 } else { 0 }),
            is_of_peer: false,
        })
    }
}

fn statistics(index: &ColumnIndexMetaData, page: usize) -> Option<Statistics> {
    let nulls = index.null_counts().and_then(|counts| u64::try_from(*counts.get(page)?).ok());
    macro_rules! of {
        ($kind:ident, $index:ident, $value:expr) => {
            Statistics::$kind(ValueStatistics::new(
                $index.min_value(page).map($value),
                $index.max_value(page).map($value),
                None,
                nulls,
                false,
            ))
        };
    }
    Some(match index {
        ColumnIndexMetaData::BOOLEAN(index) => of!(Boolean, index, Clone::clone),
        ColumnIndexMetaData::INT32(index) => of!(Int32, index, Clone::clone),
        ColumnIndexMetaData::INT64(index) => of!(Int64, index, Clone::clone),
        ColumnIndexMetaData::FLOAT(index) => of!(Float, index, Clone::clone),
        ColumnIndexMetaData::DOUBLE(index) => of!(Double, index, Clone::clone),
        ColumnIndexMetaData::BYTE_ARRAY(index) => of!(ByteArray, index, |bytes| bytes.to_vec().into()),
        ColumnIndexMetaData::FIXED_LEN_BYTE_ARRAY(index) => of!(FixedLenByteArray, index, |bytes| bytes.to_vec().into()),
        ColumnIndexMetaData::INT96(_) | ColumnIndexMetaData::NONE => return None,
    })
}
