//! Encodes and decodes chitchat's messages.
//!
//! The encoding of chitchat 0.13 is private, and is only reachable through its UDP socket. Each message is therefore
//! passed between two loopback sockets of this process, one of which is a chitchat socket.
//!
//! Other processes on this host must not be able to inject data. Each message therefore gets its own pair of sockets,
//! which are open only while it passes, and datagrams from any other address are dropped.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result};
use chitchat::transport::{Socket as _, UdpSocket};
use chitchat::{ChitchatEnvelope, ChitchatMessage};
use tokio::time::{Instant, timeout_at};

const LOOPBACK: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
/// Maximum time to encode or decode a message. It rarely expires, because the loopback interface normally loses no
/// datagrams.
const TIMEOUT: Duration = Duration::from_secs(1);
/// An end marker: the shortest valid message (`BadCluster`). It is sent after each message, because chitchat silently
/// drops a message that it cannot decode.
const END: [u8; 4] = [0x53, 0xb0, 0, 3];

pub(super) async fn encode(envelope: ChitchatEnvelope) -> Result<Vec<u8>> {
    let deadline = Instant::now() + TIMEOUT;
    let mut codec = UdpSocket::open(LOOPBACK).await?;
    let bytes = tokio::net::UdpSocket::bind(LOOPBACK).await?;
    let (codec_address, length) = (codec.local_addr()?, codec.send(bytes.local_addr()?, envelope).await?.num_bytes_sent);
    let mut message = vec![0; length];
    loop {
        let received = timeout_at(deadline, bytes.recv_from(&mut message)).await;
        let (length, from) = received.context("gossip was not encoded in time")??;
        if from == codec_address {
            message.truncate(length);
            return Ok(message);
        }
    }
}

/// A message that is being decoded.
pub(super) struct Decoder {
    codec: UdpSocket,
    /// The socket that sent the encoded message. It stays open as long as the decoder, so that no other process can
    /// take its address.
    bytes: std::net::UdpSocket,
    deadline: Instant,
}

impl Decoder {
    pub(super) async fn new(message: &[u8]) -> Result<Self> {
        let bytes = std::net::UdpSocket::bind(LOOPBACK)?;
        bytes.set_nonblocking(true)?;
        let codec = UdpSocket::open(LOOPBACK).await?;
        bytes.send_to(message, codec.local_addr()?)?;
        bytes.send_to(&END, codec.local_addr()?)?;
        Ok(Self { codec, bytes, deadline: Instant::now() + TIMEOUT })
    }

    /// Returns the decoded message, or `None` if the message is malformed. The future may be dropped, and the method
    /// called again.
    pub(super) async fn envelope(&mut self) -> Result<Option<ChitchatEnvelope>> {
        let address = self.bytes.local_addr()?;
        loop {
            let received = timeout_at(self.deadline, self.codec.recv()).await;
            let received = received.context("gossip was not decoded in time")??;
            if received.from_addr == address {
                return Ok(Some(received.envelope).filter(|envelope| envelope.message != ChitchatMessage::BadCluster));
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use chitchat::ProtocolVersion;

    use super::*;

    /// Returns the message with which chitchat starts a gossip exchange.
    #[allow(clippy::default_trait_access)] // The type cannot be named.
    pub(in super::super) fn greeting(cluster: &str) -> ChitchatEnvelope {
        let message = ChitchatMessage::Syn { cluster_id: cluster.to_owned(), digest: Default::default() };
        ChitchatEnvelope { version: ProtocolVersion::V0, message }
    }

    #[tokio::test]
    async fn what_others_on_this_host_send_is_dropped() {
        let message = encode(greeting("lake")).await.unwrap();
        let mut decoder = Decoder::new(&message).await.unwrap();
        assert_eq!(decoder.envelope().await.unwrap(), Some(greeting("lake")));
        // The end marker is still queued in the socket.
        assert_eq!(decoder.envelope().await.unwrap(), None);
        let address = decoder.codec.local_addr().unwrap();
        let stranger = std::net::UdpSocket::bind(LOOPBACK).unwrap();
        stranger.send_to(&encode(greeting("pond")).await.unwrap(), address).unwrap();
        decoder.bytes.send_to(&message, address).unwrap();
        assert_eq!(decoder.envelope().await.unwrap(), Some(greeting("lake")));
    }
}
