//! Measures the size of Arrow arrays in bytes. There are two measures, which can differ widely:
//!
//! - [`held_bytes`]: the memory that arrays keep alive. A slice of ten rows out of a million keeps the whole million alive.
//! - [`copied_bytes`]: the bytes that the rows alone would take, in a copy or in a message.

use std::collections::HashMap;

use arrow::array::{
    Array, ArrayData, ArrayRef, AsArray as _, GenericByteArray, GenericListViewArray, MAX_INLINE_VIEW_LEN, MutableArrayData,
    OffsetSizeTrait, UnionArray, downcast_run_array, make_array,
};
use arrow::buffer::{Buffer, NullBuffer, OffsetBuffer, ScalarBuffer};
use arrow::datatypes::{ByteArrayType, DataType};
use arrow::error::ArrowError;

/// Unused bytes that are tolerated in each buffer. Allocations round up to this size, and a few extra bytes are not worth a copy.
const SLACK_BYTES_PER_BUFFER: usize = 64;

/// A function that returns the size in bytes of string or binary views, including the data that they refer to.
type ViewBytes<'a> = &'a dyn Fn(&ScalarBuffer<u128>, &[Buffer], Option<&NullBuffer>) -> usize;

/// Returns the bytes of memory that the arrays keep alive: the capacity of every distinct buffer, counted once.
///
/// A buffer made from a slice of a foreign allocation, such as `bytes::Bytes`, counts as that slice: Arrow does not know what
/// lies behind it.
pub fn held_bytes<'a>(arrays: impl IntoIterator<Item = &'a ArrayRef>) -> usize {
    let mut seen = HashMap::new();
    for array in arrays {
        collect(&array.to_data(), &mut seen);
    }
    seen.values().sum()
}

/// Records the capacity of each buffer of `data` and its children in `seen`, keyed by the address of the allocation.
fn collect(data: &ArrayData, seen: &mut HashMap<usize, usize>) {
    for buffer in data.buffers().iter().chain(data.nulls().map(NullBuffer::buffer)) {
        let capacity = seen.entry(buffer.data_ptr().as_ptr() as usize).or_default();
        *capacity = buffer.capacity().max(*capacity);
    }
    for child in data.child_data() {
        collect(child, seen);
    }
}

/// Returns the bytes that right-sized buffers would need for the array's rows. All values of a dictionary count, even unused
/// values. A string counts once for each view that refers to it.
pub fn copied_bytes(array: &dyn Array) -> usize {
    copied_bytes_with(array, &|views, _, _| {
        let behind = |view: &u128| if *view as u32 > MAX_INLINE_VIEW_LEN { *view as u32 as usize } else { 0 };
        size_of_val::<[u128]>(views) + views.iter().map(behind).sum::<usize>()
    })
}

/// Returns the bytes that right-sized buffers would need for the array's rows, using `of_views` to measure string and binary
/// views. This lets a writer that deduplicates views count their shared bytes once.
pub fn copied_bytes_with(array: &dyn Array, of_views: ViewBytes<'_>) -> usize {
    let rows = array.len();
    let nulls = array.nulls().filter(|nulls| nulls.null_count() > 0);
    let values = match array.data_type() {
        DataType::Null => 0,
        DataType::Boolean => rows.div_ceil(8),
        DataType::Utf8 => of_bytes(array.as_string::<i32>()),
        DataType::LargeUtf8 => of_bytes(array.as_string::<i64>()),
        DataType::Binary => of_bytes(array.as_binary::<i32>()),
        DataType::LargeBinary => of_bytes(array.as_binary::<i64>()),
        DataType::Utf8View => {
            let array = array.as_string_view();
            of_views(array.views(), array.data_buffers(), nulls)
        }
        DataType::BinaryView => {
            let array = array.as_binary_view();
            of_views(array.views(), array.data_buffers(), nulls)
        }
        DataType::FixedSizeBinary(width) => rows * width.unsigned_abs() as usize,
        DataType::List(_) => of_list(array.as_list::<i32>().offsets(), array.as_list::<i32>().values(), of_views),
        DataType::LargeList(_) => of_list(array.as_list::<i64>().offsets(), array.as_list::<i64>().values(), of_views),
        DataType::Map(..) => of_list(array.as_map().offsets(), array.as_map().entries(), of_views),
        DataType::ListView(_) => of_list_view(array.as_list_view::<i32>(), of_views),
        DataType::LargeListView(_) => of_list_view(array.as_list_view::<i64>(), of_views),
        DataType::FixedSizeList(..) => copied_bytes_with(array.as_fixed_size_list().values(), of_views),
        DataType::Struct(_) => array.as_struct().columns().iter().map(|column| copied_bytes_with(column, of_views)).sum(),
        DataType::Dictionary(key, _) => {
            rows * key.primitive_width().unwrap_or(0) + copied_bytes_with(array.as_any_dictionary().values(), of_views)
        }
        DataType::RunEndEncoded(end, _) => {
            let runs = downcast_run_array!(array => array.values_slice(), _ => return 0);
            runs.len() * end.data_type().primitive_width().unwrap_or(0) + copied_bytes_with(&runs, of_views)
        }
        DataType::Union(..) => of_union(array.as_union(), of_views),
        primitive => rows * primitive.primitive_width().unwrap_or(0),
    };
    values + nulls.map_or(0, |_| rows.div_ceil(8))
}

fn of_bytes<T: ByteArrayType>(array: &GenericByteArray<T>) -> usize {
    let (first, last) = ends(array.offsets());
    size_of_val(array.value_offsets()) + last - first
}

fn of_list<O: OffsetSizeTrait>(offsets: &OffsetBuffer<O>, values: &dyn Array, of_views: ViewBytes<'_>) -> usize {
    let (first, last) = ends(offsets);
    size_of_val::<[O]>(offsets) + copied_bytes_with(&values.slice(first, last - first), of_views)
}

fn ends<O: OffsetSizeTrait>(offsets: &OffsetBuffer<O>) -> (usize, usize) {
    (offsets.first().map_or(0, |first| first.as_usize()), offsets.last().map_or(0, |last| last.as_usize()))
}

fn of_list_view<O: OffsetSizeTrait>(array: &GenericListViewArray<O>, of_views: ViewBytes<'_>) -> usize {
    let valid = (0..array.len()).filter(|&row| array.is_valid(row));
    let shown = valid.map(|row| (array.offsets()[row].as_usize(), array.sizes()[row].as_usize()));
    2 * size_of_val::<[O]>(array.sizes()) + of_ranges(array.values(), shown, of_views)
}

fn of_union(array: &UnionArray, of_views: ViewBytes<'_>) -> usize {
    let children = array.fields().iter().map(|(id, _)| match array.offsets() {
        // In a dense union, each child holds values only for the rows of its own type.
        Some(offsets) => {
            let rows = array.type_ids().iter().zip(offsets.iter()).filter(|(of, _)| **of == id);
            of_ranges(array.child(id), rows.map(|(_, offset)| (*offset as usize, 1)), of_views)
        }
        None => copied_bytes_with(array.child(id), of_views),
    });
    let offsets = array.offsets().map_or(0, |offsets| size_of_val::<[i32]>(offsets));
    array.len() + offsets + children.sum::<usize>()
}

/// Estimates the bytes of the values in `ranges`, each given as a start and a length. If the ranges have gaps, the estimate uses
/// the mean size of a value. If the ranges overlap, no value counts twice.
fn of_ranges(values: &ArrayRef, ranges: impl Iterator<Item = (usize, usize)>, of_views: ViewBytes<'_>) -> usize {
    let (mut first, mut last, mut shown) = (usize::MAX, 0, 0);
    for (start, length) in ranges.filter(|(_, length)| *length > 0) {
        (first, last, shown) = (first.min(start), last.max(start + length), shown + length);
    }
    let between = last.saturating_sub(first);
    copied_bytes_with(&values.slice(first.min(last), between), of_views) * shown.min(between) / between.max(1)
}

/// Copies the array into right-sized buffers of its own. Returns the array itself if its buffers exceed the size of its rows by
/// at most a quarter, plus 64 bytes for each buffer.
///
/// Buffers that nobody shares are shrunk in place. The values of a dictionary all stay, used or not.
pub fn compact(mut array: ArrayRef) -> ArrayRef {
    array.shrink_to_fit();
    let mut buffers = HashMap::new();
    collect(&array.to_data(), &mut buffers);
    let (held, needed) = (buffers.values().sum::<usize>(), copied_bytes(&array));
    if held <= needed + needed / 4 + SLACK_BYTES_PER_BUFFER * buffers.len().max(1) {
        return array;
    }
    // Every type can be copied. If a copy does fail, the original array is still usable.
    let Ok(copy) = copy(&array.to_data()) else { return array };
    let mut copied = make_array(copy);
    copied.shrink_to_fit();
    // Views can share bytes that a copy duplicates, so the copy may be larger than the original.
    if held_bytes([&copied]) < held { copied } else { array }
}

/// Makes a deep copy of the rows, including what an ordinary copy would share: the data buffers of views and the values of
/// dictionaries.
pub fn copy(data: &ArrayData) -> Result<ArrayData, ArrowError> {
    let mut copied = MutableArrayData::new(vec![data], false, data.len());
    copied.try_extend(0, 0, data.len())?;
    let copied = copied.freeze();
    match copied.data_type() {
        DataType::Utf8View => return Ok(make_array(copied).as_string_view().gc().into_data()),
        DataType::BinaryView => return Ok(make_array(copied).as_binary_view().gc().into_data()),
        _ if !is_shared_by_copies(&copied) => return Ok(copied),
        _ => {}
    }
    let children = copied.child_data().iter().map(copy).collect::<Result<_, _>>()?;
    copied.into_builder().child_data(children).build()
}

/// Returns whether `data` contains views or dictionaries at any depth.
fn is_shared_by_copies(data: &ArrayData) -> bool {
    matches!(data.data_type(), DataType::Utf8View | DataType::BinaryView | DataType::Dictionary(..))
        || data.child_data().iter().any(is_shared_by_copies)
}

#[cfg(test)]
mod tests;
