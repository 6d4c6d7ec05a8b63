//! Limits on what clients can make a server hold before it responds: connections, and bytes of requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use bytesize::ByteSize;
use flightcache::{ErrorKind, ScanRequest};
use flightcache_server::Settings;
use futures::StreamExt as _;
use futures::future::join_all;
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::Service as _;

use crate::store::TestStore;
use crate::support::{Cache, channel, file, settings, until, values};

const URL: &str = "s3://lake/t.parquet";
/// The HTTP/2 connection preface, followed by an empty `SETTINGS` frame.
const HELLO: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

async fn connect(cache: &Cache) -> TcpStream {
    TcpStream::connect(cache.server.flight_addr()).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn who_does_not_speak_http2_in_time_is_dropped() {
    let bounds = Settings { connections: 8, handshake_timeout: Duration::from_secs(1), ..settings() };
    let cache = Cache::serving_with(bounds, file(0, 10, 10, 1)).await;
    // Open three times as many connections as the limit allows.
    let mut silent = Vec::new();
    for said in [&b""[..], &HELLO[..1], &HELLO[..20]].into_iter().cycle().take(24) {
        let mut stream = connect(&cache).await;
        stream.write_all(said).await.unwrap();
        silent.push(stream);
    }
    let dropped = join_all(silent.iter_mut().map(async |stream| {
        let mut said = Vec::new();
        // The server closes the connection, or resets it if it has unread input.
        let _ = stream.read_to_end(&mut said).await;
    }));
    tokio::time::timeout(Duration::from_secs(30), dropped).await.expect("all are dropped");
    let client = flightcache::Client::connect(&format!("grpc://{}", cache.server.flight_addr())).await.unwrap();
    assert_eq!(values(&client.scan(URL).send().await.unwrap().collect().await.unwrap()).len(), 10);
    drop(client);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_beyond_the_bound_wait_for_others_to_end() {
    let bounds = Settings { connections: 5, ..settings() };
    let cache = Cache::with(bounds, TestStore::new()).await;
    let open = || cache.server.engine().metrics().connections.get();
    let before = open();
    let mut greeted = Vec::new();
    for _ in 0..20 {
        let mut stream = connect(&cache).await;
        stream.write_all(HELLO).await.unwrap();
        greeted.push(stream);
    }
    // The server's first message on an accepted connection is its `SETTINGS` frame.
    let mut answer = [0; 9];
    for stream in &mut greeted[..5 - before as usize] {
        stream.read_exact(&mut answer).await.unwrap();
    }
    assert_eq!(open(), 5);
    let last = greeted.last_mut().unwrap();
    assert!(last.try_read(&mut answer).is_err(), "nobody answers the last one yet");
    let mut last = greeted.pop().unwrap();
    drop(greeted);
    tokio::time::timeout(Duration::from_secs(30), last.read_exact(&mut answer)).await.expect("its turn comes").unwrap();
    assert!(open() <= 5);
    drop(last);
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_admin_port_serves_so_many_at_a_time_and_waits_so_long() {
    let timeout = Duration::from_secs(1);
    let bounds = Settings { connections: 1, handshake_timeout: timeout, ..settings() };
    let cache = Cache::lazily(bounds, TestStore::new()).await;
    let began = tokio::time::Instant::now();
    let ask = async |said: &[u8]| {
        let mut stream = TcpStream::connect(cache.server.admin_addr()).await.unwrap();
        stream.write_all(said).await.unwrap();
        stream
    };
    let request = b"GET /healthz HTTP/1.1\r\nhost: cache\r\n\r\n";
    let mut streams = [ask(b"").await, ask(&request[..30]).await, ask(request).await];
    let answers = join_all(streams.iter_mut().map(async |stream| {
        let mut answer = Vec::new();
        let _ = stream.read_to_end(&mut answer).await;
        String::from_utf8(answer).unwrap()
    }));
    let answers = tokio::time::timeout(Duration::from_secs(30), answers).await.expect("all connections end");
    assert!(answers[2].starts_with("HTTP/1.1 200") && answers[2].ends_with("ok\n"), "{answers:?}");
    assert!(!answers[0].contains("200") && !answers[1].contains("200"), "{answers:?}");
    assert!(began.elapsed() >= timeout * 2, "the last one waited for the others to time out");
    cache.stop().await;
}

/// Sends `bytes` bytes of a longer message, and then stalls until the sender of `leave` is dropped.
///
/// Returns the gRPC status code, if the server sends one.
async fn send_part(mut channel: Channel, path: &'static str, bytes: usize, mut leave: watch::Receiver<()>) -> Option<i32> {
    let mut head = BytesMut::new();
    head.put_u8(0);
    head.put_u32(3 << 20);
    let pieces = std::iter::once(head.freeze()).chain(std::iter::repeat_n(Bytes::from(vec![0; 16 << 10]), bytes >> 14));
    let pieces = futures::stream::iter(pieces.map(|piece| Ok::<_, tonic::Status>(Frame::data(piece))));
    let broken_off = futures::stream::once(async move {
        let _ = leave.changed().await;
        Err(tonic::Status::cancelled("the client leaves"))
    });
    let mut request = http::Request::new(Body::new(StreamBody::new(pieces.chain(broken_off))));
    *request.method_mut() = http::Method::POST;
    *request.uri_mut() = http::Uri::from_static(path);
    request.headers_mut().insert("content-type", http::HeaderValue::from_static("application/grpc"));
    std::future::poll_fn(|cx| channel.poll_ready(cx)).await.ok()?;
    let response = channel.call(request).await.ok()?;
    let status = |headers: &http::HeaderMap| headers.get("grpc-status")?.to_str().ok()?.parse().ok();
    if let Some(status) = status(response.headers()) {
        return Some(status);
    }
    let body = response.into_body().collect().await.ok()?;
    status(body.trailers()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_requests_take_bounded_memory_and_leave_room_for_small_ones() {
    let bounds = Settings { request_memory: ByteSize::mib(4), ..settings() };
    let cache = Cache::serving_with(bounds, file(0, 10, 10, 1)).await;
    for path in [
        "/arrow.flight.protocol.FlightService/DoGet",
        "/arrow.flight.protocol.FlightService/DoExchange",
        "/arrow.flight.protocol.FlightService/GetFlightInfo",
        "/arrow.flight.protocol.FlightService/DoAction",
    ] {
        let refused = Arc::new(AtomicUsize::new(0));
        let (stay, leave) = watch::channel(());
        // Send 24 requests of 600 KiB over 12 connections. The request memory holds fewer than 8 of these requests.
        let requests: Vec<_> = (0..24)
            .scan(None, |last: &mut Option<Channel>, at| {
                let channel = if at % 2 == 0 { channel(&cache.server) } else { last.clone()? };
                *last = Some(channel.clone());
                Some(channel)
            })
            .map(|channel| {
                let (refused, leave) = (Arc::clone(&refused), leave.clone());
                tokio::spawn(async move {
                    if send_part(channel, path, 600 << 10, leave).await == Some(tonic::Code::ResourceExhausted as i32) {
                        refused.fetch_add(1, Ordering::Relaxed);
                    }
                })
            })
            .collect();
        until("what is too much is refused", || refused.load(Ordering::Relaxed) >= 16).await;
        assert_eq!(cache.values(URL, "c0").await.unwrap().len(), 10, "{path}");
        // A client that disconnects releases the memory of its request.
        drop(stay);
        for request in requests {
            request.await.unwrap();
        }
        let padded = format!("{{\"url\": \"{URL}\"{}}}", " ".repeat(800 << 10));
        let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
        while cache.do_get(padded.clone()).await.is_err() {
            assert!(tokio::time::Instant::now() < deadline, "{path}: memory is not given back");
        }
    }
    cache.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn templates_take_bounded_memory() {
    let bounds = Settings { request_memory: ByteSize::mib(8), ..settings() };
    let cache = Cache::serving_with(bounds, file(0, 10, 10, 1)).await;
    let exchange = cache.client.exchange().await.unwrap();
    let template = || {
        let filter = Some(format!("c0 >= 0 /*{}*/", " ".repeat(100_000)));
        exchange.template(ScanRequest { filter, ..ScanRequest::new(URL) }).unwrap()
    };
    let mut templates = Vec::new();
    let error = loop {
        templates.push(template());
        match exchange.rows(templates.last().unwrap(), vec![3]).await {
            Ok(rows) => assert_eq!(values(&[rows]), [3]),
            Err(error) => break error,
        }
        assert!(templates.len() < 25, "2.5 MB of templates");
    };
    assert_eq!(error.kind, ErrorKind::ResourceExhausted, "{error}");
    assert!(templates.len() > 15, "{}", templates.len());
    templates.clear();
    assert_eq!(values(&[exchange.rows(&template(), vec![4]).await.unwrap()]), [4]);
    drop(exchange);
    cache.stop().await;
}

/// Each read by row number clones the shared scan parameters, but only while it runs. If all queued reads held a clone, they
/// would need three times the memory budget for requests.
#[tokio::test(flavor = "multi_thread")]
async fn many_reads_by_a_long_template_take_little() {
    let bounds = Settings { request_memory: ByteSize::mib(4), ..settings() };
    let cache = Cache::serving_with(bounds, file(0, 1_000, 1_000, 1)).await;
    let exchange = cache.client.exchange().await.unwrap();
    let filter = Some(format!("c0 >= 0 /*{}*/", " ".repeat(30_000)));
    let template = exchange.template(ScanRequest { filter, ..ScanRequest::new(URL) }).unwrap();
    let reads = join_all((0..100).map(|row| exchange.rows(&template, vec![row]))).await;
    for (row, read) in reads.into_iter().enumerate() {
        assert_eq!(values(&[read.unwrap()]), [row as i64]);
    }
    drop((exchange, template));
    cache.stop().await;
}
