//! Requests that change a store. Unlike reads they are never hedged, and their silence is no sign of an outage: a large body takes long.
//!
//! A retry may follow an attempt that took effect. `upload.rs` recognises its own object then.

use std::time::Duration;

use http::header::IF_NONE_MATCH;
use http::{HeaderValue, Method};
use object_store::client::{HttpRequest, HttpResponse};
use tokio::time::{Instant, timeout};

use super::retry::with_retries;
use super::{Failure, Progress, RetryPolicy, Secrets, Shared, response};

/// An attempt's timeout is extended by the time that its body takes at this rate.
const SLOWEST_BYTES_PER_SECOND: u64 = 256 << 10;
/// S3 sends the head of its response at once, and may then take minutes to assemble an object.
const COMPLETION_TIMEOUT: Duration = Duration::from_mins(5);

tokio::task_local! {
    static IF_ABSENT: ();
}

/// Completes a multipart upload to S3 only if its key has no object. The library has no option for that, and passes no extensions on.
pub(crate) async fn complete_if_absent<T>(completion: impl Future<Output = T>) -> T {
    IF_ABSENT.scope((), completion).await
}

impl Shared {
    pub(super) async fn send_write(&self, mut request: HttpRequest) -> Result<HttpResponse, Failure> {
        let mut policy = self.policy;
        if request.method() == Method::POST && request.uri().query().is_some_and(|query| query.contains("uploadId=")) {
            policy = RetryPolicy { body_idle: COMPLETION_TIMEOUT, deadline: COMPLETION_TIMEOUT, ..policy };
            if IF_ABSENT.try_with(|()| ()).is_ok() {
                // The signature need not cover this header.
                request.headers_mut().insert(IF_NONE_MATCH, HeaderValue::from_static("*"));
            }
        }
        let mut first_failed_at = None;
        let may_retry = |attempts| {
            let is_late = first_failed_at.get_or_insert_with(Instant::now).elapsed() >= self.policy.deadline;
            let is_retried = attempts <= policy.retries && !is_late;
            self.retried.inc_by(is_retried.into());
            is_retried
        };
        with_retries(|| self.attempt_write(&request, policy), may_retry).await
    }

    async fn attempt_write(&self, request: &HttpRequest, policy: RetryPolicy) -> Result<HttpResponse, Failure> {
        self.requests.inc();
        let patience = policy.timeout + Duration::from_secs(request.body().content_length() as u64 / SLOWEST_BYTES_PER_SECOND);
        let failure = match timeout(patience, self.client.execute(request.clone())).await {
            Ok(Ok(accepted)) if accepted.status().is_success() => {
                return Ok(response::with_idle_timeout(accepted, policy, Progress::default(), None));
            }
            Ok(Ok(refused)) => Failure::of_write(self.cloud, refused, &Secrets::of(request)).await,
            Ok(Err(error)) => Failure::unreached(&self.cloud.to_string(), request.uri(), &error),
            Err(_) => Failure::silent(self.cloud, patience),
        };
        if failure.is_throttling() {
            self.throttled.inc();
        }
        Err(failure)
    }
}
