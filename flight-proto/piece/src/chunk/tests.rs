use arrow::array::{Int64Array, ListArray, ListViewArray, RecordBatch, StringArray};
use arrow::buffer::OffsetBuffer;
use arrow::datatypes::Field;
use bytes::Bytes;
use parquet::arrow::ArrowWriter;
use parquet::file::metadata::ParquetMetaDataReader;
use parquet::file::properties::WriterProperties;

use super::*;
use crate::{ByteSegments, held_bytes};

/// Writes `values` as a dictionary-encoded chunk whose footer does not state their decoded size.
fn dictionary_chunk(values: &ArrayRef) -> ParquetChunk {
    let batch = RecordBatch::try_from_iter([("t", Arc::clone(values))]).unwrap();
    let properties = WriterProperties::builder().set_dictionary_page_size_limit(8 << 20).build();
    let mut writer = ArrowWriter::try_new(Vec::new(), batch.schema(), Some(properties)).unwrap();
    writer.write(&batch).unwrap();
    let file = Bytes::from(writer.into_inner().unwrap());
    let mut metadata = ParquetMetaDataReader::new().parse_and_finish(&file).unwrap().into_builder();
    let group = metadata.take_row_groups().remove(0);
    let column = group.column(0).clone().into_builder().set_unencoded_byte_array_data_bytes(None).build().unwrap();
    let metadata = metadata.add_row_group(group.into_builder().set_column_metadata(vec![column]).build().unwrap()).build();
    ParquetChunk::new(&metadata, 0, 0, 0..1, ByteSegments::whole(file)).unwrap()
}

#[test]
fn long_values_are_encoded_some_at_a_time() {
    let long = "a".repeat(256 << 10);
    let texts = (0..500).map(|row| if row % 2 == 0 { long.as_str() } else { "short" });
    let texts: ArrayRef = Arc::new(StringArray::from_iter_values(texts));
    let mut encoding = Encoding::begin(&dictionary_chunk(&texts), &DataType::Utf8).unwrap();
    // The values take 64 MiB, which one step must not decode at once.
    assert!(!encoding.step().unwrap());
    while !encoding.step().unwrap() {}
    assert_eq!(&encoding.finish().read(&Selection::all(500), &DataType::Utf8).unwrap(), &texts);
}

#[test]
fn long_lists_are_cut_by_what_their_own_rows_take() {
    // Each row takes 64 KiB, so 250 rows fit within `MAX_PIECE_BYTES` and 500 do not.
    let (rows, length) = (500, 8 << 10);
    let item = Arc::new(Field::new("item", DataType::Int64, true));
    let numbers = Arc::new(Int64Array::from(vec![7; rows * length]));
    let lists = ListArray::new(item, OffsetBuffer::from_lengths(vec![length; rows]), numbers, None);
    let lists: ArrayRef = Arc::new(lists);
    let mut encoding = Encoding::begin(&dictionary_chunk(&lists), lists.data_type()).unwrap();
    while !encoding.step().unwrap() {}
    let (bytes, expected) = (encoding.plain_bytes(), rows * length * size_of::<i64>());
    assert!(bytes >= expected && bytes < expected + expected / 100, "{bytes} bytes, not {expected}");
    assert_eq!(encoding.finish().as_slice().len(), 2);
}

#[test]
fn single_rows_keep_no_values_of_others() {
    let values: ArrayRef = Arc::new(StringArray::from(vec!["x".repeat(100_000), "y".to_owned()]));
    let field = Arc::new(Field::new_list_field(DataType::Utf8, true));
    let lists: ArrayRef = Arc::new(ListViewArray::new(field, vec![0, 1].into(), vec![1, 1].into(), values, None));
    let pieces: PieceList = [Piece::Arrow(Arc::clone(&lists))].into_iter().collect();
    let row = pieces.take(&vec![1].into(), lists.data_type()).unwrap();
    assert_eq!(&row, &lists.slice(1, 1));
    assert!(held_bytes([&row]) < 1_000);
}
