//! The arguments `version` and `timestamp`.

use flightcache::Error;
use flightcache::table::{at_timestamp, at_version};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyInt, PyString};

use crate::errors::exception;

/// Returns the table reference that selects `url` at a version or a timestamp. The server rejects a reference that has both.
pub(crate) fn table_text(url: &str, version: Option<Bound<'_, PyAny>>, timestamp: Option<Bound<'_, PyAny>>) -> PyResult<String> {
    let mut text = url.to_owned();
    if let Some(version) = version {
        text = at_version(&text, &version_text(&version)?);
    }
    if let Some(timestamp) = timestamp {
        text = at_timestamp(&text, &timestamp_text(&timestamp)?);
    }
    Ok(text)
}

/// Converts a version to text. A float is rejected, because it may have lost digits of a snapshot id.
fn version_text(version: &Bound<'_, PyAny>) -> PyResult<String> {
    if version.is_instance_of::<PyString>() {
        return version.extract();
    }
    match version.extract::<i64>() {
        // This arm also accepts numpy's integers.
        Ok(number) if !version.is_instance_of::<PyBool>() => Ok(number.to_string()),
        Err(_) if version.is_instance_of::<PyInt>() => {
            Err(exception(version.py(), &Error::invalid("version has more than 64 bits")))
        }
        _ => Err(PyTypeError::new_err(format!("version is an int or a str, not {}", version.get_type().name()?))),
    }
}

/// Converts a timestamp to text. A `datetime` without a time zone is taken as UTC.
fn timestamp_text(timestamp: &Bound<'_, PyAny>) -> PyResult<String> {
    if timestamp.is_instance_of::<PyString>() {
        return timestamp.extract();
    }
    let datetime = timestamp.py().import("datetime")?;
    let iso = |value: &Bound<'_, PyAny>| value.call_method0("isoformat")?.extract::<String>();
    // `datetime` is checked first, because it is a subclass of `date`.
    if timestamp.is_instance(&datetime.getattr("datetime")?)? {
        if timestamp.call_method0("utcoffset")?.is_none() {
            return Ok(format!("{}Z", iso(timestamp)?));
        }
        // The time is converted to UTC, because its offset may have seconds, which RFC 3339 does not allow.
        return iso(&timestamp.call_method1("astimezone", (datetime.getattr("timezone")?.getattr("utc")?,))?);
    }
    if timestamp.is_instance(&datetime.getattr("date")?)? {
        return iso(timestamp);
    }
    Err(PyTypeError::new_err(format!("timestamp is a str, a date or a datetime, not {}", timestamp.get_type().name()?)))
}
