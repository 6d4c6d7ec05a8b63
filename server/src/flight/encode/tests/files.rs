//! Tests of encoding random rows and columns of Parquet files, sliced and filtered as in a scan.
//!
//! The tests write files of their own. They also read those of Apache's parquet-testing, from the folder that
//! `FLIGHTCACHE_TEST_PARQUET_TESTING` names.

use std::sync::LazyLock;

use arrow::array::{BooleanArray, UInt32Array};
use arrow::compute::{cast, filter_record_batch, take_record_batch};
use arrow::datatypes::{Field, FieldRef, Fields, Schema};
use flightcache_engine::footers::announced_schema;
use parquet::arrow::arrow_reader::{ArrowReaderMetadata, ArrowReaderOptions, ParquetRecordBatchReaderBuilder};
use proptest::prelude::*;

use super::*;

const ROWS: usize = 1_500;

const CORPUS_VARIABLE: &str = "FLIGHTCACHE_TEST_PARQUET_TESTING";

/// The name and rows of each test file: the generated files, plus those of Apache's parquet-testing if available.
static FILES: LazyLock<Vec<(String, RecordBatch)>> =
    LazyLock::new(|| own_batches().into_iter().chain(corpus_batches().unwrap_or_default()).collect());

/// Reads a file with its response schema twice: with the declared string types, and with string views.
fn batches(name: &str, file: &Bytes) -> impl Iterator<Item = (String, RecordBatch)> + use<> {
    let declared = read(file, false).map(|batch| (name.to_owned(), batch));
    declared.into_iter().chain(read(file, true).map(|batch| (format!("{name}, views"), batch)))
}

fn own_batches() -> Vec<(String, RecordBatch)> {
    let files = written::files(ROWS);
    let all: Vec<_> = files.iter().flat_map(|(name, file)| batches(name, file)).collect();
    assert_eq!(all.len(), 2 * files.len(), "each file is read both ways");
    all
}

fn corpus_batches() -> Option<Vec<(String, RecordBatch)>> {
    let folder = std::env::var_os(CORPUS_VARIABLE).filter(|folder| !folder.is_empty())?;
    let entries = std::fs::read_dir(&folder).unwrap_or_else(|e| panic!("{CORPUS_VARIABLE}={}: {e}", folder.display()));
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    // Sort the files, so that a random seed always selects the same ones.
    paths.sort();
    let mut all = Vec::new();
    for path in paths {
        let name = path.file_name().unwrap().to_string_lossy();
        // Skip `large_string_map`, in which a single row takes a gigabyte.
        if name.ends_with(".parquet") && !name.starts_with("large_string_map") {
            all.extend(batches(&name, &std::fs::read(&path).unwrap().into()));
        }
    }
    assert!(!all.is_empty(), "{CORPUS_VARIABLE}={} holds no Parquet file", folder.display());
    Some(all)
}

/// Reads the first rows of a file, or returns `None` if it is unreadable.
fn read(file: &Bytes, views: bool) -> Option<RecordBatch> {
    let read = || -> Result<RecordBatch, Box<dyn std::error::Error>> {
        let options = ArrowReaderOptions::new();
        let mut metadata = ArrowReaderMetadata::load(file, options.clone())?;
        if views {
            let fields: Fields = metadata.schema().fields().iter().map(with_views).collect();
            metadata = ArrowReaderMetadata::load(file, options.with_schema(Arc::new(Schema::new(fields))))?;
        }
        let reader = ParquetRecordBatchReaderBuilder::new_with_metadata(file.clone(), metadata);
        let batch = reader.with_batch_size(ROWS).build()?.next().ok_or("it is empty")??;
        let announced = Arc::new(announced_schema(&batch.schema()));
        let columns = batch.columns().iter().zip(announced.fields()).map(|(column, field)| cast(column, field.data_type()));
        Ok(RecordBatch::try_new(Arc::clone(&announced), columns.collect::<Result<_, _>>()?)?)
    };
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(read)).ok()?.ok()
}

fn with_views(field: &FieldRef) -> FieldRef {
    let data_type = match field.data_type() {
        DataType::Utf8 => DataType::Utf8View,
        DataType::Binary => DataType::BinaryView,
        DataType::List(item) => DataType::List(with_views(item)),
        DataType::Map(entries, sorted) => DataType::Map(with_views(entries), *sorted),
        DataType::Struct(fields) => DataType::Struct(fields.iter().map(with_views).collect()),
        other => other.clone(),
    };
    Arc::new(Field::clone(field).with_data_type(data_type))
}

#[derive(Clone, Debug)]
enum Rows {
    All,
    /// Selects a pseudorandom subset of the rows. Each row is kept with a probability of this value divided by 256.
    Some(u8),
    /// Selects the rows at these indexes, which are scaled to the row count.
    Taken(Vec<prop::sample::Index>),
}

fn rows() -> impl Strategy<Value = Rows> {
    let index = any::<prop::sample::Index>();
    prop_oneof![
        2 => Just(Rows::All),
        2 => prop::sample::select(vec![0, 2, 30, 128, 250]).prop_map(Rows::Some),
        1 => prop::collection::vec(index, 0..40).prop_map(Rows::Taken),
    ]
}

fn pick(batch: &RecordBatch, rows: &Rows) -> RecordBatch {
    let count = batch.num_rows();
    match rows {
        Rows::All => batch.clone(),
        Rows::Some(share) => {
            let mask = (0..count).map(|row| Some((row as u32).wrapping_mul(0x9e37_79b1) >> 24 < u32::from(*share)));
            filter_record_batch(batch, &mask.collect::<BooleanArray>()).unwrap()
        }
        Rows::Taken(_) if count == 0 || batch.num_columns() == 0 => batch.clone(),
        Rows::Taken(taken) => {
            let taken: UInt32Array = taken.iter().map(|index| index.index(count) as u32).collect();
            take_record_batch(batch, &taken).unwrap()
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    #[test]
    fn samples_come_as_they_are(
        file in any::<prop::sample::Index>(),
        columns in any::<u64>(),
        ends in any::<(prop::sample::Index, prop::sample::Index)>(),
        rows in rows(),
        compression in prop_oneof![6 => Just(None), 1 => Just(Some(Compression::Lz4)), 1 => Just(Some(Compression::Zstd))],
    ) {
        let (name, whole) = file.get(&FILES);
        let columns: Vec<_> = (0..whole.num_columns()).filter(|at| columns >> (at % 64) & 1 == 1).collect();
        let (a, b) = (ends.0.index(whole.num_rows() + 1), ends.1.index(whole.num_rows() + 1));
        let cut = whole.project(&columns).unwrap().slice(a.min(b), a.abs_diff(b));
        println!("{name}: columns {columns:?}, rows {a} and {b}");
        same(&[pick(&cut, &rows), cut], compression);
    }
}

fn come_whole(batches: &[(String, RecordBatch)]) {
    for (name, batch) in batches {
        println!("{name}");
        same(std::slice::from_ref(batch), None);
    }
}

#[test]
fn every_type_of_every_encoding_comes_whole() {
    come_whole(&own_batches());
}

#[test]
fn what_is_read_of_a_damaged_file_comes_whole() {
    const DAMAGES: usize = 16;
    let (_, plain) = written::files(100).swap_remove(0);
    let footer_bytes = u32::from_le_bytes(plain[plain.len() - 8..][..4].try_into().unwrap()) as usize;
    let data_bytes = plain.len() - footer_bytes - 12;
    let mut readable = Vec::new();
    for at in (0..DAMAGES).map(|step| 4 + step * data_bytes / DAMAGES) {
        let mut damaged = plain.to_vec();
        damaged[at] ^= 0x55;
        readable.extend(batches(&format!("damaged at {at}"), &damaged.into()));
    }
    assert!((1..2 * DAMAGES).contains(&readable.len()), "the reader notices some damage, not all: {}", readable.len());
    come_whole(&readable);
}

#[test]
fn every_file_of_parquet_testing_comes_whole() {
    match corpus_batches() {
        Some(batches) => come_whole(&batches),
        None => eprintln!("skipped: {CORPUS_VARIABLE} does not name the folder `data` of parquet-testing"),
    }
}
