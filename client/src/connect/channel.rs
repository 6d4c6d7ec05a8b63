//! A channel that adds the caller's credentials and trace context to every call.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use flightcache_proto::SpanContext;
use flightcache_proto::route::USER_HEADER;
use flightcache_proto::span::TRACEPARENT_HEADER;
use flightcache_proto::zones::ZONE_HEADER;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::header::AUTHORIZATION;
use http::{HeaderName, HeaderValue, Request, Response};
use http_body_util::{BodyExt as _, Full};
use tonic::body::Body;
use tonic::transport::{Channel, Error};
use tonic::{Code, Status};
use tower::Service;

use super::credentials::Credentials;
use super::dialer::DialedChannel;

/// Path prefix of the Flight service. Its calls send one request message each, except for `DoExchange` and `DoPut`.
const FLIGHT_PATH: &str = "/arrow.flight.protocol.FlightService/";
/// Path of `DoExchange`, a call that streams many request messages.
pub(crate) const DO_EXCHANGE_PATH: &str = "/arrow.flight.protocol.FlightService/DoExchange";
const DO_PUT_PATH: &str = "/arrow.flight.protocol.FlightService/DoPut";

/// The gRPC status code `UNAUTHENTICATED`, as it appears in the `grpc-status` header.
const UNAUTHENTICATED: &str = "16";

/// A channel that adds the caller's credentials to every call. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct AuthorizedChannel {
    channel: Channel,
    /// Supplies a new channel after the server has closed the connection. Set only with a dialer.
    dialed: Option<Arc<DialedChannel>>,
    identity: Option<Arc<Identity>>,
    zone: Option<HeaderValue>,
    context: CallContext,
}

/// The context that an outgoing gRPC call inherits from the request that caused it, such as the user and the tracing span.
#[derive(Clone, Debug, Default)]
pub(crate) struct CallContext {
    /// Receives another node's report of how much it would have read from the object store without a cache. The lock guards
    /// only this value.
    pub(crate) demand: Option<std::sync::Arc<std::sync::Mutex<flightcache_proto::action::StoreReads>>>,
    pub(crate) span: Option<SpanContext>,
    /// The user on whose behalf a server makes the call.
    pub(crate) user: Option<HeaderValue>,
    /// The cookie of the SQL session that a scan runs in.
    pub(crate) cookie: Option<HeaderValue>,
    pub(crate) on_warning: Option<crate::warnings::WarningHandler>,
}

/// The caller's credentials, and the location of the server that receives them.
#[derive(Debug)]
struct Identity {
    credentials: Arc<dyn Credentials>,
    server: String,
}

impl AuthorizedChannel {
    /// Wraps a channel to the location `server`. The caller must have checked that credentials may be sent there.
    pub(super) fn new(channel: Channel, credentials: Option<Arc<dyn Credentials>>, server: String, zone: Option<&str>) -> Self {
        let identity = credentials.map(|credentials| Arc::new(Identity { credentials, server }));
        Self { channel, dialed: None, identity, zone: zone.and_then(|zone| zone.parse().ok()), context: CallContext::default() }
    }

    pub(super) fn dialed_by(self, dialed: DialedChannel) -> Self {
        Self { dialed: Some(Arc::new(dialed)), ..self }
    }

    /// Returns a clone for the next call. With a dialer, the clone avoids a connection that the server has already closed.
    pub(crate) fn for_call(&self) -> Self {
        let mut clone = self.clone();
        if let Some(dialed) = &self.dialed {
            clone.channel = dialed.get();
        }
        clone
    }

    pub(crate) fn within(self, context: &CallContext) -> Self {
        Self { context: context.clone(), ..self }
    }
}

impl Service<Request<Body>> for AuthorizedChannel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = BoxFuture<'static, Result<Response<Body>, Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.channel.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(traceparent) = self.context.span.and_then(|span| HeaderValue::from_str(&span.to_string()).ok()) {
            request.headers_mut().insert(TRACEPARENT_HEADER, traceparent);
        }
        if let Some(user) = &self.context.user {
            request.headers_mut().insert(USER_HEADER, user.clone());
        }
        request.headers_mut().extend(self.context.cookie.clone().map(|cookie| (http::header::COOKIE, cookie)));
        request.headers_mut().extend(self.zone.clone().map(|zone| (HeaderName::from_static(ZONE_HEADER), zone)));
        let response = if let Some(identity) = self.identity.clone() {
            // `poll_ready` was called on `self.channel`, so the call must use that instance and leave the clone behind.
            let next = self.channel.clone();
            identity.send(std::mem::replace(&mut self.channel, next), request).boxed()
        } else {
            self.channel.call(request).boxed()
        };
        let Some(handler) = self.context.on_warning.clone() else { return response };
        response.inspect(move |response| response.iter().for_each(|response| handler.read(response.headers()))).boxed()
    }
}

impl Identity {
    /// Sends a request with credentials. If the server rejects them and fresh credentials are available, sends the request once
    /// more.
    async fn send(self: Arc<Self>, mut channel: Channel, request: Request<Body>) -> Result<Response<Body>, Error> {
        let (mut head, body) = request.into_parts();
        let told = match self.authorization() {
            Ok(told) => told,
            Err(status) => return Ok(status.into_http()),
        };
        head.headers.extend(told.clone().map(|told| (AUTHORIZATION, told)));
        let path = head.uri.path();
        if path == DO_EXCHANGE_PATH || path == DO_PUT_PATH || !path.starts_with(FLIGHT_PATH) {
            // The body of a streaming request is not buffered, so it cannot be resent with fresh credentials. Send it once,
            // without a retry.
            return channel.call(Request::from_parts(head, body)).await;
        }
        let body = match body.collect().await {
            Ok(body) => body.to_bytes(),
            Err(status) => return Ok(status.into_http()),
        };
        let request = |head| Request::from_parts(head, Body::new(Full::new(body.clone())));
        let answer = channel.call(request(head.clone())).await?;
        if answer.headers().get("grpc-status").is_none_or(|status| status != UNAUTHENTICATED) {
            return Ok(answer);
        }
        self.credentials.expire();
        match self.authorization() {
            Ok(Some(fresh)) if told.as_ref() != Some(&fresh) => {
                head.headers.insert(AUTHORIZATION, fresh);
                poll_fn(|cx| channel.poll_ready(cx)).await?;
                channel.call(request(head)).await
            }
            Ok(_) => Ok(answer),
            Err(status) => Ok(status.into_http()),
        }
    }

    fn authorization(&self) -> Result<Option<HeaderValue>, Status> {
        let mut told = self.credentials.authorization(&self.server);
        if let Ok(Some(told)) = &mut told {
            // Keeps the header's value out of logs.
            told.set_sensitive(true);
        }
        told.map_err(|error| Status::new(Code::from_i32(error.kind.grpc_code()), error.message))
    }
}
