//! An HTTP client for a JSON API, such as a catalog, with limits on time, response size and concurrency.
//!
//! It shares retries, the parsing of error responses and the masking of secrets with the object stores. Attempts are not
//! hedged, do not follow redirects, and are not counted in the store metrics.

use std::time::Duration;

use flightcache_proto::{Error, ErrorKind, Result};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, RETRY_AFTER};
use http::response::Parts;
use http::{HeaderMap, HeaderValue, Method, Uri};
use http_body_util::BodyExt as _;
use object_store::client::{HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody};
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, Semaphore};
use url::Url;

use super::client::without_redirects;
pub use super::failure::Failure;
use super::failure::{code_and_message, error_body, root_cause};
use super::redact::Secrets;
use super::retry::with_retries;

/// Maximum number of requests in flight to one API.
const MAX_REQUESTS: usize = 16;
const RETRIES: usize = 3;
const MAX_RETRY_AFTER: Duration = Duration::from_secs(2);
/// Maximum size of a response, in bytes. It is large because a catalog returns a table's whole metadata, with all snapshots.
const MAX_RESPONSE_BYTES: usize = 128 << 20;
/// Size in bytes above which responses are received one at a time, and parsed on a blocking thread.
const LARGE_RESPONSE_BYTES: usize = 2 << 20;

/// The client through which all requests to one API are sent.
pub struct ApiClient {
    client: HttpClient,
    timeout: Duration,
    requests: Semaphore,
    /// Held while a large response is in memory.
    large_response: Mutex<()>,
}

/// Signs requests. Each attempt is signed again, because signatures and keys expire.
pub trait Sign: Sync {
    fn sign(&self, request: &mut HttpRequest) -> impl Future<Output = Result<()>> + Send;
}

/// Builds a GET request. Header values that are marked as sensitive are masked in errors, like all credentials.
pub fn get(url: &Url, headers: HeaderMap) -> Result<HttpRequest> {
    let mut request = HttpRequest::new(HttpRequestBody::empty());
    *request.uri_mut() = url.as_str().parse().map_err(|e| Error::invalid(format!("the request's URL: {e}")))?;
    *request.headers_mut() = headers;
    Ok(request)
}

/// Builds a POST request. Credentials in a form or JSON body are masked in errors too.
pub fn post(url: &Url, mut headers: HeaderMap, content_type: &'static str, body: String) -> Result<HttpRequest> {
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    let mut request = get(url, headers)?.map(|_| body.into());
    *request.method_mut() = Method::POST;
    Ok(request)
}

impl ApiClient {
    /// Creates a client. `timeout` limits each attempt, including the time to receive the response body.
    pub fn new(timeout: Duration) -> Result<Self> {
        let builder = reqwest::Client::builder().user_agent(concat!("flightcache/", env!("CARGO_PKG_VERSION"))).timeout(timeout);
        let client = without_redirects(builder).map_err(|e| Error::invalid(format!("no HTTP client: {}", root_cause(&e))))?;
        Ok(Self { client, timeout, requests: Semaphore::new(MAX_REQUESTS), large_response: Mutex::default() })
    }

    /// Sends a request that is safe to repeat, and reads the fields of `T` from its JSON response.
    pub async fn send<T: DeserializeOwned + Send + 'static>(
        &self,
        request: &HttpRequest,
        signer: Option<&impl Sign>,
    ) -> Result<T, Failure> {
        with_retries(|| self.attempt(request.clone(), signer), |attempts| attempts <= RETRIES).await
    }

    async fn attempt<T: DeserializeOwned + Send + 'static>(
        &self,
        mut request: HttpRequest,
        signer: Option<&impl Sign>,
    ) -> Result<T, Failure> {
        if let Some(signer) = signer {
            signer.sign(&mut request).await?;
        }
        // Acquiring the permit cannot fail, because the semaphore is never closed.
        let _permit = self.requests.acquire().await;
        let unreached = |error| self.unreached(request.uri(), &error);
        let (head, mut frames) = self.client.execute(request.clone()).await.map_err(unreached)?.into_parts();
        if !head.status.is_success() {
            return Err(refusal(&head, &error_body(frames).await, &Secrets::of(&request)));
        }
        let stated_bytes = head.headers.get(CONTENT_LENGTH).and_then(number).unwrap_or(0);
        let mut body = Vec::new();
        let mut large = None;
        while let Some(frame) = frames.frame().await {
            let chunk = frame.map_err(unreached)?.into_data().unwrap_or_default();
            if stated_bytes.max((body.len() + chunk.len()) as u64) > MAX_RESPONSE_BYTES as u64 {
                let message = format!("the response has more than {} MiB", MAX_RESPONSE_BYTES >> 20);
                return Err(Failure::new(ErrorKind::ResourceExhausted, message));
            }
            if large.is_none() && body.len() + chunk.len() > LARGE_RESPONSE_BYTES {
                large = Some(self.large_response.lock().await);
            }
            body.extend_from_slice(&chunk);
        }
        if large.is_none() {
            return Ok(parse(&body)?);
        }
        Ok(tokio::task::spawn_blocking(move || parse(&body)).await.map_err(Error::internal_from)??)
    }

    /// Converts a transport error to a failure. A timeout is not retried, because the caller has already waited long enough.
    fn unreached(&self, uri: &Uri, error: &HttpError) -> Failure {
        let server = Url::parse(&uri.to_string()).map_or_default(|url| url.origin().ascii_serialization());
        let is_timeout = error.kind() == HttpErrorKind::Timeout;
        let message = if is_timeout {
            format!("{server} did not respond within {}", humantime::format_duration(self.timeout))
        } else {
            format!("{server} cannot be reached: {}", root_cause(error))
        };
        Failure { is_transient: !is_timeout, ..Failure::new(ErrorKind::Unavailable, message) }
    }
}

fn number(header: &HeaderValue) -> Option<u64> {
    header.to_str().ok()?.parse().ok()
}

/// Parses a JSON response. The parser's messages quote values, which may be credentials, so an error reports only a position or
/// the name of a missing field.
fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    serde_json::from_slice(body).map_err(|error| {
        let text = error.to_string();
        let place = format!("line {} column {}", error.line(), error.column());
        let why = if text.starts_with("missing field") { text } else { format!("unexpected content at {place}") };
        Error::new(ErrorKind::Corrupt, format!("the response is not the JSON that the protocol has: {why}"))
    })
}

/// Converts an error response from Iceberg's REST API, an OAuth server or AWS to a failure.
fn refusal(head: &Parts, body: &[u8], secrets: &Secrets) -> Failure {
    let (code, stated) = code_and_message(head, body);
    let kind = match (head.status.as_u16(), code.as_str()) {
        (404, _) | (400, "EntityNotFoundException") => ErrorKind::NotFound,
        (401 | 403 | 419, _)
        | (
            400,
            "AccessDeniedException"
            | "UnrecognizedClientException"
            | "InvalidSignatureException"
            | "IncompleteSignatureException"
            | "ExpiredTokenException"
            | "MissingAuthenticationTokenException",
        ) => ErrorKind::Denied,
        (300..400 | 405 | 406 | 501, _) => ErrorKind::Unsupported,
        (408 | 429 | 500.., _) | (400, "ThrottlingException" | "OperationTimeoutException" | "InternalServiceException") => {
            ErrorKind::Unavailable
        }
        _ => ErrorKind::InvalidRequest,
    };
    let stated = if head.status.is_redirection() { "redirects are not followed, so configure the final URL" } else { &stated };
    // Keep only the first line of the message, because further lines are a stack trace.
    let texts = [secrets.redact(&code), secrets.redact_before(stated, "\n")];
    let text = texts.into_iter().filter(|text| !text.is_empty()).collect::<Vec<_>>().join(": ");
    let retry_after = head.headers.get(RETRY_AFTER).and_then(number).map_or_default(Duration::from_secs);
    Failure {
        is_transient: kind == ErrorKind::Unavailable,
        retry_after: retry_after.min(MAX_RETRY_AFTER),
        status: Some(head.status),
        ..Failure::new(kind, format!("HTTP {} {text}", head.status.as_u16()).trim_end().to_owned())
    }
}

#[cfg(test)]
mod tests;
