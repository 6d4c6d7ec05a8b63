use arrow::array::{Int64Array, StringArray};
use arrow::compute::concat_batches;
use parquet::arrow::ArrowWriter;
use parquet::file::metadata::ParquetMetaDataReader;
use parquet::file::properties::WriterProperties;

use super::*;
use crate::{ColumnReader, Encoding, Selection};

/// Writes a Parquet file with one row group, and returns its rows and its column chunks.
fn file(rows: i64) -> (RecordBatch, Vec<ParquetChunk>) {
    let numbers: ArrayRef = Arc::new((0..rows).map(|row| (row % 7 != 2).then_some(row / 3)).collect::<Int64Array>());
    let texts: ArrayRef =
        Arc::new((0..rows).map(|row| (row % 5 != 2).then(|| format!("text {}", row * row % 1_013))).collect::<StringArray>());
    let flags: ArrayRef = Arc::new((0..rows).map(|row| Some(["A", "N"][row as usize % 2])).collect::<StringArray>());
    let nested = arrow::array::StructArray::from(vec![
        (Arc::new(Field::new("x", DataType::Int64, true)), Arc::clone(&numbers)),
        (Arc::new(Field::new("y", DataType::Utf8, true)), Arc::clone(&texts)),
    ]);
    let nested: ArrayRef = Arc::new(nested);
    let batch = RecordBatch::try_from_iter_with_nullable([
        ("n", numbers, true),
        ("t", texts, true),
        ("f", flags, true),
        ("s", nested, true),
    ])
    .unwrap();
    let properties = WriterProperties::builder().set_data_page_row_count_limit(5_000).build();
    let mut writer = ArrowWriter::try_new(Vec::new(), batch.schema(), Some(properties)).unwrap();
    writer.write(&batch).unwrap();
    let bytes = Bytes::from(writer.into_inner().unwrap());
    let metadata = ParquetMetaDataReader::new().parse_and_finish(&bytes).unwrap();
    let chunk = |(column, leaves): (usize, std::ops::Range<usize>)| {
        let ranges: Vec<_> =
            leaves.clone().map(|leaf| metadata.row_group(0).column(leaf).byte_range()).map(|(at, len)| at..at + len).collect();
        let pages = ByteSegments::whole(bytes.clone()).copy_of(&ranges).unwrap();
        ParquetChunk::new(&metadata, 0, column, leaves, pages).unwrap()
    };
    let chunks = [0..1, 1..2, 2..3, 3..5].into_iter().enumerate().map(chunk).collect();
    (batch, chunks)
}

fn encoded(chunk: &ParquetChunk, data_type: &DataType) -> Chunk {
    let mut encoding = Encoding::begin(chunk, data_type).unwrap();
    while !encoding.step().unwrap() {}
    Chunk::Pieces(encoding.finish())
}

/// Reads all selected rows, `step` rows at a time.
fn read(chunks: &[Chunk], batch: &RecordBatch, mut selection: Selection, step: usize) -> RecordBatch {
    let types = batch.schema_ref().fields().iter().map(|field| field.data_type());
    let mut readers: Vec<_> = chunks
        .iter()
        .zip(types)
        .map(|(chunk, data_type)| ColumnReader::open(chunk, &selection, step, data_type).unwrap())
        .collect();
    let mut batches = Vec::new();
    while !selection.is_empty() {
        let next = selection.split_front(step);
        let columns = readers.iter_mut().map(|reader| reader.read(&next).unwrap()).collect();
        batches.push(RecordBatch::try_new(batch.schema(), columns).unwrap());
    }
    concat_batches(batch.schema_ref(), &batches).unwrap()
}

#[test]
fn chunks_of_every_form_travel_and_are_read_alike() {
    let (batch, parquet) = file(150_001);
    let types: Vec<DataType> = batch.schema_ref().fields().iter().map(|field| field.data_type().clone()).collect();
    assert!(parquet[2].is_dictionary());
    let pieces: Vec<Chunk> = parquet.iter().zip(&types).map(|(chunk, data_type)| encoded(chunk, data_type)).collect();
    let parquet: Vec<Chunk> = parquet.into_iter().map(Chunk::Parquet).collect();
    let mixed = vec![parquet[0].clone(), pieces[1].clone(), parquet[2].clone(), pieces[3].clone()];
    let mask: arrow::buffer::BooleanBuffer =
        (0..batch.num_rows()).map(|row| row % 997 == 5 || (60_000..70_000).contains(&row)).collect();
    let some = arrow::compute::filter_record_batch(&batch, &arrow::array::BooleanArray::new(mask.clone(), None)).unwrap();
    for chunks in [parquet, pieces, mixed] {
        let parts = write_chunks(&chunks).unwrap();
        let set: Buffer = parts.iter().flat_map(|part| part.iter().copied()).collect::<Vec<u8>>().into();
        let travelled = read_chunks(&set, batch.num_rows(), &types).unwrap();
        for chunks in [&chunks, &travelled] {
            assert_eq!(read(chunks, &batch, Selection::all(batch.num_rows()), 8_192), batch);
            assert_eq!(read(chunks, &batch, Selection::matching(mask.clone()), 1_000), some);
            // A reader that is reopened with the rest of a selection resumes at the right row.
            let mut rest = Selection::matching(mask.clone());
            let _read = rest.split_front(777);
            assert_eq!(read(chunks, &batch, rest, 4_000), some.slice(777, some.num_rows() - 777));
        }
        // A flipped bit is detected in any part of the chunk set.
        for at in [0, 5, 60, set.len() / 2, set.len() - 1] {
            let mut damaged = set.to_vec();
            damaged[at] ^= 4;
            assert!(read_chunks(&damaged.into(), batch.num_rows(), &types).is_err(), "byte {at}");
        }
        assert!(read_chunks(&set.slice_with_length(0, set.len() - 1), batch.num_rows(), &types).is_err());
        assert!(read_chunks(&set, batch.num_rows() + 1, &types).is_err());
    }
}

#[test]
fn rows_are_picked_across_pieces() {
    let (batch, parquet) = file(150_001);
    for (at, chunk) in parquet.iter().enumerate() {
        let column = batch.column(at);
        let Chunk::Pieces(pieces) = encoded(chunk, column.data_type()) else { panic!() };
        assert_eq!(pieces.as_slice()[0].rows(), crate::PIECE_ROWS.min(pieces.rows()));
        for rows in [vec![], vec![3], vec![149_999, 0, 0, 70_000, 65_536, 65_535, 3], vec![70_000; 5]] {
            let rows = arrow::array::UInt32Array::from(rows);
            let expected = arrow::compute::take(column, &rows, None).unwrap();
            assert_eq!(&pieces.take(&rows, column.data_type()).unwrap(), &expected);
        }
    }
}
