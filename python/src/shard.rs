//! The class `Shard`.

use std::sync::{Arc, Mutex};

use flightcache::{Error, ShardState};
use futures::StreamExt as _;
use pyo3::prelude::*;
use pyo3::types::{PyCapsule, PyTuple};

use crate::connection::Connection;
use crate::errors::exception;
use crate::rows::{Batches, schema_capsule};
use crate::runtime::{lock, objects};

/// A part of one snapshot's rows, from :meth:`Cache.shards`.
///
/// Iterating yields its ``pyarrow.RecordBatch``, and reads ahead. Anything that takes Arrow streams reads it too. It works after a
/// fork, and can be pickled.
#[pyclass(frozen, module = "flightcache")]
pub(crate) struct Shard {
    connection: Arc<Connection>,
    whole: flightcache::Shard,
    position: Mutex<Position>,
}

struct Position {
    /// The progress of the most recent iteration, which updates it after each batch.
    state: Arc<Mutex<ShardState>>,
    /// Whether `load_state_dict` has set the state, so that the next iteration resumes from it.
    is_loaded: bool,
}

impl Shard {
    pub(crate) fn new(connection: Arc<Connection>, whole: flightcache::Shard) -> Self {
        let position = Mutex::new(Position { state: Arc::new(Mutex::new(whole.state())), is_loaded: false });
        Self { connection, whole, position }
    }

    fn state(&self) -> ShardState {
        lock(&lock(&self.position).state).clone()
    }

    fn read(&self) -> flightcache::Result<Batches> {
        let start = if lock(&self.position).is_loaded { self.state() } else { self.whole.state() };
        let mut stream = self.connection.client()?.read_shard(&self.whole.resumed(&start)?)?;
        let state = Arc::new(Mutex::new(start));
        *lock(&self.position) = Position { state: Arc::clone(&state), is_loaded: false };
        let schema = stream.schema();
        let batches = futures::stream::poll_fn(move |cx| {
            stream.poll_next_unpin(cx).map_ok(|batch| {
                *lock(&state) = stream.state();
                batch
            })
        });
        Batches::new(schema, batches.boxed())
    }
}

/// Deserializes a value from the Python objects that [`objects`] returned for it. `what` names the value in errors.
pub(crate) fn from_objects<T: serde::de::DeserializeOwned>(what: &str, value: &Bound<'_, PyAny>) -> PyResult<T> {
    let json: String = value.py().import("json")?.call_method1("dumps", (value,))?.extract()?;
    serde_json::from_str(&json).map_err(|e| exception(value.py(), &Error::invalid(format!("this is no {what}: {e}"))))
}

#[pymethods]
impl Shard {
    fn __iter__(&self, py: Python<'_>) -> PyResult<Batches> {
        self.read().map_err(|e| exception(py, &e))
    }

    #[pyo3(signature = (requested_schema = None))]
    fn __arrow_c_stream__<'py>(
        &self,
        py: Python<'py>,
        requested_schema: Option<Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyCapsule>> {
        drop(requested_schema);
        self.__iter__(py)?.into_capsule(py)
    }

    fn __arrow_c_schema__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyCapsule>> {
        schema_capsule(py, &self.whole.schema().map_err(|e| exception(py, &e))?)
    }

    /// The schema of its batches.
    #[getter]
    fn schema<'py>(slf: &Bound<'py, Self>) -> PyResult<Bound<'py, PyAny>> {
        slf.py().import("pyarrow")?.call_method1("schema", (slf,))
    }

    /// The number of its rows; ``None`` with a filter.
    #[getter]
    fn num_rows(&self) -> Option<u64> {
        self.whole.num_rows()
    }

    /// The number of its batches; ``None`` with a filter.
    #[getter]
    fn num_batches(&self) -> Option<u64> {
        self.whole.num_batches()
    }

    #[getter(_size)]
    fn size(&self) -> (u64, u64) {
        self.whole.size()
    }

    /// Says how far the last iteration in this process has come, in plain values for a checkpoint.
    fn state_dict<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        objects(py, &self.state())
    }

    /// Has the next iteration go on from a state, without reading what lies before it.
    ///
    /// Raises :class:`flightcache.Changed` if the table has other files by now, and :class:`flightcache.InvalidRequest` if the
    /// state is of another shard, ``n``, ``seed``, ``filter`` or ``batch_rows``.
    fn load_state_dict(&self, state_dict: &Bound<'_, PyAny>) -> PyResult<()> {
        let state = from_objects("state of a shard", state_dict)?;
        self.whole.resumed(&state).map_err(|e| exception(state_dict.py(), &e))?;
        *lock(&self.position) = Position { state: Arc::new(Mutex::new(state)), is_loaded: true };
        Ok(())
    }

    fn __reduce__<'py>(&self, py: Python<'py>) -> PyResult<(Bound<'py, PyAny>, Bound<'py, PyTuple>)> {
        let is_loaded = lock(&self.position).is_loaded;
        let state = is_loaded.then(|| self.state());
        let arguments = (self.connection.endpoint.arguments(py)?, objects(py, &self.whole)?, objects(py, &state)?);
        Ok((py.import("flightcache._pickles")?.getattr("shard")?, arguments.into_pyobject(py)?))
    }

    fn __repr__(&self) -> String {
        let rows = self.whole.num_rows().map_or("filtered".to_owned(), |rows| rows.to_string());
        format!("<flightcache.Shard of {rows} rows>")
    }
}
