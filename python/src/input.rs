//! Reads record batches from the Python objects that `Cache.put` accepts.

use arrow::array::{RecordBatch, RecordBatchReader as _};
use arrow::datatypes::SchemaRef;
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::PyIterator;

use crate::capsules::{CStream, import_batch, import_schema};
use crate::parameters::is_a;
use crate::rows::{Batches, Rows};

/// The source of a put's batches. A C stream turns exceptions into text, so it is used only if the object offers no better way.
pub(crate) enum Input<'py> {
    Rows(Batches),
    /// A `pyarrow.RecordBatchReader`, which may run a generator.
    Reader(Bound<'py, PyIterator>),
    Stream(CStream),
    Batch(Option<RecordBatch>),
}

impl<'py> Input<'py> {
    pub(crate) fn open(data: &Bound<'py, PyAny>) -> PyResult<(SchemaRef, Self)> {
        if let Ok(rows) = data.cast::<Rows>() {
            let batches = rows.get().open(data.py())?;
            Ok((batches.schema(), Self::Rows(batches)))
        } else if is_a(data, "pyarrow", "RecordBatchReader")? {
            let schema = import_schema(&data.getattr("schema")?)?;
            Ok((schema, Self::Reader(data.try_iter()?)))
        } else if data.hasattr("__arrow_c_stream__")? {
            let (schema, stream) = CStream::import(data)?;
            Ok((schema, Self::Stream(stream)))
        } else if data.hasattr("__arrow_c_array__")? {
            let batch = import_batch(data)?;
            Ok((batch.schema(), Self::Batch(Some(batch))))
        } else {
            Err(PyTypeError::new_err(format!(
                "data needs an Arrow stream, which {} lacks: pass a table, a DataFrame, a query's result, or \
                 pyarrow.RecordBatchReader.from_batches(schema, batches)",
                data.get_type().name()?
            )))
        }
    }

    pub(crate) fn read(&mut self, py: Python<'_>) -> PyResult<Option<RecordBatch>> {
        match self {
            Self::Rows(batches) => batches.read().transpose().map_err(|failure| failure.into_exception(py)),
            Self::Reader(batches) => batches.next().map(|batch| import_batch(&batch?)).transpose(),
            Self::Stream(stream) => stream.read(py),
            Self::Batch(batch) => Ok(batch.take()),
        }
    }
}
