//! `grpc-timeout` ends a whole call, also for a client that does not enforce it itself.

use std::time::Duration;

use arrow_flight::sql::{CommandStatementQuery, ProstMessageExt as _};
use arrow_flight::{FlightData, Ticket};
use prost::Message as _;
use tonic::{Code, Request};

use crate::support::{Cache, ManualClock, file, final_status, flight, until};

const URL: &str = "s3://lake/t.parquet";
const TIMEOUT: Duration = Duration::from_secs(5);

/// Returns a request with `grpc-timeout`. Tonic's client stops enforcing the timeout once it has the response's headers.
fn with_timeout<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(TIMEOUT);
    request
}

#[tokio::test]
async fn streams_end_at_their_deadline_and_free_their_work() {
    // The file has 16 MB, which is more than the connection buffers for a client that does not read.
    let cache = Cache::serving(file(0, 1_000_000, 100_000, 2)).await;
    let scan = Ticket::new(format!("{{\"url\": \"{URL}\"}}"));
    let statement = CommandStatementQuery { query: format!("SELECT * FROM '{URL}'"), transaction_id: None };
    let statement = Ticket::new(statement.as_any().encode_to_vec());
    let metrics = cache.server.engine().metrics();
    let active = || (metrics.active_scans.get(), metrics.active_statements.get());
    let client = || flight(&cache.server);

    let mut clock = ManualClock::stop();
    let mut unbounded = client().do_get(scan.clone()).await.unwrap().into_inner();
    let bounded = [
        client().do_get(with_timeout(scan)).await.unwrap().into_inner(),
        client().do_get(with_timeout(statement)).await.unwrap().into_inner(),
        client().do_exchange(with_timeout(futures::stream::pending::<FlightData>())).await.unwrap().into_inner(),
    ];
    assert_eq!(active(), (2, 1));
    clock.advance(TIMEOUT * 2).await;
    clock.resume();

    until("the work is dropped before the clients read on", || active() == (1, 0)).await;
    for mut stream in bounded {
        assert_eq!(final_status(&mut stream).await.code(), Code::DeadlineExceeded);
    }
    assert_eq!(final_status(&mut unbounded).await.code(), Code::Ok);
    cache.settled().await;
}
