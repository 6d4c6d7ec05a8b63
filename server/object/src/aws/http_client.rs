//! The HTTP client of `aws-config`. Its own would bring a second library of cryptography.

use std::sync::{Arc, Mutex, PoisonError};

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

use crate::transport::{Failure, TokenService};

const IMDS_TOKEN_PATH: &str = "/latest/api/token";
const IMDS_TOKEN_HEADER: &str = "x-aws-ec2-metadata-token";
const IMDS_TTL_HEADER: &str = "x-aws-ec2-metadata-token-ttl-seconds";
/// The SDK has no version 1 of the metadata service. It is given this token instead, which is taken off its requests.
const IMDS_V1_TOKEN: &str = "imds-v1";
/// The SDK refuses `http://` for a container's agent on another host. It is given this address instead, which is replaced in its requests.
pub(super) const CONTAINER_STAND_IN: &str = "http://127.0.0.1:9/container-credentials";
const SSO_PATHS: [&str; 2] = ["/federation/credentials", "/token"];
pub(super) const SSO_ADVICE: &str = "run `aws sso login`";

/// How a request to a credential service ended.
#[derive(Clone, Debug)]
pub(super) enum Outcome {
    Responded,
    Failed(Failure),
    /// The instance's metadata service cannot be reached or has no role, so this may be no instance.
    NoInstance(Failure),
}

/// The client of one search for credentials.
#[derive(Clone, Debug)]
pub(super) struct CredentialClient {
    service: TokenService,
    allows_imds_v1: bool,
    /// What [`CONTAINER_STAND_IN`] stands for.
    container_uri: Option<Uri>,
    /// The lock guards reading and replacing only.
    last_outcome: Arc<Mutex<Option<Outcome>>>,
}

impl CredentialClient {
    pub(super) fn new(service: TokenService, allows_imds_v1: bool, container_uri: Option<Uri>) -> Self {
        Self { service, allows_imds_v1, container_uri, last_outcome: Arc::default() }
    }

    /// `None` before the first request.
    pub(super) fn last_outcome(&self) -> Option<Outcome> {
        self.last_outcome.lock().unwrap_or_else(PoisonError::into_inner).clone()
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
        *self.last_outcome.lock().unwrap_or_else(PoisonError::into_inner) = Some(outcome);
        let mut response = match exchanged {
            Ok((response, _)) => response,
            // The SDK does not retry this kind. A metadata service that cannot be reached is not there.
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
