//! Adapts successful responses to the form that `object_store` expects.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use flightcache_proto::ErrorKind;
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, RANGE};
use http::{HeaderValue, StatusCode, Uri};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt as _, Limited};
use object_store::client::{HttpError, HttpRequest, HttpResponse, HttpResponseBody};
use prometheus::IntCounter;
use tokio::time::{Instant, Sleep, sleep_until};

use super::RetryPolicy;
use super::crawl::CrawlWarnings;
use super::failure::Failure;
use super::progress::Progress;
use crate::odd_keys::mark_keys;
use crate::url::Cloud;

/// Maximum size of one listing page, in bytes. A page has at most 5,000 keys of 1,024 bytes each.
const MAX_PAGE_BYTES: usize = 64 << 20;

/// Reads a whole listing page, checks that it is a listing, and marks the keys that `object_store` could not parse.
pub(super) async fn listing(cloud: Cloud, uri: &Uri, response: HttpResponse) -> Result<HttpResponse, Failure> {
    let (head, body) = response.into_parts();
    let page = Limited::new(body, MAX_PAGE_BYTES).collect().await.map_err(|error| match error.downcast::<HttpError>() {
        Ok(error) => Failure::unreached(&cloud.to_string(), uri, &error),
        Err(_) => Failure::new(ErrorKind::ResourceExhausted, format!("a page of more than {MAX_PAGE_BYTES} bytes")),
    })?;
    let page = page.to_bytes();
    let page = String::from_utf8_lossy(&page);
    let (root, key) = if cloud == Cloud::Azure { ("EnumerationResults", "Name") } else { ("ListBucket", "Key") };
    // `object_store` would treat any other XML, such as a proxy's login page, as an empty listing.
    if !page.contains(root) && !page.contains("ListObjects") {
        let message = format!("the response is no listing of {cloud}; check the source's endpoint and the proxy");
        return Err(Failure::new(ErrorKind::InvalidRequest, message));
    }
    let mut marked = mark_keys(&page, key);
    // Also mark the directories of a listing with a delimiter. Azure uses the same element for them as for keys.
    if marked.contains("<CommonPrefixes>") {
        marked = mark_keys(&marked, "Prefix");
    }
    Ok(HttpResponse::from_parts(head, marked.into()))
}

/// Converts a 200 response to a range request into a 206 response, which `object_store` requires. HTTP allows a server to
/// respond with 200 and the whole object. Fails if the store ignored the range and sent more than was requested.
pub(super) fn as_partial(cloud: Cloud, request: &HttpRequest, mut response: HttpResponse) -> Result<HttpResponse, Failure> {
    let range = request.headers().get(RANGE).and_then(|range| range.to_str().ok()?.strip_prefix("bytes=")?.split_once('-'));
    let Some((first, last)) = range.filter(|_| response.status() == StatusCode::OK) else { return Ok(response) };
    if !response.headers().contains_key(CONTENT_RANGE) {
        let size = response.headers().get(CONTENT_LENGTH).and_then(|size| size.to_str().ok()?.parse::<u64>().ok());
        let is_whole = |size: &u64| match (first, last.parse::<u64>()) {
            ("", Ok(suffix_bytes)) => suffix_bytes >= *size,
            ("0", Ok(last)) => last.saturating_add(1) >= *size,
            (first, _) => first == "0",
        };
        let Some(size) = size.filter(is_whole) else {
            let message =
                format!("{cloud} ignored the range and sent the whole object; check that the store and the proxy pass Range on");
            return Err(Failure::new(ErrorKind::Unsupported, message));
        };
        let Some(last) = size.checked_sub(1) else {
            let failure = Failure::new(ErrorKind::Unavailable, "the object is empty".to_owned());
            return Err(Failure { status: Some(StatusCode::RANGE_NOT_SATISFIABLE), ..failure });
        };
        if let Ok(whole) = HeaderValue::from_str(&format!("bytes 0-{last}/{size}")) {
            response.headers_mut().insert(CONTENT_RANGE, whole);
        }
    }
    *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    Ok(response)
}

/// Wraps `response` so that its body fails if no data arrives in time. `broken` counts the bodies that fail. `warnings` gets
/// a body that is very slow, with the URI of its request.
pub(super) fn with_idle_timeout(
    response: HttpResponse,
    policy: RetryPolicy,
    progress: Progress,
    broken: Option<IntCounter>,
    warnings: Option<(CrawlWarnings, Uri)>,
) -> HttpResponse {
    response.map(|body| {
        let timer = Box::pin(sleep_until(Instant::now()));
        HttpResponseBody::new(WatchedBody { body, policy, progress, broken, warnings, timer, waiting_since: None })
    })
}

struct WatchedBody {
    body: HttpResponseBody,
    policy: RetryPolicy,
    progress: Progress,
    broken: Option<IntCounter>,
    warnings: Option<(CrawlWarnings, Uri)>,
    timer: Pin<Box<Sleep>>,
    /// When the idle timeout began. It runs only while the consumer waits for data from the store, so a slow consumer
    /// cannot trigger it.
    waiting_since: Option<Instant>,
}

impl Body for WatchedBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        let this = self.get_mut();
        let frame = if let Poll::Ready(frame) = Pin::new(&mut this.body).poll_frame(context) {
            frame
        } else {
            if this.waiting_since.is_none() {
                this.waiting_since = Some(Instant::now());
                let idle_at = Instant::now() + this.policy.body_idle;
                this.timer.as_mut().reset(idle_at.min(this.progress.deadline(this.policy.deadline)));
            }
            ready!(this.timer.as_mut().poll(context));
            Some(Err(Failure::silent("the store", this.progress.idle()).into()))
        };
        let waited = this.waiting_since.take().map_or(Duration::ZERO, |since| since.elapsed());
        match (&frame, &this.broken) {
            (Some(Ok(frame)), _) => {
                let pace = this.progress.receive(frame.data_ref().map_or(0, Bytes::len), waited);
                if let Some((warnings, uri)) = this.warnings.as_ref().filter(|_| pace.is_crawling()) {
                    warnings.warn(uri, pace);
                }
            }
            (Some(Err(_)), Some(broken)) => broken.inc(),
            _ => {}
        }
        Poll::Ready(frame)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
