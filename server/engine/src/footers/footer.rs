//! A file's metadata: its Parquet footer, and the Arrow schema that clients see.

use std::ops::Range;
use std::sync::Arc;

use arrow::datatypes::{Field, SchemaRef};
use bytes::Bytes;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::schema::check_widths;
use flightcache_object::{ByteSegments, FetchLimits, ObjectRef, Suffix};
use flightcache_piece::ParquetChunk;
use flightcache_proto::{Error, ErrorKind, ObjectId, Result, Version, thrift};
use parquet::DecodeResult;
use parquet::errors::ParquetError;
use parquet::file::metadata::{PageIndexPolicy, ParquetMetaData, ParquetMetaDataPushDecoder};
use xxhash_rust::xxh3::xxh3_64;

use super::field_chunks::FieldChunk;
use super::file_types::{Reading, retyped};
use super::footer_repairs::{decode, decode_schema};
use super::nan_counts::{NanFreeChunks, with_float_orders};
use super::schema::{FileSchema, announced_schema};
use super::unsupported_columns::arrow_schema;
use super::writer_faults::has_broken_deltas;

/// Metadata larger than this is refused.
pub(super) const MAX_METADATA_BYTES: u64 = 256 << 20;
/// Maximum size of a fixed-length value, in bytes. Each row of a batch takes this much memory, even if it is NULL.
const MAX_TYPE_LENGTH: i32 = 2 << 20;

/// The field of Parquet's `FileMetaData` that names an encryption algorithm.
const ENCRYPTION_FIELD: u64 = 8;
const ENCRYPTED: &str = "the file is encrypted (Parquet modular encryption), which is not supported";

/// The parsed footer of one version of one object.
pub struct Footer {
    pub object: ObjectRef,
    /// The object and its version. `None` if the store reports no version, in which case nothing of the object may be cached.
    pub id: Option<Arc<ObjectId>>,
    /// Size of the object, in bytes.
    pub size: u64,
    pub metadata: ParquetMetaData,
    /// The schema that clients see, with one field for each root column.
    pub schema: SchemaRef,
    /// The schema in a form that all files of a table share.
    pub(crate) file_schema: Arc<FileSchema>,
    /// The first row of each row group, followed by the total number of rows.
    pub(super) starts: Vec<u64>,
    pub(crate) nan_free: NanFreeChunks,
    /// Whether the footer came from another server instead of the store.
    pub is_of_peer: bool,
}

/// Data that arrived together with a footer, because the read of the end of the object covered more than the footer.
pub(crate) enum ReadAlong {
    Object(Bytes),
    /// The offset of the page index, and its bytes.
    PageIndex(u64, Bytes),
}

pub(super) enum FooterRead {
    NotModified,
    Read {
        footer: Box<Footer>,
        /// The bytes that the footer was parsed from.
        own: Bytes,
        along: Option<ReadAlong>,
    },
}

impl Footer {
    pub fn version(&self) -> Option<&Version> {
        self.id.as_ref().map(|id| &id.version)
    }

    /// Returns the leaf columns of root column `column`.
    pub fn leaves(&self, column: usize) -> Range<usize> {
        self.file_schema.leaves[column].clone()
    }

    /// Returns the leaves of a root column or of a nested field.
    pub(crate) fn leaves_of(&self, column: usize) -> impl Iterator<Item = usize> + use<> {
        self.field_chunk(column).map_or_else(|| [self.leaves(column), 0..0], |field| field.leaves.clone()).into_iter().flatten()
    }

    /// Returns the leaf of a column with one value in each row, or `None` for a nested type.
    ///
    /// Only such a flat column has statistics, page bounds and a Bloom filter.
    pub(crate) fn flat_leaf(&self, column: usize) -> Option<usize> {
        self.leaves_of(column).next().filter(|_| !self.field(column).data_type().is_nested())
    }

    /// Returns a root column, or one of the nested fields that are numbered after the root columns.
    pub(crate) fn field(&self, column: usize) -> &Field {
        self.file_schema.field(column).unwrap_or_else(|| self.schema.field(column))
    }

    /// Returns the nested field with the number `column`, or `None` for a root column.
    pub(crate) fn field_chunk(&self, column: usize) -> Option<&FieldChunk> {
        self.file_schema.field_chunk(column)
    }

    /// See [`FileSchema::with_enclosing`].
    pub(crate) fn with_enclosing(&self, column: usize) -> impl Iterator<Item = usize> {
        self.file_schema.with_enclosing(column)
    }

    /// Returns the fields within a column, at any depth.
    pub(crate) fn enclosed(&self, column: usize) -> impl Iterator<Item = usize> {
        self.field(column).data_type().is_nested().then(|| self.file_schema.columns().enclosed(column)).into_iter().flatten()
    }

    /// Builds the chunk of a column in a row group from the pages that were read for it.
    pub(crate) fn parquet_chunk(&self, row_group: u32, column: usize, pages: ByteSegments) -> Result<ParquetChunk> {
        let leaves: Vec<usize> = self.leaves_of(column).collect();
        ParquetChunk::of_leaves(&self.metadata, row_group as usize, self.file_schema.root_of(column), &leaves, pages)
    }

    /// Returns how column `column` is decoded.
    pub fn reading(&self, column: usize) -> Reading {
        self.file_schema.readings[self.file_schema.root_of(column)]
    }

    /// Returns whether a column may be sent to clients undecoded. That requires clients to decode the column to the same values
    /// and errors as this server.
    pub(crate) fn may_send_chunks(&self, column: usize) -> bool {
        self.reading(column) == Reading::Plain && !self.file_schema.is_encrypted
    }

    /// Returns the error to report for data that cannot be decoded. Encrypted pages look corrupt, but are reported as
    /// unsupported.
    pub(crate) fn decode_error(&self, error: &Error) -> Error {
        if error.kind == ErrorKind::Corrupt && self.file_schema.is_encrypted {
            Error::new(ErrorKind::Unsupported, ENCRYPTED)
        } else {
            error.clone()
        }
    }

    /// Returns the number of rows in row group `index`.
    pub fn row_group_rows(&self, index: u32) -> usize {
        self.metadata.row_group(index as usize).num_rows() as usize
    }

    pub fn rows(&self) -> u64 {
        self.starts.last().copied().unwrap_or(0)
    }

    /// Returns the range of the object's rows that row group `index` holds.
    pub fn row_range(&self, index: u32) -> Range<u64> {
        self.starts[index as usize]..self.starts[index as usize + 1]
    }

    /// Groups row numbers of the object by row group, and converts each to an offset within its row group.
    ///
    /// `rows` must be ascending, and must all exist in the object.
    pub fn locate(&self, rows: &[u64]) -> Vec<(u32, Vec<u32>)> {
        let mut located: Vec<(u32, Vec<u32>)> = Vec::new();
        let mut left = rows;
        while let Some(first) = left.first() {
            // An empty row group begins at the same row as the next row group, so take the last row group that begins there.
            let group = self.starts.partition_point(|start| start <= first) - 1;
            let range = self.row_range(group as u32);
            let (here, rest) = left.split_at(left.partition_point(|row| *row < range.end));
            located.push((group as u32, here.iter().map(|row| (row - range.start) as u32).collect()));
            left = rest;
        }
        located
    }

    /// Returns the byte ranges of column `column` in row group `row_group`.
    pub fn chunk_ranges(&self, row_group: u32, column: usize) -> impl Iterator<Item = Range<u64>> + '_ {
        let group = self.metadata.row_group(row_group as usize);
        self.leaves_of(column).map(move |leaf| {
            let (start, len) = group.column(leaf).byte_range();
            start..start + len
        })
    }

    /// Returns the compressed size of column `column` in row group `row_group`, in bytes.
    pub fn compressed_bytes(&self, row_group: u32, column: usize) -> u64 {
        self.chunk_ranges(row_group, column).map(|range| range.end - range.start).fold(0, u64::saturating_add)
    }

    /// Estimates the decoded size of a chunk from the metadata, in bytes. The estimate errs on the high side.
    pub fn decoded_bytes_estimate(&self, row_group: u32, column: usize) -> u64 {
        let group = self.metadata.row_group(row_group as usize);
        self.leaves_of(column)
            .map(|leaf| {
                let chunk = group.column(leaf);
                let values = u64::try_from(chunk.num_values()).unwrap_or(0);
                let width = match chunk.column_descr().physical_type() {
                    parquet::basic::Type::BOOLEAN => 1,
                    parquet::basic::Type::INT32 | parquet::basic::Type::FLOAT => 4,
                    // For a byte array, 8 bytes is only the overhead per value: an offset, or half of a 16-byte view.
                    parquet::basic::Type::INT64
                    | parquet::basic::Type::DOUBLE
                    | parquet::basic::Type::INT96
                    | parquet::basic::Type::BYTE_ARRAY => 8,
                    parquet::basic::Type::FIXED_LEN_BYTE_ARRAY => {
                        u64::try_from(chunk.column_descr().type_length()).unwrap_or(16).max(16)
                    }
                };
                let stated = chunk.unencoded_byte_array_data_bytes().and_then(|bytes| u64::try_from(bytes).ok());
                let encoded = chunk.uncompressed_size().unsigned_abs();
                let text = match chunk.column_descr().physical_type() {
                    // Dictionary-encoded values expand when they are decoded. If the footer does not state the decoded size,
                    // guess it as a multiple of the encoded size.
                    parquet::basic::Type::BYTE_ARRAY => stated.unwrap_or(encoded.saturating_mul(4)),
                    _ => 0,
                };
                // Add up the values, the offsets of nested columns, and the validity bitmap.
                values
                    .saturating_mul(width + u64::from(chunk.column_descr().max_rep_level() > 0) * 4)
                    .saturating_add(text)
                    .saturating_add(values / 8)
            })
            .fold(64, u64::saturating_add)
    }

    /// Reads the footer of the object's current version, unless that is the `known` version.
    ///
    /// The first request reads the last `hint_bytes` of the object. If the footer is longer, another request reads the rest.
    pub(super) async fn read(
        object: &ObjectRef,
        known: Option<&Version>,
        hint_bytes: u64,
        limits: &FetchLimits,
        meter: &ScanMeter,
    ) -> Result<FooterRead> {
        let (bytes, size, version) = match object.suffix(hint_bytes, known, limits, meter).await? {
            Suffix::NotModified => return Ok(FooterRead::NotModified),
            Suffix::Read { bytes, size, version } => (bytes, size, version),
        };
        if bytes.ends_with(b"PARE") {
            return Err(Error::new(ErrorKind::Unsupported, format!("{}: {ENCRYPTED}", object.url())));
        }
        let whole = (bytes.len() as u64 == size).then(|| ReadAlong::Object(bytes.clone()));
        let mut pieces = vec![(size.saturating_sub(bytes.len() as u64), bytes)];
        // The decoder requests bytes at most twice: the footer's length, and then the footer.
        for _ in 0..3 {
            let (parse_pieces, of) = (pieces.clone(), object.clone());
            let parse = tokio::task::spawn_blocking(move || {
                parse(size, &parse_pieces).map_err(|e| parquet_error(of.url(), "footer", &e))
            });
            let parsed = parse.await.unwrap_or_else(|panic| Err(panicked(object.url(), "footer", panic)))?;
            let missing = match parsed {
                DecodeResult::Data(metadata) => {
                    let (footer, own) = Self::new(object, version, size, metadata, &pieces)?;
                    let along = whole.or_else(|| {
                        let index = footer.whole_page_index()?;
                        let bytes = slice(&pieces, index.start, index.end - index.start)?;
                        Some(ReadAlong::PageIndex(index.start, Bytes::copy_from_slice(&bytes)))
                    });
                    return Ok(FooterRead::Read { footer: Box::new(footer), own, along });
                }
                DecodeResult::NeedsData(ranges) => ranges,
                DecodeResult::Finished => {
                    return Err(Error::internal(format!("{}: footer decoder ended early", object.url())));
                }
            };
            let wanted: u64 = missing.iter().map(|range| range.end.saturating_sub(range.start)).sum();
            if wanted > MAX_METADATA_BYTES {
                let message = format!("{}: {wanted} bytes of metadata, the bound is {MAX_METADATA_BYTES}", object.url());
                return Err(Error::new(ErrorKind::ResourceExhausted, message));
            }
            if missing.iter().any(|range| range.end > size || range.start >= range.end) {
                return Err(Error::new(ErrorKind::Corrupt, format!("{}: the footer points outside the file", object.url())));
            }
            let segments = object.ranges(version.as_ref(), &missing, limits, meter).await?;
            for range in missing {
                let bytes = segments.get(range.clone()).ok_or_else(|| Error::internal("a fetched range is missing"))?;
                pieces.push((range.start, bytes));
            }
        }
        Err(Error::new(ErrorKind::Corrupt, format!("{}: the footer cannot be assembled", object.url())))
    }

    /// Parses a footer from an object's last bytes, which another server sent. Also returns the footer's serialized bytes.
    pub(super) async fn of_tail(object: &ObjectRef, version: Version, size: u64, tail: ByteSegments) -> Result<(Self, Bytes)> {
        let object = object.clone();
        let url = object.shared_url();
        let read = move || {
            let metadata = match parse(size, tail.pieces()) {
                Ok(DecodeResult::Data(metadata)) => metadata,
                Ok(_) => {
                    return Err(Error::new(ErrorKind::Corrupt, format!("{}: parts of its footer are missing", object.url())));
                }
                Err(error) => return Err(parquet_error(object.url(), "footer", &error)),
            };
            let (footer, own) = Self::new(&object, Some(version), size, metadata, tail.pieces())?;
            Ok((Self { is_of_peer: true, ..footer }, own))
        };
        // The decoder may panic on untrusted bytes, which include those from another server.
        tokio::task::spawn_blocking(read).await.unwrap_or_else(|panic| Err(panicked(&url, "footer", panic)))
    }

    /// Validates parsed metadata and builds the footer. Also returns the serialized footer, which is extracted from the fetched
    /// byte ranges in `pieces`.
    fn new(
        object: &ObjectRef,
        version: Option<Version>,
        size: u64,
        metadata: ParquetMetaData,
        pieces: &[(u64, Bytes)],
    ) -> Result<(Self, Bytes)> {
        let file = metadata.file_metadata();
        let descr = file.schema_descr_ptr();
        let mut leaves = vec![0..0; descr.root_schema().get_fields().len()];
        for leaf in 0..descr.num_columns() {
            let range = &mut leaves[descr.get_column_root_idx(leaf)];
            *range = if range.start == range.end { leaf..leaf + 1 } else { range.start..leaf + 1 };
        }
        let (schema, readings) =
            retyped(&announced_schema(&arrow_schema(file)), file, &leaves, object.source().int96(object.url()));
        check(&metadata, size, object.url())?;
        check_widths(&schema).map_err(|e| e.about(object.url()))?;
        let own =
            footer_bytes(size, pieces).ok_or_else(|| Error::internal("a parsed footer refers to bytes that were not fetched"))?;
        let id = version.map(|version| Arc::new(ObjectId { url: object.shared_url(), version, footer: xxh3_64(&own) }));
        let (schema, starts) = (Arc::new(schema), row_group_starts(&metadata));
        let file_schema = Arc::new(FileSchema {
            arrow: Arc::clone(&schema),
            parquet: descr,
            leaves,
            readings,
            is_encrypted: thrift::has_field(&own, ENCRYPTION_FIELD),
            columns: Arc::default(),
        });
        let nan_free = NanFreeChunks::read(&metadata, &own);
        let metadata = with_float_orders(metadata, &own);
        Ok((Self { object: object.clone(), id, size, metadata, schema, file_schema, starts, nan_free, is_of_peer: false }, own))
    }
}

/// Returns the first row of each row group, followed by the total number of rows.
pub(super) fn row_group_starts(metadata: &ParquetMetaData) -> Vec<u64> {
    let rows = metadata.row_groups().iter().map(|group| group.num_rows().unsigned_abs());
    let ends = rows.scan(0_u64, |end, rows| {
        *end = end.saturating_add(rows);
        Some(*end)
    });
    std::iter::once(0).chain(ends).collect()
}

fn parse(size: u64, pieces: &[(u64, Bytes)]) -> Result<DecodeResult<ParquetMetaData>, ParquetError> {
    let is_parquet = slice(pieces, size.saturating_sub(4), 4).is_some_and(|magic| magic == "PAR1");
    if let Some(bytes) = footer_bytes(size, pieces).filter(|_| is_parquet) {
        if !thrift::is_plausible(&bytes) {
            return Err(ParquetError::General("its lengths and sizes do not fit its bytes".to_owned()));
        }
        return decode(&bytes, decode_schema(&bytes)?).map(DecodeResult::Data);
    }
    // The library says which bytes are missing, or why the file is not Parquet.
    let mut decoder = ParquetMetaDataPushDecoder::try_new(size)?.with_page_index_policy(PageIndexPolicy::Skip);
    for (start, bytes) in pieces {
        decoder.push_range(*start..*start + bytes.len() as u64, bytes.clone())?;
    }
    decoder.try_decode()
}

/// Extracts the serialized footer from the fetched byte ranges in `pieces`. Returns `None` unless one range contains the whole
/// footer, which the Parquet decoder requires too.
fn footer_bytes(size: u64, pieces: &[(u64, Bytes)]) -> Option<Bytes> {
    let stated: [u8; 4] = slice(pieces, size.checked_sub(8)?, 4)?.as_ref().try_into().ok()?;
    let len = u64::from(u32::from_le_bytes(stated));
    slice(pieces, (size - 8).checked_sub(len)?, len)
}

fn slice(pieces: &[(u64, Bytes)], start: u64, len: u64) -> Option<Bytes> {
    pieces.iter().find_map(|(at, bytes)| {
        let from = usize::try_from(start.checked_sub(*at)?).ok()?;
        let to = from.checked_add(usize::try_from(len).ok()?)?;
        (to <= bytes.len()).then(|| bytes.slice(from..to))
    })
}

/// Checks sizes and ranges, which later code relies on.
fn check(metadata: &ParquetMetaData, size: u64, url: &str) -> Result<()> {
    let corrupt = |what: String| Err(Error::new(ErrorKind::Corrupt, format!("{url}: {what}")));
    let descr = metadata.file_metadata().schema_descr();
    let columns = descr.num_columns();
    if let Some(wide) = descr.columns().iter().find(|column| column.type_length() > MAX_TYPE_LENGTH) {
        let message = format!("{url}: column {}: values of {} bytes; at most {MAX_TYPE_LENGTH}", wide.path(), wide.type_length());
        return Err(Error::new(ErrorKind::Unsupported, message));
    }
    for (index, group) in metadata.row_groups().iter().enumerate() {
        if group.num_rows() < 0 || group.num_rows() > i64::from(u32::MAX) {
            return corrupt(format!("row group {index} states {} rows", group.num_rows()));
        }
        if group.num_columns() != columns {
            return corrupt(format!("row group {index} has {} of {columns} columns", group.num_columns()));
        }
        for chunk in group.columns() {
            let start = chunk.dictionary_page_offset().unwrap_or(chunk.data_page_offset());
            let end = start.checked_add(chunk.compressed_size());
            let inside = start >= 0 && chunk.compressed_size() >= 0 && end.is_some_and(|end| end.unsigned_abs() <= size);
            if !inside || chunk.num_values() < 0 || chunk.uncompressed_size() < 0 {
                return corrupt(format!("row group {index}, column {}: pages outside the file", chunk.column_path()));
            }
            if has_broken_deltas(metadata.file_metadata().created_by(), chunk) {
                let column = chunk.column_path();
                return corrupt(format!(
                    "column {column}: parquet-mr before 1.8 wrote invalid DELTA_BYTE_ARRAY; rewrite the file with Spark"
                ));
            }
            // A valid chunk has at least one value per row, counting NULLs. This must be checked, because readers size their
            // allocations by the number of values.
            if chunk.num_values() < group.num_rows() {
                let (values, rows) = (chunk.num_values(), group.num_rows());
                return corrupt(format!("row group {index}, column {}: {values} values for {rows} rows", chunk.column_path()));
            }
        }
    }
    Ok(())
}

pub(super) fn parquet_error(url: &str, what: &str, error: &ParquetError) -> Error {
    let kind = match error {
        ParquetError::NYI(_) => ErrorKind::Unsupported,
        _ => ErrorKind::Corrupt,
    };
    Error::new(kind, format!("{url} {what}: {error}"))
}

/// Converts a decoder's panic on a file into a `Corrupt` error.
pub(crate) fn panicked(url: &str, what: &str, error: tokio::task::JoinError) -> Error {
    let error = task_panicked(url, what, error);
    if error.kind == ErrorKind::Internal { Error { kind: ErrorKind::Corrupt, ..error } } else { error }
}

/// Converts the panic or cancellation of a task into an error.
pub fn task_panicked(url: &str, what: &str, error: tokio::task::JoinError) -> Error {
    if error.is_cancelled() {
        return Error::new(ErrorKind::Cancelled, format!("{url} {what}: cancelled"));
    }
    let panic = error.into_panic();
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    Error::internal(format!("{url} {what} panicked: {}", text.unwrap_or("no reason given")))
}
