//! Tests of clients whose connections a [`Dialer`] opens.

use std::io;
use std::net::{Shutdown, SocketAddr};
use std::os::unix::net::UnixStream as StdUnixStream;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use flightcache::connect::Dialer;
use flightcache::{Client, ConnectOptions};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpStream, UnixStream};

use crate::fake::{Fake, rows, values, whole};

/// Relays Unix sockets to a server, and keeps the server's end of each.
#[derive(Debug)]
struct Relay {
    server: SocketAddr,
    ends: Mutex<Vec<StdUnixStream>>,
    /// Number of connections that were opened for requests. Health probes are not counted.
    dials: AtomicUsize,
}

impl Dialer for Relay {
    fn dial(self: Arc<Self>, may_start: bool) -> BoxFuture<'static, io::Result<UnixStream>> {
        self.dials.fetch_add(may_start.into(), Ordering::Relaxed);
        async move {
            let (client, end) = UnixStream::pair()?;
            let end = end.into_std()?;
            self.ends.lock().unwrap().push(end.try_clone()?);
            let (mut end, mut server) = (UnixStream::from_std(end)?, TcpStream::connect(self.server).await?);
            server.set_nodelay(true)?;
            tokio::spawn(async move { copy_bidirectional(&mut end, &mut server).await });
            Ok(client)
        }
        .boxed()
    }
}

async fn relayed() -> (Fake, Arc<Relay>, Client) {
    let fake = Fake::start().await;
    fake.answer_map(&whole(1, &fake));
    fake.answer_shares(vec![("a", rows([1, 2]))]);
    let relay = Arc::new(Relay { server: fake.address(), ends: Mutex::default(), dials: AtomicUsize::new(0) });
    let client = ConnectOptions::default().dialer(Arc::clone(&relay) as _).connect("grpc+unix:///unused").await.unwrap();
    (fake, relay, client)
}

#[tokio::test]
async fn an_open_connection_is_reused() {
    let (_fake, relay, client) = relayed().await;
    let mut dials = Vec::new();
    for _ in 0..3 {
        client.sql("SELECT 1").await.unwrap().collect().await.unwrap();
        dials.push(relay.dials.load(Ordering::Relaxed));
    }
    assert_eq!(dials, [dials[0]; 3]);
}

/// The runtime has one thread, so no background task can see the end of the connection before the statement is sent.
#[tokio::test]
async fn a_planned_statement_is_sent_once_and_not_over_a_closed_connection() {
    let (fake, relay, client) = relayed().await;
    for round in 1..=10 {
        let planned = client.sql("SELECT 1").await.unwrap();
        for end in relay.ends.lock().unwrap().drain(..) {
            end.shutdown(Shutdown::Both).unwrap();
        }
        assert_eq!(values(&planned.collect().await.unwrap()), [1, 2]);
        assert_eq!(fake.counts().gets.len(), round);
    }
}
