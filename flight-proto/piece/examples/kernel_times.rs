//! Prints the nanoseconds per row that each kernel takes with each instruction set, for the columns of a Parquet file.
//!
//! `cargo run --release --example kernel_times -- lineitem.parquet [PART_OF_A_COLUMN_NAME]`

use std::error::Error;
use std::fs::File;
use std::hint::black_box;
use std::sync::Arc;
use std::time::Instant;

use arrow::array::{ArrayRef, StringArray};
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::DataType;
use flightcache_piece::{
    Comparison, KeySet, PIECE_ROWS, Piece, PieceList, PieceReader, Selection, instruction_set, use_baseline_instructions,
};
use parquet::arrow::arrow_reader::{ArrowReaderOptions, ParquetRecordBatchReaderBuilder};

const BATCH_ROWS: usize = 8 << 10;
/// Number of times that each kernel is run. The fastest run is reported, to exclude interference from other processes.
const ROUNDS: usize = 40;

fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let file = File::open(arguments.next().ok_or("name a Parquet file")?)?;
    let wanted = arguments.next().unwrap_or_default();
    let reader =
        ParquetRecordBatchReaderBuilder::try_new_with_options(file, ArrowReaderOptions::new().with_skip_arrow_metadata(true))?;
    let batch = reader.with_batch_size(PIECE_ROWS).build()?.next().ok_or("the file has no rows")??;
    let titles = ["all", "50 %", "10 %", "1 %", "form", "<", "< in 2 %", "=", "set/LIKE"];
    println!("{:6}{}", "", titles.map(|title| format!("{title:>9}")).concat());
    for (field, array) in batch.schema().fields().iter().zip(batch.columns()).filter(|(field, _)| field.name().contains(&wanted))
    {
        let piece = Piece::new(Arc::clone(array));
        let Piece::Encoded(encoded) = &piece else { continue };
        println!("{}: {}, {encoded:?}", field.name(), field.data_type());
        for is_baseline in [false, true] {
            use_baseline_instructions(is_baseline);
            println!("{:6}{}", instruction_set(), times(&piece, array).map(|time| format!("{time:9.2}")).concat());
        }
    }
    Ok(())
}

fn times(piece: &Piece, array: &ArrayRef) -> [f64; 9] {
    let rows = piece.rows();
    let data_type = array.data_type();
    let list = PieceList::from_iter([piece.clone()]);
    let time = |work: &dyn Fn()| {
        let once = |_| {
            let started = Instant::now();
            work();
            started.elapsed()
        };
        (0..ROUNDS).map(once).min().unwrap_or_default().as_secs_f64() * 1e9 / rows as f64
    };
    let one_in = |share: u64| -> BooleanBuffer {
        let mixed = (0..rows as u64).map(|row| row.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        mixed.map(|row| ((row ^ row >> 31).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 32) % share == 0).collect()
    };
    let read = |share| {
        let all = Selection::matching(one_in(share));
        time(&|| {
            let mut rest = all.clone();
            while !rest.is_empty() {
                black_box(list.read(&rest.split_front(BATCH_ROWS), data_type).unwrap());
            }
        })
    };
    let forms = time(&|| {
        let mut reader = PieceReader::new(piece, data_type);
        for start in (0..rows).step_by(BATCH_ROWS) {
            black_box(reader.form(start..rows.min(start + BATCH_ROWS), None).unwrap());
        }
    });
    let compare = |comparison, value: &ArrayRef, within: Option<BooleanBuffer>| {
        time(&|| drop(black_box(list.rows_comparing(comparison, value, within.as_ref()).unwrap())))
    };
    let value = array.slice(rows / 2, 1);
    let some: Vec<ArrayRef> = (0..rows).step_by(199).map(|row| array.slice(row, 1)).collect();
    let search = match KeySet::from_arrays(&some, usize::MAX) {
        Some(set) => time(&|| drop(black_box(list.rows_in_set(&set, data_type, None).unwrap()))),
        None if *data_type == DataType::Utf8 => {
            compare(Comparison::Like, &(Arc::new(StringArray::from(vec!["%special%requests%"])) as ArrayRef), None)
        }
        None => f64::NAN,
    };
    let less = compare(Comparison::Lt, &value, None);
    let less_of_few = compare(Comparison::Lt, &value, Some(one_in(50)));
    [read(1), read(2), read(10), read(100), forms, less, less_of_few, compare(Comparison::Eq, &value, None), search]
}
