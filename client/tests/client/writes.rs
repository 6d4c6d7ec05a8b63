//! Puts and deletes: what is committed, and what is sent again.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int64Array, RecordBatch, RecordBatchIterator};
use arrow::error::ArrowError;
use flightcache::{Client, ConnectOptions, Error, ErrorKind, PutBuilder};
use futures::{StreamExt as _, stream};
use tonic::Status;

use crate::fake::{Fake, URL, failure};

fn rows() -> RecordBatch {
    RecordBatch::try_from_iter([("id", Arc::new(Int64Array::from_iter_values(0..10_000)) as ArrayRef)]).unwrap()
}

/// Starts a server, and creates a client with a token, because calls with credentials take a different code path.
async fn start() -> (Fake, Client) {
    let fake = Fake::start().await;
    let client = ConnectOptions::default().token("secret").lazy(&fake.uri()).unwrap();
    (fake, client)
}

fn put(client: &Client, batches: impl Iterator<Item = Result<RecordBatch, ArrowError>> + Send + 'static) -> PutBuilder {
    client.put(URL, RecordBatchIterator::new(batches, rows().schema()))
}

fn batches(count: usize) -> impl Iterator<Item = Result<RecordBatch, ArrowError>> + Send + 'static {
    std::iter::repeat_n(rows(), count).map(Ok)
}

#[tokio::test]
async fn an_input_that_fails_or_panics_commits_nothing() {
    let (fake, client) = start().await;
    let own = Error::new(ErrorKind::Corrupt, "page 7");
    let failing = batches(200).chain([Err(ArrowError::ExternalError(Box::new(own.clone())))]);
    assert_eq!(put(&client, failing).send().await, Err(own));
    let panicking = batches(200).chain(std::iter::from_fn(|| panic!("as asked")));
    assert!(put(&client, panicking).send().await.unwrap_err().message.contains("panicked"));
    fake.until("both are aborted", |counts| counts.aborted_puts == 2).await;
    assert!(fake.counts().committed.is_empty());
}

#[tokio::test]
async fn rows_are_streamed_and_a_dropped_put_commits_nothing() {
    let (fake, client) = start().await;
    let unfinished = stream::iter(batches(1)).chain(stream::pending());
    let put = tokio::spawn(client.put_stream(URL, rows().schema(), unfinished).send());
    fake.until("it has begun", |counts| counts.puts == 1).await;
    put.abort();
    fake.until("it is aborted", |counts| counts.aborted_puts == 1).await;
}

#[tokio::test]
async fn a_refusal_ends_an_endless_put() {
    let (fake, client) = start().await;
    for after in [0, 1, 50] {
        fake.fail_put(after, failure(ErrorKind::Denied, "not here"));
        assert_eq!(put(&client, batches(usize::MAX)).send().await, Err(Error::new(ErrorKind::Denied, "not here")));
    }
}

#[tokio::test]
async fn a_put_starts_again_only_if_it_is_whole_and_uncommitted() {
    let (fake, client) = start().await;
    fake.fail_put(2, Status::unavailable("gone"));
    put(&client, batches(200)).send().await.unwrap();
    assert_eq!((fake.counts().puts, fake.counts().committed), (2, vec![200]));

    fake.fail_put(150, Status::unavailable("gone"));
    assert!(put(&client, batches(usize::MAX)).send().await.unwrap_err().message.contains("nothing was written"));
    // Fail the put after three messages: the schema, a batch and the commit.
    fake.fail_put(3, Status::unavailable("gone"));
    assert!(put(&client, batches(1)).send().await.unwrap_err().message.contains("unknown whether"));
    assert_eq!(fake.counts().puts, 4);
}

#[tokio::test]
async fn a_delete_that_may_have_arrived_is_not_repeated() {
    let (fake, client) = start().await;
    assert_eq!(client.delete(URL).await.unwrap_err().kind, ErrorKind::Unavailable);
    assert_eq!(fake.counts().deletes, 1);
}
