//! The HTTP client that `aws-config` uses here. Its default client would add a second cryptography library to the build.

use std::sync::Arc;

use aws_smithy_runtime_api::client::http::{
    HttpClient, HttpConnector, HttpConnectorFuture, HttpConnectorSettings, SharedHttpConnector,
};
use aws_smithy_runtime_api::client::orchestrator::{HttpRequest, HttpResponse};
use aws_smithy_runtime_api::client::result::ConnectorError;
use aws_smithy_runtime_api::client::runtime_components::RuntimeComponents;
use aws_smithy_types::body::SdkBody;
use bytes::Bytes;
use flightcache_proto::ErrorKind;
use http::{HeaderValue, StatusCode, Uri};
use parking_lot::Mutex;

use crate::transport::{Failure, TokenService};

const IMDS_TOKEN_PATH: &str = "/latest/api/token";
const IMDS_TOKEN_HEADER: &str = "x-aws-ec2-metadata-token";
const IMDS_TTL_HEADER: &str = "x-aws-ec2-metadata-token-ttl-seconds";
/// A placeholder token for version 1 of the instance metadata service, which the SDK does not support. The SDK is given this
/// token, and the token is removed from its requests before they are sent.
const IMDS_V1_TOKEN: &str = "imds-v1";
/// A placeholder URI for the container credential agent. The SDK rejects `http://` for an agent on another host, so the SDK is
/// given this URI, which is replaced with the real URI in its requests.
pub(super) const CONTAINER_STAND_IN: &str = "http://127.0.0.1:9/container-credentials";
const SSO_PATHS: [&str; 2] = ["/federation/credentials", "/token"];
pub(super) const SSO_ADVICE: &str = "run `aws sso login`";

/// How a request to a credential service ended.
#[derive(Clone, Debug)]
pub(super) enum Outcome {
    Responded,
    Failed(Failure),
    /// The instance metadata service is unreachable or has no role, so this host may not be an EC2 instance.
    NoInstance(Failure),
}

/// The HTTP client for one search for credentials. It records the outcome of its last request.
#[derive(Clone, Debug)]
pub(super) struct CredentialClient {
    service: TokenService,
    allows_imds_v1: bool,
    /// The real URI that replaces [`CONTAINER_STAND_IN`] in requests.
    container_uri: Option<Uri>,
    /// The outcome of the most recent request. The lock is held only to read or replace the value.
    last_outcome: Arc<Mutex<Option<Outcome>>>,
}

impl CredentialClient {
    pub(super) fn new(service: TokenService, allows_imds_v1: bool, container_uri: Option<Uri>) -> Self {
        Self { service, allows_imds_v1, container_uri, last_outcome: Arc::default() }
    }

    /// Returns the outcome of the most recent request, or `None` before the first request.
    pub(super) fn last_outcome(&self) -> Option<Outcome> {
        self.last_outcome.lock().clone()
    }

    async fn send(self, request: HttpRequest) -> Result<HttpResponse, ConnectorError> {
        let request = request.try_into_http1x().map_err(|error| ConnectorError::user(error.into()))?;
        let mut request = request.map(|body| Bytes::copy_from_slice(body.bytes().unwrap_or_default()).into());
        if request.headers().get(IMDS_TOKEN_HEADER).is_some_and(|token| token == IMDS_V1_TOKEN) {
            request.headers_mut().remove(IMDS_TOKEN_HEADER);
        }
        let is_of_instance = request.uri().path().contains("/latest/");
        let is_of_sso = SSO_PATHS.contains(&request.uri().path());
        if let Some(uri) = self.container_uri.clone().filter(|_| request.uri() == CONTAINER_STAND_IN) {
            *request.uri_mut() = uri;
        }
        let may_fall_back = self.allows_imds_v1 && request.uri().path().ends_with(IMDS_TOKEN_PATH);
        let exchanged = self.service.exchange(request).await;
        let failure = exchanged.as_ref().map_or_else(|failure| Some(failure.clone()), |(_, failure)| failure.clone());
        let outcome = match failure {
            None => Outcome::Responded,
            Some(failure) if is_of_instance && (failure.status.is_none() || failure.kind != ErrorKind::Unavailable) => {
                Outcome::NoInstance(failure)
            }
            Some(failure) if is_of_sso && failure.kind == ErrorKind::Denied => {
                Outcome::Failed(Failure::new(failure.kind, format!("{failure}; {SSO_ADVICE}")))
            }
            Some(failure) => Outcome::Failed(failure),
        };
        *self.last_outcome.lock() = Some(outcome);
        let mut response = match exchanged {
            Ok((response, _)) => response,
            // The SDK does not retry this kind of error. An unreachable metadata service is assumed not to exist.
            Err(failure) if is_of_instance => return Err(ConnectorError::other(failure.into(), None)),
            Err(failure) => return Err(ConnectorError::io(failure.into())),
        };
        if may_fall_back && response.status() == StatusCode::FORBIDDEN {
            response = http::Response::new(Bytes::from_static(IMDS_V1_TOKEN.as_bytes()));
            response.headers_mut().insert(IMDS_TTL_HEADER, HeaderValue::from_static("21600"));
        }
        HttpResponse::try_from(response.map(SdkBody::from)).map_err(|error| ConnectorError::other(error.into(), None))
    }
}

impl HttpConnector for CredentialClient {
    fn call(&self, request: HttpRequest) -> HttpConnectorFuture {
        HttpConnectorFuture::new(self.clone().send(request))
    }
}

impl HttpClient for CredentialClient {
    fn http_connector(&self, _: &HttpConnectorSettings, _: &RuntimeComponents) -> SharedHttpConnector {
        SharedHttpConnector::new(self.clone())
    }
}
