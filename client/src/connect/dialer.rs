//! A hook that lets the caller open the client's connections to a single local server.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::{fmt, io};

use futures::future::BoxFuture;
use futures::{FutureExt as _, TryFutureExt as _};
use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;

/// A custom way to connect to a server. If a client has a dialer, it opens all connections through the dialer and ignores the
/// addresses that the cluster advertises.
#[doc(hidden)]
pub trait Dialer: fmt::Debug + Send + Sync {
    /// Connects to the server, and starts it first if it has ended and `may_start` is set. The client applies no timeout.
    fn dial(self: Arc<Self>, may_start: bool) -> BoxFuture<'static, io::Result<UnixStream>>;
}

#[derive(Clone, Debug)]
pub(super) struct DialingConnector {
    pub(super) dialer: Arc<dyn Dialer>,
    pub(super) may_start: bool,
}

impl tower::Service<Uri> for DialingConnector {
    type Response = TokioIo<UnixStream>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        Arc::clone(&self.dialer).dial(self.may_start).map_ok(TokioIo::new).boxed()
    }
}
