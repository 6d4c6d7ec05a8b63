//! Infers the types of a function's untyped arguments by trying candidate types against its signature. Only functions whose
//! signatures accept any type need to be listed here.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field};
use datafusion::logical_expr::TypeSignature;
use datafusion::logical_expr::type_coercion::functions::{UDFCoercionExt, fields_with_udf};

use super::parameter::{INTERVAL, TIMESTAMP, item_type};

/// Maximum number of arguments for which types are tried on each argument separately. Every attempt checks all arguments, so the
/// cost is quadratic.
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

/// The purpose of an argument, for functions whose signatures do not constrain their argument types.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// The function may return this argument, so all arguments with this role have the same type.
    Value,
    /// The function returns a list of its arguments, as `make_array` does, and this argument is one of the items.
    Item,
    Count,
    Condition,
    Unrelated,
}

/// Returns the role of the argument at index `argument`, or `None` if the function's signature determines its argument types.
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

/// Replaces each `Null` type in `arguments` with a type that the function accepts there, if one is found.
pub(super) fn complete(function: &impl UDFCoercionExt, arguments: &mut [DataType]) {
    let open: Vec<usize> = (0..arguments.len()).filter(|&at| arguments[at].is_null()).collect();
    // A function with user-defined coercion chooses its own type for a NULL argument.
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

/// Tries `candidate` as the type of the still untyped arguments at the indexes `places`. If the function accepts it, those
/// arguments get the types that the function coerces them to.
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

/// Returns the types to try for an untyped argument, in order. Double comes before integer, because a driver would drop the
/// fraction of a value that it binds to an integer parameter.
fn candidates(arguments: &[DataType]) -> Vec<DataType> {
    use DataType::{Binary, Boolean, Date32, Float64, Int64, Utf8};
    let list = arguments.iter().find(|argument| item_type(argument).is_some());
    let known = arguments.iter().find(|argument| !argument.is_null());
    let mut candidates: Vec<DataType> = list.and_then(item_type).into_iter().chain(list).cloned().collect();
    candidates.extend([Utf8, Float64, Int64, TIMESTAMP, Date32, Boolean, Binary, INTERVAL]);
    candidates.extend(known.into_iter().chain([&Utf8]).map(|item| DataType::new_list(item.clone(), true)));
    candidates
}
