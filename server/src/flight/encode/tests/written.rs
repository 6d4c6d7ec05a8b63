//! Parquet files of many types, in each encoding and with each codec.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, BooleanArray, FixedSizeBinaryArray, Float64Array, Int32Builder, Int64Array, ListArray, MapBuilder, NullArray,
    RecordBatch, StringArray, StringBuilder, StructArray,
};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Field, TimeUnit};
use bytes::Bytes;
use parquet::arrow::{ArrowSchemaConverter, ArrowWriter};
use parquet::basic::{BrotliLevel, Compression, Encoding, GzipLevel, Type, ZstdLevel};
use parquet::file::properties::{WriterProperties, WriterPropertiesBuilder, WriterVersion};

/// Returns named Parquet files of `rows` rows. The first has plain encoding and no compression.
pub(super) fn files(rows: usize) -> Vec<(String, Bytes)> {
    let table = table(rows);
    let leaves = ArrowSchemaConverter::new().convert(&table.schema()).unwrap();
    let plain = || WriterProperties::builder().set_dictionary_enabled(false);
    let encoded = |encoding: Encoding, types: &[Type]| {
        let columns = leaves.columns().iter().filter(|leaf| types.contains(&leaf.physical_type()));
        columns.fold(plain(), |properties, leaf| properties.set_column_encoding(leaf.path().clone(), encoding))
    };
    let fixed_width = [Type::INT32, Type::INT64, Type::FLOAT, Type::DOUBLE, Type::FIXED_LEN_BYTE_ARRAY];
    let tiny_pages = WriterProperties::builder().set_write_batch_size(7).set_data_page_row_count_limit(7);
    let files = [
        ("plain", plain(), Compression::UNCOMPRESSED),
        ("dictionary", WriterProperties::builder(), Compression::SNAPPY),
        ("dictionary that overflows, tiny pages", tiny_pages.set_dictionary_page_size_limit(256), Compression::LZ4_RAW),
        (
            "pages of version 2, delta",
            plain().set_writer_version(WriterVersion::PARQUET_2_0),
            Compression::GZIP(GzipLevel::default()),
        ),
        ("delta lengths", encoded(Encoding::DELTA_LENGTH_BYTE_ARRAY, &[Type::BYTE_ARRAY]), Compression::LZ4),
        ("byte stream split", encoded(Encoding::BYTE_STREAM_SPLIT, &fixed_width), Compression::ZSTD(ZstdLevel::default())),
        ("run lengths", encoded(Encoding::RLE, &[Type::BOOLEAN]), Compression::BROTLI(BrotliLevel::try_new(1).unwrap())),
    ];
    files.map(|(name, properties, codec)| (name.to_owned(), write(&table, properties.set_compression(codec)))).into()
}

fn write(table: &RecordBatch, properties: WriterPropertiesBuilder) -> Bytes {
    let mut writer = ArrowWriter::try_new(Vec::new(), table.schema(), Some(properties.build())).unwrap();
    writer.write(table).unwrap();
    writer.into_inner().unwrap().into()
}

/// Builds a batch with every physical type that the Parquet writer supports, and NULLs at every nesting level.
fn table(rows: usize) -> RecordBatch {
    let some = || (0..rows).map(|row| (row % 7 != 3).then_some(row));
    let integers: ArrayRef = Arc::new(some().map(|row| row.map(|row| row as i64 * 37 % 120)).collect::<Int64Array>());
    let special = [f64::NAN, -0.0, f64::INFINITY, f64::NEG_INFINITY];
    let float = |row: usize| special.get(row % 23).copied().unwrap_or(row as f64 / 3.0);
    let floats: ArrayRef = Arc::new(some().map(|row| row.map(float)).collect::<Float64Array>());
    // The strings include empty ones, ones short enough to be inlined in a view, and longer ones.
    let texts: ArrayRef =
        Arc::new(some().map(|row| row.map(|row| format!("é{}", row % 50).repeat(row % 9))).collect::<StringArray>());
    let mut columns = Vec::new();
    for data_type in [
        DataType::Int8,
        DataType::UInt16,
        DataType::Int32,
        DataType::UInt64,
        DataType::Date32,
        DataType::Time64(TimeUnit::Microsecond),
        DataType::Timestamp(TimeUnit::Nanosecond, None),
        DataType::Timestamp(TimeUnit::Millisecond, Some("+01:00".into())),
        // Parquet stores these three decimal types as INT32, INT64 and a byte array respectively.
        DataType::Decimal128(7, 2),
        DataType::Decimal128(15, 2),
        DataType::Decimal128(30, 2),
        DataType::Decimal256(50, 2),
    ] {
        columns.push(cast(&integers, &data_type).unwrap());
    }
    columns.extend([DataType::Float16, DataType::Float32, DataType::Float64].map(|to| cast(&floats, &to).unwrap()));
    let dictionary = DataType::Dictionary(Box::new(DataType::Int32), Box::new(DataType::Utf8));
    columns.extend([DataType::Utf8, DataType::LargeUtf8, DataType::Binary, dictionary].map(|to| cast(&texts, &to).unwrap()));
    let fixed = FixedSizeBinaryArray::try_from_sparse_iter_with_size(some().map(|row| row.map(|row| [row as u8; 5])), 5);
    let fields = vec![Field::new("text", DataType::Utf8, true), Field::new("integer", DataType::Int64, true)];
    let structs: ArrayRef = Arc::new(StructArray::new(fields.into(), vec![Arc::clone(&texts), integers], Some(valid(rows))));
    columns.extend([
        Arc::new(some().map(|row| row.map(|row| row % 3 == 0)).collect::<BooleanArray>()) as ArrayRef,
        Arc::new(fixed.unwrap()),
        Arc::new(NullArray::new(rows)),
        Arc::new(Int64Array::new_null(rows)),
        Arc::new(Int64Array::from_iter_values(0..rows as i64)),
        lists(lists(texts)),
        lists(Arc::clone(&structs)),
        lists(Arc::new(NullArray::new(rows))),
        structs,
        maps(rows),
    ]);
    RecordBatch::try_from_iter(columns.into_iter().enumerate().map(|(at, column)| (format!("c{at}"), column))).unwrap()
}

fn valid(rows: usize) -> NullBuffer {
    (0..rows).map(|row| row % 4 != 3).collect()
}

/// Groups `items` into a list array of the same length. Its rows cycle through three items, one item, empty and NULL.
fn lists(items: ArrayRef) -> ArrayRef {
    let rows = items.len();
    assert!(rows.is_multiple_of(4));
    let offsets = OffsetBuffer::from_lengths((0..rows).map(|row| [3, 1, 0, 0][row % 4]));
    let item = Arc::new(Field::new_list_field(items.data_type().clone(), true));
    Arc::new(ListArray::new(item, offsets, items, Some(valid(rows))))
}

/// Builds an array of nested maps.
fn maps(rows: usize) -> ArrayRef {
    let mut outer = MapBuilder::new(None, StringBuilder::new(), MapBuilder::new(None, Int32Builder::new(), StringBuilder::new()));
    for row in 0..rows {
        for entry in 0..row % 3 {
            outer.keys().append_value(format!("key {entry}"));
            let inner = outer.values();
            for key in 0..row % 4 {
                inner.keys().append_value(key as i32);
                inner.values().append_option((key != 1).then(|| format!("a value of row {row}")));
            }
            inner.append(row % 8 != 4).unwrap();
        }
        outer.append(row % 6 != 3).unwrap();
    }
    Arc::new(outer.finish())
}
