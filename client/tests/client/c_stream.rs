//! Scans through Arrow's C stream interface: rows, errors and cancellation.

use arrow::ffi_stream::ArrowArrayStreamReader;
use flightcache::ErrorKind;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;

use crate::fake::{Fake, Step, URL, failure, rows, then, values};

async fn reader_of(steps: Vec<Step>) -> (Fake, ArrowArrayStreamReader) {
    let (fake, client) = Fake::serving(vec![("a", steps)]).await;
    let stream = client.scan(URL).send().await.unwrap().into_c_stream(Handle::current());
    (fake, ArrowArrayStreamReader::try_new(stream).unwrap())
}

#[tokio::test]
async fn batches_outlive_their_stream() {
    let (_fake, reader) = reader_of(rows(0..3)).await;
    let batches: Vec<_> = spawn_blocking(|| reader.map(Result::unwrap).collect()).await.unwrap();
    assert_eq!(values(&batches), [0, 1, 2]);
}

#[tokio::test]
async fn an_error_with_a_nul_is_reported_at_every_read() {
    let (_fake, reader) = reader_of(vec![Step::Fail(failure(ErrorKind::Corrupt, "column a\0b"))]).await;
    let errors: Vec<_> = spawn_blocking(|| reader.take(2).map(|next| next.unwrap_err().to_string()).collect()).await.unwrap();
    assert!(errors[0].contains(r"corrupt: column a\u0000b"), "{errors:?}");
    assert_eq!(errors[0], errors[1]);
}

#[tokio::test]
async fn a_read_in_an_asynchronous_task_is_an_error() {
    let (_fake, mut reader) = reader_of(rows(0..3)).await;
    let error = reader.next().unwrap().unwrap_err().to_string();
    assert!(error.contains("within a runtime"), "{error}");
}

#[tokio::test]
async fn releasing_the_stream_cancels_the_request() {
    let (fake, mut reader) = reader_of(then(rows(0..3), Step::Hang)).await;
    spawn_blocking(move || reader.next()).await.unwrap().unwrap().unwrap();
    fake.until("the request is cancelled", |counts| counts.abandoned == 1).await;
}
