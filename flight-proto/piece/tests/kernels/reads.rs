use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, BooleanArray, UInt32Array, UInt64Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{cast, filter, take};
use arrow::datatypes::DataType;
use flightcache_piece::{
    Chunk, ColumnReader, Form, Integers, Offsets, Piece, PieceReader, Selection, held_bytes, is_integer_like,
    use_baseline_instructions,
};

use crate::columns::{self, ROWS, Random, assert_same};

fn selected(array: &ArrayRef, range: Range<usize>, mask: Option<&BooleanBuffer>) -> ArrayRef {
    let array = array.slice(range.start, range.len());
    mask.map_or_else(|| Arc::clone(&array), |mask| filter(&array, &BooleanArray::new(mask.clone(), None)).unwrap())
}

fn some_range(random: &mut Random) -> Range<usize> {
    let start = random.below(ROWS);
    match random.below(4) {
        0 => 0..ROWS,
        1 => start..ROWS.min(start + random.below(40)),
        _ => start / 3..start / 3 + random.below(ROWS - start / 3),
    }
}

#[test]
fn the_columns_reach_each_kernel_and_few_are_left_to_vortex() {
    let names: Vec<String> = columns::all(&mut Random::new()).iter().map(columns::Column::name).collect();
    let kernels = ["as packed", "shifted(packed", "shifted(patched(packed", "zigzag(", "as runs(", "scaled(", "as constant"];
    let others = ["as alp(", "patched(alp(", "as fsst", "dictionary(packed", "dictionary(runs", ", fsst)", "Arrow"];
    for kernel in kernels.iter().chain(&others) {
        assert!(names.iter().any(|name| name.contains(kernel)), "no {kernel} in {names:#?}");
    }
    let is_plain =
        |name: &&String| ["constant", "varbin", "decimal", "bool"].iter().any(|it| name.contains(&format!("as vortex.{it}")));
    let left: Vec<_> = names.iter().filter(|name| name.contains("as vortex.") || name.contains("as fastlanes.")).collect();
    assert!(left.iter().all(is_plain), "{left:#?}");
}

#[test]
fn each_width_is_unpacked() {
    let mut random = Random::new();
    for array in columns::widths(&mut random) {
        let piece = Piece::new(Arc::clone(&array));
        let Piece::Encoded(encoded) = &piece else { panic!("{array:?} is not encoded") };
        let what = format!("{} {encoded:?}", array.data_type());
        assert!(what.contains("packed"), "{what}");
        let mut reader = PieceReader::new(&piece, array.data_type());
        let sparse: BooleanBuffer = (0..ROWS).map(|row| row % 23 == 0).collect();
        for (is_baseline, range, mask) in [(false, 1..ROWS, None), (true, 77..ROWS - 1, None), (false, 0..ROWS, Some(&sparse))] {
            use_baseline_instructions(is_baseline);
            let expected = selected(&array, range.clone(), mask);
            assert_same(&reader.read(range.clone(), mask).unwrap(), &expected, &what);
            assert_same(&array_of(&reader.integers(range, mask).unwrap().unwrap(), array.data_type()), &expected, &what);
        }
    }
}

#[test]
fn batches_are_the_selected_rows() {
    let mut random = Random::new();
    for column in columns::all(&mut random) {
        let data_type = column.array.data_type();
        for list in column.lists().into_iter().cycle().take(6) {
            let mask = random.mask(ROWS);
            let expected = selected(&column.array, 0..ROWS, mask.as_ref());
            let mut rest = mask.map_or_else(|| Selection::all(ROWS), Selection::matching);
            let folded = DataType::Dictionary(Box::new(DataType::Int32), Box::new(DataType::Utf8));
            let is_folded = *data_type == DataType::Utf8 && list.is_dictionary() && random.below(2) == 0;
            let mut reader =
                ColumnReader::open(&Chunk::Pieces(list), &rest, 1, if is_folded { &folded } else { data_type }).unwrap();
            while !rest.is_empty() {
                let at = expected.len() - rest.len();
                let next = rest.split_front(1 + random.below(6_000));
                let batch = reader.read(&next).unwrap();
                assert_same(&cast(&batch, data_type).unwrap(), &expected.slice(at, next.len()), &column.name());
                if let Some(width) = data_type.primitive_width() {
                    assert!(held_bytes([&batch]) <= next.len() * (width + 1) * 5 / 4 + 256, "{}", column.name());
                }
            }
        }
    }
}

#[test]
fn rows_are_taken_in_any_order() {
    let mut random = Random::new();
    for column in columns::all(&mut random) {
        for (list, len) in column.lists().iter().cycle().zip([0, 1, 40, 3_000, 3_000, 300]) {
            let mut rows: Vec<u32> = (0..len).map(|_| random.below(ROWS) as u32).collect();
            if random.below(2) == 0 {
                rows.sort_unstable();
            }
            let rows = UInt32Array::from(rows);
            let found = list.take(&rows, column.array.data_type()).unwrap();
            assert_same(&found, &take(&column.array, &rows, None).unwrap(), &column.name());
        }
    }
}

/// Converts integers to an array, and checks what aggregation relies on: their bounds, and the width of their offsets.
fn array_of(integers: &Integers, data_type: &DataType) -> ArrayRef {
    assert!(integers.to_i64().iter().all(|key| (integers.base..=integers.max).contains(key)));
    let spans = match integers.offsets {
        Offsets::U8(_) => 0..=0xff,
        Offsets::U16(_) => 0x100..=0xffff,
        Offsets::U32(_) => 0x1_0000..=0xffff_ffff,
        Offsets::U64(_) => 0x1_0000_0000..=u64::MAX,
    };
    assert!(spans.contains(&integers.span()));
    integers.to_array(data_type).unwrap()
}

#[test]
fn forms_are_the_selected_rows() {
    let mut random = Random::new();
    let mut seen = [0; 5];
    for column in columns::all(&mut random) {
        let data_type = column.array.data_type();
        let mut reader = PieceReader::new(&column.whole, data_type);
        let mut dictionary: Option<ArrayRef> = None;
        for _ in 0..6 {
            let range = some_range(&mut random);
            let mask = random.mask(range.len());
            let expected = selected(&column.array, range.clone(), mask.as_ref());
            let form = reader.form(range.clone(), mask.as_ref()).unwrap();
            assert_eq!(form.rows(), expected.len());
            let (kind, found) = match form {
                Form::Constant { value, rows } => (0, take(&value, &UInt64Array::from(vec![0; rows]), None).unwrap()),
                Form::Dictionary { codes, values } => {
                    assert_eq!((codes.base, codes.max), (0, values.len() as i64 - 1));
                    assert!(Arc::ptr_eq(dictionary.get_or_insert(Arc::clone(&values)), &values));
                    (1, take(&values, &array_of(&codes, &DataType::UInt32), None).unwrap())
                }
                Form::Integers(integers) => (2, array_of(&integers, data_type)),
                Form::Runs { ends, values } => {
                    assert!(ends.is_sorted_by(|a, b| a < b) && ends.first() != Some(&0) && ends.len() == values.len());
                    let runs = (0..expected.len() as u32).map(|row| ends.partition_point(|&end| end <= row) as u32);
                    (3, take(&array_of(&values, data_type), &UInt32Array::from_iter_values(runs), None).unwrap())
                }
                Form::Arrow(array) => (4, array),
            };
            seen[kind] += 1;
            assert_same(&found, &expected, &column.name());
            match reader.integers(range, mask.as_ref()).unwrap() {
                Some(integers) => assert_same(&array_of(&integers, data_type), &expected, &column.name()),
                None => {
                    assert!(!is_integer_like(data_type) || matches!(data_type, DataType::UInt64 | DataType::Decimal128(38, 10)));
                }
            }
        }
        assert!(reader.read(1..ROWS + 1, None).is_err());
        assert!(reader.form(0..9, Some(&BooleanBuffer::new_set(8))).is_err());
    }
    assert!(seen.iter().all(|&times| times >= 12), "{seen:?}");
}
