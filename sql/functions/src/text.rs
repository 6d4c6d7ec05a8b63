//! String and list functions: lengths, splitting, hashes, and `DuckDB`'s names for functions that `DataFusion` already has.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, ListBuilder, StringBuilder};
use arrow::datatypes::DataType;
use datafusion::common::{Result, exec_err};
use datafusion::functions::expr_fn::{character_length, encode, ends_with, lower, octet_length, starts_with, to_hex, upper};
use datafusion::functions_nested::expr_fn::{array_length, array_sort, make_array};
use datafusion::functions_nested::make_array::make_array_udf;
use datafusion::logical_expr::lit;
use md5::{Digest as _, Md5};
use ring::digest::{SHA256, digest};

use crate::arguments::{Arguments, cast, position};
use crate::forms::Form::{self, Computed, Of};
use crate::forms::Gives::{self, BigInt, Boolean, Like};
use crate::forms::Resolved;
use crate::forms::Takes::{Blob, Integer, List, Text};
use crate::function::{Function, becomes};

const HASH: &[Form] = &[Of(&[Text], Gives::Text), Of(&[Blob], Gives::Text)];
const SAME: &[Form] = &[Of(&[Text], Like(0))];
const TEST: &[Form] = &[Of(&[Text, Text], Boolean)];

pub(crate) const FUNCTIONS: &[Function] = &[
    Function::new(
        &["len"],
        "text or list",
        "The number of characters, or of items.",
        &[Of(&[Text], BigInt), Of(&[List], BigInt)],
    )
    .rewrite(|mut call| {
        becomes(if call.types[0].is_nested() { array_length(call.take(0)) } else { character_length(call.take(0)) })
    }),
    Function::new(&["strlen"], "text", "The number of bytes.", &[Of(&[Text], BigInt)])
        .rewrite(|mut call| becomes(octet_length(call.take(0)))),
    Function::new(&["lcase"], "text", "The text in lower case.", SAME).rewrite(|mut call| becomes(lower(call.take(0)))),
    Function::new(&["ucase"], "text", "The text in upper case.", SAME).rewrite(|mut call| becomes(upper(call.take(0)))),
    Function::new(&["prefix"], "text, start", "Whether a text begins with another.", TEST)
        .rewrite(|mut call| becomes(starts_with(call.take(0), call.take(1)))),
    Function::new(&["suffix"], "text, end", "Whether a text ends with another.", TEST)
        .rewrite(|mut call| becomes(ends_with(call.take(0), call.take(1)))),
    Function::new(
        &["string_split", "str_split", "split"],
        "text, separator",
        "The list of a text's parts.",
        &[Of(&[Text, Text], Gives::Texts)],
    )
    .kernel(crate::split::split),
    Function::new(
        &["hex"],
        "text, blob or integer",
        "Hexadecimal digits, in upper case.",
        &[Of(&[Text], Gives::Text), Of(&[Blob], Gives::Text), Of(&[Integer], Gives::Text)],
    )
    .rewrite(|mut call| {
        becomes(upper(if call.types[0].is_integer() { to_hex(call.take(0)) } else { encode(call.take(0), lit("hex")) }))
    }),
    Function::new(&["md5"], "text or blob", "The MD5 hash, in hexadecimal digits.", HASH)
        .kernel(|arguments| hash(arguments, |bytes| Md5::digest(bytes))),
    Function::new(&["sha256"], "text or blob", "The SHA-256 hash, in hexadecimal digits.", HASH)
        .kernel(|arguments| hash(arguments, |bytes| digest(&SHA256, bytes))),
    crate::list_casts::SPLIT,
    crate::list_casts::PRINT,
    crate::mixed_numbers::EXACT,
    Function::new(&["list_value"], "value, …", "A list of the values.", &[Computed(of_items)])
        .rewrite(|call| becomes(make_array(call.args))),
    Function::new(&["list_reverse_sort", "array_reverse_sort"], "list", "The list in descending order.", &[Of(&[List], Like(0))])
        .rewrite(|mut call| becomes(array_sort(call.take(0), lit("DESC"), lit("NULLS LAST")))),
];

fn of_items(types: &[DataType]) -> Resolved {
    let coerced = make_array_udf().coerce_types(types).ok()?;
    let list = make_array_udf().return_type(&coerced).ok()?;
    Some((coerced, list))
}

/// Builds an array with one list of strings for each row. `fill` receives the row's index and a callback that appends an item,
/// and returns `false` to make the list NULL.
pub(crate) fn lists(
    arguments: &Arguments,
    rows: usize,
    mut fill: impl FnMut(usize, &mut dyn FnMut(Option<&str>) -> Result<()>) -> Result<bool>,
) -> Result<ArrayRef> {
    let mut lists = ListBuilder::new(StringBuilder::new());
    let mut items = 0_i32;
    for row in 0..rows {
        let is_valid = fill(row, &mut |item| {
            let Some(more) = items.checked_add(1) else { return exec_err!("{} returns too many items", arguments.name) };
            items = more;
            let Some(text) = item else {
                lists.values().append_null();
                return Ok(());
            };
            arguments.append(lists.values(), text)
        })?;
        lists.append(is_valid);
    }
    Ok(Arc::new(lists.finish()))
}

fn hash<D: AsRef<[u8]>>(arguments: &Arguments, digest: fn(&[u8]) -> D) -> Result<ArrayRef> {
    let values = cast(arguments.array(0), &DataType::BinaryView)?;
    let values = values.as_binary_view();
    arguments.write(|row, text| {
        let Some(at) = position(values, row) else { return Ok(false) };
        let hash = digest(values.value(at));
        let mut digits = [0; 64];
        let digits = &mut digits[..2 * hash.as_ref().len()];
        for (pair, byte) in digits.as_chunks_mut().0.iter_mut().zip(hash.as_ref()) {
            *pair = [byte >> 4, byte & 15].map(|digit| b"0123456789abcdef"[usize::from(digit)]);
        }
        text.extend(str::from_utf8(digits));
        Ok(true)
    })
}
