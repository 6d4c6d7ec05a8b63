//! The gossip socket, which lets in only what may be of this cluster. With a cluster secret it is a [`SealedSocket`] inside.
//!
//! Tests: `server/cluster/src/tests.rs`, `server/cluster/src/tests/sealed.rs`.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use chitchat::transport::{RecvOutcome, SendOutcome, Socket, Transport};
use chitchat::{ChitchatEnvelope, ChitchatMessage, ProtocolVersion};
use lru::LruCache;
use prometheus::IntCounter;
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::codec::{self, Decoder};
use super::seal::{GossipKeys, MAX_DATAGRAM_BYTES, Refusal};

/// Addresses that are remembered as those of peers.
const MAX_PEERS: NonZeroUsize = NonZeroUsize::new(4_096).unwrap();
/// How long a socket that fails is left alone.
const PAUSE: Duration = Duration::from_millis(100);
/// How often the log says that clocks differ.
const BETWEEN_WARNINGS: Duration = Duration::from_mins(1);

/// Drops messages of other clusters, and answers that nobody asked for. Errors of single datagrams are no end of it.
pub(super) struct GossipSocket {
    socket: Box<dyn Socket>,
    cluster: String,
    /// Who was greeted, or greeted us by the cluster's name: only they may tell of members.
    peers: LruCache<SocketAddr, ()>,
    refused: IntCounter,
}

impl GossipSocket {
    pub(super) fn new(socket: Box<dyn Socket>, cluster: String, refused: IntCounter) -> Self {
        Self { socket, cluster, peers: LruCache::new(MAX_PEERS), refused }
    }

    fn admits(&mut self, from: SocketAddr, envelope: &ChitchatEnvelope) -> bool {
        match &envelope.message {
            // What is compressed may be a thousand times larger than it came.
            _ if envelope.version != ProtocolVersion::V0 => false,
            ChitchatMessage::Syn { cluster_id, .. } if *cluster_id == self.cluster => {
                self.peers.put(from, ());
                true
            }
            ChitchatMessage::SynAck { .. } | ChitchatMessage::Ack { .. } => self.peers.contains(&from),
            ChitchatMessage::Syn { .. } | ChitchatMessage::BadCluster => false,
        }
    }
}

#[async_trait]
impl Socket for GossipSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        self.socket.local_addr()
    }

    async fn send(&mut self, to: SocketAddr, envelope: ChitchatEnvelope) -> anyhow::Result<SendOutcome> {
        self.peers.put(to, ());
        Ok(self.socket.send(to, envelope).await.unwrap_or_else(|error| {
            flightcache_base::log!(debug, %to, %error, "gossip was not sent");
            SendOutcome { num_bytes_sent: 0 }
        }))
    }

    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        loop {
            match self.socket.recv().await {
                Ok(received) if self.admits(received.from_addr, &received.envelope) => return Ok(received),
                Ok(received) => {
                    self.refused.inc();
                    flightcache_base::log!(debug, from = %received.from_addr, "gossip refused");
                }
                Err(error) => {
                    flightcache_base::log!(warn, %error, "gossip cannot be received");
                    tokio::time::sleep(PAUSE).await;
                }
            }
        }
    }
}

/// A UDP socket whose datagrams are sealed. Nothing is decoded, let alone decompressed, before it is known to be authentic.
pub(super) struct SealedSocket {
    socket: UdpSocket,
    keys: GossipKeys,
    /// Milliseconds since 1970.
    clock: Arc<dyn Fn() -> u64 + Send + Sync>,
    refused: IntCounter,
    buffer: Vec<u8>,
    /// A message that was opened, and who sent it. chitchat drops `recv` when it has something else to do, and calls it again.
    decoding: Option<(SocketAddr, Decoder)>,
    warned: Option<Instant>,
}

impl SealedSocket {
    pub(super) async fn open(
        address: SocketAddr,
        keys: GossipKeys,
        clock: Arc<dyn Fn() -> u64 + Send + Sync>,
        refused: IntCounter,
    ) -> anyhow::Result<Self> {
        let socket = UdpSocket::bind(address).await?;
        Ok(Self { socket, keys, clock, refused, buffer: vec![0; MAX_DATAGRAM_BYTES], decoding: None, warned: None })
    }

    fn refuse(&mut self, from: SocketAddr, refusal: Refusal) {
        self.refused.inc();
        flightcache_base::log!(debug, %from, ?refusal, "gossip refused");
        let Refusal::ClockDifference(difference) = refusal else { return };
        if self.warned.is_none_or(|warned| warned.elapsed() >= BETWEEN_WARNINGS) {
            self.warned = Some(Instant::now());
            flightcache_base::log!(warn, %from, ?difference, "gossip refused: the clocks of the two nodes differ, or it is an old message sent again");
        }
    }
}

#[async_trait]
impl Socket for SealedSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.socket.local_addr()?)
    }

    async fn send(&mut self, to: SocketAddr, envelope: ChitchatEnvelope) -> anyhow::Result<SendOutcome> {
        let message = codec::encode(envelope).await?;
        let mut num_bytes_sent = 0;
        for datagram in self.keys.seal(&message, (self.clock)())? {
            num_bytes_sent += self.socket.send_to(&datagram, to).await?;
        }
        Ok(SendOutcome { num_bytes_sent })
    }

    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        loop {
            if let Some((from_addr, decoder)) = &mut self.decoding {
                let (from_addr, decoded) = (*from_addr, decoder.envelope().await);
                self.decoding = None;
                match decoded? {
                    Some(envelope) => return Ok(RecvOutcome { from_addr, envelope, num_bytes_received: 0 }),
                    None => self.refuse(from_addr, Refusal::NotDecoded),
                }
            }
            let (length, from) = self.socket.recv_from(&mut self.buffer).await?;
            match self.keys.open(&self.buffer[..length], (self.clock)()) {
                Ok(Some(message)) => self.decoding = Some((from, Decoder::new(&message).await?)),
                Ok(None) => {}
                Err(refusal) => self.refuse(from, refusal),
            }
        }
    }
}

/// A transport whose one socket is open already, so that its address is known before anybody is told of it.
pub(super) struct OpenTransport(Mutex<Option<Box<dyn Socket>>>);

impl OpenTransport {
    pub(super) fn new(socket: GossipSocket) -> Self {
        Self(Mutex::new(Some(Box::new(socket))))
    }
}

#[async_trait]
impl Transport for OpenTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        socket.ok_or_else(|| anyhow::anyhow!("the socket is taken"))
    }
}
