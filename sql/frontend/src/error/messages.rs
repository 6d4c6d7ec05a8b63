//! Rewrites the error messages of `DataFusion` and Arrow so that they name the cause. Some of the originals print a Rust debug
//! value, or report a user's mistake as an internal error.

use datafusion::common::DataFusionError;
use flightcache_proto::cause::Cause;

use super::hint::without_far_hint;
use super::wordings::text;

const NOT_PLANNED: &str = "Physical plan does not support logical expression ";
const NO_MATCH: &str = "No function matches the given name and argument types";

/// Returns the user-facing message for the root error `root`, whose cause is `cause`.
pub(super) fn plain(root: &DataFusionError, cause: Option<Cause>) -> String {
    // The libraries print the struct type that stores a variant, but users know that type as `VARIANT`.
    let text = text(root).replace(&flightcache_variant::unshredded_type().to_string(), "VARIANT");
    match (root, cause) {
        (_, Some(Cause::Syntax)) => format!("syntax error: {text}"),
        (_, Some(Cause::DivisionByZero)) => "division by zero".to_owned(),
        (_, Some(Cause::InvalidRegex)) => {
            let reason = text.lines().rev().find_map(|line| line.strip_prefix("error: "));
            format!("invalid regular expression: {}", reason.unwrap_or("it is malformed or too large"))
        }
        (_, Some(Cause::UnknownFunction)) => without_far_hint(of_wrong_types(&text)),
        (DataFusionError::NotImplemented(_), _) => {
            let text = of_unplanned(&text).unwrap_or_else(|| without_dumps(&text));
            if text.contains("upported") { text } else { format!("not supported: {text}") }
        }
        (DataFusionError::Plan(_), _) | (_, Some(Cause::OutOfRange)) => without_dumps(&text),
        (DataFusionError::Internal(_), None) => format!("internal error: {}", without_dumps(&text)),
        _ => without_variants(&text).to_owned(),
    }
}

/// Returns an explanation if `message` says that the physical planner met an expression that the optimizer could not replace,
/// such as a misplaced window function.
fn of_unplanned(message: &str) -> Option<String> {
    let kind = message.strip_prefix(NOT_PLANNED)?.split(|letter: char| !letter.is_ascii_alphabetic()).next()?;
    let cause = match kind {
        "WindowFunction" => "a window function at this place. Filter by it with QUALIFY, or compute it in a subquery",
        "AggregateFunction" => "an aggregate at this place. Filter by it with HAVING, or compute it in a subquery",
        "GroupingSet" => "ROLLUP, CUBE or GROUPING SETS outside GROUP BY",
        "Unnest" => "unnest at this place. Write it in the select list or in FROM",
        "Wildcard" => "* at this place. Name the columns",
        _ => &format!("an expression of the kind {kind} at this place"),
    };
    Some(cause.to_owned())
}

/// Shortens the error message for a call whose argument types match no signature. The planner's message embeds a separate error
/// for each signature.
fn of_wrong_types(message: &str) -> String {
    let (reason, call) = message.split_at(message.rfind(NO_MATCH).unwrap_or(message.len()));
    let function = reason.strip_prefix("Function '").and_then(|rest| rest.split_once("' failed to match any signature"));
    match function {
        Some((name, _)) if call.is_empty() => format!("the function {name} does not take arguments of these types"),
        _ if function.is_some() || reason.contains("Internal error: ") && !call.is_empty() => call.to_owned(),
        _ => {
            let reason = reason.split_once("' user-defined coercion failed with: ").map_or(reason, |(_, own)| own);
            // The text after ", errors: " lists the planner's coercion attempts, which do not help the user.
            let reason = without_variants(reason.split(", errors: ").next().unwrap_or_default());
            let gap = if call.is_empty() || reason.ends_with(' ') { "" } else { ". " };
            format!("{}{gap}{call}", reason.replace(": Invalid argument error: ", ": "))
        }
    }
}

/// Removes prefixes such as "Execution error: " from a message. They appear because the libraries nest some errors as text.
fn without_variants(message: &str) -> &str {
    let variants = ["Error during planning: ", "Execution error: ", "This feature is not implemented: "];
    variants.iter().find_map(|variant| message.strip_prefix(variant)).map_or(message, without_variants)
}

/// Shortens each `Debug` dump of a Rust struct in a message to its first name: `Tuple([Ident { value: "a" }])` becomes `Tuple`.
fn without_dumps(message: &str) -> String {
    let mut shown = String::new();
    let mut rest = message;
    while let Some(brace) = rest.match_indices(" { ").map(|(at, _)| at).find(|&at| is_struct(&rest[..at], &rest[at + 3..])) {
        let start = rest[..brace].rfind([' ', '\'', '\n']).map_or(0, |at| at + 1);
        let dump = &rest[start..];
        shown.push_str(&rest[..start]);
        shown.extend(dump.split(|letter: char| !letter.is_ascii_alphanumeric()).find(|name| !name.is_empty()));
        rest = &dump[end_of_dump(dump)..];
    }
    shown + rest
}

/// Returns whether the brace between the texts `before` and `after` opens a `Debug` dump of a struct. It must follow a type name,
/// precede a field name, and be outside quotes.
fn is_struct(before: &str, after: &str) -> bool {
    let name = before.rsplit(|letter: char| !letter.is_ascii_alphanumeric()).next().unwrap_or_default();
    let after_field = after.trim_start_matches(|letter: char| letter.is_ascii_lowercase() || letter == '_');
    let is_quoted = ['\'', '"'].iter().any(|quote| before.matches(*quote).count() % 2 == 1);
    !is_quoted && name.starts_with(char::is_uppercase) && after_field.len() < after.len() && after_field.starts_with(": ")
}

/// Returns the byte offset just after the bracket that matches the first opening bracket. Brackets in strings are ignored.
fn end_of_dump(dump: &str) -> usize {
    let mut depth = 0;
    let mut is_in_string = false;
    let mut bytes = dump.bytes().enumerate();
    while let Some((at, byte)) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'\'' if dump[at..].starts_with("'\"'") => drop(bytes.nth(1)),
            b'"' => is_in_string = !is_in_string,
            b'(' | b'[' | b'{' if !is_in_string => depth += 1,
            b')' | b']' | b'}' if !is_in_string && depth <= 1 => return at + 1,
            b')' | b']' | b'}' if !is_in_string => depth -= 1,
            _ => {}
        }
    }
    dump.len()
}
