//! The gossip socket, which filters out messages that cannot be from this cluster. With a cluster secret, it wraps a
//! [`SealedSocket`].
//!
//! Tests: `server/cluster/src/tests.rs`, `server/cluster/src/tests/sealed.rs`.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use chitchat::transport::{RecvOutcome, SendOutcome, Socket, Transport};
use chitchat::{ChitchatEnvelope, ChitchatMessage, ProtocolVersion};
use lru::LruCache;
use parking_lot::Mutex;
use prometheus::IntCounter;
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::codec::{self, Decoder};
use super::seal::{GossipKeys, MAX_DATAGRAM_BYTES, Refusal};

/// Maximum number of peer addresses that are remembered.
const MAX_PEERS: NonZeroUsize = NonZeroUsize::new(4_096).unwrap();
/// Delay before receiving again after a socket error.
const PAUSE: Duration = Duration::from_millis(100);
/// Minimum interval between warnings that the nodes' clocks differ.
const BETWEEN_WARNINGS: Duration = Duration::from_mins(1);

/// A socket that drops messages from other clusters, and unsolicited responses. An error on a single datagram does not
/// stop gossip.
pub(super) struct GossipSocket {
    socket: Box<dyn Socket>,
    cluster: String,
    /// The addresses that this node has sent to, or that opened an exchange with the right cluster name. Only these
    /// addresses may send membership data.
    peers: LruCache<SocketAddr, ()>,
    refused: IntCounter,
}

impl GossipSocket {
    pub(super) fn new(socket: Box<dyn Socket>, cluster: String, refused: IntCounter) -> Self {
        Self { socket, cluster, peers: LruCache::new(MAX_PEERS), refused }
    }

    fn admits(&mut self, from: SocketAddr, envelope: &ChitchatEnvelope) -> bool {
        match &envelope.message {
            // Reject other protocol versions, because a compressed message can expand to a thousand times its size.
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

/// A UDP socket whose datagrams are encrypted and authenticated. Nothing is decoded or decompressed before it has been
/// authenticated.
pub(super) struct SealedSocket {
    socket: UdpSocket,
    keys: GossipKeys,
    /// Returns the current time in milliseconds since the Unix epoch.
    clock: Arc<dyn Fn() -> u64 + Send + Sync>,
    refused: IntCounter,
    buffer: Vec<u8>,
    /// The sender and the decoder of a decrypted message that is still being decoded. They are stored here because
    /// chitchat cancels `recv` when it has other work, and calls it again later.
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

/// A transport that hands out one socket that is already open, so that the socket's address is known before it is
/// advertised.
pub(super) struct OpenTransport(Mutex<Option<Box<dyn Socket>>>);

impl OpenTransport {
    pub(super) fn new(socket: GossipSocket) -> Self {
        Self(Mutex::new(Some(Box::new(socket))))
    }
}

#[async_trait]
impl Transport for OpenTransport {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        let socket = self.0.lock().take();
        socket.ok_or_else(|| anyhow::anyhow!("the gossip socket is already in use"))
    }
}
