//! Sends the requests that modify a store. Unlike reads, they are never hedged, and a slow response does not indicate an
//! outage, because a large body takes long to send.
//!
//! An attempt that appeared to fail may have taken effect before it is retried. `upload.rs` detects this by recognising its own
//! object.

use std::sync::atomic::Ordering;
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use flightcache_proto::ErrorKind;
use http::header::{AUTHORIZATION, IF_NONE_MATCH};
use http::{HeaderValue, Method, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use md5::{Digest as _, Md5};
use object_store::aws::AwsAuthorizer;
use object_store::client::{HttpError, HttpRequest, HttpResponse};
use tokio::time::{Instant, timeout};

use super::blob_batch::is_batch;
use super::failure::xml_field;
use super::retry::with_retries;
use super::{Failure, Progress, RetryPolicy, Secrets, Shared, response};
use crate::aws::RenewedKeys;

/// The slowest upload rate that is tolerated. An attempt's timeout is extended by the time that its body takes at this rate.
const SLOWEST_BYTES_PER_SECOND: u64 = 256 << 10;
/// Timeout for completing a multipart upload. S3 sends the response headers immediately, but may then take minutes to assemble
/// the object.
const COMPLETION_TIMEOUT: Duration = Duration::from_mins(5);
const MAX_COMPLETION_BYTES: usize = 1 << 20;
const CONTENT_MD5: &str = "content-md5";

tokio::task_local! {
    static IF_ABSENT: ();
}

/// Runs `completion` so that the S3 multipart upload completes only if its key has no object yet. This uses a task-local flag,
/// because `object_store` has no such option and does not pass request extensions on.
pub(crate) async fn complete_if_absent<T>(completion: impl Future<Output = T>) -> T {
    IF_ABSENT.scope((), completion).await
}

impl Shared {
    /// Sends a write or delete request. Uploads carry a checksum only after the store has demanded one, because checksums cost
    /// time and directory buckets reject them.
    pub(super) async fn send_write(&self, request: HttpRequest) -> Result<HttpResponse, Failure> {
        if is_batch(&request) {
            return self.send_batch(request).await;
        }
        if request.method() != Method::PUT {
            return self.send_with_retries(request).await;
        }
        if !self.needs_checksums.load(Ordering::Relaxed) {
            match self.send_with_retries(request.clone()).await {
                Err(failure) if asks_for_checksum(&failure) => self.needs_checksums.store(true, Ordering::Relaxed),
                result => return result,
            }
        }
        self.send_with_retries(self.signed_again(with_checksum(request).await)).await
    }

    /// Signs `request` again, because AWS rejects a `Content-MD5` header that the signature does not cover. The region, the
    /// service and the body's digest are taken from the first signature.
    fn signed_again(&self, mut request: HttpRequest) -> HttpRequest {
        let text = |name: &str| Some(request.headers().get(name)?.to_str().ok()?.to_owned());
        let authorization = text(AUTHORIZATION.as_str()).unwrap_or_default();
        let mut scope = authorization.split(',').next().unwrap_or_default().rsplit('/').skip(1);
        let keys = self.upload_keys.get().and_then(RenewedKeys::latest);
        let Some(((service, region), keys)) = scope.next().zip(scope.next()).zip(keys) else { return request };
        let hex = text("x-amz-content-sha256").unwrap_or_default();
        let digest: Option<Vec<u8>> = (0..32).map(|at| u8::from_str_radix(hex.get(2 * at..2 * at + 2)?, 16).ok()).collect();
        request.headers_mut().remove("x-amz-security-token");
        AwsAuthorizer::new(&keys, service, region).with_sign_payload(digest.is_some()).authorize(&mut request, digest.as_deref());
        request
    }

    pub(super) async fn send_with_retries(&self, mut request: HttpRequest) -> Result<HttpResponse, Failure> {
        let mut policy = self.policy;
        if is_completion(&request) {
            policy = RetryPolicy { body_idle: COMPLETION_TIMEOUT, deadline: COMPLETION_TIMEOUT, ..policy };
            if IF_ABSENT.try_with(|()| ()).is_ok() {
                // This header can be added after signing, because S3 does not require the signature to cover it.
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
        let patience = policy.timeout + Duration::from_secs(request.body().content_length() as u64 / SLOWEST_BYTES_PER_SECOND);
        let response = match timeout(patience, self.execute(request)).await {
            Ok(Ok(accepted)) if accepted.status().is_success() => {
                let accepted = response::with_idle_timeout(accepted, policy, Progress::default(), None, None);
                if is_completion(request) { with_true_status(accepted).await } else { Ok(accepted) }
            }
            Ok(response) => response,
            Err(_) => return Err(Failure::silent(self.cloud, patience)),
        };
        let mut failure = match response {
            Ok(accepted) if accepted.status().is_success() => return Ok(accepted),
            Ok(refused) => Failure::of_write(self.cloud, refused, &Secrets::of(request)).await,
            Err(error) => Failure::unreached(&self.cloud.to_string(), request.uri(), &error),
        };
        if failure.status == Some(StatusCode::NOT_IMPLEMENTED) && request.headers().contains_key(IF_NONE_MATCH) {
            "the store has no conditional writes: it responds to If-None-Match with 501. Use mode replace, or set the source's option \
             conditional_put = \"disabled\", which allows appends with a token"
                .clone_into(&mut failure.message);
        }
        if failure.is_throttling() {
            self.throttled.inc();
        }
        Err(failure)
    }
}

fn is_completion(request: &HttpRequest) -> bool {
    request.method() == Method::POST && request.uri().query().is_some_and(|query| query.contains("uploadId="))
}

/// Gives the response of a multipart completion the status that matches its body. S3 sends 200 before it assembles the object,
/// and reports any later error in the body.
async fn with_true_status(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (mut head, body) = response.into_parts();
    let body = Limited::new(body, MAX_COMPLETION_BYTES).collect().await.map_err(|error| {
        error
            .downcast::<HttpError>()
            .map_or_else(|_| Failure::new(ErrorKind::Unavailable, "the response is too long".to_owned()).into(), |error| *error)
    })?;
    let body = body.to_bytes();
    head.status = match xml_field(&body, "Code").as_deref() {
        None if xml_field(&body, "ETag").is_some() => head.status,
        None => StatusCode::BAD_GATEWAY,
        Some("InternalError") => StatusCode::INTERNAL_SERVER_ERROR,
        Some("SlowDown" | "ServiceUnavailable") => StatusCode::SERVICE_UNAVAILABLE,
        Some("AccessDenied") => StatusCode::FORBIDDEN,
        Some("NoSuchUpload" | "NoSuchBucket") => StatusCode::NOT_FOUND,
        Some("PreconditionFailed") => StatusCode::PRECONDITION_FAILED,
        Some(_) => StatusCode::BAD_REQUEST,
    };
    Ok(HttpResponse::from_parts(head, body.into()))
}

/// Returns whether the store rejected an upload for lacking a checksum. AWS names the header in an `InvalidRequest` error, and
/// `MinIO` reports `MissingContentMD5`.
fn asks_for_checksum(failure: &Failure) -> bool {
    let message = failure.message.to_ascii_lowercase().replace('-', "");
    failure.status == Some(StatusCode::BAD_REQUEST) && (message.contains("contentmd5") || message.contains("xamzchecksum"))
}

async fn with_checksum(mut request: HttpRequest) -> HttpRequest {
    let mut body = request.body().clone();
    let mut digest = Md5::new();
    while let Some(Ok(frame)) = body.frame().await {
        digest.update(frame.data_ref().map_or(&[][..], |data| data));
        tokio::task::yield_now().await;
    }
    if let Ok(value) = HeaderValue::try_from(BASE64_STANDARD.encode(digest.finalize())) {
        request.headers_mut().insert(CONTENT_MD5, value);
    }
    request
}
