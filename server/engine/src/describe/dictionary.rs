//! Estimates the number of distinct values in a column chunk from the footer alone.
//!
//! Few writers state a distinct count, but most write a dictionary page that holds each value once. The footer has that page's compressed size.

use parquet::basic::{Encoding, Type as PhysicalType};
use parquet::file::metadata::ColumnChunkMetaData;

/// Approximate size of a dictionary page's header.
const HEADER_BYTES: f64 = 14.0;
/// Size of the length prefix of each byte array.
const LENGTH_BYTES: f64 = 4.0;
/// Assumed length of a string if the footer has neither sizes nor bounds.
const DEFAULT_STRING_BYTES: f64 = 12.0;
/// Maximum compression ratio that is assumed for a dictionary.
const MAX_RATIO: f64 = 8.0;
/// Size at which a dictionary is assumed to be full. Writers stop using a dictionary at 1 MiB.
const FULL_DICTIONARY_BYTES: f64 = 1e6;
/// An estimate that reaches this fraction of a chunk's maximum number of distinct values is rounded up to the maximum.
const NEARLY_ALL: f64 = 0.9;

/// Estimates a chunk's number of distinct values. Returns `None` if the chunk has values outside a dictionary.
///
/// `values` is the number of non-NULL values, and `possible` is the number of values between the chunk's bounds.
pub(super) fn distinct_values(chunk: &ColumnChunkMetaData, values: u64, possible: Option<u64>) -> Option<u64> {
    let most = values.min(possible.unwrap_or(u64::MAX));
    if let Some(stated) = chunk.statistics().and_then(parquet::file::statistics::Statistics::distinct_count_opt) {
        return Some(stated.min(most));
    }
    let value_bytes = match chunk.column_type() {
        _ if most <= 1 => return Some(most),
        PhysicalType::BOOLEAN => return Some(2),
        PhysicalType::INT32 | PhysicalType::FLOAT => 4.0,
        PhysicalType::INT64 | PhysicalType::DOUBLE => 8.0,
        PhysicalType::INT96 => 12.0,
        PhysicalType::FIXED_LEN_BYTE_ARRAY => f64::from(chunk.column_descr().type_length().max(1)),
        PhysicalType::BYTE_ARRAY => LENGTH_BYTES + string_bytes(chunk, values),
    };
    let page = chunk.data_page_offset().checked_sub(chunk.dictionary_page_offset()?).filter(|bytes| *bytes > 0)?;
    let compressed = (page as f64 - HEADER_BYTES).max(1.0);
    // Estimate the dictionary's uncompressed size. The rest of the chunk holds bit-packed indices, which hardly compress, so
    // assume that all bytes saved by compression came from the dictionary. This overestimates if the indices repeat in a
    // pattern, or if the dictionary is short text, so cap the compression ratio.
    let saved = chunk.uncompressed_size() as f64 - chunk.compressed_size() as f64;
    let ratio = if possible.is_some() { MAX_RATIO } else { (compressed / 32.0).powf(0.3).clamp(1.0, MAX_RATIO) };
    let bytes = (compressed + saved.max(0.0)).min(compressed * ratio);
    let has_other_pages = match chunk.page_encoding_stats_mask() {
        Some(pages) => !pages.is_only(Encoding::RLE_DICTIONARY) && !pages.is_only(Encoding::PLAIN_DICTIONARY),
        None => bytes >= FULL_DICTIONARY_BYTES,
    };
    let entries = (bytes / value_bytes).round().max(1.0);
    (!has_other_pages).then_some(if entries >= NEARLY_ALL * most as f64 { most } else { entries as u64 })
}

/// Estimates the mean length of a chunk's strings, in bytes.
fn string_bytes(chunk: &ColumnChunkMetaData, values: u64) -> f64 {
    let of_all = chunk.unencoded_byte_array_data_bytes().map(|bytes| bytes.max(0) as f64 / values as f64);
    let bounds = chunk.statistics().and_then(|known| known.min_bytes_opt().zip(known.max_bytes_opt()));
    of_all.or(bounds.map(|(min, max)| (min.len() + max.len()) as f64 / 2.0)).unwrap_or(DEFAULT_STRING_BYTES)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{ArrayRef, Int64Array, RecordBatch, StringArray};
    use parquet::arrow::ArrowWriter;
    use parquet::basic::{Compression, ZstdLevel};
    use parquet::file::metadata::ParquetMetaDataReader;
    use parquet::file::properties::{WriterProperties, WriterPropertiesBuilder};
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    const ROWS: u64 = 20_000;

    fn estimate(column: ArrayRef, properties: WriterPropertiesBuilder) -> Option<u64> {
        let batch = RecordBatch::try_from_iter([("column", column)]).unwrap();
        let mut writer = ArrowWriter::try_new(Vec::new(), batch.schema(), Some(properties.build())).unwrap();
        writer.write(&batch).unwrap();
        let file = bytes::Bytes::from(writer.into_inner().unwrap());
        distinct_values(ParquetMetaDataReader::new().parse_and_finish(&file).unwrap().row_group(0).column(0), ROWS, None)
    }

    #[test]
    fn the_size_of_a_dictionary_tells_its_entries() {
        let mut random = StdRng::seed_from_u64(1);
        for compression in [Compression::UNCOMPRESSED, Compression::SNAPPY, Compression::ZSTD(ZstdLevel::default())] {
            for distinct in [5, 150, 3_000] {
                let codes: Vec<i64> = (0..ROWS).map(|_| random.random_range(0..distinct)).collect();
                let numbers: ArrayRef = Arc::new(Int64Array::from_iter_values(codes.iter().map(|code| code * 7_919)));
                let names = codes.iter().map(|code| format!("name {:x}", code * 7_919));
                for column in [numbers, Arc::new(StringArray::from_iter_values(names))] {
                    let found = estimate(column, WriterProperties::builder().set_compression(compression)).unwrap() as i64;
                    assert!(found * 2 >= distinct && found <= distinct * 2, "{compression}: {found} for {distinct}");
                }
            }
        }
    }

    #[test]
    fn values_outside_a_dictionary_are_not_counted() {
        let unique = || Arc::new(Int64Array::from_iter_values(0..ROWS as i64));
        assert_eq!(estimate(unique(), WriterProperties::builder()), Some(ROWS));
        assert_eq!(estimate(unique(), WriterProperties::builder().set_dictionary_enabled(false)), None);
        assert_eq!(estimate(unique(), WriterProperties::builder().set_dictionary_page_size_limit(10_000)), None);
    }
}
