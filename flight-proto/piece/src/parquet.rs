//! A column chunk that is held as its original Parquet bytes.

mod calendar;
mod field;
mod small_zstd;
mod two_readings;

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, make_array, new_empty_array};
use arrow::compute::{cast, concat};
use arrow::datatypes::{DataType, Field, Schema};
use arrow::error::ArrowError;
use bytes::Bytes;
use flightcache_proto::{Error, ErrorKind, Result, thrift};
use flightcache_size::copied_bytes;
use parquet::arrow::arrow_reader::{
    ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReader, ParquetRecordBatchReaderBuilder, RowSelectionPolicy,
};
use parquet::arrow::parquet_to_arrow_schema;
use parquet::basic::{ConvertedType, Encoding, LogicalType, Type as PhysicalType};
use parquet::column::page::{Page, PageReader as _};
use parquet::errors::{ParquetError, Result as ParquetResult};
use parquet::file::metadata::{
    ColumnChunkMetaData, FileMetaData, ParquetMetaData, ParquetMetaDataReader, ParquetMetaDataWriter, RowGroupMetaData,
};
use parquet::file::page_index::offset_index::OffsetIndexMetaData;
use parquet::file::reader::{ChunkReader, Length};
use parquet::file::serialized_reader::SerializedPageReader;
use parquet::schema::types::{SchemaDescriptor, Type, TypePtr};

pub use self::calendar::LegacyCalendar;
use crate::ByteSegments;
use crate::leaves::field_values;
use crate::selection::Selection;

/// Number of contiguous bytes that are provided for reading a page header. Page headers are assumed to be shorter than this.
const HEADER_WINDOW_BYTES: u64 = 64 << 10;
/// Maximum number of bytes that one decoding step produces, unless a single row is larger.
const MAX_STEP_BYTES: u64 = 64 << 20;
/// Maximum number of separately decoded batches that are concatenated into one array. This matters for columns with long
/// values, which are decoded only a few rows at a time.
const MAX_STEPS: usize = 4;
/// Assumed size in bytes of a column's longest value, if the Parquet metadata gives no bound. A large assumption makes the
/// reader decode few rows at a time, which keeps long values from overflowing Arrow's 32-bit offsets.
const UNSURE_VALUE_BYTES: u64 = 128 << 10;
/// Maximum size of a column chunk, in bytes, for which all values are assumed to have about the mean size. In a larger chunk, a
/// few huge values could make a batch far larger than the mean predicts.
const SURE_CHUNK_BYTES: u64 = 1 << 30;
/// Size of the trailer after Parquet's metadata, which holds the metadata's length and the four magic bytes.
const TRAILER_BYTES: usize = 8;

/// A column chunk as Parquet pages, with only the footer metadata that is needed to read them. It has no statistics or indexes.
#[derive(Clone, Debug)]
pub struct ParquetChunk {
    /// The serialized metadata of a file that contains only this chunk. Its page offsets are those of the original object.
    metadata: Bytes,
    pages: ByteSegments,
    rows: usize,
    row_bytes: u64,
    /// Whether every data page is dictionary-encoded.
    is_dictionary: bool,
    extent: Extent,
}

/// Which of a column chunk's pages are held in memory.
#[derive(Clone, Debug)]
enum Extent {
    All,
    First,
    /// An arbitrary subset of the pages, which are located through the offset index of each leaf.
    Indexed(Arc<[OffsetIndexMetaData]>),
}

impl ParquetChunk {
    /// Creates the chunk of a top-level column in one row group of an object. `leaves` is the range of the column's leaf columns.
    pub fn new(
        object: &ParquetMetaData,
        row_group: usize,
        column: usize,
        leaves: Range<usize>,
        pages: ByteSegments,
    ) -> Result<Self> {
        Self::of_leaves(object, row_group, column, &leaves.collect::<Vec<_>>(), pages)
    }

    /// Creates a chunk from some leaves of a top-level column, which must be in ascending order. The chunk is read as the nested
    /// field that consists of these leaves.
    pub fn of_leaves(
        object: &ParquetMetaData,
        row_group: usize,
        column: usize,
        leaves: &[usize],
        pages: ByteSegments,
    ) -> Result<Self> {
        let group = object.row_group(row_group);
        let is_dictionary = leaves.iter().all(|&leaf| is_dictionary_encoded(group.column(leaf)));
        let metadata = metadata_of(object.file_metadata(), group, column, leaves).map_err(|e| parquet_error(&e))?;
        let rows = usize::try_from(group.num_rows()).unwrap_or(0);
        let row_bytes = row_bytes(metadata.row_group(0));
        let mut bytes = Vec::new();
        ParquetMetaDataWriter::new(&mut bytes, &metadata).finish().map_err(|e| parquet_error(&e))?;
        bytes.truncate(bytes.len() - TRAILER_BYTES);
        Ok(Self { metadata: bytes.into(), pages, rows, row_bytes, is_dictionary, extent: Extent::All })
    }

    /// Marks the column chunk as incomplete: only some of its pages are in memory, and only their rows may be read. If
    /// `offsets` is given, it is the page index that locates those pages. Otherwise they are the chunk's first pages.
    #[must_use]
    pub fn of_some_pages(self, offsets: Option<Arc<[OffsetIndexMetaData]>>) -> Self {
        Self { extent: offsets.map_or(Extent::First, Extent::Indexed), ..self }
    }

    /// Rebuilds a chunk from its serialized metadata and pages, for example from a message. Fails if the metadata is corrupt, or
    /// does not state `rows` rows.
    pub fn from_parts(metadata: Bytes, pages: ByteSegments, rows: usize, is_dictionary: bool) -> Result<Self> {
        let mut chunk = Self { metadata, pages, rows, row_bytes: 0, is_dictionary, extent: Extent::All };
        if !thrift::is_plausible(&chunk.metadata) {
            return Err(Error::new(ErrorKind::Corrupt, "the lengths and sizes of its metadata do not fit its bytes"));
        }
        let metadata = chunk.read_metadata()?;
        if metadata.num_row_groups() != 1 || usize::try_from(metadata.row_group(0).num_rows()) != Ok(rows) {
            return Err(Error::new(ErrorKind::Corrupt, "its rows are not those announced"));
        }
        chunk.row_bytes = row_bytes(metadata.row_group(0));
        Ok(chunk)
    }

    /// Returns the serialized Parquet metadata that is needed to read the pages.
    pub fn metadata(&self) -> &Bytes {
        &self.metadata
    }

    /// Returns the bytes of the pages, with their offsets in the object.
    pub fn pages(&self) -> &ByteSegments {
        &self.pages
    }

    /// Returns the number of rows.
    pub fn rows(&self) -> usize {
        self.rows
    }

    /// Returns the approximate size of one row as Arrow, in bytes.
    pub fn row_bytes(&self) -> u64 {
        self.row_bytes
    }

    /// Returns whether every data page is dictionary-encoded, so that reading strings as a dictionary is cheapest.
    pub fn is_dictionary(&self) -> bool {
        self.is_dictionary
    }

    /// Returns the bytes of memory that the chunk occupies.
    pub fn weight_bytes(&self) -> usize {
        let offsets = if let Extent::Indexed(offsets) = &self.extent { &offsets[..] } else { &[] };
        let offsets_bytes: usize = offsets.iter().map(|leaf| size_of_val(&leaf.page_locations()[..])).sum();
        self.pages.len() as usize + self.metadata.len() + offsets_bytes
    }

    /// Copies the chunk into buffers of its own, so that it keeps no larger allocation alive.
    #[must_use]
    pub fn into_own_memory(self) -> Self {
        let own = |(start, bytes): &(u64, Bytes)| ByteSegments::at(*start, Bytes::copy_from_slice(bytes));
        let pages = self.pages.pieces().iter().map(own).collect();
        Self { metadata: Bytes::copy_from_slice(&self.metadata), pages, ..self }
    }

    fn read_metadata(&self) -> Result<ParquetMetaData> {
        ParquetMetaDataReader::decode_metadata(&self.metadata).map_err(|e| parquet_error(&e))
    }

    /// Opens a reader that returns the selected rows as `data_type`.
    pub(crate) fn read(&self, selection: &Selection, batch_rows: usize, data_type: &DataType) -> Result<ParquetReader> {
        let mut metadata = self.read_metadata()?;
        if let Extent::Indexed(offsets) = &self.extent {
            metadata = metadata.into_builder().set_offset_index(Some(vec![offsets.to_vec()])).build();
        }
        let metadata = Arc::new(metadata);
        let pages = Pages(self.pages.clone());
        let step_rows =
            step_rows(&pages, metadata.row_group(0), batch_rows.max(1), MAX_STEP_BYTES).map_err(|e| parquet_error(&e))?;
        let own = parquet_to_arrow_schema(metadata.file_metadata().schema_descr(), None).map_err(|e| parquet_error(&e))?;
        let Some(field) = own.fields().first().filter(|_| own.fields().len() == 1) else {
            return Err(Error::new(ErrorKind::Unsupported, "no Arrow type"));
        };
        let hinted = |field: Field| {
            let options = ArrowReaderOptions::new().with_schema(Arc::new(Schema::new(vec![field])));
            ArrowReaderMetadata::try_new(Arc::clone(&metadata), options)
        };
        let is_small_zstd = matches!(self.extent, Extent::All) && small_zstd::applies_to(metadata.row_group(0));
        let open = |metadata: ParquetResult<ArrowReaderMetadata>| {
            if is_small_zstd {
                return small_zstd::open(&pages, &metadata?, step_rows, selection.for_parquet(self.rows));
            }
            let mut reader =
                ParquetRecordBatchReaderBuilder::new_with_metadata(pages.clone(), metadata?).with_batch_size(step_rows);
            if let Some(selection) = selection.for_parquet(self.rows) {
                reader = reader.with_row_selection(selection);
            }
            // The Parquet reader's mask selection policy also decodes unselected rows, so it cannot be used if only some pages
            // are in memory.
            if !matches!(self.extent, Extent::All) {
                reader = reader.with_row_selection_policy(RowSelectionPolicy::Selectors);
            }
            reader.build()
        };
        let parquet = metadata.file_metadata().schema_descr();
        let depth = field::depth(field.data_type(), data_type);
        let (reader, second) = if let Some((first, second)) = two_readings::readings(field, data_type, parquet) {
            (open(hinted(first)), second.map(|second| open(hinted(second))))
        } else {
            let direct = match data_type {
                // The Parquet library reads strings as a dictionary only from columns that are annotated as plain text. JSON
                // columns are not.
                DataType::Dictionary(_, values)
                    if parquet.columns().iter().any(|leaf| leaf.converted_type() != ConvertedType::UTF8) =>
                {
                    values
                }
                other => other,
            };
            // If the reader cannot produce the requested type, it reads its default type, which is cast afterwards.
            let plain = |_| ArrowReaderMetadata::try_new(Arc::clone(&metadata), ArrowReaderOptions::new());
            (
                open(
                    hinted(field.as_ref().clone().with_data_type(field::wrapped(field.data_type(), depth, direct)))
                        .or_else(plain),
                ),
                None,
            )
        };
        let reader = reader.map_err(|e| parquet_error(&e))?;
        let second = second.transpose().map_err(|e| parquet_error(&e))?;
        let max_rows = if step_rows < batch_rows { step_rows.saturating_mul(MAX_STEPS) } else { usize::MAX };
        let calendar = LegacyCalendar::of(metadata.file_metadata());
        let is_legacy = parquet.columns().iter().any(|leaf| calendar.applies_to(leaf));
        let legacy = is_legacy.then(|| (calendar, metadata.file_metadata().schema_descr_ptr()));
        Ok(ParquetReader {
            reader,
            second,
            legacy,
            depth,
            data_type: data_type.clone(),
            decoded: None,
            left: selection.len(),
            max_rows,
        })
    }
}

/// Decodes the selected rows of a Parquet chunk into arrays.
pub(crate) struct ParquetReader {
    reader: ParquetRecordBatchReader,
    /// A second reader that decodes the same rows as a different Arrow type. It is needed for INTERVAL and INT96 columns, where
    /// one read returns only part of each value. See `two_readings.rs`.
    second: Option<ParquetRecordBatchReader>,
    /// The calendar and the leaves, if dates or times must be converted.
    legacy: Option<(LegacyCalendar, Arc<SchemaDescriptor>)>,
    /// The number of structs around the field that is read.
    depth: usize,
    data_type: DataType,
    /// Rows that have been decoded but not yet requested.
    decoded: Option<ArrayRef>,
    /// Number of selected rows that have not been returned yet.
    left: usize,
    max_rows: usize,
}

impl ParquetReader {
    /// Returns the maximum number of rows that the caller should read at a time, because some values may be very long.
    pub(crate) fn max_rows(&self) -> usize {
        self.max_rows
    }

    /// Returns the next `rows` selected rows. Fails if fewer rows remain.
    pub(crate) fn next(&mut self, rows: usize) -> Result<ArrayRef> {
        self.next_within(rows, usize::MAX)
    }

    /// Returns the next `rows` selected rows, but stops early, after at least one row, once they take `max_bytes`. At least
    /// `rows` rows must remain.
    pub(crate) fn next_within(&mut self, rows: usize, max_bytes: usize) -> Result<ArrayRef> {
        let (mut parts, mut found, mut bytes) = (Vec::new(), 0, 0);
        while found < rows && bytes < max_bytes {
            let Some(part) = self.decoded.take().map_or_else(|| self.decode(), |part| Ok(Some(part)))? else {
                let short = format!("{} rows fewer than its footer states", self.left - found);
                return Err(Error::new(ErrorKind::Corrupt, short));
            };
            let taken = part.len().min(rows - found);
            if taken < part.len() {
                self.decoded = Some(part.slice(taken, part.len() - taken));
            }
            let part = part.slice(0, taken);
            found += taken;
            bytes += copied_bytes(&part);
            parts.push(part);
        }
        self.left = self.left.saturating_sub(found);
        match parts.len() {
            0 => Ok(new_empty_array(&self.data_type)),
            1 => Ok(parts.swap_remove(0)),
            _ => concat(&parts.iter().map(AsRef::as_ref).collect::<Vec<_>>()).map_err(|e| arrow_error(&e)),
        }
    }

    /// Decodes the next non-empty array, or returns `None` after the last row.
    fn decode(&mut self) -> Result<Option<ArrayRef>> {
        loop {
            let Some(mut array) = next_array(&mut self.reader)? else { return Ok(None) };
            if let Some(second) = &mut self.second {
                let second =
                    next_array(second)?.ok_or_else(|| Error::new(ErrorKind::Corrupt, "two readings have different rows"))?;
                array = two_readings::combined(&array, &second)?;
            }
            if let Some((calendar, schema)) = &self.legacy {
                let converted = calendar.convert(array.to_data(), &mut schema.columns().iter());
                array = make_array(converted.map_err(|e| Error::new(ErrorKind::Unsupported, e.to_string()))?);
            }
            if array.is_empty() {
                continue;
            }
            let array = field_values(&array, &vec![0; self.depth]).map_err(|e| arrow_error(&e))?;
            if *array.data_type() == self.data_type {
                return Ok(Some(array));
            }
            return cast(&array, &self.data_type).map(Some).map_err(|e| Error::new(ErrorKind::Unsupported, e.to_string()));
        }
    }
}

fn next_array(reader: &mut ParquetRecordBatchReader) -> Result<Option<ArrayRef>> {
    let Some(batch) = reader.next() else { return Ok(None) };
    let (_, mut columns, _) = batch.map_err(|e| arrow_error(&e))?.into_parts();
    columns.pop().map(Some).ok_or_else(|| Error::new(ErrorKind::Unsupported, "no Arrow type"))
}

/// Adapts a chunk's pages to the Parquet reader's `ChunkReader` trait.
#[derive(Clone)]
struct Pages(ByteSegments);

impl Length for Pages {
    fn len(&self) -> u64 {
        self.0.pieces().last().map_or(0, |(start, bytes)| start + bytes.len() as u64)
    }
}

impl ChunkReader for Pages {
    type T = bytes::buf::Reader<Bytes>;

    fn get_read(&self, start: u64) -> ParquetResult<Self::T> {
        // The Parquet reader calls this method only for page headers, and uses `get_bytes` for page data. Headers are short, so
        // it is enough to return a short range that begins at `start`.
        let tail = self.0.tail(start).ok_or_else(|| outside(start))?;
        if (tail.len() as u64) < HEADER_WINDOW_BYTES
            && let Some(joined) = (tail.len() as u64 + 1..=HEADER_WINDOW_BYTES)
                .rev()
                .step_by(4 << 10)
                .find_map(|len| self.0.get(start..start + len))
        {
            return Ok(bytes::Buf::reader(joined));
        }
        Ok(bytes::Buf::reader(tail))
    }

    fn get_bytes(&self, start: u64, length: usize) -> ParquetResult<Bytes> {
        let end = start.checked_add(length as u64).ok_or_else(|| outside(start))?;
        self.0.get(start..end).ok_or_else(|| outside(start))
    }
}

fn outside(start: u64) -> ParquetError {
    ParquetError::EOF(format!("a page at byte {start} reaches beyond its column chunk"))
}

/// Builds the metadata of a file that contains only the given leaves of one top-level column, in one row group.
fn metadata_of(file: &FileMetaData, group: &RowGroupMetaData, column: usize, leaves: &[usize]) -> ParquetResult<ParquetMetaData> {
    let all = file.schema_descr();
    let root = all.root_schema();
    let of_column =
        (0..leaves.first().map_or(0, |leaf| leaf + 1)).rev().take_while(|&leaf| all.get_column_root_idx(leaf) == column);
    let mut numbers = of_column.last().unwrap_or(0)..;
    let kept =
        writable(&root.get_fields()[column], &mut || numbers.next().is_some_and(|leaf| leaves.binary_search(&leaf).is_ok()))?;
    let schema = Type::group_type_builder(root.name()).with_fields(kept.into_iter().collect()).build()?;
    let schema = Arc::new(SchemaDescriptor::new(Arc::new(schema)));
    let chunk = |(at, leaf): (usize, usize)| {
        let chunk: &ColumnChunkMetaData = group.column(leaf);
        ColumnChunkMetaData::builder(schema.column(at))
            .set_encodings_mask(*chunk.encodings_mask())
            .set_compression_codec(chunk.compression_codec())
            .set_num_values(chunk.num_values())
            .set_total_compressed_size(chunk.compressed_size())
            .set_total_uncompressed_size(chunk.uncompressed_size())
            .set_unencoded_byte_array_data_bytes(chunk.unencoded_byte_array_data_bytes())
            .set_data_page_offset(chunk.data_page_offset())
            .set_dictionary_page_offset(chunk.dictionary_page_offset())
            .build()
    };
    let chunks = leaves.iter().copied().enumerate().map(chunk).collect::<ParquetResult<Vec<_>>>()?;
    let size = chunks.iter().map(ColumnChunkMetaData::uncompressed_size).fold(0, i64::saturating_add);
    let group = RowGroupMetaData::builder(Arc::clone(&schema))
        .set_num_rows(group.num_rows())
        .set_total_byte_size(size)
        .set_column_metadata(chunks)
        .build()?;
    // The embedded Arrow schema is omitted, because it describes all columns. The reader gets the requested type as a schema
    // hint.
    let entries = LegacyCalendar::of(file).entries();
    let file =
        FileMetaData::new(file.version(), group.num_rows(), file.created_by().map(ToOwned::to_owned), entries, schema, None);
    Ok(ParquetMetaData::new(file, vec![group]))
}

/// Returns a copy of the type with only some leaves, and without logical types from newer Parquet versions, which the library can
/// read but not write.
///
/// `keeps_next` is called for each leaf in order, and decides whether that leaf is kept. Returns `None` if no leaf is kept.
fn writable(column: &TypePtr, keeps_next: &mut dyn FnMut() -> bool) -> ParquetResult<Option<TypePtr>> {
    let info = column.get_basic_info();
    let logical_type = info.logical_type_ref().filter(|known| !matches!(known, LogicalType::_Unknown { .. })).cloned();
    let field_id = info.has_id().then(|| info.id());
    let built = match &**column {
        Type::PrimitiveType { .. } if !keeps_next() => return Ok(None),
        Type::PrimitiveType { physical_type, type_length, scale, precision, .. } => {
            // The library checks the bytes of a column that is read as text only if the column is annotated as text.
            let is_enum = info.converted_type() == ConvertedType::ENUM;
            if !is_enum && logical_type.is_some() == info.logical_type_ref().is_some() {
                return Ok(Some(Arc::clone(column)));
            }
            Type::primitive_type_builder(column.name(), *physical_type)
                .with_repetition(info.repetition())
                .with_converted_type(if is_enum { ConvertedType::UTF8 } else { info.converted_type() })
                .with_length(*type_length)
                .with_precision(*precision)
                .with_scale(*scale)
                .with_id(field_id)
                .build()?
        }
        Type::GroupType { fields, .. } => {
            let kept =
                fields.iter().filter_map(|field| writable(field, keeps_next).transpose()).collect::<ParquetResult<Vec<_>>>()?;
            if kept.is_empty() && !fields.is_empty() {
                return Ok(None);
            }
            Type::group_type_builder(column.name())
                .with_repetition(info.repetition())
                .with_converted_type(info.converted_type())
                .with_logical_type(logical_type)
                .with_fields(kept)
                .with_id(field_id)
                .build()?
        }
    };
    Ok(Some(Arc::new(built)))
}

/// Returns whether every data page of a chunk is dictionary-encoded.
fn is_dictionary_encoded(chunk: &ColumnChunkMetaData) -> bool {
    use Encoding::{PLAIN_DICTIONARY, RLE_DICTIONARY};
    chunk.dictionary_page_offset().is_some()
        && chunk.page_encoding_stats_mask().is_some_and(|mask| mask.is_only(PLAIN_DICTIONARY) || mask.is_only(RLE_DICTIONARY))
}

/// Estimates the size of one row as Arrow, in bytes. The estimate is on the high side if the metadata does not determine the
/// size.
fn row_bytes(group: &RowGroupMetaData) -> u64 {
    let rows = group.num_rows().unsigned_abs().max(1);
    let of_chunk = |chunk| {
        let width = Width::told_by(chunk, MAX_STEP_BYTES);
        // The mean value size is reliable unless the column uses `DELTA_BYTE_ARRAY` and the metadata omits its decoded size.
        // That encoding stores shared prefixes only once, so values may decode to many times their stored size.
        let is_told =
            chunk.unencoded_byte_array_data_bytes().is_some() || !chunk.encodings_mask().is_set(Encoding::DELTA_BYTE_ARRAY);
        (if is_told { width.mean } else { width.most }).saturating_mul(values_a_row(chunk, rows))
    };
    group.columns().iter().map(of_chunk).fold(0, u64::saturating_add)
}

fn values_a_row(chunk: &ColumnChunkMetaData, rows: u64) -> u64 {
    (chunk.num_values().unsigned_abs() / rows).max(1)
}

/// Returns the number of rows to decode at a time. This is `batch_rows`, reduced so that the rows fit in `step_bytes` even if
/// every value is as long as the longest value.
fn step_rows(pages: &Pages, group: &RowGroupMetaData, batch_rows: usize, step_bytes: u64) -> ParquetResult<usize> {
    let rows = group.num_rows().unsigned_abs().max(1);
    let mut most = 1_u64;
    for chunk in group.columns() {
        let mut width = Width::told_by(chunk, step_bytes);
        if width.most.saturating_mul(batch_rows as u64) > step_bytes {
            width = width.with_dictionary(pages, chunk, rows)?;
        }
        most = values_a_row(chunk, rows).saturating_mul(width.most).saturating_add(most);
    }
    Ok((batch_rows as u64).min(step_bytes / most).max(1) as usize)
}

/// The decoded size of a column's values, in bytes per value.
#[derive(Clone, Copy)]
struct Width {
    mean: u64,
    /// The size of the longest value, as far as it can be determined.
    most: u64,
}

impl Width {
    /// Estimates the mean and the maximum size of a column chunk's values from its Parquet metadata. The maximum only serves to
    /// keep each decoding step within `step_bytes`. So if the whole chunk fits in one step, the mean is returned for both.
    fn told_by(chunk: &ColumnChunkMetaData, step_bytes: u64) -> Self {
        let fixed = |width| Self { mean: width, most: width };
        match chunk.column_type() {
            PhysicalType::BOOLEAN => return fixed(1),
            PhysicalType::INT32 | PhysicalType::FLOAT => return fixed(4),
            PhysicalType::INT64 | PhysicalType::DOUBLE | PhysicalType::INT96 => return fixed(8),
            PhysicalType::FIXED_LEN_BYTE_ARRAY => {
                return fixed(u64::try_from(chunk.column_descr().type_length()).unwrap_or(0).max(16));
            }
            PhysicalType::BYTE_ARRAY => {}
        }
        let values = chunk.num_values().unsigned_abs().max(1);
        let stated = chunk.unencoded_byte_array_data_bytes().and_then(|bytes| u64::try_from(bytes).ok());
        let bytes = stated.unwrap_or(chunk.uncompressed_size().unsigned_abs());
        let mean = 8 + bytes / values;
        if stated.is_some_and(|bytes| bytes <= step_bytes) {
            return fixed(mean);
        }
        // The longest value may be far larger than the estimated mean if:
        //
        // - the chunk has a dictionary, because a tiny code can stand for a long value;
        // - the chunk is very large, because a few values may hold most of its bytes;
        // - the chunk is prefix-compressed, and its metadata omits the decoded size.
        let is_unsure = chunk.dictionary_page_offset().is_some()
            || bytes > SURE_CHUNK_BYTES
            || (stated.is_none() && chunk.encodings_mask().is_set(Encoding::DELTA_BYTE_ARRAY));
        if is_unsure { Self { mean, most: mean.max(UNSURE_VALUE_BYTES) } } else { fixed(mean) }
    }

    /// Refines the size of the longest value by reading the chunk's dictionary page, if it has one.
    fn with_dictionary(self, pages: &Pages, chunk: &ColumnChunkMetaData, rows: u64) -> ParquetResult<Self> {
        let is_sure = chunk.uncompressed_size().unsigned_abs() <= SURE_CHUNK_BYTES
            && !chunk.encodings_mask().is_set(Encoding::DELTA_BYTE_ARRAY);
        if chunk.column_type() != PhysicalType::BYTE_ARRAY || chunk.dictionary_page_offset().is_none() || !is_sure {
            return Ok(self);
        }
        let mut pages = SerializedPageReader::new(Arc::new(pages.clone()), chunk, rows as usize, None)?;
        let Some(Page::DictionaryPage { buf, .. }) = pages.get_next_page()? else { return Ok(self) };
        Ok(Self { most: (8 + longest(&buf)).max(self.mean), ..self })
    }
}

/// Returns the length of the longest value in a buffer of values that are each preceded by a four-byte length.
fn longest(mut values: &[u8]) -> u64 {
    let mut longest = 0;
    while let Some((length, rest)) = values.split_first_chunk() {
        let length = u32::from_le_bytes(*length);
        longest = longest.max(u64::from(length));
        values = rest.get(length as usize..).unwrap_or_default();
    }
    longest
}

fn parquet_error(error: &ParquetError) -> Error {
    let kind = match error {
        ParquetError::NYI(_) => ErrorKind::Unsupported,
        _ => ErrorKind::Corrupt,
    };
    Error::new(kind, error.to_string())
}

fn arrow_error(error: &ArrowError) -> Error {
    // Arrow wraps the Parquet decoder's errors as strings, so they are classified by their text.
    let kind = match error {
        ArrowError::NotYetImplemented(_) => ErrorKind::Unsupported,
        ArrowError::ParquetError(text) if text.starts_with("NYI: ") => ErrorKind::Unsupported,
        // Even the smallest decoding step holds more than 2 GiB of strings.
        ArrowError::ParquetError(text) if text.ends_with("index overflow decoding byte array") => ErrorKind::ResourceExhausted,
        _ => ErrorKind::Corrupt,
    };
    Error::new(kind, error.to_string())
}
