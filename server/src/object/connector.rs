//! Counts every HTTP request that reaches a store, retries included, and what makes a retry.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use http_body_util::{BodyExt as _, Limited};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody, HttpService,
    ReqwestConnector,
};
use prometheus::IntCounter;

use super::odd_keys::mark_keys;

/// A page of a listing has 1,000 keys of 1,024 bytes at most.
const MAX_PAGE_BYTES: usize = 64 << 20;

/// The service that has the credentials of an EC2 instance. The library asks it when it was given none.
#[derive(Clone, Debug)]
pub(super) struct InstanceMetadata {
    /// What the URLs of all its requests begin with.
    prefix: Arc<str>,
}

impl InstanceMetadata {
    /// The service at a configured endpoint, or else at EC2's own address.
    pub(super) fn at(endpoint: Option<&str>) -> Self {
        let prefix = format!("{}/latest/", endpoint.unwrap_or("http://169.254.169.254"));
        // The library's requests have their URLs in normal form: without a default port, for one.
        Self { prefix: url::Url::parse(&prefix).map_or(prefix, String::from).into() }
    }

    /// Whether a URL, or the message of an error, is about a request to this service.
    pub(super) fn is_named_in(&self, text: &impl ToString) -> bool {
        text.to_string().contains(&*self.prefix)
    }
}

/// Counts the HTTP requests of one read, if it is among the extensions of the read's options.
#[derive(Clone, Debug, Default)]
pub(super) struct Attempts(Arc<AtomicU64>);

impl Attempts {
    /// How many there were after the first.
    pub(super) fn retries(&self) -> u64 {
        self.0.load(Ordering::Relaxed).saturating_sub(1)
    }
}

/// Connects as usual, and counts.
#[derive(Clone, Debug)]
pub(super) struct CountingConnector {
    pub(super) requests: IntCounter,
    pub(super) retried: IntCounter,
    pub(super) metadata: InstanceMetadata,
}

/// Gives all stores one client, so they share connections. They must have the same client options, and credentials that need no client.
#[derive(Debug)]
pub(super) struct SharedConnector {
    connector: CountingConnector,
    client: OnceLock<HttpClient>,
}

impl SharedConnector {
    pub(super) fn new(connector: CountingConnector) -> Self {
        Self { connector, client: OnceLock::new() }
    }
}

impl HttpConnector for SharedConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        if let Some(client) = self.client.get() {
            return Ok(client.clone());
        }
        let client = self.connector.connect(options)?;
        Ok(self.client.get_or_init(|| client).clone())
    }
}

#[derive(Debug)]
struct CountingService {
    client: HttpClient,
    requests: IntCounter,
    retried: IntCounter,
    metadata: InstanceMetadata,
    /// Whether any request was answered.
    has_answered: AtomicBool,
}

impl HttpConnector for CountingConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(CountingService {
            client,
            requests: self.requests.clone(),
            retried: self.retried.clone(),
            metadata: self.metadata.clone(),
            has_answered: AtomicBool::new(false),
        }))
    }
}

#[async_trait]
impl HttpService for CountingService {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        self.requests.inc();
        if let Some(attempts) = request.extensions().get::<Attempts>() {
            attempts.0.fetch_add(1, Ordering::Relaxed);
        }
        let is_for_credentials = self.metadata.is_named_in(request.uri());
        let is_listing = request.uri().query().is_some_and(|query| query.contains("list-type=2"));
        let response = self.client.execute(request).await;
        if response.is_ok() {
            self.has_answered.store(true, Ordering::Relaxed);
        } else if is_for_credentials && !self.has_answered.load(Ordering::Relaxed) {
            // This is no instance, and ten more attempts would take a second each. Errors of this kind are not retried.
            return response.map_err(|error| HttpError::new(HttpErrorKind::Unknown, error));
        }
        let is_retried = response.as_ref().map_or(true, |response| {
            let status = response.status();
            status.is_server_error() || matches!(status.as_u16(), 408 | 429)
        });
        if is_retried {
            self.retried.inc();
        }
        let response = response?;
        if is_listing && response.status().is_success() {
            return with_marked_keys(response).await.inspect_err(|_| self.retried.inc());
        }
        // A body that breaks off is read on by a request for the rest.
        let retried = self.retried.clone();
        Ok(response.map(|body| {
            HttpResponseBody::new(body.map_err(move |error| {
                retried.inc();
                error
            }))
        }))
    }
}

/// A page of a listing, whose keys the library can parse.
async fn with_marked_keys(response: HttpResponse) -> Result<HttpResponse, HttpError> {
    let (head, body) = response.into_parts();
    let page = Limited::new(body, MAX_PAGE_BYTES).collect().await.map_err(|error| match error.downcast::<HttpError>() {
        Ok(error) => *error,
        Err(error) => HttpError::new(HttpErrorKind::Decode, std::io::Error::other(error)),
    })?;
    Ok(HttpResponse::from_parts(head, mark_keys(&String::from_utf8_lossy(&page.to_bytes())).into()))
}

#[cfg(test)]
mod tests {
    use super::InstanceMetadata;

    #[test]
    fn a_store_on_the_same_host_is_not_the_metadata_service() {
        let metadata = InstanceMetadata::at(Some("http://127.0.0.1:9"));
        assert!(metadata.is_named_in(&"Error performing PUT http://127.0.0.1:9/latest/api/token in 1ms"));
        assert!(!metadata.is_named_in(&"http://127.0.0.1:9000/latest/a.parquet"));
        assert!(InstanceMetadata::at(Some("http://LOCALHOST:80")).is_named_in(&"http://localhost/latest/api/token"));
    }
}
