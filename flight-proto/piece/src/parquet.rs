//! A column chunk as the Parquet bytes it was read as.

mod field;
mod two_readings;

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, new_empty_array};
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

use crate::ByteSegments;
use crate::leaves::field_values;
use crate::selection::Selection;

/// Page headers are shorter.
const HEADER_WINDOW_BYTES: u64 = 64 << 10;
/// Bytes that may be decoded at a time, unless a single row takes more.
const MAX_STEP_BYTES: u64 = 64 << 20;
/// Where few rows are decoded at a time because some values are long, so many steps make one array at most.
const MAX_STEPS: usize = 4;
/// Bytes that values are taken for where nothing tells: so many that no step is beyond what 32-bit offsets address, of values that could
/// be sent as Arrow.
const UNSURE_VALUE_BYTES: u64 = 128 << 10;
/// Where values take more than this together, a few of them may be most of it.
const SURE_CHUNK_BYTES: u64 = 1 << 30;
/// What ends Parquet's metadata: its length and four letters.
const TRAILER_BYTES: usize = 8;

/// A column chunk as Parquet pages, and as much of a footer as it takes to read them: neither statistics nor indexes.
#[derive(Clone, Debug)]
pub struct ParquetChunk {
    /// The metadata of a file of this chunk only, whose pages lie where they do in the object.
    metadata: Bytes,
    pages: ByteSegments,
    rows: usize,
    row_bytes: u64,
    /// Every data page refers to a dictionary.
    is_dictionary: bool,
    extent: Extent,
}

/// Which of its pages a chunk has.
#[derive(Clone, Debug)]
enum Extent {
    All,
    First,
    /// Any pages, which the offset index of each leaf finds.
    Indexed(Arc<[OffsetIndexMetaData]>),
}

impl ParquetChunk {
    /// The chunk of a root column, which consists of `leaves`, in a row group of an object.
    pub fn new(
        object: &ParquetMetaData,
        row_group: usize,
        column: usize,
        leaves: Range<usize>,
        pages: ByteSegments,
    ) -> Result<Self> {
        Self::of_leaves(object, row_group, column, &leaves.collect::<Vec<_>>(), pages)
    }

    /// The chunk of some leaves of a root column, in ascending order. It is read as the field that has these leaves.
    #[doc(hidden)]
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

    /// The same chunk, which has only some pages: those that `offsets` find, or else its first ones. Only their rows may be read.
    #[doc(hidden)]
    #[must_use]
    pub fn of_some_pages(self, offsets: Option<Arc<[OffsetIndexMetaData]>>) -> Self {
        Self { extent: offsets.map_or(Extent::First, Extent::Indexed), ..self }
    }

    /// One that came from elsewhere.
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

    /// The metadata it is read by.
    pub fn metadata(&self) -> &Bytes {
        &self.metadata
    }

    /// The pages, where they lie in the object.
    pub fn pages(&self) -> &ByteSegments {
        &self.pages
    }

    /// Rows.
    pub fn rows(&self) -> usize {
        self.rows
    }

    /// Bytes a row takes as Arrow, about.
    pub fn row_bytes(&self) -> u64 {
        self.row_bytes
    }

    /// Whether every data page refers to a dictionary, so that strings are best read as such.
    pub fn is_dictionary(&self) -> bool {
        self.is_dictionary
    }

    /// Bytes of memory it takes.
    pub fn weight_bytes(&self) -> usize {
        let offsets = if let Extent::Indexed(offsets) = &self.extent { &offsets[..] } else { &[] };
        let offsets_bytes: usize = offsets.iter().map(|leaf| size_of_val(&leaf.page_locations()[..])).sum();
        self.pages.len() as usize + self.metadata.len() + offsets_bytes
    }

    /// The same in buffers that hold nothing else.
    #[doc(hidden)]
    #[must_use]
    pub fn into_own_memory(self) -> Self {
        let own = |(start, bytes): &(u64, Bytes)| ByteSegments::at(*start, Bytes::copy_from_slice(bytes));
        let pages = self.pages.pieces().iter().map(own).collect();
        Self { metadata: Bytes::copy_from_slice(&self.metadata), pages, ..self }
    }

    fn read_metadata(&self) -> Result<ParquetMetaData> {
        ParquetMetaDataReader::decode_metadata(&self.metadata).map_err(|e| parquet_error(&e))
    }

    /// A reader of selected rows, as `data_type`.
    pub(crate) fn read(&self, selection: &Selection, batch_rows: usize, data_type: &DataType) -> Result<ParquetReader> {
        self.read_in_steps(selection, batch_rows, MAX_STEP_BYTES, data_type)
    }

    /// The same, which decodes about `step_bytes` at a time at most, unless a single row takes more.
    pub(crate) fn read_in_steps(
        &self,
        selection: &Selection,
        batch_rows: usize,
        step_bytes: u64,
        data_type: &DataType,
    ) -> Result<ParquetReader> {
        let mut metadata = self.read_metadata()?;
        if let Extent::Indexed(offsets) = &self.extent {
            metadata = metadata.into_builder().set_offset_index(Some(vec![offsets.to_vec()])).build();
        }
        let metadata = Arc::new(metadata);
        let pages = Pages(self.pages.clone());
        let step_rows = step_rows(&pages, metadata.row_group(0), batch_rows.max(1), step_bytes).map_err(|e| parquet_error(&e))?;
        let own = parquet_to_arrow_schema(metadata.file_metadata().schema_descr(), None).map_err(|e| parquet_error(&e))?;
        let Some(field) = own.fields().first().filter(|_| own.fields().len() == 1) else {
            return Err(Error::new(ErrorKind::Unsupported, "no Arrow type"));
        };
        let hinted = |field: Field| {
            let options = ArrowReaderOptions::new().with_schema(Arc::new(Schema::new(vec![field])));
            ArrowReaderMetadata::try_new(Arc::clone(&metadata), options)
        };
        let open = |metadata: ParquetResult<ArrowReaderMetadata>| {
            let mut reader =
                ParquetRecordBatchReaderBuilder::new_with_metadata(pages.clone(), metadata?).with_batch_size(step_rows);
            if let Some(selection) = selection.for_parquet(self.rows) {
                reader = reader.with_row_selection(selection);
            }
            // The other policy decodes the rows between the selected ones too.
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
                // The library makes dictionaries of text only of columns that are annotated as plain text, which JSON is not.
                DataType::Dictionary(_, values)
                    if parquet.columns().iter().any(|leaf| leaf.converted_type() != ConvertedType::UTF8) =>
                {
                    values
                }
                other => other,
            };
            // What the reader cannot give is cast.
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
        Ok(ParquetReader { reader, second, depth, data_type: data_type.clone(), decoded: None, left: selection.len(), max_rows })
    }
}

/// Rows of a chunk on their way into arrays.
pub(crate) struct ParquetReader {
    reader: ParquetRecordBatchReader,
    /// Reads the same rows as other types, see `two_readings.rs`.
    second: Option<ParquetRecordBatchReader>,
    /// The number of structs around the field that is read.
    depth: usize,
    data_type: DataType,
    /// What was decoded beyond what was asked for.
    decoded: Option<ArrayRef>,
    /// Selected rows that are not handed out yet.
    left: usize,
    max_rows: usize,
}

impl ParquetReader {
    /// Rows that should be read at a time at most, as some may be very long.
    pub(crate) fn max_rows(&self) -> usize {
        self.max_rows
    }

    /// The next `rows` selected rows: there have to be as many.
    pub(crate) fn next(&mut self, rows: usize) -> Result<ArrayRef> {
        self.next_within(rows, usize::MAX)
    }

    /// The next `rows` selected rows, or fewer once they take `max_bytes`, but one at least. There have to be `rows`.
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

    /// A part that is not empty.
    fn decode(&mut self) -> Result<Option<ArrayRef>> {
        loop {
            let Some(mut array) = next_array(&mut self.reader)? else { return Ok(None) };
            if let Some(second) = &mut self.second {
                let second =
                    next_array(second)?.ok_or_else(|| Error::new(ErrorKind::Corrupt, "two readings have different rows"))?;
                array = two_readings::combined(&array, &second)?;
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

/// Pages, as the Parquet reader wants them.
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
        // Pages are read through `get_bytes`; this serves page headers, which are short.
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

/// The metadata of a file that has some leaves of one root column of one row group.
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
    // No embedded Arrow schema: it shows all columns, and what the reader wants is told to it otherwise.
    let file = FileMetaData::new(file.version(), group.num_rows(), file.created_by().map(ToOwned::to_owned), None, schema, None);
    Ok(ParquetMetaData::new(file, vec![group]))
}

/// The same type with only some leaves, and without logical types of later versions, which can be read but not written.
///
/// `keeps_next` is asked about each leaf in turn. `None` if it keeps none.
fn writable(column: &TypePtr, keeps_next: &mut dyn FnMut() -> bool) -> ParquetResult<Option<TypePtr>> {
    let info = column.get_basic_info();
    let logical_type = info.logical_type_ref().filter(|known| !matches!(known, LogicalType::_Unknown { .. })).cloned();
    let field_id = info.has_id().then(|| info.id());
    let built = match &**column {
        Type::PrimitiveType { .. } if !keeps_next() => return Ok(None),
        Type::PrimitiveType { physical_type, type_length, scale, precision, .. } => {
            if logical_type.is_some() == info.logical_type_ref().is_some() {
                return Ok(Some(Arc::clone(column)));
            }
            Type::primitive_type_builder(column.name(), *physical_type)
                .with_repetition(info.repetition())
                .with_converted_type(info.converted_type())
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

/// Whether every data page of a chunk is dictionary-encoded.
fn is_dictionary_encoded(chunk: &ColumnChunkMetaData) -> bool {
    use Encoding::{PLAIN_DICTIONARY, RLE_DICTIONARY};
    chunk.dictionary_page_offset().is_some()
        && chunk.page_encoding_stats_mask().is_some_and(|mask| mask.is_only(PLAIN_DICTIONARY) || mask.is_only(RLE_DICTIONARY))
}

/// Bytes a row takes as Arrow, about: on the high side where that cannot be told.
fn row_bytes(group: &RowGroupMetaData) -> u64 {
    let rows = group.num_rows().unsigned_abs().max(1);
    let of_chunk = |chunk| {
        let width = Width::told_by(chunk, MAX_STEP_BYTES);
        // Values that share their beginnings may be many times what is written of them.
        let is_told =
            chunk.unencoded_byte_array_data_bytes().is_some() || !chunk.encodings_mask().is_set(Encoding::DELTA_BYTE_ARRAY);
        (if is_told { width.mean } else { width.most }).saturating_mul(values_a_row(chunk, rows))
    };
    group.columns().iter().map(of_chunk).fold(0, u64::saturating_add)
}

fn values_a_row(chunk: &ColumnChunkMetaData, rows: u64) -> u64 {
    (chunk.num_values().unsigned_abs() / rows).max(1)
}

/// Rows that are decoded at a time: `batch_rows`, or as many as take no more than `step_bytes` even if all are as long as the longest.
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

/// Bytes of a column's values once they are decoded.
#[derive(Clone, Copy)]
struct Width {
    mean: u64,
    /// Of the longest one, as far as that can be told.
    most: u64,
}

impl Width {
    /// By the metadata alone. Where all values together take `step_bytes` at most, the longest one does not matter.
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
        // A few bytes of a page may stand for any value of a dictionary. What is stated is shared out somehow; what is not may be many
        // times its encoding, where values share their beginnings.
        let is_unsure = chunk.dictionary_page_offset().is_some()
            || bytes > SURE_CHUNK_BYTES
            || (stated.is_none() && chunk.encodings_mask().is_set(Encoding::DELTA_BYTE_ARRAY));
        if is_unsure { Self { mean, most: mean.max(UNSURE_VALUE_BYTES) } } else { fixed(mean) }
    }

    /// The same where a dictionary has the values.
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

/// Bytes of the longest of values that are written one after the other, each behind its length.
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
    // The decoder's errors arrive as text.
    let kind = match error {
        ArrowError::NotYetImplemented(_) => ErrorKind::Unsupported,
        ArrowError::ParquetError(text) if text.starts_with("NYI: ") => ErrorKind::Unsupported,
        // There are more than 2 GiB of strings in the fewest rows that are decoded at a time.
        ArrowError::ParquetError(text) if text.ends_with("index overflow decoding byte array") => ErrorKind::ResourceExhausted,
        _ => ErrorKind::Corrupt,
    };
    Error::new(kind, error.to_string())
}
