//! HTTP to the services that issue credentials: STS, SSO, OAuth servers, and the metadata services of instances and containers.

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use flightcache_proto::ErrorKind;
use http_body_util::{BodyExt as _, Limited};
use object_store::client::{HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService};
use object_store::{ClientOptions, CredentialProvider};

use super::client;
use super::failure::{Failure, describe};
use super::redact::Secrets;
use crate::url::Cloud;

/// Maximum time to obtain credentials, including all the requests that this takes.
pub(crate) const CREDENTIALS_TIMEOUT: Duration = Duration::from_secs(15);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(7);
/// Connect timeout for a metadata service. It is short because the service is local, and on a host without the service, packets
/// to its address may be dropped silently.
const METADATA_CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The HTTP client for credential services. Most sources never call such a service, so the inner clients are built on first
/// use.
#[derive(Clone)]
pub(crate) struct TokenService {
    options: Arc<ClientOptions>,
    /// The client for `https://` URLs, with the source's proxy and certificate authorities.
    remote: Arc<OnceLock<HttpClient>>,
    /// The client for `http://` URLs, which only metadata services use. It bypasses proxies, because a proxy would see the
    /// credentials, or respond with those of its own host.
    direct: Arc<OnceLock<HttpClient>>,
}

impl fmt::Debug for TokenService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenService")
    }
}

impl TokenService {
    pub(crate) fn new(options: &ClientOptions) -> Self {
        Self { options: Arc::new(options.clone()), remote: Arc::default(), direct: Arc::default() }
    }

    fn client(&self, is_plain: bool) -> Result<&HttpClient, String> {
        let slot = if is_plain { &self.direct } else { &self.remote };
        if let Some(client) = slot.get() {
            return Ok(client);
        }
        let client = if is_plain {
            let builder = reqwest::Client::builder().no_proxy().tls_built_in_root_certs(false);
            client::without_redirects(builder.connect_timeout(METADATA_CONNECT_TIMEOUT)).map_err(|error| describe(&error))?
        } else {
            client::of_source(&self.options)?
        };
        Ok(slot.get_or_init(|| client))
    }

    /// Sends `request` and reads the whole response. Also returns the parsed failure if the response has an error status.
    pub(crate) async fn exchange(&self, request: HttpRequest) -> Result<(http::Response<Bytes>, Option<Failure>), Failure> {
        const SERVICE: &str = "the credential service";
        let uri = request.uri().clone();
        let client = self.client(uri.scheme_str() == Some("http")).map_err(|e| Failure::new(ErrorKind::InvalidRequest, e))?;
        let secrets = Secrets::of(&request);
        let service = format!("{SERVICE} at {}", uri.host().unwrap_or_default());
        let exchange = async {
            let (head, body) = client.execute(request).await?.into_parts();
            let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
            Ok((head, body.map_err(|e| HttpError::new(HttpErrorKind::Decode, std::io::Error::other(e)))?.to_bytes()))
        };
        let exchanged = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await;
        let exchanged = exchanged.map_err(|_| Failure::silent(&service, REQUEST_TIMEOUT))?;
        let (head, body) = exchanged.map_err(|error: HttpError| Failure::unreached(SERVICE, &uri, &error))?;
        let failure = (!head.status.is_success()).then(|| Failure::of_token_service(&service, &head, &body, &secrets));
        Ok((http::Response::from_parts(head, body), failure))
    }
}

/// Serves the GCS and Azure credential providers of `object_store`. They never receive the body of an error response, because
/// they would quote all of it.
#[async_trait]
impl HttpService for TokenService {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let is_remote = request.uri().scheme_str() == Some("https");
        let failure = match self.exchange(request).await {
            Ok((response, None)) => return Ok(response.map(Into::into)),
            Ok((_, Some(failure))) | Err(failure) => failure,
        };
        // `object_store` retries errors of the kind `Request`. An unreachable metadata service is assumed not to exist, and is
        // not retried.
        let is_retried = failure.kind == ErrorKind::Unavailable && (is_remote || failure.status.is_some());
        Err(HttpError::new(if is_retried { HttpErrorKind::Request } else { HttpErrorKind::Unknown }, failure))
    }
}

impl HttpConnector for TokenService {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

/// A wrapper around an `object_store` credential provider that adds a timeout, and errors that say what to check.
pub(crate) struct BoundedCredentials<T> {
    provider: Arc<dyn CredentialProvider<Credential = T>>,
    cloud: Cloud,
    /// Whether a credential issuer is known to exist: either one is configured, or the metadata service has issued credentials
    /// before.
    has_issuer: std::sync::atomic::AtomicBool,
}

impl<T> BoundedCredentials<T> {
    pub(crate) fn new(provider: &Arc<dyn CredentialProvider<Credential = T>>, cloud: Cloud, is_configured: bool) -> Self {
        Self { provider: Arc::clone(provider), cloud, has_issuer: is_configured.into() }
    }
}

impl<T> fmt::Debug for BoundedCredentials<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BoundedCredentials({})", self.cloud)
    }
}

#[async_trait]
impl<T: Send + Sync> CredentialProvider for BoundedCredentials<T> {
    type Credential = T;

    async fn get_credential(&self) -> object_store::Result<Arc<T>> {
        use std::sync::atomic::Ordering::Relaxed;
        let failure = match tokio::time::timeout(CREDENTIALS_TIMEOUT, self.provider.get_credential()).await {
            Ok(Ok(credential)) => {
                self.has_issuer.store(true, Relaxed);
                return Ok(credential);
            }
            Ok(Err(error)) => Failure::find(&error).cloned().unwrap_or_else(|| Failure::new(ErrorKind::Denied, describe(&error))),
            Err(_) => Failure::silent("the credential service", CREDENTIALS_TIMEOUT),
        };
        // A 503 response shows that a metadata service exists, and is only overloaded.
        let is_overloaded = failure.kind == ErrorKind::Unavailable && failure.status.is_some();
        Err(self.cloud.without_credentials(failure, is_overloaded || self.has_issuer.load(Relaxed)).into())
    }
}

impl Cloud {
    /// Builds the error for a source that could not obtain credentials. `has_issuer` says whether a credential service is known
    /// to exist. If it is false, this host is probably not a cloud instance, so the error reports missing credentials instead
    /// of an outage.
    pub(crate) fn without_credentials(self, cause: Failure, has_issuer: bool) -> Failure {
        let Failure { kind, message, .. } = cause;
        // Name AWS instead of S3, because Glue and other catalogs use these credentials too.
        let provider = if self == Self::S3 { "AWS".to_owned() } else { self.to_string() };
        if has_issuer {
            return Failure::new(
                kind,
                format!("the server got no credentials for {provider}: {message}; see docs/reference/stores.md"),
            );
        }
        let variables = match self {
            Self::S3 => "AWS_PROFILE, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            Self::Gcs => "GOOGLE_APPLICATION_CREDENTIALS",
            Self::Azure => "AZURE_STORAGE_ACCOUNT_KEY, AZURE_STORAGE_SAS_TOKEN or AZURE_STORAGE_CONNECTION_STRING",
        };
        let cause = message.split("; check").next().unwrap_or_default();
        let message = format!(
            "the server has no credentials for {provider}: start it with {variables}, or see docs/reference/stores.md ({cause})"
        );
        Failure::new(ErrorKind::Denied, message)
    }
}
