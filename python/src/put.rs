//! The implementation of `Cache.put`.
//!
//! The calling thread reads the input, because a generator or a database cursor may be bound to that thread, and only that thread
//! receives Ctrl-C. It passes each batch to an upload task. If the calling thread raises an exception, the task is aborted and
//! nothing is committed.

use std::time::Duration;

use flightcache::write::parse_ttl;
use flightcache::{Client, Error, PutMode, Redundancy, Written};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::PyString;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use crate::errors::exception;
use crate::input::Input;
use crate::runtime::{ProcessRuntime, wait};

/// The keyword arguments of a put.
pub(crate) struct PutArguments {
    mode: PutMode,
    ttl: Option<Duration>,
    redundancy: Option<Redundancy>,
    token: Option<String>,
}

impl PutArguments {
    pub(crate) fn parse(
        py: Python<'_>,
        mode: &str,
        ttl: Option<Bound<'_, PyAny>>,
        redundancy: Option<Bound<'_, PyAny>>,
        token: Option<String>,
    ) -> PyResult<Self> {
        let refused = |error: Error| exception(py, &error);
        Ok(Self {
            mode: mode.parse().map_err(refused)?,
            ttl: ttl.map(|ttl| parse_ttl(&duration_text("ttl", &ttl)?).map_err(refused)).transpose()?,
            redundancy: redundancy.map(|redundancy| redundancy.to_string().parse()).transpose().map_err(refused)?,
            token,
        })
    }
}

/// Converts a duration, given as a string, a number of seconds or a `timedelta`, to text. `name` is the argument's name for
/// errors.
pub(crate) fn duration_text(name: &str, given: &Bound<'_, PyAny>) -> PyResult<String> {
    if given.is_instance(&given.py().import("datetime")?.getattr("timedelta")?)? {
        return Ok(given.call_method0("total_seconds")?.to_string());
    }
    if given.is_instance_of::<PyString>() || given.extract::<f64>().is_ok() {
        return Ok(given.to_string());
    }
    Err(PyTypeError::new_err(format!("{name} is a str, a number of seconds or a timedelta, not {}", given.get_type().name()?)))
}

pub(crate) fn put(client: &Client, url: &str, data: &Bound<'_, PyAny>, arguments: PutArguments) -> PyResult<Written> {
    let py = data.py();
    let runtime = ProcessRuntime::handle().map_err(|e| exception(py, &e))?;
    let (schema, mut input) = Input::open(data)?;
    // Sending `None` marks the end of the input. If the sender is dropped before that, the input has failed.
    let (sender, mut receiver) = mpsc::channel::<Option<_>>(1);
    let batches = futures::stream::poll_fn(move |cx| {
        receiver.poll_recv(cx).map(|next| next.ok_or_else(|| Error::internal("the input failed")).transpose())
    });
    let mut put = client.put_stream(url, schema, batches).mode(arguments.mode);
    if let Some(ttl) = arguments.ttl {
        put = put.ttl(ttl);
    }
    if let Some(redundancy) = arguments.redundancy {
        put = put.redundancy(redundancy);
    }
    if let Some(token) = arguments.token {
        put = put.token(token);
    }
    let upload = AbortOnDropHandle::new(runtime.spawn(put.send()));
    loop {
        let batch = input.read(py)?;
        let is_end = batch.is_none();
        let has_upload_ended = wait(py, async { Ok(sender.send(batch).await.is_err()) })?;
        if is_end || has_upload_ended {
            return wait(py, async { upload.await.map_err(|e| Error::internal(format!("the upload failed: {e}")))? });
        }
    }
}
