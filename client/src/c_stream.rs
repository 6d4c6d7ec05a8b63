//! Exports a scan through [Arrow's C stream interface](https://arrow.apache.org/docs/format/CStreamInterface.html).
//!
//! Tests: `client/tests/client/c_stream.rs`, `ci/tests/test_datafusion56.py`.

use std::panic::{AssertUnwindSafe, catch_unwind};

use arrow::array::{RecordBatch, RecordBatchIterator};
use arrow::error::ArrowError;
use arrow::ffi_stream::FFI_ArrowArrayStream;
use flightcache_proto::text::printable_lines;
use flightcache_proto::{Error, Result};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::runtime::Handle;

use crate::scan::ScanStream;

impl ScanStream {
    /// Converts the batches into an `ArrowArrayStream` of Arrow's C stream interface. Any version of Arrow imports that
    /// stream without copying the values.
    ///
    /// A read blocks its thread until the next batch arrives, so read in [`tokio::task::spawn_blocking`] or outside the
    /// runtime. A read in an asynchronous task fails. The requests run on `runtime`. If that is a current-thread runtime,
    /// another thread must drive it. Releasing the stream stops the work on both the client and the server.
    ///
    /// The interface reports an error as text, which has the error's kind and message. Every later read repeats the error.
    ///
    /// ```no_run
    /// # async fn example(cache: flightcache::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use arrow::ffi_stream::ArrowArrayStreamReader; // This may be another version of Arrow.
    ///
    /// let mut stream = cache.scan("s3://lake/trips/").send().await?.into_c_stream(tokio::runtime::Handle::current());
    /// // SAFETY: The struct has the same C layout in every version. `from_raw` leaves a released stream behind.
    /// let reader = unsafe { ArrowArrayStreamReader::from_raw((&raw mut stream).cast()) }?;
    /// let batches = tokio::task::spawn_blocking(|| reader.collect::<Result<Vec<_>, _>>()).await??;
    /// # Ok(())
    /// # }
    /// ```
    pub fn into_c_stream(mut self, runtime: Handle) -> FFI_ArrowArrayStream {
        let schema = self.schema();
        self.batches = self.batches.fuse().boxed();
        let mut state: Result<Self> = Ok(self);
        let batches = std::iter::from_fn(move || {
            let next = state.as_mut().map_err(|error| error.clone()).and_then(|scan| scan.blocking_next(&runtime));
            // Storing the error in `state` drops the scan, which cancels its requests.
            next.inspect_err(|error| state = Err(error.clone())).map_err(to_arrow_error).transpose()
        });
        FFI_ArrowArrayStream::new(Box::new(RecordBatchIterator::new(batches, schema)))
    }

    fn blocking_next(&mut self, runtime: &Handle) -> Result<Option<RecordBatch>> {
        // A panic in a C callback would abort the process.
        let next = catch_unwind(AssertUnwindSafe(|| runtime.block_on(self.try_next()))).map_err(|panic| {
            let cause = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
            Error::internal(format!("reading the C stream panicked: {}", cause.unwrap_or("unknown cause")))
        })??;
        // The consumer of the C stream interprets each batch's buffers by the stream's schema without validation, so the batch
        // is checked against that schema here.
        let fields = self.schema.fields();
        let has_types = |batch: &RecordBatch| {
            batch.num_columns() == fields.len()
                && batch.columns().iter().zip(fields).all(|(column, field)| column.data_type().equals_datatype(field.data_type()))
        };
        if !next.iter().all(has_types) {
            return Err(Error::internal("the server sent a batch whose types differ from those of its stream"));
        }
        Ok(next)
    }
}

/// Escapes control characters, because Arrow's callback aborts the process if the text has a NUL.
fn to_arrow_error(error: Error) -> ArrowError {
    let text = format!("{}: {}", error.kind.as_str(), printable_lines(&error.message));
    ArrowError::IoError(text, std::io::Error::other(error))
}
