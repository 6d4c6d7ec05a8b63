use arrow::array::{
    FixedSizeBinaryArray, Float32Array, Int64Array, LargeListArray, ListArray, MapArray, NullArray, StringArray, StructArray,
    UInt64Array,
};
use arrow::compute::{SortOptions, cast, filter, sort_to_indices, take};
use arrow::datatypes::{Field, Fields};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::*;
use crate::{EncodedArray, PieceReader, read_chunks};

const ROWS: usize = 2_048;

fn noise(seed: u64, at: usize, below: usize) -> usize {
    xxh3_64_with_seed(&at.to_le_bytes(), seed) as usize % below
}

fn some_nulls(seed: u64, rows: usize) -> NullBuffer {
    (0..rows).map(|row| noise(seed, row, 9) > 0).collect()
}

fn texts(rows: usize, distinct: usize) -> ArrayRef {
    let text = |at| (noise(1, at, 7) > 0).then(|| format!("a tag of number {}", noise(2, at, distinct)));
    Arc::new((0..rows).map(text).collect::<StringArray>())
}

fn numbers(rows: usize) -> ArrayRef {
    Arc::new((0..rows).map(|at| (noise(3, at, 7) > 0).then(|| noise(4, at, 90) as i64 - 40)).collect::<Int64Array>())
}

/// Returns lists that are NULL, empty, short or long. The NULL lists have items too, which Arrow allows.
fn lists(rows: usize, items: impl Fn(usize) -> ArrayRef) -> ArrayRef {
    let len = |row| if row % 100 == 7 { 50 + row / 100 % 4 * 6 + row / 400 % 2 * 56 } else { noise(5, row, 4) };
    let offsets = OffsetBuffer::from_lengths((0..rows).map(len));
    let items = items(offsets[rows] as usize);
    let field = Field::new("element", items.data_type().clone(), true);
    Arc::new(ListArray::new(field.into(), offsets, items, Some(some_nulls(6, rows))))
}

fn structs(columns: Vec<ArrayRef>, nulls: Option<NullBuffer>) -> ArrayRef {
    let field = |(at, column): (usize, &ArrayRef)| Field::new(format!("f{at}"), column.data_type().clone(), column.is_nullable());
    Arc::new(StructArray::new(columns.iter().enumerate().map(field).collect::<Fields>(), columns, nulls))
}

fn keys(rows: usize) -> ArrayRef {
    Arc::new(StringArray::from_iter_values((0..rows).map(|at| format!("key {}", noise(7, at, 5)))))
}

fn maps(values: impl Fn(usize) -> ArrayRef) -> ArrayRef {
    let entries = lists(ROWS, |rows| structs(vec![keys(rows), values(rows)], None));
    let (field, offsets, entries, nulls) = entries.as_list::<i32>().clone().into_parts();
    Arc::new(MapArray::new(
        field.as_ref().clone().with_nullable(false).into(),
        offsets,
        entries.as_struct().clone(),
        nulls,
        false,
    ))
}

fn points() -> ArrayRef {
    lists(ROWS, |rows| {
        let inner = structs(vec![keys(rows), lists(rows, numbers)], Some(some_nulls(8, rows)));
        let unencodable = FixedSizeBinaryArray::try_from_iter((0..rows).map(|at| [at as u8])).unwrap();
        structs(vec![numbers(rows), inner, Arc::new(unencodable), Arc::new(NullArray::new(rows))], Some(some_nulls(9, rows)))
    })
}

fn encoded(array: &ArrayRef) -> Piece {
    let piece = Piece::new(Arc::clone(array));
    assert!(piece.is_encoded_list(), "{}", array.data_type());
    piece
}

/// Checks each way to read a piece, also after the piece has been serialized.
fn check_reads(piece: Piece, array: &ArrayRef) {
    let data_type = array.data_type();
    let rows = array.len();
    let set = write_chunks(&[Chunk::Pieces([piece.clone()].into_iter().collect())]).unwrap();
    let set = set.iter().map(Buffer::as_slice).collect::<Vec<_>>().concat().into();
    let received = read_chunks(&set, rows, std::slice::from_ref(data_type)).unwrap().remove(0).into_own_memory().unwrap();
    let Chunk::Pieces(received) = received else { panic!() };
    for piece in [received.as_slice()[0].clone(), piece] {
        let mut reader = PieceReader::new(&piece, data_type);
        for range in [0..rows, 0..0, 255..257, 700..1_500, rows..rows] {
            let part = array.slice(range.start, range.len());
            assert_eq!(&reader.read(range.clone(), None).unwrap(), &part);
            let mask: BooleanBuffer = range.clone().map(|row| noise(10, row, 3) == 0).collect();
            assert_eq!(&reader.read(range, Some(&mask)).unwrap(), &filter(&part, &mask.clone().into()).unwrap());
        }
        for picked in [vec![], vec![rows as u32 - 1, 7, 7, 0, 512]] {
            assert_eq!(&piece.take(picked.clone(), data_type).unwrap(), &take(array, &UInt32Array::from(picked), None).unwrap());
        }
        assert!(piece.take(vec![rows as u32], data_type).is_err());
    }
}

#[test]
fn every_nesting_comes_back_as_it_was() {
    let tags = lists(ROWS, |rows| texts(rows, 20));
    for array in [
        tags.slice(3, ROWS - 10),
        cast(&tags, &DataType::new_large_list(DataType::Utf8View, true)).unwrap(),
        lists(ROWS, |rows| texts(rows, 1 << 30)),
        lists(ROWS, |rows| lists(rows, |rows| lists(rows, numbers))),
        lists(ROWS, |rows| Arc::new(StringArray::new_null(rows))),
        Arc::new(LargeListArray::new_null(Field::new_list_field(DataType::Utf8, true).into(), ROWS)),
        maps(|rows| lists(rows, numbers)),
        points(),
    ] {
        check_reads(encoded(&array), &array);
    }
}

#[test]
fn a_field_of_the_items_is_an_encoded_list() {
    let array = points();
    let piece = encoded(&array);
    for steps in [&[0][..], &[1], &[1, 0], &[1, 1], &[2]] {
        let field = piece.field(steps).unwrap();
        assert!(field.is_encoded_list());
        check_reads(field, &field_values(&array, steps).unwrap());
    }
    let read = piece.read_all(array.data_type()).unwrap();
    assert_eq!(read.as_list::<i32>().values().as_struct().column(2).null_count(), 0, "the field is required");
}

#[test]
fn structs_and_lists_that_hardly_shrink_stay_arrow() {
    let floats = Float32Array::from_iter_values((0..64 * ROWS).map(|at| f32::from_bits(noise(11, at, 1 << 30) as u32)));
    let offsets = OffsetBuffer::from_lengths([64; ROWS]);
    let vectors = ListArray::new(Field::new_list_field(DataType::Float32, true).into(), offsets, Arc::new(floats), None);
    for array in [Arc::new(vectors), structs(vec![keys(ROWS)], None), lists(5, numbers)] {
        assert!(matches!(Piece::new(array), Piece::Arrow(_)));
    }
}

#[test]
fn bytes_of_other_rows_or_another_type_are_refused() {
    let array = lists(ROWS, numbers);
    let bytes = EncodedArray::encode(&array).unwrap().try_bytes().unwrap();
    let opens = |bytes: &Buffer, rows, data_type: &DataType| EncodedArray::from_bytes(bytes.clone(), rows, data_type, 0).is_ok();
    assert!(opens(&bytes, ROWS, array.data_type()));
    assert!(!opens(&bytes, ROWS + 1, array.data_type()) && !opens(&bytes, ROWS - 1, array.data_type()));
    assert!(!opens(&bytes.slice_with_length(0, bytes.len() - 1), ROWS, array.data_type()));
    assert!(!opens(&bytes, ROWS, maps(numbers).data_type()));
}

/// Checks a call against `choose`, which returns the index of a list's item in the result. Returns whether the result has a
/// dictionary.
fn check_choice(array: &ArrayRef, call: &ListCall, choose: impl Fn(&ArrayRef) -> Option<usize>) -> bool {
    let (offsets, searched, values) = match array.as_map_opt() {
        Some(maps) => (maps.offsets(), maps.keys(), maps.values()),
        None => (array.as_list::<i32>().offsets(), array.as_list::<i32>().values(), array.as_list::<i32>().values()),
    };
    let position = |(row, len)| {
        let start = offsets[row] as usize;
        choose(&searched.slice(start, len)).filter(|&at| at < len && array.is_valid(row)).map(|at| (start + at) as u32)
    };
    let expected = take(values, &offsets.lengths().enumerate().map(position).collect::<UInt32Array>(), None).unwrap();
    let found = call.compute(&encoded(array), values.data_type()).unwrap().unwrap();
    assert_eq!(&found.read_all(values.data_type()).unwrap(), &expected, "{call:?}");
    matches!(found.layout(), Some(crate::decoder::ParsedEncoding::Dictionary(_)))
}

fn position_of(items: &ArrayRef, value: &ArrayRef) -> Option<usize> {
    (0..items.len()).find(|&at| *items.slice(at, 1) == **value)
}

#[test]
fn calls_of_lists_equal_a_search_of_each_list() {
    for array in [lists(ROWS, |rows| texts(rows, 20)), lists(ROWS, |rows| texts(rows, 100)), lists(ROWS, numbers)] {
        let each = array.as_list::<i32>();
        for index in [1, 3, -1, -3, 0, i32::MAX, i32::MIN] {
            let at = |len: usize| if index > 0 { Some(index as usize - 1) } else { len.checked_add_signed(index as isize) };
            assert_eq!(check_choice(&array, &ListCall::Item(index), |items| at(items.len())), each.value_type().is_string());
        }
        for (call, descending) in [(ListCall::Min, false), (ListCall::Max, true)] {
            let order = Some(SortOptions { descending, nulls_first: false });
            check_choice(&array, &call, |items| {
                sort_to_indices(items, order, None).unwrap().values().first().map(|&at| at as usize)
            });
        }
        let check = |call: ListCall, expected: &dyn Array| {
            let found = call.compute(&encoded(&array), expected.data_type()).unwrap().unwrap();
            assert_eq!(&*found.read_all(expected.data_type()).unwrap(), expected, "{call:?}");
        };
        let sought =
            arrow::compute::filter(each.values(), &arrow::compute::is_not_null(each.values()).unwrap()).unwrap().slice(0, 2);
        let count = |items: ArrayRef| (0..2).filter_map(|at| position_of(&items, &sought.slice(at, 1))).count();
        let has = |least| each.iter().map(|items| Some(count(items?) >= least)).collect::<BooleanArray>();
        check(ListCall::HasAny(Arc::clone(&sought)), &has(1));
        check(ListCall::HasAll(Arc::clone(&sought)), &has(2));
        check(ListCall::Length, &each.iter().map(|items| Some(items?.len() as u64)).collect::<UInt64Array>());
    }
}

#[test]
fn a_key_finds_its_first_entry() {
    for (array, is_dictionary) in
        [(maps(|rows| texts(rows, 20)), true), (maps(|rows| texts(rows, 1 << 30)), false), (maps(numbers), false)]
    {
        for key in ["key 3", "absent"] {
            let key: ArrayRef = Arc::new(StringArray::from(vec![key]));
            assert_eq!(check_choice(&array, &ListCall::Value(Arc::clone(&key)), |keys| position_of(keys, &key)), is_dictionary);
        }
    }
}
