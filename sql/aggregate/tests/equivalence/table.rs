//! A seeded table, and its columns as chunks in each form.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, BooleanArray, Date32Array, Decimal128Array, DictionaryArray, Float64Array, Int8Array, Int32Array, Int64Array,
    RecordBatch, StringArray, StringViewArray, StructArray, TimestampMicrosecondArray, TimestampNanosecondArray, UInt8Array,
    UInt64Array,
};
use arrow::datatypes::{DataType, Field, Int32Type};
use bytes::Bytes;
use flightcache_piece::{ByteSegments, Chunk, ParquetChunk, Piece};
use parquet::arrow::ArrowWriter;
use parquet::file::metadata::ParquetMetaDataReader;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

const HOUR_US: i64 = 3_600_000_000;
/// 2024-10-26 12:00 UTC, half a day before the clocks of Europe go back.
const AUTUMN_US: i64 = 1_729_944_000_000_000;
const WORDS: [&str; 7] =
    ["alpha", "Alpha", "beta", "", "17", "a word that is longer than a view", "A WORD THAT IS LONGER THAN A VIEW"];

/// Generates `rows` values, each of which is NULL with probability `nulls`.
fn values<T>(rng: &mut StdRng, rows: usize, nulls: f64, mut value: impl FnMut(&mut StdRng, i64) -> T) -> Vec<Option<T>> {
    (0..rows as i64).map(|row| (!rng.random_bool(nulls)).then(|| value(rng, row))).collect()
}

fn one_of<T: Copy>(rng: &mut StdRng, items: &[T]) -> T {
    items[rng.random_range(0..items.len())]
}

fn decimals(values: Vec<Option<i128>>, precision: u8, scale: i8) -> ArrayRef {
    Arc::new(Decimal128Array::from(values).with_precision_and_scale(precision, scale).unwrap())
}

/// Generates the test table. The floats in `fare` add up without rounding, and `region` has a single value.
pub(crate) fn table(rows: usize) -> RecordBatch {
    let rng = &mut StdRng::seed_from_u64(31);
    let times = |rng: &mut StdRng, nulls| {
        let time = |rng: &mut StdRng, row| AUTUMN_US + row * 30 * HOUR_US / rows as i64 - rng.random_range(0..HOUR_US);
        TimestampMicrosecondArray::from(values(rng, rows, nulls, time))
    };
    let word = |rng: &mut StdRng, _| one_of(rng, &WORDS);
    let floats = [1.5, -2.0, f64::NAN, f64::INFINITY, 0.0, -0.0];
    let nested: ArrayRef = Arc::new(Int32Array::from(values(rng, rows, 0.1, |rng, _| rng.random_range(0..9))));
    let nested_words: ArrayRef = Arc::new(StringViewArray::from(values(rng, rows, 0.1, word)));
    // The fields of a NULL struct are NULL too, as a Parquet reader returns them.
    let is_null: BooleanArray = (0..rows).map(|row| Some(row % 11 == 0)).collect();
    let nested = arrow::compute::nullif(&nested, &is_null).unwrap();
    let nested_words = arrow::compute::nullif(&nested_words, &is_null).unwrap();
    let fields = vec![Field::new("n", DataType::Int32, true), Field::new("s", DataType::Utf8View, true)];
    let columns: Vec<(&str, ArrayRef)> = vec![
        ("id", Arc::new(Int64Array::from(values(rng, rows, 0.0, |_, row| row / 3 * 7 - 50)))),
        ("saw", Arc::new(Int64Array::from(values(rng, rows, 0.0, |_, row| row % (rows as i64 * 2 / 3) / 5)))),
        ("small", Arc::new(Int32Array::from(values(rng, rows, 0.1, |rng, _| rng.random_range(-10..10))))),
        ("drift", Arc::new(Int32Array::from(values(rng, rows, 0.0, |rng, row| rng.random_range(0..40) + row as i32 / 500)))),
        ("edge", Arc::new(Int8Array::from(values(rng, rows, 0.1, |rng, _| rng.random_range(90..=127))))),
        ("tiny", Arc::new(UInt8Array::from(values(rng, rows, 0.0, |rng, _| rng.random())))),
        ("sparse", Arc::new(Int64Array::from(values(rng, rows, 0.05, |rng, _| rng.random_range(0..30) * 1_000_003)))),
        ("huge", Arc::new(Int64Array::from(values(rng, rows, 0.1, |rng, _| one_of(rng, &[i64::MIN, i64::MAX, -1, 0, 1 << 50]))))),
        (
            "unsigned",
            Arc::new(UInt64Array::from(values(
                rng,
                rows,
                0.1,
                |rng, row| if row % 4000 == 7 { u64::MAX } else { rng.random_range(0..9) },
            ))),
        ),
        ("nothing", Arc::new(Int64Array::from(vec![None; rows]))),
        ("price", decimals(values(rng, rows, 0.0, |rng, _| rng.random_range(-90_000..10_000_000)), 15, 2)),
        ("rate", decimals(values(rng, rows, 0.1, |rng, _| rng.random_range(0..100)), 9, 3)),
        (
            "wide",
            decimals(
                values(rng, rows, 0.1, |rng, row| rng.random_range(-5..5) * if row < 900 { 10_i128.pow(22) } else { 1 }),
                25,
                1,
            ),
        ),
        ("fare", Arc::new(Float64Array::from(values(rng, rows, 0.1, |rng, _| f64::from(rng.random_range(-50..900)) / 4.0)))),
        ("f", Arc::new(Float64Array::from(values(rng, rows, 0.1, |rng, _| one_of(rng, &floats))))),
        ("flag", Arc::new(BooleanArray::from(values(rng, rows, 0.1, |rng, _| rng.random_bool(0.3))))),
        ("word", Arc::new(StringViewArray::from(values(rng, rows, 0.1, word)))),
        ("kind", Arc::new(StringArray::from(values(rng, rows, 0.0, word)))),
        ("dict", Arc::new(values(rng, rows, 0.1, word).into_iter().collect::<DictionaryArray<Int32Type>>())),
        ("text", Arc::new(StringViewArray::from_iter_values((0..rows).map(|row| format!("this is row {}", row * 7 % 5003))))),
        ("region", Arc::new(StringArray::from(vec!["north"; rows]))),
        ("day", Arc::new(Date32Array::from(values(rng, rows, 0.05, |rng, _| rng.random_range(19_600..19_800))))),
        ("at", Arc::new(times(rng, 0.0))),
        ("berlin", Arc::new(times(rng, 0.1).with_timezone("Europe/Berlin"))),
        ("odd", Arc::new(times(rng, 0.0).with_timezone("+05:07"))),
        (
            "early",
            Arc::new(TimestampNanosecondArray::from(values(rng, rows, 0.1, |rng, _| rng.random_range(-40..40) * HOUR_US * 999))),
        ),
        (
            "nest",
            Arc::new(StructArray::new(
                fields.into(),
                vec![nested, nested_words],
                Some((0..rows).map(|row| row % 11 != 0).collect()),
            )),
        ),
    ];
    RecordBatch::try_from_iter_with_nullable(columns.into_iter().map(|(name, array)| (name, array, true))).unwrap()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Form {
    /// The cache's own encoding, split into pieces of the given number of rows.
    Encoded(usize),
    Arrow,
    Parquet,
}

pub(crate) fn chunk(array: &ArrayRef, form: Form) -> Chunk {
    match form {
        Form::Encoded(rows) => {
            let piece = |first: usize| Piece::new(array.slice(first, rows.min(array.len() - first)));
            Chunk::Pieces((0..array.len()).step_by(rows).map(piece).collect())
        }
        Form::Arrow => Chunk::Pieces([Piece::Arrow(Arc::clone(array))].into_iter().collect()),
        Form::Parquet => {
            let batch = RecordBatch::try_from_iter_with_nullable([("c", Arc::clone(array), true)]).unwrap();
            let mut writer = ArrowWriter::try_new(Vec::new(), batch.schema(), None).unwrap();
            writer.write(&batch).unwrap();
            let file = Bytes::from(writer.into_inner().unwrap());
            let metadata = ParquetMetaDataReader::new().parse_and_finish(&file).unwrap();
            Chunk::Parquet(
                ParquetChunk::new(&metadata, 0, 0, 0..metadata.row_group(0).num_columns(), ByteSegments::whole(file)).unwrap(),
            )
        }
    }
}
