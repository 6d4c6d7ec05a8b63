//! Tests of exporting batches to a mock collector, with a paused clock.

use std::collections::VecDeque;
use std::future::ready;

use flightcache_proto::ErrorKind;
use http_body_util::{BodyExt as _, Full};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::body::Body;

use super::*;

type Answer = Result<ExportResponse, Status>;

/// Creates an exporter whose mock collector returns `answers` and then accepts everything. Also returns the times of its
/// requests.
fn exporting_to(answers: Vec<Answer>) -> (Export, Arc<Mutex<Vec<Instant>>>) {
    let asked = Arc::<Mutex<Vec<Instant>>>::default();
    let (note, answers) = (Arc::clone(&asked), Arc::new(Mutex::new(VecDeque::from(answers))));
    let collector = tower::service_fn(move |_: http::Request<Body>| {
        note.lock().push(Instant::now());
        let answer = answers.lock().pop_front().unwrap_or(Ok(ExportResponse::default()));
        ready(Ok::<_, tonic::transport::Error>(answer.map_or_else(Status::into_http, |response| taken(&response))))
    });
    let export = Export {
        collector: PeerChannel::new(collector),
        headers: MetadataMap::default(),
        resource: Resource::default(),
        dropped: IntCounter::new("dropped", "dropped").unwrap(),
        is_failing: false,
    };
    (export, asked)
}

/// Builds a successful gRPC response: a five-byte prefix, the message, and trailers with the status.
fn taken(response: &ExportResponse) -> http::Response<Body> {
    let message = response.encode_to_vec();
    let mut frame = vec![0_u8];
    frame.extend((message.len() as u32).to_be_bytes());
    frame.extend(message);
    let trailers = HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"))]);
    http::Response::new(Body::new(Full::new(Bytes::from(frame)).with_trailers(ready(Some(Ok(trailers))))))
}

fn busy() -> Answer {
    Err(Status::unavailable("busy"))
}

/// Returns a throttling error that requests a retry after `seconds`.
fn throttled(seconds: i64) -> Answer {
    let retry = RetryInfo { retry_delay: Some(prost_types::Duration { seconds, nanos: 0 }) };
    let type_url = "type.googleapis.com/google.rpc.RetryInfo".to_owned();
    let details = RpcStatus { details: vec![prost_types::Any { type_url, value: retry.encode_to_vec() }] };
    Err(Status::with_details(Code::ResourceExhausted, "too many", details.encode_to_vec().into()))
}

#[tokio::test(start_paused = true)]
async fn spans_are_sent_again_where_that_may_help() {
    let partial_success = Some(PartialSuccess { rejected_spans: 2, error_message: "too old".to_owned() });
    for (answers, attempts, dropped) in [
        (vec![], 1, 0),
        (vec![busy(), throttled(1)], 3, 0),
        (vec![busy(), busy(), busy(), busy(), busy()], 5, 3),
        (vec![Err(Status::unauthenticated("who asks?"))], 1, 3),
        (vec![Err(Status::resource_exhausted("too large"))], 1, 3),
        (vec![Ok(ExportResponse { partial_success })], 1, 2),
    ] {
        let (mut export, asked) = exporting_to(answers);
        export.send(vec![Span::default(); 3], &CancellationToken::new()).await;
        assert_eq!((asked.lock().len(), export.dropped.get()), (attempts, dropped));
    }
}

#[tokio::test(start_paused = true)]
async fn a_collector_is_left_alone_as_long_as_it_wants() {
    let (mut export, asked) = exporting_to(vec![busy(), busy(), throttled(30), throttled(3_600)]);
    export.send(vec![Span::default()], &CancellationToken::new()).await;
    let asked = asked.lock();
    let pauses: Vec<_> = asked.windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert!(pauses[0] >= FIRST_BACKOFF / 2 && pauses[1] >= FIRST_BACKOFF, "{pauses:?}");
    assert_eq!((pauses[2].as_secs(), pauses[3].as_secs()), (30, MAX_RETRY_DELAY.as_secs()));
}

#[tokio::test(start_paused = true)]
async fn a_server_that_ends_does_not_wait_until_then() {
    let (mut export, _) = exporting_to(vec![throttled(30), throttled(30)]);
    let (stop, began) = (CancellationToken::new(), Instant::now());
    tokio::join!(export.send(vec![Span::default()], &stop), async { stop.cancel() });
    assert_eq!((export.dropped.get(), began.elapsed()), (1, Duration::ZERO));
}

#[test]
fn headers_are_read_and_never_shown() {
    let headers = parse_headers("Authorization=Basic%20aHVzaA==, tenant = lake,").unwrap();
    assert_eq!(headers["authorization"], "Basic aHVzaA==");
    assert_eq!(headers["tenant"], "lake");
    assert!(!format!("{headers:?}").contains("lake"));
    assert!(parse_headers("").unwrap().is_empty());
    for wrong in ["hush", "=hush", "api key=hush", "api-key=hush%0A", "tenant=lake,hush"] {
        let error = parse_headers(wrong).unwrap_err();
        assert!(error.kind == ErrorKind::InvalidRequest && !error.message.contains("hush"), "{error}");
    }
}
