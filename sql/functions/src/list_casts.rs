//! Casts between lists and text such as `[1, 2]`. Arrow's own casts treat the whole text as one item, and print a NULL item as an
//! empty string.
//!
//! The text may be a JSON array, or a list as `DuckDB` prints it. It is split into a list of strings, whose items Arrow then
//! casts.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, ListArray};
use arrow::compute::{CastOptions, cast_with_options};
use arrow::datatypes::{DataType, Field};
use datafusion::common::format::DEFAULT_FORMAT_OPTIONS;
use datafusion::common::{DFSchema, Result, ScalarValue, exec_err};
use datafusion::logical_expr::{Cast, Expr, ExprSchemable as _, TryCast, lit};
use flightcache_frontend::error::{Because as _, Cause};

use crate::arguments::{Arguments, Texts};
use crate::forms::Form::Of;
use crate::forms::Takes::{Integer, List, Text};
use crate::forms::{Gives, plain};
use crate::function::Function;
use crate::text::lists;

pub(crate) const SPLIT: Function = Function::new(
    &["_split_list"],
    "text, NULL of the result's type, is_try",
    "The items of a list that is written as text.",
    &[Of(&[Text, List, Integer], Gives::Like(1))],
)
.kernel(|arguments| {
    let is_try = arguments.integers(2)?.get(0) == Some(1);
    split(arguments, &arguments.texts(0)?, arguments.rows, arguments.array(1).data_type(), is_try)
});

pub(crate) const PRINT: Function = Function::new(&["_print_list"], "list", "A list as text.", &[Of(&[List], Gives::Text)])
    .kernel(|arguments| {
        let format_options = DEFAULT_FORMAT_OPTIONS.with_null("NULL");
        Ok(cast_with_options(arguments.array(0), &DataType::Utf8, &CastOptions { safe: false, format_options })?)
    });

/// Rewrites a cast from a list to text, so that NULL items are printed as `NULL`. Returns `None` for any other expression.
pub(crate) fn of_printed_list(expr: &Expr, schema: &DFSchema) -> Option<Expr> {
    let (Expr::Cast(Cast { expr: list, field }) | Expr::TryCast(TryCast { expr: list, field })) = expr else { return None };
    (field.data_type().is_string() && list.get_type(schema).is_ok_and(|from| item_type(&from).is_some()))
        .then(|| Expr::Cast(Cast { expr: PRINT.call(vec![Expr::clone(list)]).into(), field: Arc::clone(field) }))
}

/// Rewrites a cast from text to a list, so that the text is first split into items. Returns `None` for any other expression.
pub(crate) fn of_split_text(cast: &Expr, schema: &DFSchema) -> Option<Expr> {
    let (Expr::Cast(Cast { expr: text, field }) | Expr::TryCast(TryCast { expr: text, field })) = cast else { return None };
    item_type(field.data_type()).filter(|_| text.get_type(schema).is_ok_and(|from| plain(&from).is_string()))?;
    let levels = std::iter::successors(item_type(field.data_type()), |list| item_type(list));
    let texts = ScalarValue::try_new_null(&levels.fold(DataType::Utf8, |item, _| DataType::new_list(item, true))).ok()?;
    let is_try = matches!(cast, Expr::TryCast(_));
    let expr = Box::new(SPLIT.call(vec![Expr::clone(text), lit(texts), lit(i64::from(is_try))]));
    let field = Arc::clone(field);
    Some(if is_try { Expr::TryCast(TryCast { expr, field }) } else { Expr::Cast(Cast { expr, field }) })
}

fn item_type(list: &DataType) -> Option<&DataType> {
    match list {
        DataType::List(item) | DataType::LargeList(item) | DataType::FixedSizeList(item, _) => Some(item.data_type()),
        _ => None,
    }
}

fn split(arguments: &Arguments, texts: &Texts, rows: usize, to: &DataType, is_try: bool) -> Result<ArrayRef> {
    let outer = lists(arguments, rows, |row, push| {
        let Some(text) = texts.get(row) else { return Ok(false) };
        match items(text) {
            Some(items) => items.into_iter().try_for_each(|item| push(unquoted(item).as_deref())).map(|()| true),
            None if is_try => Ok(false),
            None => exec_err!("'{text:.100}' cannot be cast to a list. Write it like [1, 2]").because(Cause::InvalidText),
        }
    })?;
    let Some(inner) = item_type(to).filter(|inner| inner.is_nested()) else { return Ok(outer) };
    let (_, offsets, items, nulls) = outer.as_list::<i32>().clone().into_parts();
    let items = split(arguments, &Texts::new(&items)?, items.len(), inner, is_try)?;
    Ok(Arc::new(ListArray::try_new(Field::new_list_field(inner.clone(), true).into(), offsets, items, nulls)?))
}

/// Splits a list such as `[1, 2]` at the commas that are outside quotes and nested brackets. Returns `None` if it is malformed.
fn items(text: &str) -> Option<Vec<&str>> {
    let inner = text.trim().strip_prefix('[')?.strip_suffix(']')?;
    let mut items = Vec::new();
    let mut start = 0;
    let mut depth = 0_usize;
    let mut quote = None;
    let mut bytes = inner.bytes().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match (quote, byte) {
            (Some(_), b'\\') => _ = bytes.next(),
            (Some(open), _) => quote = quote.filter(|_| byte != open),
            (None, b'"' | b'\'') => quote = Some(byte),
            (None, b'[' | b'{') => depth += 1,
            (None, b']' | b'}') => depth = depth.checked_sub(1)?,
            (None, b',') if depth == 0 => items.push(inner[std::mem::replace(&mut start, at + 1)..at].trim()),
            (None, _) => {}
        }
    }
    items.extend(Some(inner[start..].trim()).filter(|last| start > 0 || !last.is_empty()));
    (depth == 0 && quote.is_none()).then_some(items)
}

/// Removes the quotes and escapes from a list item, and returns `None` for an unquoted `null`. An item in double quotes may use
/// JSON's escapes.
fn unquoted(item: &str) -> Option<String> {
    let Some(inner) = ['"', '\''].into_iter().find_map(|quote| item.strip_prefix(quote)?.strip_suffix(quote)) else {
        return (!item.eq_ignore_ascii_case("null")).then(|| item.to_owned());
    };
    let mut letters = inner.chars();
    let unescaped = std::iter::from_fn(|| letters.next().and_then(|next| if next == '\\' { letters.next() } else { Some(next) }));
    Some(serde_json::from_str(item).unwrap_or_else(|_| unescaped.collect()))
}
