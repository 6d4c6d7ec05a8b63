//! Computes the size of rows once their dictionaries, runs and views are expanded. A small batch may expand to gigabytes.

use std::ops::Range;

use arrow::array::{Array, AsArray as _, GenericListViewArray, OffsetSizeTrait, downcast_run_array};
use arrow::datatypes::DataType;
use flightcache_datafusion::schema::fixed_bytes;

/// Returns the expanded size of `rows` in bytes, or any number above `limit` if it exceeds the limit. Each value counts as at
/// least one byte, which bounds the running time.
pub(super) fn expanded_bytes(array: &dyn Array, rows: Range<usize>, limit: usize) -> usize {
    let count = rows.len();
    if count == 0 || count > limit {
        return count;
    }
    let with_offsets = |bytes: usize| bytes.saturating_add(count * 4);
    let of_items = |items: &dyn Array, range| with_offsets(expanded_bytes(items, range, limit));
    let of_views = |views: &[u128]| with_offsets(views.iter().map(|view| *view as u32 as usize).sum());
    match array.data_type() {
        DataType::Utf8 => with_offsets(span(array.as_string::<i32>().value_offsets(), &rows).len()),
        DataType::LargeUtf8 => with_offsets(span(array.as_string::<i64>().value_offsets(), &rows).len()),
        DataType::Binary => with_offsets(span(array.as_binary::<i32>().value_offsets(), &rows).len()),
        DataType::LargeBinary => with_offsets(span(array.as_binary::<i64>().value_offsets(), &rows).len()),
        DataType::Utf8View => of_views(&array.as_string_view().views()[rows]),
        DataType::BinaryView => of_views(&array.as_binary_view().views()[rows]),
        DataType::FixedSizeBinary(width) => count * width.unsigned_abs() as usize,
        DataType::List(_) => of_items(array.as_list::<i32>().values(), span(array.as_list::<i32>().value_offsets(), &rows)),
        DataType::LargeList(_) => of_items(array.as_list::<i64>().values(), span(array.as_list::<i64>().value_offsets(), &rows)),
        DataType::Map(..) => of_items(array.as_map().entries(), span(array.as_map().value_offsets(), &rows)),
        DataType::FixedSizeList(_, len) => {
            let len = len.unsigned_abs() as usize;
            of_items(array.as_fixed_size_list().values(), rows.start * len..rows.end * len)
        }
        DataType::ListView(_) => with_offsets(of_list_views(array.as_list_view::<i32>(), rows, limit)),
        DataType::LargeListView(_) => with_offsets(of_list_views(array.as_list_view::<i64>(), rows, limit)),
        DataType::Struct(_) => {
            sum(array.as_struct().columns().iter().map(|field| expanded_bytes(field, rows.clone(), limit)), limit)
        }
        DataType::Dictionary(_, value_type) => {
            let slice = array.slice(rows.start, count);
            let dictionary = slice.as_any_dictionary();
            let values = dictionary.values();
            let null_bytes = fixed_bytes(value_type) as usize;
            if values.is_empty() || value_type.is_primitive() {
                return count.saturating_mul(null_bytes);
            }
            let of_key = |(row, key): (usize, usize)| {
                if slice.is_null(row) { null_bytes } else { expanded_bytes(values, key..key + 1, limit) }
            };
            sum(dictionary.normalized_keys().into_iter().enumerate().map(of_key), limit)
        }
        DataType::RunEndEncoded(..) => downcast_run_array!(
            array => {
                let runs = rows.map(|row| array.get_physical_index(row));
                sum(runs.map(|run| expanded_bytes(array.values(), run..run + 1, limit)), limit)
            },
            _ => count
        ),
        other => count * other.primitive_width().unwrap_or(1),
    }
}

/// Adds sizes until they exceed the limit.
pub(super) fn sum(sizes: impl Iterator<Item = usize>, limit: usize) -> usize {
    let mut total = 0_usize;
    for bytes in sizes {
        total = total.saturating_add(bytes);
        if total > limit {
            break;
        }
    }
    total
}

/// Returns the range of the items that belong to `rows`.
pub(super) fn span<O: OffsetSizeTrait>(offsets: &[O], rows: &Range<usize>) -> Range<usize> {
    offsets[rows.start].as_usize()..offsets[rows.end].as_usize()
}

/// Returns the range of the items of one row of a list view.
pub(super) fn viewed<O: OffsetSizeTrait>(list: &GenericListViewArray<O>, row: usize) -> Range<usize> {
    let start = list.offsets()[row].as_usize();
    if list.is_valid(row) { start..start + list.sizes()[row].as_usize() } else { 0..0 }
}

fn of_list_views<O: OffsetSizeTrait>(list: &GenericListViewArray<O>, rows: Range<usize>, limit: usize) -> usize {
    sum(rows.map(|row| expanded_bytes(list.values(), viewed(list, row), limit)), limit)
}
