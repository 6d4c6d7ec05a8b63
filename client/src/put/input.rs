//! Adapts the input of a put: turns a blocking reader into a stream, and converts the input's errors.

use arrow::array::{RecordBatch, RecordBatchReader};
use flightcache_proto::{Error, ErrorKind, Result};
use futures::StreamExt as _;
use futures::stream::BoxStream;

/// Returns a stream that runs `reader` on its own thread, one batch ahead, from the first poll on. If the stream is dropped, the
/// thread ends after the read in progress.
///
/// The thread does not belong to the runtime, because the runtime's shutdown would wait for a reader that is stuck on a pipe.
pub(super) fn read_on_thread(mut reader: Box<dyn RecordBatchReader + Send>) -> BoxStream<'static, Result<RecordBatch>> {
    async_stream::try_stream! {
        let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
        let read = move || {
            while let Ok(permit) = futures::executor::block_on(sender.reserve()) {
                let next = reader.next().transpose();
                let is_last = !matches!(next, Ok(Some(_)));
                permit.send(next);
                if is_last {
                    break;
                }
            }
        };
        let thread = std::thread::Builder::new().name("flightcache-put".to_owned()).spawn(read);
        thread.map_err(|e| Error::new(ErrorKind::ResourceExhausted, format!("cannot start a thread for the input: {e}")))?;
        loop {
            // The end of the input is sent as a message, so a closed channel means that the reader panicked.
            let next = receiver.recv().await.ok_or_else(|| Error::internal("the reader of the input panicked"))?;
            match next.map_err(|error| typed_error(&error))? {
                Some(batch) => yield batch,
                None => break,
            }
        }
    }
    .boxed()
}

/// Returns the [`struct@Error`] that an input's error wraps, or else an invalid-request error with the input error's text.
pub(super) fn typed_error(error: &(dyn std::error::Error + 'static)) -> Error {
    let own = std::iter::successors(Some(error), |&error| error.source()).find_map(|error| error.downcast_ref::<Error>());
    own.cloned().unwrap_or_else(|| Error::invalid(format!("the input failed: {error}")))
}
