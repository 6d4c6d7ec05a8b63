//! Encodes row groups as Parquet. All of this work is CPU-bound, and runs off the async threads.
//!
//! A column's writer takes up to a few MiB for its dictionary and its compressor. So each writer lives only while its column is
//! encoded.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::array::ArrayRef;
use arrow::datatypes::Schema;
use bytes::Bytes;
use flightcache_proto::{Error, ErrorKind, Result};
use parquet::arrow::add_encoded_arrow_schema_to_metadata;
use parquet::arrow::arrow_writer::{ArrowColumnChunk, ArrowColumnWriter, ArrowRowGroupWriterFactory, compute_leaves};
use parquet::basic::{Compression, Encoding, PageType, ZstdLevel};
use parquet::data_type::FixedLenByteArray;
use parquet::errors::ParquetError;
use parquet::file::metadata::KeyValue;
use parquet::file::properties::{EnabledStatistics, WriterProperties, WriterPropertiesBuilder};
use parquet::file::statistics::{Statistics, ValueStatistics};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::types::{Type, TypePtr};

use crate::layout::{Column, WriteLayout};

const BLOCK_BYTES: usize = 1 << 20;
/// Maximum number of column chunks in a file. The footer stays in memory until the end, with nearly a kilobyte for each column
/// chunk.
const MAX_COLUMN_CHUNKS: usize = 250_000;
/// Maximum number of row groups in a file. Parquet stores a row group's ordinal as a 16-bit integer.
const MAX_ROW_GROUPS: usize = i16::MAX as usize;
/// A column falls back to plain encoding once its dictionary exceeds `1 / DICTIONARY_SHARE` of the column's size. This limits
/// the time wasted on hashing a column of unique values.
const DICTIONARY_SHARE: usize = 4;
const MIN_DICTIONARY_BYTES: usize = 64 << 10;
const MAX_DICTIONARY_BYTES: usize = 1 << 20;
/// If a column has fallen back to plain encoding, no dictionary is tried for this many row groups.
const PLAIN_GROUPS: u8 = 7;

/// A Parquet file writer that returns the encoded bytes incrementally, instead of buffering the whole file.
pub(super) struct FileEncoder(SerializedFileWriter<Blocks>);

/// An output buffer that consists of small blocks. Bytes that are left over for the next part of a multipart upload then keep
/// only their own blocks alive, rather than a whole row group.
#[derive(Default)]
struct Blocks(Vec<Vec<u8>>);

impl FileEncoder {
    pub(super) fn new(layout: &WriteLayout) -> Result<Self> {
        let mut entries: Vec<_> = layout.metadata.iter().map(|(key, value)| KeyValue::new(key.clone(), value.clone())).collect();
        entries.sort_by(|a, b| a.key.cmp(&b.key));
        let mut properties = properties().set_key_value_metadata(Some(entries)).build();
        add_encoded_arrow_schema_to_metadata(&layout.schema(), &mut properties);
        let file =
            root(&layout.columns).and_then(|root| SerializedFileWriter::new(Blocks::default(), root, Arc::new(properties)));
        file.map(Self).map_err(|error| failed(&error))
    }

    /// Adds a row group, and returns the file's next bytes.
    pub(super) fn append(&mut self, mut chunks: impl Iterator<Item = ArrowColumnChunk>) -> Result<Vec<Bytes>> {
        let columns = self.0.schema_descr().num_columns();
        let most = MAX_ROW_GROUPS.min(MAX_COLUMN_CHUNKS / columns);
        if self.0.flushed_row_groups().len() >= most {
            let message =
                format!("one put of {columns} columns takes at most {most} row groups; append the rows in several puts");
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        let appended = self.0.next_row_group().and_then(|mut group| {
            chunks.try_for_each(|chunk| chunk.append_to_row_group(&mut group))?;
            group.close()
        });
        appended.map_err(|error| failed(&error))?;
        Ok(self.0.inner_mut().take())
    }

    /// Writes the footer, and returns the file's last bytes.
    pub(super) fn finish(self) -> Result<Vec<Bytes>> {
        Ok(self.0.into_inner().map_err(|error| failed(&error))?.take())
    }
}

impl Column {
    /// Encodes the column's values in one row group, and returns a Parquet chunk for each leaf.
    pub(super) fn encode(&self, slices: Vec<ArrayRef>) -> Result<Vec<ArrowColumnChunk>> {
        let encode = || -> Result<Vec<ArrowColumnChunk>, ParquetError> {
            let bytes: usize = slices.iter().map(|slice| slice.get_buffer_memory_size()).sum();
            let dictionary_bytes = (bytes / DICTIONARY_SHARE).clamp(MIN_DICTIONARY_BYTES, MAX_DICTIONARY_BYTES);
            let plain_groups = self.plain_groups.load(Ordering::Relaxed);
            let properties = properties().set_dictionary_enabled(plain_groups == 0);
            let properties = Arc::new(properties.set_dictionary_page_size_limit(dictionary_bytes).build());
            // The Parquet library can only create writers for all columns of a file at once, so set up a dummy file that has
            // just this column.
            let alone = SerializedFileWriter::new(io::sink(), root(std::slice::from_ref(self))?, properties)?;
            let schema = Arc::new(Schema::new([Arc::clone(&self.physical)]));
            let mut writers = ArrowRowGroupWriterFactory::new(&alone, schema).create_column_writers(0)?;
            for slice in slices {
                for (writer, leaf) in writers.iter_mut().zip(compute_leaves(&self.physical, &slice)?) {
                    writer.write(&leaf)?;
                }
            }
            let chunks = writers.into_iter().map(close).collect::<Result<Vec<_>, _>>()?;
            let skipped = if chunks.iter().all(has_plain_pages) { PLAIN_GROUPS } else { 0 };
            self.plain_groups.store(plain_groups.checked_sub(1).unwrap_or(skipped), Ordering::Relaxed);
            Ok(chunks)
        };
        encode().map_err(|e| Error::new(ErrorKind::Unsupported, format!("column {:?} cannot be written: {e}", self.field.name())))
    }
}

fn has_plain_pages(chunk: &ArrowColumnChunk) -> bool {
    let mut pages = chunk.close().metadata.page_encoding_stats().into_iter().flatten();
    pages.any(|pages| pages.page_type == PageType::DATA_PAGE && pages.encoding == Encoding::PLAIN)
}

/// Closes a column writer, and copies the bounds of fixed-length values. The library's bounds are slices of a buffer with all
/// values, which the footer would otherwise keep in memory.
fn close(writer: ArrowColumnWriter) -> Result<ArrowColumnChunk, ParquetError> {
    let mut chunk = writer.close()?;
    let metadata = &mut chunk.close_mut().metadata;
    if let Some(Statistics::FixedLenByteArray(shared)) = metadata.statistics() {
        let copy = |bound: Option<&[u8]>| bound.map(|bytes| FixedLenByteArray::from(bytes.to_vec()));
        let own = ValueStatistics::new(
            copy(shared.min_bytes_opt()),
            copy(shared.max_bytes_opt()),
            None,
            shared.null_count_opt(),
            false,
        )
        .with_min_is_exact(shared.min_is_exact())
        .with_max_is_exact(shared.max_is_exact());
        *metadata = metadata.clone().into_builder().set_statistics(Statistics::FixedLenByteArray(own)).build()?;
    }
    Ok(chunk)
}

/// Returns the writer properties. They disable the page index, because the cache reads whole chunks and the index would grow in
/// memory with the file.
fn properties() -> WriterPropertiesBuilder {
    WriterProperties::builder()
        .set_compression(Compression::ZSTD(ZstdLevel::default()))
        .set_statistics_enabled(EnabledStatistics::Chunk)
        .set_offset_index_disabled(true)
}

fn root(columns: &[Column]) -> Result<TypePtr, ParquetError> {
    let fields = columns.iter().map(|column| Arc::clone(&column.parquet)).collect();
    Type::group_type_builder("schema").with_fields(fields).build().map(Arc::new)
}

fn failed(error: &ParquetError) -> Error {
    Error::internal(format!("writing Parquet: {error}"))
}

impl Blocks {
    fn take(&mut self) -> Vec<Bytes> {
        self.0.drain(..).map(|block| block.into_boxed_slice().into()).collect()
    }
}

impl Write for Blocks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let capacity = if self.0.is_empty() { 0 } else { BLOCK_BYTES };
        let mut block = self.0.pop_if(|block| block.len() < BLOCK_BYTES).unwrap_or_else(|| Vec::with_capacity(capacity));
        let taken = bytes.len().min(BLOCK_BYTES - block.len());
        block.extend_from_slice(&bytes[..taken]);
        self.0.push(block);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::Decimal128Array;
    use arrow::datatypes::Field;

    use super::*;

    #[test]
    fn a_dictionary_is_tried_again_only_if_it_has_held_all_values() {
        for (distinct, is_tried) in [(10, true), (100_000, false)] {
            let values = Decimal128Array::from_iter_values((0..100_000).map(|row| row % distinct));
            let values: ArrayRef = Arc::new(values.with_precision_and_scale(15, 2).unwrap());
            let column = Column::new(Some(0), &Field::new("price", values.data_type().clone(), false)).unwrap();
            let has_dictionary =
                || column.encode(vec![values.clone()]).unwrap()[0].close().metadata.dictionary_page_offset().is_some();
            assert_eq!([has_dictionary(), has_dictionary()], [true, is_tried]);
        }
    }
}
