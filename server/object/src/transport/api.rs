//! HTTP to a catalog: bounded in time, size and concurrency, retried, and with errors as one sentence without secrets.

use std::time::Duration;

use bytes::Bytes;
use flightcache_proto::{Error, ErrorKind, Result};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use reqwest::redirect::Policy;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{Mutex, Semaphore};
use url::Url;

use super::secret::MASK;
use super::sigv4::Signer;

/// Requests in flight to one catalog.
const MAX_REQUESTS: usize = 16;
const RETRIES: u32 = 3;
/// The longest pause before the first retry. It doubles with each further one.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);
const MAX_RETRY_AFTER: Duration = Duration::from_secs(2);
/// A response has a table's whole metadata, with all snapshots.
const MAX_RESPONSE_BYTES: usize = 128 << 20;
/// Larger responses are received one at a time, and parsed on a blocking thread.
const LARGE_RESPONSE_BYTES: usize = 2 << 20;
const MAX_ERROR_BYTES: usize = 64 << 10;
const MAX_MESSAGE_CHARS: usize = 300;
/// A shorter header value is no secret, and masking it would garble a message.
const MIN_SECRET_BYTES: usize = 4;

pub(super) struct Transport {
    client: reqwest::Client,
    timeout: Duration,
    requests: Semaphore,
    /// Held while a large response is in memory.
    large_response: Mutex<()>,
}

#[derive(Clone)]
pub(super) struct Request {
    pub(super) method: Method,
    pub(super) url: Url,
    /// Values that are marked as sensitive are masked in errors.
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    /// A secret in the body, to be masked in errors.
    pub(super) secret: Option<String>,
}

/// Why a request failed.
pub(super) struct Failure {
    pub(super) error: Error,
    /// The status of the response, if there was one.
    pub(super) status: Option<StatusCode>,
    /// The least pause before a retry. `None` if a retry is of no use.
    retry_after: Option<Duration>,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self { error, status: None, retry_after: None }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}

impl Request {
    pub(super) fn get(url: Url, headers: HeaderMap) -> Self {
        Self { method: Method::GET, url, headers, body: Bytes::new(), secret: None }
    }

    pub(super) fn post(url: Url, mut headers: HeaderMap, content_type: &'static str, body: String) -> Self {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
        Self { method: Method::POST, url, headers, body: body.into(), secret: None }
    }

    fn secrets(&self) -> impl Iterator<Item = &str> {
        let headers = self.headers.values().filter(|value| value.is_sensitive()).filter_map(|value| value.to_str().ok());
        headers.map(|value| value.trim_start_matches("Bearer ")).chain(self.secret.as_deref())
    }
}

impl Transport {
    /// `timeout` bounds each attempt, with its response's body.
    pub(super) fn new(timeout: Duration) -> Result<Self> {
        let client = reqwest::Client::builder()
            .redirect(Policy::none())
            .user_agent(concat!("flightcache/", env!("CARGO_PKG_VERSION")))
            .timeout(timeout)
            .build()
            .map_err(|e| Error::invalid(format!("no HTTP client: {}", innermost(&e))))?;
        Ok(Self { client, timeout, requests: Semaphore::new(MAX_REQUESTS), large_response: Mutex::default() })
    }

    /// Sends a request that is safe to repeat, and reads the fields of `T` from its JSON response.
    pub(super) async fn send<T: DeserializeOwned + Send + 'static>(
        &self,
        request: &Request,
        signer: Option<&Signer>,
    ) -> Result<T, Failure> {
        let mut retries = 0;
        loop {
            let mut attempt = request.clone();
            if let Some(signer) = signer {
                signer.sign(&mut attempt).await?;
            }
            match self.attempt(&attempt).await {
                Err(Failure { retry_after: Some(least), .. }) if retries < RETRIES => {
                    let backoff = (FIRST_BACKOFF * 2_u32.pow(retries)).mul_f64(rand::random_range(0.5..1.0));
                    tokio::time::sleep(backoff.max(least)).await;
                    retries += 1;
                }
                result => return result,
            }
        }
    }

    async fn attempt<T: DeserializeOwned + Send + 'static>(&self, request: &Request) -> Result<T, Failure> {
        // The semaphore is never closed.
        let _permit = self.requests.acquire().await;
        let mut sending = self.client.request(request.method.clone(), request.url.clone()).headers(request.headers.clone());
        if !request.body.is_empty() {
            sending = sending.body(request.body.clone());
        }
        let mut response = sending.send().await.map_err(|e| self.unreached(request, e))?;
        let mut body = Vec::new();
        if !response.status().is_success() {
            while body.len() < MAX_ERROR_BYTES
                && let Ok(Some(chunk)) = response.chunk().await
            {
                body.extend_from_slice(&chunk);
            }
            return Err(refusal(request, response.status(), response.headers(), &body));
        }
        let mut large = None;
        let stated_bytes = response.content_length().unwrap_or(0);
        while let Some(chunk) = response.chunk().await.map_err(|e| self.unreached(request, e))? {
            if stated_bytes.max((body.len() + chunk.len()) as u64) > MAX_RESPONSE_BYTES as u64 {
                let message = format!("the response has more than {} MiB", MAX_RESPONSE_BYTES >> 20);
                return Err(Error::new(ErrorKind::ResourceExhausted, message).into());
            }
            if large.is_none() && body.len() + chunk.len() > LARGE_RESPONSE_BYTES {
                large = Some(self.large_response.lock().await);
            }
            body.extend_from_slice(&chunk);
        }
        if large.is_none() {
            return Ok(parse(&body)?);
        }
        Ok(tokio::task::spawn_blocking(move || parse(&body)).await.map_err(|e| Error::internal(e.to_string()))??)
    }

    /// A timeout is not retried: the caller has waited long enough.
    fn unreached(&self, request: &Request, error: reqwest::Error) -> Failure {
        let server = request.url.origin().ascii_serialization();
        if error.is_timeout() {
            let message = format!("{server} did not respond within {}", humantime::format_duration(self.timeout));
            return Error::new(ErrorKind::Unavailable, message).into();
        }
        let message = format!("{server} cannot be reached: {}", innermost(&error.without_url()));
        Failure { error: Error::new(ErrorKind::Unavailable, message), status: None, retry_after: Some(Duration::ZERO) }
    }
}

fn innermost(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}

/// The parser's own messages quote values, which may be credentials. Only the name of a missing field is passed on.
fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    serde_json::from_slice(body).map_err(|error| {
        let text = error.to_string();
        let place = format!("line {} column {}", error.line(), error.column());
        let why = if text.starts_with("missing field") { text } else { format!("unexpected content at {place}") };
        Error::new(ErrorKind::Corrupt, format!("the response is not the JSON that the protocol has: {why}"))
    })
}

/// Reads an error response of Iceberg's REST API, of an OAuth server, or of AWS.
fn refusal(request: &Request, status: StatusCode, headers: &HeaderMap, body: &[u8]) -> Failure {
    let body: Value = serde_json::from_slice(body).unwrap_or_default();
    let first_of = |pointers: &[&str]| pointers.iter().find_map(|pointer| body.pointer(pointer)?.as_str());
    let header_text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let code = first_of(&["/error/type", "/error", "/__type"]).or_else(|| header_text("x-amzn-errortype"));
    // AWS may put a namespace before the code, and a URL after it.
    let code = code.and_then(|code| code.split(':').next()?.rsplit('#').next());
    let kind = match (status.as_u16(), code.unwrap_or_default()) {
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
    let stated = if status.is_redirection() {
        Some("redirects are not followed, so configure the final URL")
    } else {
        first_of(&["/error/message", "/error_description", "/message", "/Message"])
    };
    let mut text = [code, stated].into_iter().flatten().collect::<Vec<_>>().join(": ");
    for secret in request.secrets().filter(|secret| secret.len() >= MIN_SECRET_BYTES) {
        text = text.replace(secret, MASK);
    }
    let message = format!("HTTP {} {}", status.as_u16(), first_line(&text)).trim_end().to_owned();
    let pause = header_text("retry-after").and_then(|seconds| seconds.parse().ok()).map(Duration::from_secs).unwrap_or_default();
    let retry_after = (kind == ErrorKind::Unavailable).then_some(pause.min(MAX_RETRY_AFTER));
    Failure { error: Error::new(kind, message), status: Some(status), retry_after }
}

/// What a terminal may be shown of a catalog's text.
fn first_line(text: &str) -> String {
    text.lines().next().unwrap_or_default().chars().filter(|c| !c.is_control()).take(MAX_MESSAGE_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_have_a_kind_and_one_sentence_without_secrets() {
        let mut request = Request::get("https://catalog.example/".parse().unwrap(), HeaderMap::new());
        let mut bearer = HeaderValue::from_static("Bearer hush");
        bearer.set_sensitive(true);
        request.headers.insert(header::AUTHORIZATION, bearer);
        for (status, body, kind, message) in [
            (404, r#"{"error": {"message": "gone\n at a.b", "type": "NoSuch"}}"#, ErrorKind::NotFound, "HTTP 404 NoSuch: gone"),
            (401, r#"{"error": "bad", "error_description": "hush\u001b!"}"#, ErrorKind::Denied, "HTTP 401 bad: ********!"),
            (400, r#"{"__type": "aws#EntityNotFoundException"}"#, ErrorKind::NotFound, "HTTP 400 EntityNotFoundException"),
            (400, r#"{"__type": "ThrottlingException"}"#, ErrorKind::Unavailable, "HTTP 400 ThrottlingException"),
            (400, r#"{"Message": "too long"}"#, ErrorKind::InvalidRequest, "HTTP 400 too long"),
            (502, "<html>", ErrorKind::Unavailable, "HTTP 502"),
            (501, "", ErrorKind::Unsupported, "HTTP 501"),
        ] {
            let failure = refusal(&request, StatusCode::from_u16(status).unwrap(), &HeaderMap::new(), body.as_bytes());
            assert_eq!(failure.error, Error::new(kind, message));
            assert_eq!(failure.retry_after.is_some(), kind == ErrorKind::Unavailable);
        }
    }

    #[test]
    fn a_malformed_response_is_not_quoted() {
        let error = parse::<Vec<u8>>(br#"["hush"]"#).unwrap_err();
        assert!(error.kind == ErrorKind::Corrupt && !error.message.contains("hush"), "{error}");
    }
}
