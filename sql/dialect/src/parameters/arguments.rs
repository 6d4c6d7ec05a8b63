//! The types of a function's open arguments. They are found by offering types to its signature, so no list of functions is needed, except
//! of those whose signature takes anything.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field};
use datafusion::logical_expr::TypeSignature;
use datafusion::logical_expr::type_coercion::functions::{UDFCoercionExt, fields_with_udf};

use super::parameter::{INTERVAL, TIMESTAMP, item_type};

/// Arguments are tried one by one only up to this many: each try looks at all of them.
const MAX_TRIED_ALONE: usize = 16;

/// Functions that return one of their arguments' values.
const CHOOSE_A_VALUE: &[&str] = &[
    "coalesce",
    "nvl",
    "nvl2",
    "nullif",
    "if",
    "greatest",
    "least",
    "min",
    "max",
    "lag",
    "lead",
    "first_value",
    "last_value",
    "nth_value",
];

/// The part that an argument has in a function whose signature does not tell.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// It may become the result, so all such arguments have one type.
    Value,
    /// It becomes an item of the resulting list.
    Item,
    Count,
    Condition,
    Unrelated,
}

/// `None` if the function's signature tells the type of its arguments.
pub(super) fn role(function: &str, argument: usize) -> Option<Role> {
    Some(match (function, argument) {
        ("lag" | "lead" | "nth_value", 1) | ("ntile", _) => Role::Count,
        ("if", 0) => Role::Condition,
        ("nvl2", 0) => Role::Unrelated,
        ("make_array" | "array_agg", _) => Role::Item,
        (name, _) if CHOOSE_A_VALUE.contains(&name) => Role::Value,
        _ => return None,
    })
}

/// Replaces the Null types among `arguments` by types that the function takes, as far as there are any.
pub(super) fn complete(function: &impl UDFCoercionExt, arguments: &mut [DataType]) {
    let open: Vec<usize> = (0..arguments.len()).filter(|&at| arguments[at].is_null()).collect();
    // Such a function says itself what it would have in the place of NULL.
    if function.signature().type_signature == TypeSignature::UserDefined {
        offer(function, arguments, &open, &DataType::Null);
    }
    let candidates = candidates(arguments);
    let alone = open.chunks(1).filter(|_| arguments.len() <= MAX_TRIED_ALONE).collect::<Vec<_>>();
    for places in alone.into_iter().chain([open.as_slice()]) {
        for candidate in &candidates {
            offer(function, arguments, places, candidate);
        }
    }
}

/// Offers a type at those of the places that are still open. If the function takes it, they get the types that it coerces them to.
fn offer(function: &impl UDFCoercionExt, arguments: &mut [DataType], places: &[usize], candidate: &DataType) {
    let places: Vec<usize> = places.iter().copied().filter(|&at| arguments[at].is_null()).collect();
    if places.is_empty() {
        return;
    }
    let mut offered = arguments.to_vec();
    for &at in &places {
        offered[at] = candidate.clone();
    }
    let fields: Vec<_> = offered.into_iter().map(|data_type| Arc::new(Field::new("", data_type, true))).collect();
    let Ok(coerced) = fields_with_udf(&fields, function) else { return };
    for at in places {
        if let Some(field) = coerced.get(at).filter(|field| !item_type(field.data_type()).is_some_and(DataType::is_null)) {
            arguments[at] = field.data_type().clone();
        }
    }
}

/// The types to offer, in order. A double comes before an integer, for which a driver would drop the fraction.
fn candidates(arguments: &[DataType]) -> Vec<DataType> {
    use DataType::{Binary, Boolean, Date32, Float64, Int64, Utf8};
    let list = arguments.iter().find(|argument| item_type(argument).is_some());
    let known = arguments.iter().find(|argument| !argument.is_null());
    let mut candidates: Vec<DataType> = list.and_then(item_type).into_iter().chain(list).cloned().collect();
    candidates.extend([Utf8, Float64, Int64, TIMESTAMP, Date32, Boolean, Binary, INTERVAL]);
    candidates.extend(known.into_iter().chain([&Utf8]).map(|item| DataType::new_list(item.clone(), true)));
    candidates
}
