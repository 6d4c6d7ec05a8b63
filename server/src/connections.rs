//! The connections of a port: each in a task of its own, so many at a time.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use axum::serve::Listener;
use futures::StreamExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::transport::server::TcpIncoming;

/// A silent connection is probed after this time, which is shorter than load balancers wait before they drop one.
const KEEPALIVE_IDLE: Duration = Duration::from_mins(1);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 6;
/// The pause after a failure such as a lack of file descriptors, which would repeat at once.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// Accepts sockets with TCP keepalive, so that the connections of a host that has vanished end.
pub(crate) struct KeepAliveListener(TcpIncoming);

impl KeepAliveListener {
    pub(crate) fn new(tcp: TcpListener) -> Self {
        // Without `TCP_NODELAY`, a small response waits 40 ms.
        let incoming = TcpIncoming::from(tcp).with_nodelay(Some(true)).with_keepalive(Some(KEEPALIVE_IDLE));
        Self(incoming.with_keepalive_interval(Some(KEEPALIVE_INTERVAL)).with_keepalive_retries(Some(KEEPALIVE_PROBES)))
    }
}

impl Listener for KeepAliveListener {
    type Io = TcpStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        loop {
            match self.0.next().await {
                // A client that has left already has no address.
                Some(Ok(stream)) => {
                    if let Ok(address) = stream.peer_addr() {
                        return (stream, address);
                    }
                }
                Some(Err(error)) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                failed => {
                    tracing::error!(
                        error = failed.and_then(Result::err).map(tracing::field::display),
                        "cannot accept a connection"
                    );
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// Serves connections until told to stop; then lets those that are open end. Those beyond `max_connections` wait in the listener's queue.
/// Dropping it ends them.
pub(crate) async fn serve_connections<L: Listener, F: Future<Output = ()> + Send + 'static>(
    mut listener: L,
    max_connections: usize,
    stopped: watch::Receiver<bool>,
    serve: impl Fn(L::Io, L::Addr) -> F,
) {
    let mut connections = JoinSet::new();
    let mut stop = pin!(stop_requested(stopped));
    loop {
        tokio::select! {
            (stream, client) = listener.accept(), if connections.len() < max_connections => {
                connections.spawn(serve(stream, client));
            }
            Some(_) = connections.join_next() => {}
            () = &mut stop => break,
        }
    }
    // No one connects from here on.
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Returns once the server is to stop.
pub(crate) async fn stop_requested(mut stopped: watch::Receiver<bool>) {
    // The server being gone means to stop as well.
    let _ = stopped.wait_for(|stop| *stop).await;
}
