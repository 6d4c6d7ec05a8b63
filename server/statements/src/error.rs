//! `DataFusion`'s errors as ours.

use std::error::Error as StdError;

use datafusion::common::{DataFusionError, SchemaError};
use flightcache_engine::guard;
use flightcache_proto::{Error, ErrorKind};

/// Begins the text of an error whose kind is in it.
const KIND: &str = "flightcache error, ";

/// An error whose text says its kind: it may pass through other nodes, which hear no more.
#[allow(clippy::needless_pass_by_value)] // Errors are mapped by value.
pub(super) fn with_kind_in_text(error: Error) -> Error {
    Error { message: format!("{KIND}{}: {}", error.kind.as_str(), error.message), ..error }
}

/// The error that such a text tells.
fn from_text(text: &str) -> Option<Error> {
    let (kind, message) = text.split_once(KIND)?.1.split_once(": ")?;
    let kind = ErrorKind::ALL.into_iter().find(|known| known.as_str() == kind)?;
    Some(Error::new(kind, message))
}

/// The error of a statement that was cancelled.
pub(super) fn cancelled() -> Error {
    Error::new(ErrorKind::Cancelled, "the statement was cancelled")
}

/// Whether operators needed more memory than there is for all statements: as `DataFusion`'s pools say it.
pub(super) fn is_out_of_memory(error: &Error) -> bool {
    error.kind == ErrorKind::ResourceExhausted && error.message.contains("Failed to allocate additional")
}

/// Whether nodes may have failed each other, and not the statement.
pub(super) fn is_between_nodes(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Internal)
        // As `datafusion-distributed` says that a task was asked for and its plan had not come, or was forgotten.
        || error.message.contains("while waiting for the plan")
}

/// The error of ours within, or the kind that fits `DataFusion`'s.
pub(super) fn from_datafusion(error: &DataFusionError) -> Error {
    let mut cause: Option<&(dyn StdError + 'static)> = Some(error);
    while let Some(at) = cause {
        if let Some(ours) = at.downcast_ref::<Error>() {
            return from_text(&ours.message).unwrap_or_else(|| ours.clone());
        }
        if let Some(status) = at.downcast_ref::<tonic::Status>() {
            let unavailable = || Error::new(ErrorKind::Unavailable, format!("another node: {}", status.message()));
            return from_text(status.message()).unwrap_or_else(unavailable);
        }
        cause = at.source();
    }
    if let Some(told) = from_text(&error.strip_backtrace()) {
        return told;
    }
    let kind = match error.find_root() {
        DataFusionError::ResourcesExhausted(_) => ErrorKind::ResourceExhausted,
        root @ (DataFusionError::Execution(_) | DataFusionError::ArrowError(..)) if guard::is_too_large(&root.to_string()) => {
            ErrorKind::ResourceExhausted
        }
        DataFusionError::SchemaError(error, _) if matches!(**error, SchemaError::FieldNotFound { .. }) => ErrorKind::NotFound,
        // The planner has no other way to say so.
        DataFusionError::Plan(message) if message.starts_with("table '") && message.ends_with("' not found") => {
            ErrorKind::NotFound
        }
        DataFusionError::NotImplemented(_) => ErrorKind::Unsupported,
        // What cannot be planned, and values that cannot be computed: a division by zero, a cast that fails.
        DataFusionError::SQL(..)
        | DataFusionError::Plan(_)
        | DataFusionError::SchemaError(..)
        | DataFusionError::Configuration(_)
        | DataFusionError::Execution(_)
        | DataFusionError::ArrowError(..) => ErrorKind::InvalidRequest,
        // A bad pattern, which functions and operators report as a fault of their own.
        DataFusionError::Internal(message) if message.contains("Regular expression did not compile") => {
            return Error::invalid("the regular expression is malformed or too large");
        }
        DataFusionError::External(cause) if cause.to_string().contains("regex") => ErrorKind::InvalidRequest,
        _ => ErrorKind::Internal,
    };
    Error::new(kind, flightcache_functions::plain_message(error.strip_backtrace()))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::error::ArrowError;
    use flightcache_datafusion::to_datafusion;

    use super::*;

    #[test]
    fn ours_come_back_from_any_depth() {
        let ours = Error::new(ErrorKind::Changed, "s3://lake/t: overwritten");
        let arrow = ArrowError::ExternalError(Box::new(to_datafusion(ours.clone())));
        let wrapped = DataFusionError::Shared(Arc::new(DataFusionError::from(arrow))).context("while sorting");
        assert_eq!(from_datafusion(&wrapped), ours);
        assert_eq!(from_datafusion(&to_datafusion(with_kind_in_text(ours.clone()))), ours);
    }

    #[test]
    fn other_nodes_errors_keep_their_kind() {
        let ours = Error::new(ErrorKind::Changed, "s3://lake/t: overwritten");
        let told = DataFusionError::Execution(format!("External error: {}", with_kind_in_text(ours.clone())));
        assert_eq!(from_datafusion(&told), ours);
    }

    #[test]
    fn kinds_say_what_to_do() {
        let kind = |error: DataFusionError| from_datafusion(&error).kind;
        assert_eq!(kind(DataFusionError::ResourcesExhausted("pool".into())), ErrorKind::ResourceExhausted);
        assert_eq!(kind(DataFusionError::Plan("table 'flightcache.public.t' not found".into())), ErrorKind::NotFound);
        assert_eq!(kind(DataFusionError::from(ArrowError::DivideByZero)), ErrorKind::InvalidRequest);
        assert_eq!(kind(DataFusionError::Internal("bug".into())), ErrorKind::Internal);
    }
}
