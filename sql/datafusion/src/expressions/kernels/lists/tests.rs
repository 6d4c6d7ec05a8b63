use arrow::array::{Int64Array, MapArray, StructArray};

use super::super::harness::{assert_declined, assert_taken, compare};
use super::*;

const ROWS: usize = 70;
const WORDS: [&str; 10] = [
    "",
    "a",
    "a\0",
    "ab",
    "é",
    "twelve bytes",
    "twelve bytes\0",
    "twelve bytes and more",
    "twelve bytes and most",
    "twelve o'clock",
];

/// Returns numbers up to 10 in an irregular order.
fn draws() -> impl Iterator<Item = usize> {
    (0..3 * ROWS).map(|at| at * at * 7_919 % 1_009 % 11)
}

fn texts() -> ArrayRef {
    Arc::new(draws().map(|draw| WORDS.get(draw)).collect::<StringArray>())
}

fn integers() -> ArrayRef {
    Arc::new(draws().map(|draw| (draw < 10).then_some(draw as i64 - 5)).collect::<Int64Array>())
}

/// Returns lists of up to six items. Every fifth list is NULL, but has items too.
fn lists(items: ArrayRef) -> ArrayRef {
    let field = Arc::new(Field::new("element", items.data_type().clone(), true));
    let offsets = OffsetBuffer::from_lengths((0..ROWS).map(|row| row % 7));
    Arc::new(ListArray::new(field, offsets, items, Some((0..ROWS).map(|row| row % 5 != 4).collect())))
}

fn lists_of_texts() -> [ArrayRef; 3] {
    let large = cast(&lists(texts()), &DataType::new_large_list(DataType::LargeUtf8, true)).unwrap();
    [lists(texts()), lists(cast(&texts(), &DataType::Utf8View).unwrap()), large]
}

#[test]
fn items_are_found_by_their_positions() {
    let structs = Arc::new(StructArray::try_from(vec![("n", integers()), ("t", texts())]).unwrap());
    for lists in lists_of_texts().into_iter().chain([lists(integers()), lists(structs)]) {
        let columns = [lists, integers().slice(0, ROWS)];
        for name in ["array_length", "cardinality", "array_any_value", "array_pop_front", "array_pop_back"] {
            assert_taken(&format!("{name}(a)"), &columns);
        }
        assert_taken("array_element(a, b)", &columns);
        assert_declined("array_element(a, 5000000000)", &columns);
        for from in [i32::MIN, -3, -1, 0, 1, 3, i32::MAX] {
            assert_taken(&format!("array_element(a, {from})"), &columns);
            for to in [i32::MIN, -2, 0, 3, i32::MAX] {
                assert_taken(&format!("array_slice(a, {from}, {to})"), &columns);
            }
        }
    }
    assert_declined("cardinality(make_array(a, a))", &[lists(integers())]);
}

#[test]
fn columns_and_constants_become_lists() {
    for sql in ["make_array(a)", "make_array(a, 1, -a, NULL)", "make_array(b, 'x', upper(b))"] {
        assert_taken(sql, &[integers(), texts()]);
    }
}

#[test]
fn constants_are_found_among_the_items() {
    for (items, values) in [(texts(), ["''", "'twelve bytes'", "'twelve bytes and more'"]), (integers(), ["0", "-2", "9"])] {
        let columns = [lists(items)];
        for value in values {
            assert_taken(&format!("array_has(a, {value})"), &columns);
            for name in ["array_has_any", "array_has_all"] {
                assert_taken(&format!("{name}(a, [{value}, {}])", values[1]), &columns);
                assert_declined(&format!("{name}(a, [{value}, NULL])"), &columns);
                assert_declined(&format!("{name}(a, [])"), &columns);
            }
        }
        assert_declined("array_has(a, NULL)", &columns);
    }
}

#[test]
fn items_are_ordered_and_joined() {
    for lists in lists_of_texts() {
        let columns = [lists];
        for sql in ["array_min(a)", "array_max(a)", "array_distinct(a)", "array_to_string(a, '')", "array_to_string(a, 'é ')"] {
            assert_taken(sql, &columns);
        }
        for order in ["'ASC', 'NULLS FIRST'", "'asc', 'nulls last'", "'DESC', 'NULLS FIRST'", "'DESC', 'NULLS LAST'"] {
            assert_taken(&format!("array_sort(a, {order})"), &columns);
        }
        assert_declined("array_sort(a, 'up', 'NULLS LAST')", &columns);
    }
    assert_taken("array_distinct(a)", &[lists(integers())]);
    assert_taken("array_to_string(a, ',')", &[lists(integers())]);
    assert_declined("array_distinct(array_repeat(a, 100))", &[integers()]);
}

#[test]
fn a_map_gives_the_first_value_of_a_key() {
    let keys = Arc::new(StringArray::from_iter_values(draws().map(|draw| WORDS[draw % 10])));
    let values = Arc::new((0..3 * ROWS as i64).map(|at| (at % 4 > 0).then_some(at)).collect::<Int64Array>());
    let entries = StructArray::try_from(vec![("key", keys as ArrayRef), ("value", values)]).unwrap();
    let field = Arc::new(Field::new("entries", entries.data_type().clone(), false));
    let (_, offsets, _, nulls) = lists(texts()).as_list::<i32>().clone().into_parts();
    for nulls in [None, nulls] {
        let columns =
            [Arc::new(MapArray::new(Arc::clone(&field), offsets.clone(), entries.clone(), nulls.clone(), false)) as ArrayRef];
        assert_taken("cardinality(a)", &columns);
        for key in ["a", "twelve bytes and more", "missing"] {
            assert_taken(&format!("get_field(a, '{key}')"), &columns);
            assert_eq!(compare(&format!("map_extract(a, '{key}')"), &columns), nulls.is_none());
        }
    }
}
