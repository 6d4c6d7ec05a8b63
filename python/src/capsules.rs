//! Imports Arrow data through the `PyCapsule` interface. A capsule's name identifies the C structure that it holds. Streams and
//! arrays are moved out of their capsule, which is left with a structure that is marked as released.

#![allow(unsafe_code)]

use std::ffi::{CStr, c_int};
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions, StructArray};
use arrow::datatypes::{Schema, SchemaRef};
use arrow::error::ArrowError;
use arrow::ffi::{FFI_ArrowArray, FFI_ArrowSchema, from_ffi};
use arrow::ffi_stream::FFI_ArrowArrayStream;
use flightcache::Error;
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::PyCapsule;

use crate::errors::exception;

/// A reader of an Arrow C stream. Arrow's own reader is not used, because it rejects polars' columns of type NULL.
pub(crate) struct CStream {
    stream: FFI_ArrowArrayStream,
    schema: FFI_ArrowSchema,
}

impl CStream {
    pub(crate) fn import(data: &Bound<'_, PyAny>) -> PyResult<(SchemaRef, Self)> {
        let capsule = data.call_method0("__arrow_c_stream__")?;
        let pointer = capsule.cast::<PyCapsule>()?.pointer_checked(Some(c"arrow_array_stream"))?;
        // SAFETY: the capsule's name was checked, and it is alive.
        let stream = unsafe { FFI_ArrowArrayStream::from_raw(pointer.cast().as_ptr()) };
        let mut this = Self { stream, schema: FFI_ArrowSchema::empty() };
        let schema = data.py().detach(|| {
            this.schema = this.call(this.stream.get_schema, FFI_ArrowSchema::empty())?;
            Schema::try_from(&this.schema)
        });
        Ok((Arc::new(schema.map_err(|e| unreadable(data.py(), &e))?), this))
    }

    /// Reads the next batch. The GIL is released meanwhile, because the producer's own threads may need it.
    pub(crate) fn read(&mut self, py: Python<'_>) -> PyResult<Option<RecordBatch>> {
        let batch = py.detach(|| {
            let array = self.call(self.stream.get_next, FFI_ArrowArray::empty())?;
            // SAFETY: the interface promises that a stream's arrays have its schema.
            (!array.is_released()).then(|| unsafe { batch(array, &self.schema) }).transpose()
        });
        batch.map_err(|e| unreadable(py, &e))
    }

    /// Calls one of the stream's callbacks to fill `out`, and returns `out` or the stream's error.
    fn call<T>(
        &mut self,
        callback: Option<unsafe extern "C" fn(*mut FFI_ArrowArrayStream, *mut T) -> c_int>,
        mut out: T,
    ) -> Result<T, ArrowError> {
        let callback = self.stream.release.and(callback).ok_or_else(|| broken("its stream was read before"))?;
        // SAFETY: the stream is not released. The text of an error is valid until its next call.
        unsafe {
            if callback(&raw mut self.stream, &raw mut out) == 0 {
                return Ok(out);
            }
            let text = self.stream.get_last_error.map(|get| get(&raw mut self.stream)).filter(|text| !text.is_null());
            Err(broken(&text.map_or(c"its stream failed", |text| CStr::from_ptr(text)).to_string_lossy()))
        }
    }
}

/// Like [`Python::try_attach`], but safe in the callbacks of a C stream. Such a callback can run inside a call from this module
/// to another library that has released the GIL. PyO3 does not see that release, and would assume that the GIL is still held.
pub(crate) fn attach_in_callback<T>(work: impl FnOnce(Python<'_>) -> T) -> Option<T> {
    struct Held(ffi::PyGILState_STATE);

    impl Drop for Held {
        fn drop(&mut self) {
            // SAFETY: this thread got the state from `PyGILState_Ensure`, and releases it once.
            unsafe { ffi::PyGILState_Release(self.0) };
        }
    }

    // SAFETY: any thread may acquire the GIL of a running interpreter, even a thread that already holds it.
    let _held = unsafe { (ffi::Py_IsInitialized() != 0).then(|| Held(ffi::PyGILState_Ensure()))? };
    Python::try_attach(work)
}

pub(crate) fn import_schema(schema: &Bound<'_, PyAny>) -> PyResult<SchemaRef> {
    let capsule = schema.call_method0("__arrow_c_schema__")?;
    Schema::try_from(c_schema(&capsule)?).map(Arc::new).map_err(|e| unreadable(schema.py(), &e))
}

pub(crate) fn import_batch(data: &Bound<'_, PyAny>) -> PyResult<RecordBatch> {
    let (schema, array): (Bound<'_, PyAny>, Bound<'_, PyAny>) = data.call_method0("__arrow_c_array__")?.extract()?;
    let pointer = array.cast::<PyCapsule>()?.pointer_checked(Some(c"arrow_array"))?;
    // SAFETY: the capsule's name was checked, and it is alive. The interface promises that the array has the schema that came with it.
    unsafe { batch(FFI_ArrowArray::from_raw(pointer.cast().as_ptr()), c_schema(&schema)?) }.map_err(|e| unreadable(data.py(), &e))
}

fn c_schema<'a>(capsule: &'a Bound<'_, PyAny>) -> PyResult<&'a FFI_ArrowSchema> {
    let pointer = capsule.cast::<PyCapsule>()?.pointer_checked(Some(c"arrow_schema"))?;
    // SAFETY: the capsule's name was checked, and it outlives the reference.
    Ok(unsafe { pointer.cast().as_ref() })
}

/// Imports a C struct array as a record batch.
///
/// # Safety
/// The array must be released, or valid for the schema.
unsafe fn batch(mut array: FFI_ArrowArray, schema: &FFI_ArrowSchema) -> Result<RecordBatch, ArrowError> {
    if array.is_released() {
        return Err(broken("its array was read before"));
    }
    // This conversion rejects any schema that is not a struct.
    let columns = Arc::new(Schema::try_from(schema)?);
    // SAFETY: by this function's contract.
    let rows = unsafe {
        hide_buffers_of_nulls(&mut array, schema);
        from_ffi(array, schema)?
    };
    if rows.null_count() > 0 {
        return Err(broken("a whole row is NULL"));
    }
    let options = RecordBatchOptions::new().with_row_count(Some(rows.len()));
    RecordBatch::try_new_with_options(columns, StructArray::from(rows).into_parts().1, &options)
}

/// Sets the buffer count of all arrays of type NULL to zero. Arrow defines no buffers for this type, but polars exports one
/// null buffer pointer.
///
/// # Safety
/// The array is valid.
unsafe fn hide_buffers_of_nulls(array: &mut FFI_ArrowArray, schema: &FFI_ArrowSchema) {
    if schema.format() == "n" {
        array.n_buffers = 0;
    }
    for (index, child) in schema.children().take(array.num_children()).enumerate() {
        // SAFETY: `index` is below the array's number of children, and the array owns its children.
        unsafe { hide_buffers_of_nulls(&mut **array.children.add(index), child) };
    }
}

fn broken(cause: &str) -> ArrowError {
    ArrowError::CDataInterface(cause.to_owned())
}

fn unreadable(py: Python<'_>, error: &ArrowError) -> PyErr {
    exception(py, &Error::invalid(format!("data cannot be read as a table: {error}")))
}
