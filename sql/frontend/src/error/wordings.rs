//! Classifies the errors of `DataFusion` and Arrow by kind and cause. This is the only place that classifies them by their
//! messages, which is needed where their types are not specific enough.
//!
//! A message is recognised by its *wording*, which is its fixed prefix and suffix. User-supplied values and names occur only
//! between the two, so they cannot cause a false match. `tests.rs` triggers each message, and fails if a library changes it.

use std::borrow::Cow;

use arrow::error::ArrowError;
use datafusion::common::{DataFusionError, SchemaError};
use datafusion::sql::sqlparser::parser::ParserError;
use flightcache_proto::ErrorKind::{self, Internal, InvalidRequest, NotFound, ResourceExhausted, Unavailable, Unsupported};
use flightcache_proto::cause::Cause;

/// The classification of an error: its kind, and its cause if that is known.
pub(super) type Meaning = (ErrorKind, Option<Cause>);

const fn invalid(cause: Cause) -> Meaning {
    (InvalidRequest, Some(cause))
}

/// The classification for a result that would be too large to build. The libraries report this as they do an invalid argument.
const TOO_LARGE: Meaning = (ResourceExhausted, None);

/// Known error messages of the libraries. Each row has a message's prefix, its suffix, and its classification. The first match
/// wins.
pub(super) const WORDINGS: &[(&str, &str, Meaning)] = &[
    ("table '", "' not found", (NotFound, Some(Cause::UnknownTable))),
    ("table function '", "", invalid(Cause::UnknownFunction)),
    ("Invalid function '", "", invalid(Cause::UnknownFunction)),
    ("Function '", "", invalid(Cause::UnknownFunction)),
    ("Cannot coerce ", "", invalid(Cause::UnknownFunction)),
    ("Cannot infer common ", "", invalid(Cause::UnknownFunction)),
    ("Failed to coerce ", "", invalid(Cause::UnknownFunction)),
    ("There isn't a common type to coerce ", "", invalid(Cause::UnknownFunction)),
    ("Unsupported SQL type ", "", (Unsupported, Some(Cause::UnknownObject))),
    ("Column in ", "", invalid(Cause::Grouping)),
    ("HAVING clause references: ", "", invalid(Cause::Grouping)),
    ("Aggregate function", "", invalid(Cause::Grouping)),
    ("Unsupported CAST from ", "", (Unsupported, Some(Cause::CannotCast))),
    ("Casting from ", " not supported", invalid(Cause::CannotCast)),
    ("Cannot cast string '", "' to value of Date32 type", invalid(Cause::InvalidTime)),
    ("Cannot cast string '", "' to value of Time64(ns) type", invalid(Cause::InvalidTime)),
    ("Cannot cast string '", "' to value of Time64(µs) type", invalid(Cause::InvalidTime)),
    ("Error parsing timestamp from '", "", invalid(Cause::InvalidTime)),
    ("Invalid input syntax for type interval: ", "", invalid(Cause::InvalidTime)),
    ("Cannot cast string '", " type", invalid(Cause::InvalidText)),
    ("Cannot cast value '", " type", invalid(Cause::InvalidText)),
    ("Can't cast value ", "", invalid(Cause::OutOfRange)),
    ("Cannot cast to ", "", invalid(Cause::OutOfRange)),
    ("value of ", "", invalid(Cause::OutOfRange)),
    ("Timestamp out of range", "", invalid(Cause::OutOfRange)),
    ("Overflow ", "", invalid(Cause::OutOfRange)),
    ("Signed integer overflow", "", invalid(Cause::OutOfRange)),
    ("Month value '", "' is out of range", invalid(Cause::OutOfRange)),
    ("Day value '", "' is out of range", invalid(Cause::OutOfRange)),
    ("LIMIT must be ", "", invalid(Cause::InvalidArgument)),
    ("OFFSET must be ", "", invalid(Cause::InvalidArgument)),
    ("Scalar subquery returned more than one row", "", invalid(Cause::TooManyRows)),
    ("regex parse error:", "", invalid(Cause::InvalidRegex)),
    ("Compiled regex exceeds size limit", "", invalid(Cause::InvalidRegex)),
    ("Regular expression did not compile: ", "", invalid(Cause::InvalidRegex)),
    ("failed to call 'regex_match_dyn_scalar' ", "", invalid(Cause::InvalidRegex)),
    ("string size overflow on repeat", "", TOO_LARGE),
    ("lpad requested length ", "", TOO_LARGE),
    ("rpad requested length ", "", TOO_LARGE),
    ("Range too large to materialize", "", TOO_LARGE),
    ("array_repeat: requested length exceeds", "", TOO_LARGE),
    ("array_resize: resulting array of ", "", TOO_LARGE),
    ("The used disk space during the spilling process", "", TOO_LARGE),
    ("array_repeat: offset ", "", TOO_LARGE),
    ("byte array offset overflow", "", TOO_LARGE),
    ("Offset overflow when casting", "", TOO_LARGE),
    ("offset overflow", "", TOO_LARGE),
    ("Worker::execute_task timed-out while waiting for the plan", "", (Unavailable, None)),
];

/// The text that precedes the list of a function's signatures in the planner's error for mismatched argument types.
const CANDIDATES: &str = "'. You might need to add explicit type casts.\n\tCandidate functions:\n";

/// Returns the kind and cause of a root error, that is, one that wraps no other `DataFusion` error.
pub(super) fn classify(root: &DataFusionError) -> Meaning {
    let text = text(root);
    let worded = WORDINGS.iter().find(|(start, end, _)| text.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)));
    let worded = |otherwise: Meaning| worded.map_or(otherwise, |(_, _, meaning)| *meaning);
    match root {
        DataFusionError::SQL(..) => invalid(Cause::Syntax),
        DataFusionError::SchemaError(error, _) => match **error {
            SchemaError::FieldNotFound { .. } => (NotFound, Some(Cause::UnknownColumn)),
            _ => invalid(Cause::AmbiguousName),
        },
        DataFusionError::Plan(_) if lists_signatures(&text) => invalid(Cause::UnknownFunction),
        DataFusionError::Plan(_) => worded(invalid(Cause::InvalidStatement)),
        DataFusionError::NotImplemented(_) => worded((Unsupported, None)),
        DataFusionError::ResourcesExhausted(_) => (ResourceExhausted, Some(Cause::OperatorMemory)),
        DataFusionError::ArrowError(error, _) => match **error {
            ArrowError::DivideByZero => invalid(Cause::DivisionByZero),
            ArrowError::ArithmeticOverflow(_) => invalid(Cause::OutOfRange),
            ArrowError::OffsetOverflowError(_) => TOO_LARGE,
            ArrowError::InvalidArgumentError(_) | ArrowError::ComputeError(_) if is_overflow(&text) => invalid(Cause::OutOfRange),
            ArrowError::ParseError(_) => worded(invalid(Cause::InvalidText)),
            _ => worded((InvalidRequest, None)),
        },
        DataFusionError::Execution(_) | DataFusionError::Configuration(_) => worded((InvalidRequest, None)),
        _ => worded((Internal, None)),
    }
}

/// Returns an error's message without the prefix for its enum variant, such as "Execution error: ".
pub(super) fn text(root: &DataFusionError) -> Cow<'_, str> {
    use ArrowError as A;
    match root {
        DataFusionError::SQL(error, _) => match &**error {
            ParserError::ParserError(text) | ParserError::TokenizerError(text) => text.into(),
            ParserError::RecursionLimitExceeded => "the statement is nested too deeply".into(),
        },
        DataFusionError::ArrowError(error, _) => match &**error {
            A::CastError(text)
            | A::ParseError(text)
            | A::ComputeError(text)
            | A::SchemaError(text)
            | A::InvalidArgumentError(text)
            | A::IoError(text, _) => text.into(),
            A::ExternalError(error) => error.to_string().into(),
            other => other.to_string().into(),
        },
        DataFusionError::Internal(text) => text.into(),
        other => other.message(),
    }
}

fn lists_signatures(text: &str) -> bool {
    let signatures = text.rsplit_once(CANDIDATES).map(|(_, signatures)| signatures);
    signatures.is_some_and(|signatures| signatures.lines().all(|line| line.starts_with('\t') && line.ends_with(')')))
}

/// Returns whether `text` reports an overflow of a decimal or of `abs`. These messages have no fixed prefix: they start with a
/// number or an array type.
fn is_overflow(text: &str) -> bool {
    let rest = text.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.');
    let starts = [" is too large to store in a Decimal", " is too small to store in a Decimal", " overflow on abs("];
    starts.iter().any(|start| rest.starts_with(start))
}

/// Returns whether planning may have failed because two columns have one name, or because `ORDER BY` did not find one by its
/// name.
pub(crate) fn is_about_repeated_name(error: &DataFusionError) -> bool {
    const STARTS: [&str; 4] = [
        "Projections require unique expression names",
        "Windows require unique expression names",
        "EXCLUDE or EXCEPT contains duplicate column names",
        "Column in ORDER BY must be",
    ];
    error.iter().any(|error| match error.find_root() {
        DataFusionError::Plan(message) => STARTS.iter().any(|start| message.starts_with(start)),
        DataFusionError::SchemaError(error, _) => !matches!(**error, SchemaError::FieldNotFound { .. }),
        _ => false,
    })
}
