//! Errors as Python's exceptions: a class for each kind, in `flightcache.errors`.

use arrow::error::ArrowError;
use datafusion::common::DataFusionError;
use flightcache::{Error, ErrorKind};
use flightcache_datafusion::error::{from_datafusion, sources};
use pyo3::prelude::*;

/// Why there are no more rows.
#[derive(Debug)]
pub(crate) enum Failure {
    Cache(Error),
    /// What a handler of a signal raised, such as `KeyboardInterrupt`.
    Python(PyErr),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Cache(error)
    }
}

impl From<PyErr> for Failure {
    fn from(error: PyErr) -> Self {
        Self::Python(error)
    }
}

impl Failure {
    pub(crate) fn into_exception(self, py: Python<'_>) -> PyErr {
        match self {
            Self::Cache(error) => exception(py, &error),
            Self::Python(error) => error,
        }
    }

    /// For readers of the C stream, who learn of errors by a text and a number only.
    pub(crate) fn into_arrow(self) -> ArrowError {
        match self {
            Self::Cache(Error { kind, message, .. }) => {
                ArrowError::IoError(format!("{}: {message}", kind.as_str()), std::io::Error::other(message))
            }
            Self::Python(error) => ArrowError::ExternalError(Box::new(error)),
        }
    }
}

/// The exception of an error's kind.
pub(crate) fn exception(py: Python<'_>, error: &Error) -> PyErr {
    let class = py.import("flightcache.errors").and_then(|errors| errors.getattr("BY_KIND")?.get_item(error.kind.as_str()));
    match class.and_then(|class| class.call1((&error.message,))) {
        Ok(raised) => PyErr::from_value(raised),
        Err(raised) => raised,
    }
}

/// The error of a query. Programs catch it by the class that it was released with, which is not always the server's kind.
pub(crate) fn of_query(error: &DataFusionError) -> Error {
    let found = from_datafusion(error).error;
    let kind = match error.find_root() {
        _ if sources(error).any(<dyn std::error::Error>::is::<Error>) => found.kind,
        DataFusionError::Plan(_) | DataFusionError::Execution(_) | DataFusionError::ArrowError(..) => ErrorKind::InvalidRequest,
        DataFusionError::IoError(_) | DataFusionError::ObjectStore(_) => ErrorKind::Unavailable,
        _ => found.kind,
    };
    Error { kind, ..found }
}
