//! Tests of the transport against a scripted store, on a paused clock.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use flightcache_proto::ErrorKind;
use futures::future::join_all;
use http_body::Frame;
use http_body_util::StreamBody;
use object_store::client::{HttpErrorKind, HttpRequestBody, HttpResponseBody};
use parking_lot::Mutex;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const LATENCY: Duration = Duration::from_millis(30);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Behaviour {
    Up,
    Refuses,
    Hangs,
    Status(u16),
    /// Responds with this status, but only for the object that `request` names.
    Broken(u16),
    Slow(Duration),
    /// Throttles when more than this many requests are in flight.
    Capacity(usize),
    /// Sends this many bytes, ten seconds apart, and then stalls.
    Trickles(usize),
}

#[derive(Debug)]
struct Store {
    behaviour: Mutex<Behaviour>,
    requests: AtomicUsize,
    in_flight: AtomicUsize,
}

#[derive(Debug)]
struct Service(Arc<Store>);

#[async_trait]
impl HttpService for Service {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let store = &self.0;
        store.requests.fetch_add(1, Relaxed);
        let behaviour = *store.behaviour.lock();
        let others = store.in_flight.fetch_add(1, Relaxed);
        sleep(if let Behaviour::Slow(time) = behaviour { time } else { LATENCY }).await;
        store.in_flight.fetch_sub(1, Relaxed);
        let status = match behaviour {
            Behaviour::Refuses => return Err(HttpError::new(HttpErrorKind::Connect, std::io::Error::other("refused"))),
            Behaviour::Hangs => std::future::pending().await,
            Behaviour::Status(status) => status,
            Behaviour::Broken(status) if request.uri().path() == "/lake/t" => status,
            Behaviour::Capacity(capacity) if others >= capacity => 503,
            Behaviour::Trickles(bytes) => {
                let byte = |_| sleep(10 * SECOND).map(|()| Ok(Frame::data(Bytes::from_static(b"x"))));
                let frames = futures::stream::iter(0..bytes).then(byte).chain(futures::stream::pending());
                return Ok(HttpResponse::new(HttpResponseBody::new(StreamBody::new(frames))));
            }
            _ => 200,
        };
        Ok(http::Response::builder().status(status).body(Bytes::new().into()).unwrap())
    }
}

fn transport_with(behaviour: Behaviour, policy: RetryPolicy) -> (Transport, Arc<Store>) {
    let store = Arc::new(Store { behaviour: Mutex::new(behaviour), requests: 0.into(), in_flight: 0.into() });
    let client = HttpClient::new(Service(Arc::clone(&store)));
    (Transport::over(client, Cloud::S3, false, policy, &Metrics::new().unwrap()), store)
}

fn transport(behaviour: Behaviour) -> (Transport, Arc<Store>) {
    transport_with(behaviour, RetryPolicy::new(DEFAULT_TIMEOUT, DEFAULT_RETRIES))
}

fn request() -> HttpRequest {
    http::Request::get("https://store.example/lake/t").body(HttpRequestBody::empty()).unwrap()
}

async fn get(transport: &Transport) -> Result<(), ErrorKind> {
    transport.send(request()).await.map(drop).map_err(|failure| failure.kind)
}

const OUTAGES: [Behaviour; 4] = [Behaviour::Refuses, Behaviour::Hangs, Behaviour::Status(503), Behaviour::Status(500)];

#[tokio::test(start_paused = true)]
async fn requests_to_a_store_that_is_down_share_probes_and_fail_in_time() {
    for behaviour in OUTAGES {
        let (transport, store) = transport(behaviour);
        let began = Instant::now();
        assert_eq!(join_all((0..200).map(|_| get(&transport))).await, [Err(ErrorKind::Unavailable); 200], "{behaviour:?}");
        // This request simulates a second step of the same scan.
        assert_eq!(get(&transport).await, Err(ErrorKind::Unavailable));
        assert!(began.elapsed() < 30 * SECOND, "{behaviour:?} took {:?}", began.elapsed());
        let probes = store.requests.load(Relaxed) - 200;
        assert!((5..25).contains(&probes), "{behaviour:?} had {probes} probes");
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_succeed_soon_after_an_outage() {
    for (behaviour, requests) in OUTAGES.into_iter().flat_map(|behaviour| [(behaviour, 1), (behaviour, 20)]) {
        let (transport, store) = transport(behaviour);
        let recovery = async {
            sleep(7 * SECOND).await;
            assert!(transport.0.admission.outage().is_some(), "{behaviour:?}");
            *store.behaviour.lock() = Behaviour::Up;
            Instant::now()
        };
        let (outcomes, recovered_at) = tokio::join!(join_all((0..requests).map(|_| get(&transport))), recovery);
        assert_eq!(outcomes, vec![Ok(()); requests], "{behaviour:?}");
        assert!(recovered_at.elapsed() < 3 * SECOND, "{behaviour:?} took {:?}", recovered_at.elapsed());
        assert!(transport.0.admission.outage().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_is_not_retried_and_is_no_outage() {
    for (status, kind) in [(403, ErrorKind::Denied), (404, ErrorKind::NotFound), (412, ErrorKind::Changed)] {
        let (transport, store) = transport(Behaviour::Status(status));
        assert_eq!(join_all((0..10).map(|_| get(&transport))).await, [Err(kind); 10]);
        assert_eq!(store.requests.load(Relaxed), 10);
        assert!(transport.0.admission.outage().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_store_is_waited_for_as_long_as_the_settings_allow() {
    let (by_default, _) = transport(Behaviour::Slow(20 * SECOND));
    assert_eq!(get(&by_default).await, Ok(()));
    let (by_default, _) = transport(Behaviour::Slow(50 * SECOND));
    assert_eq!(get(&by_default).await, Err(ErrorKind::Unavailable));
    let (raised, _) = transport_with(Behaviour::Slow(50 * SECOND), RetryPolicy::new(60 * SECOND, DEFAULT_RETRIES));
    assert_eq!(get(&raised).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn throttling_lowers_the_requests_in_flight() {
    let (transport, store) = transport(Behaviour::Capacity(4));
    let reader = |_| async {
        for _ in 0..20 {
            get(&transport).await.unwrap();
        }
    };
    join_all((0..64).map(reader)).await;
    let throttled = store.requests.load(Relaxed) - 64 * 20;
    assert!((60..64 * 20 / 2).contains(&throttled), "{throttled} requests were throttled");
}

#[tokio::test(start_paused = true)]
async fn a_body_times_out_only_when_it_stops_flowing() {
    let (transport, _) = transport(Behaviour::Trickles(100));
    let frames = transport.send(request()).await.unwrap().into_body().bytes_stream();
    let frames: Vec<bool> = frames.map(|frame| frame.is_ok()).take(101).collect().await;
    assert_eq!(frames, [[true; 100].as_slice(), &[false]].concat());
}

#[tokio::test(start_paused = true)]
async fn a_read_that_waits_for_a_store_that_is_down_frees_its_permit() {
    let (transport, _) = transport(Behaviour::Hangs);
    let permits = flightcache_base::fair_queue::FairQueue::new(1, 0);
    let meter = flightcache_base::telemetry::meter::ScanMeter::default();
    let progress = Progress::default();
    let _guard = progress.hold(permits.acquire(meter.as_ref(), None).await);
    let mut request = request();
    request.extensions_mut().insert(progress);
    tokio::select! {
        _ = transport.send(request) => panic!("the permit was held to the end"),
        _ = permits.acquire(meter.as_ref(), None) => {}
    }
}

#[tokio::test(start_paused = true)]
async fn a_broken_object_neither_delays_nor_fails_reads_of_others() {
    for (status, retries) in [(500, 0), (500, DEFAULT_RETRIES), (503, 2)] {
        let (transport, _) = transport_with(Behaviour::Broken(status), RetryPolicy::new(DEFAULT_TIMEOUT, retries));
        let broken = |_| async {
            loop {
                get(&transport).await.unwrap_err();
            }
        };
        let healthy = async {
            for number in 0..8 {
                sleep(7 * SECOND).await;
                let began = Instant::now();
                let request = http::Request::get(format!("https://store.example/lake/{number}")).body(HttpRequestBody::empty());
                assert!(transport.send(request.unwrap()).await.is_ok());
                assert!(began.elapsed() < SECOND / 4, "{:?}", began.elapsed());
            }
        };
        tokio::select! {
            _ = join_all((0..16).map(broken)) => {}
            () = healthy => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn requests_for_many_objects_share_probes_too() {
    let (transport, store) = transport(Behaviour::Status(503));
    get(&transport).await.unwrap_err();
    let before = store.requests.load(Relaxed);
    let request = |number| http::Request::get(format!("https://store.example/lake/{number}")).body(HttpRequestBody::empty());
    let began = Instant::now();
    assert!(join_all((0..1000).map(|number| transport.send(request(number).unwrap()))).await.iter().all(Result::is_err));
    assert!(began.elapsed() <= DEFAULT_DEADLINE && store.requests.load(Relaxed) - before < 60);
}
