//! Benchmarks the life of a column chunk: decoding it from Parquet for the first request, converting it to the cached
//! encoding, and reading that encoding for later requests.

use arrow::array::Array as _;
use arrow::datatypes::DataType;
use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use flightcache_bench::data;
use flightcache_piece::{ByteSegments, Chunk, ColumnReader, Encoding, PIECE_ROWS, ParquetChunk, PieceList, Selection};
use parquet::arrow::ArrowWriter;
use parquet::basic::Compression;
use parquet::file::metadata::ParquetMetaDataReader;
use parquet::file::properties::WriterProperties;

const ROWS: usize = 4 * PIECE_ROWS;

/// Reads all rows of a chunk in batches, and returns the number of rows.
fn read(chunk: &Chunk, data_type: &DataType) -> usize {
    let mut rest = Selection::all(chunk.rows());
    let mut reader = ColumnReader::open(chunk, &rest, PIECE_ROWS, data_type).unwrap();
    let mut rows = 0;
    while !rest.is_empty() {
        rows += reader.read(&rest.split_front(PIECE_ROWS)).unwrap().len();
    }
    rows
}

fn encode(chunk: &ParquetChunk, data_type: &DataType) -> PieceList {
    let mut encoding = Encoding::begin(chunk, data_type).unwrap();
    while !encoding.step().unwrap() {}
    encoding.finish()
}

fn decode(criterion: &mut Criterion) {
    let rows = data::typical(ROWS).unwrap();
    let properties = WriterProperties::builder().set_compression(Compression::SNAPPY).build();
    let mut writer = ArrowWriter::try_new(Vec::new(), rows.schema(), Some(properties)).unwrap();
    writer.write(&rows).unwrap();
    let file = Bytes::from(writer.into_inner().unwrap());
    let metadata = ParquetMetaDataReader::new().parse_and_finish(&file).unwrap();
    let mut group = criterion.benchmark_group("decode");
    for (column, (field, array)) in rows.schema_ref().fields().iter().zip(rows.columns()).enumerate() {
        let (start, length) = metadata.row_group(0).column(column).byte_range();
        let pages = ByteSegments::at(start, file.slice(start as usize..(start + length) as usize));
        let parquet = ParquetChunk::new(&metadata, 0, column, column..column + 1, pages).unwrap();
        let (name, data_type) = (field.name(), field.data_type());
        let encoded = Chunk::Pieces(encode(&parquet, data_type));
        let plain_bytes = array.to_data().get_slice_memory_size().unwrap();
        println!(
            "{name}: {plain_bytes} bytes as Arrow, {} as Parquet, {} encoded",
            parquet.weight_bytes(),
            encoded.weight_bytes()
        );
        group.throughput(Throughput::Bytes(plain_bytes as u64));
        group.bench_function(BenchmarkId::new("encode Parquet", name), |b| b.iter(|| encode(&parquet, data_type)));
        let parquet = Chunk::Parquet(parquet);
        assert_eq!((read(&parquet, data_type), read(&encoded, data_type)), (ROWS, ROWS));
        group.bench_function(BenchmarkId::new("read Parquet", name), |b| b.iter(|| read(&parquet, data_type)));
        group.bench_function(BenchmarkId::new("read encoded", name), |b| b.iter(|| read(&encoded, data_type)));
    }
    group.finish();
}

criterion_group!(benches, decode);
criterion_main!(benches);
