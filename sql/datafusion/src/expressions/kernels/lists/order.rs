//! Kernels that compare the items of a list with each other.

use arrow::array::{Array as _, ArrayRef, AsArray as _};
use arrow::compute::cast;
use arrow::datatypes::{DataType, Int64Type};
use flightcache_grouping::arrays::{Texts, fill_nulls};

use super::{Call, Kernel, Lists, of_lists};

/// Maximum mean number of items with which an item is compared to find duplicates. For longer lists, hashing is faster.
const MAX_COMPARISONS: usize = 32;

/// A value that sorts like a string, and that short strings compare without `memcmp`. The integer has the first twelve bytes and
/// then a number that grows with the length. Only a longer string has the second field, with its other bytes.
type Key<'a> = (u128, Option<&'a [u8]>);

/// The keys for NULL, which sort before and after the key of any string.
const LEAST: Key<'static> = (0, None);
const GREATEST: Key<'static> = (u128::MAX, None);

pub(super) fn choose(call: &Call<'_>) -> Option<Kernel> {
    match call.name {
        "array_max" => of_lists(call, |lists| {
            with_keys(lists, LEAST, |keys| lists.pick(&lists.items, |items| items.max_by_key(|&item| &keys[item as usize])))
        }),
        "array_min" => of_lists(call, |lists| {
            with_keys(lists, GREATEST, |keys| lists.pick(&lists.items, |items| items.min_by_key(|&item| &keys[item as usize])))
        }),
        "array_sort" => {
            let option = |at, words: [&str; 2]| {
                words.iter().position(|word| call.text(at).is_some_and(|own| own.eq_ignore_ascii_case(word)))
            };
            let is_descending = option(1, ["ASC", "DESC"])? == 1;
            let null = if (option(2, ["NULLS FIRST", "NULLS LAST"])? == 1) == is_descending { LEAST } else { GREATEST };
            of_lists(call, move |lists| with_keys(lists, null, |keys| sort(lists, keys, is_descending)))
        }
        "array_distinct" => of_lists(call, |lists| {
            (lists.rows().map(|items| items.len().pow(2)).sum::<usize>() <= MAX_COMPARISONS * lists.items.len()).then_some(())?;
            if lists.items.data_type().is_signed_integer() {
                let integers = cast(&lists.items, &DataType::Int64).ok()?;
                return distinct(lists, &integers.as_primitive::<Int64Type>().iter().collect::<Vec<_>>());
            }
            with_keys(lists, LEAST, |keys| distinct(lists, keys))
        }),
        _ => None,
    }
}

/// Calls `kernel` with a key for each item. Returns `None` unless the items are strings.
fn with_keys(lists: &Lists, null: Key<'static>, kernel: impl FnOnce(&[Key<'_>]) -> Option<ArrayRef>) -> Option<ArrayRef> {
    let texts = lists.items.data_type().is_string().then(|| Texts::of(&lists.items))?.ok()?;
    let mut keys = Vec::with_capacity(lists.items.len());
    texts.for_each_head(|item, head| {
        keys.push(if let length @ ..=12 = head as u32 {
            ((head >> 32).swap_bytes() | u128::from(length + 1), None)
        } else {
            let (first, rest) = texts.value(item).split_at(12);
            let mut bytes = [u8::MAX; 16];
            bytes[..12].copy_from_slice(first);
            (u128::from_be_bytes(bytes), Some(rest))
        });
    });
    fill_nulls(&mut keys, lists.items.nulls(), null);
    kernel(&keys)
}

fn sort(lists: &Lists, keys: &[Key<'_>], is_descending: bool) -> Option<ArrayRef> {
    lists.select(|items, selected| {
        let start = selected.len();
        selected.extend(items);
        selected[start..].sort_unstable_by_key(|&item| &keys[item as usize]);
        if is_descending {
            selected[start..].reverse();
        }
    })
}

/// Keeps the first of each list's items with equal keys.
fn distinct<K: PartialEq>(lists: &Lists, keys: &[K]) -> Option<ArrayRef> {
    lists.select(|items, selected| {
        let start = items.start as usize;
        selected.extend(items.filter(|&item| !keys[start..item as usize].contains(&keys[item as usize])));
    })
}
