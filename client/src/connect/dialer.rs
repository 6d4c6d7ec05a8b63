//! A hook that lets the caller open the client's connections to a single local server.

use std::io::Write as _;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream as StdUnixStream;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll};
use std::{fmt, io};

use futures::future::BoxFuture;
use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::UnixStream;
use tokio::runtime::Handle;
use tonic::transport::{Channel, Endpoint};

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

/// A channel that connects through a [`Dialer`]. The channel is replaced when the server has closed its connection.
///
/// A [`Channel`] reconnects only after its background task has seen the connection end. Until then, it would send requests to a
/// server that has ended, and a statement that fails in this way cannot be sent again.
#[derive(Debug)]
pub(super) struct DialedChannel {
    endpoint: Endpoint,
    connector: DialingConnector,
    runtime: Handle,
    /// The lock is held to check and replace the channel, which does not block. It is taken before the connector's lock.
    current: Mutex<(Channel, WatchingConnector)>,
}

/// A connector that can check the socket that it has opened last.
#[derive(Clone, Debug)]
struct WatchingConnector {
    connector: DialingConnector,
    /// The most recently opened socket, or `None` before the first connection. The lock guards one read or one write.
    socket: Arc<Mutex<Option<Weak<StdUnixStream>>>>,
}

/// A connection, and a duplicate of its descriptor for `is_closed`. The connector holds only a weak reference to the duplicate,
/// so both close together.
struct WatchedStream {
    stream: UnixStream,
    _watched: Arc<StdUnixStream>,
}

impl DialedChannel {
    pub(super) fn new(endpoint: Endpoint, connector: DialingConnector) -> Self {
        let current = Mutex::new(lazy_channel(&endpoint, &connector));
        Self { endpoint, connector, runtime: Handle::current(), current }
    }

    /// Returns a channel whose connection is open, or that connects when it is used.
    pub(super) fn get(&self) -> Channel {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if current.1.is_closed() {
            let _entered = self.runtime.enter();
            *current = lazy_channel(&self.endpoint, &self.connector);
        }
        current.0.clone()
    }
}

fn lazy_channel(endpoint: &Endpoint, connector: &DialingConnector) -> (Channel, WatchingConnector) {
    let watching = WatchingConnector { connector: connector.clone(), socket: Arc::default() };
    let connecting = watching.clone();
    (endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| connecting.clone().connect())), watching)
}

impl WatchingConnector {
    /// Asks the kernel whether the connection has ended. An empty write sends nothing, but it fails on a closed connection.
    fn is_closed(&self) -> bool {
        let Some(socket) = self.socket.lock().unwrap_or_else(PoisonError::into_inner).clone() else { return false };
        socket.upgrade().is_none_or(|socket| (&*socket).write(&[]).is_err_and(|error| error.kind() == io::ErrorKind::BrokenPipe))
    }

    async fn connect(self) -> io::Result<TokioIo<WatchedStream>> {
        let Self { connector, socket } = self;
        let stream = connector.dialer.dial(connector.may_start).await?;
        let watched = Arc::new(StdUnixStream::from(stream.as_fd().try_clone_to_owned()?));
        *socket.lock().unwrap_or_else(PoisonError::into_inner) = Some(Arc::downgrade(&watched));
        Ok(TokioIo::new(WatchedStream { stream, _watched: watched }))
    }
}

impl AsyncRead for WatchedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

/// This stream does not forward vectored writes, because `writev` raises `SIGPIPE` on a closed socket.
///
/// HTTP/2 sends a `GOAWAY` frame when a channel is dropped, even if the server has ended. The signal would then terminate
/// a program that does not ignore it.
impl AsyncWrite for WatchedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
