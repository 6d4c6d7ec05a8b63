//! Enforces `grpc-timeout` on a whole call: at the deadline its work is dropped, and it ends with `DEADLINE_EXCEEDED`.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use http::{HeaderMap, Response};
use http_body::{Body, Frame};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::message::Message;
use super::response::AnyBody;

/// Returns the deadline of a request that arrives now, if it has a `grpc-timeout` header.
pub(super) fn deadline_of(headers: &HeaderMap) -> Option<Instant> {
    Instant::now().checked_add(timeout(headers.get("grpc-timeout")?.to_str().ok()?)?)
}

/// Parses a `grpc-timeout` value, which is at most eight digits followed by a unit.
fn timeout(value: &str) -> Option<Duration> {
    let (digits, unit) = value.split_at_checked(value.len().checked_sub(1)?)?;
    let number: u64 = (digits.len() <= 8).then(|| digits.parse().ok())??;
    match unit {
        "H" => Some(Duration::from_hours(number)),
        "M" => Some(Duration::from_mins(number)),
        "S" => Some(Duration::from_secs(number)),
        "m" => Some(Duration::from_millis(number)),
        "u" => Some(Duration::from_micros(number)),
        "n" => Some(Duration::from_nanos(number)),
        _ => None,
    }
}

fn exceeded() -> Status {
    Status::deadline_exceeded("the caller's deadline was exceeded")
}

/// Applies `deadline` both to waiting for a response and to streaming its body.
pub(super) async fn within(deadline: Option<Instant>, response: impl Future<Output = Response<AnyBody>>) -> Response<AnyBody> {
    let Some(deadline) = deadline else { return response.await };
    match tokio::time::timeout_at(deadline, response).await {
        // A response without a body has its status in the headers, which must end the stream.
        Ok(response) if response.body().is_end_stream() => response,
        Ok(response) => response.map(|body| AnyBody::new(DeadlineBody::new(body, deadline))),
        Err(_) => exceeded().into_http(),
    }
}

/// A body that ends at a deadline. Each frame holds whole gRPC messages, so trailers may follow any of them.
struct DeadlineBody {
    /// Locked by the request's task while it polls the body, and once by the timer.
    state: Arc<Mutex<DeadlineState>>,
    /// The task that enforces the deadline. It is separate because the body is not polled while the client is not reading.
    _timer: AbortOnDropHandle<()>,
}

enum DeadlineState {
    Streaming(AnyBody, Waker),
    Expired,
    Ended,
}

impl DeadlineBody {
    fn new(body: AnyBody, deadline: Instant) -> Self {
        let state = Arc::new(Mutex::new(DeadlineState::Streaming(body, Waker::noop().clone())));
        let weak = Arc::downgrade(&state);
        let timer = tokio::spawn(async move {
            tokio::time::sleep_until(deadline).await;
            let Some(state) = weak.upgrade() else { return };
            let mut state = state.lock();
            if let DeadlineState::Streaming(_, waker) = &*state {
                waker.wake_by_ref();
                *state = DeadlineState::Expired;
            }
        });
        Self { state, _timer: AbortOnDropHandle::new(timer) }
    }
}

impl Body for DeadlineBody {
    type Data = Message;
    type Error = Box<dyn std::error::Error + Send + Sync>;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Message>, Self::Error>>> {
        let mut state = self.state.lock();
        let polled = match &mut *state {
            DeadlineState::Streaming(body, waker) => {
                waker.clone_from(cx.waker());
                Pin::new(body).poll_frame(cx)
            }
            DeadlineState::Expired => {
                let mut trailers = HeaderMap::new();
                let added = exceeded().add_header(&mut trailers);
                Poll::Ready(Some(added.map(|()| Frame::trailers(trailers)).map_err(Into::into)))
            }
            DeadlineState::Ended => Poll::Ready(None),
        };
        if matches!(&polled, Poll::Ready(next) if !matches!(next, Some(Ok(frame)) if frame.is_data())) {
            *state = DeadlineState::Ended;
        }
        polled
    }
}

#[cfg(test)]
mod tests {
    use futures::{Stream, StreamExt as _, stream};
    use http_body_util::BodyExt as _;

    use super::super::response::response_of;
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    async fn body_of(messages: impl Stream<Item = Message> + Send + Unpin + 'static) -> AnyBody {
        let response = response_of(messages.map(flightcache_proto::Result::<_>::Ok), Arc::default());
        within(Some(Instant::now() + TIMEOUT), async { response }).await.into_body()
    }

    /// Returns the gRPC status in the next frame, and asserts that no frame follows.
    async fn status_of(mut body: AnyBody) -> String {
        let trailers = body.frame().await.unwrap().unwrap().into_trailers().ok().unwrap();
        tokio::time::sleep(TIMEOUT * 2).await;
        assert!(body.frame().await.is_none());
        trailers["grpc-status"].to_str().unwrap().to_owned()
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_ends_at_its_deadline_and_not_before() {
        let started = Instant::now();
        let late = within(Some(started + TIMEOUT), std::future::pending()).await;
        assert_eq!((late.headers()["grpc-status"].to_str().unwrap(), started.elapsed()), ("4", TIMEOUT));
        assert!(late.body().is_end_stream());
        assert_eq!(status_of(body_of(stream::pending()).await).await, "4");
        assert_eq!(status_of(body_of(stream::empty()).await).await, "0");
    }

    #[tokio::test(start_paused = true)]
    async fn work_is_dropped_while_the_client_does_not_read() {
        let work = Arc::new(());
        let mut body = body_of(stream::repeat(Arc::clone(&work)).map(|_| Message::default())).await;
        tokio::time::sleep(TIMEOUT / 2).await;
        assert!(body.frame().await.unwrap().unwrap().is_data() && Arc::strong_count(&work) == 2);
        tokio::time::sleep(TIMEOUT).await;
        assert_eq!(Arc::strong_count(&work), 1);
        assert_eq!(status_of(body).await, "4");
    }

    #[test]
    fn timeouts_are_read() {
        assert_eq!(timeout("5S"), Some(Duration::from_secs(5)));
        assert_eq!(timeout("250m"), Some(Duration::from_millis(250)));
        for bad in ["", "S", "5", "5X", "123456789S", "-1S", "é"] {
            assert_eq!(timeout(bad), None, "{bad}");
        }
    }
}
