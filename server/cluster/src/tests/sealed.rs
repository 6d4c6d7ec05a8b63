//! Tests encrypted gossip between nodes that share a secret, over real sockets and in real time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use chitchat::transport::Socket as _;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_proto::NodeState;
use prometheus::IntCounter;
use tokio::net::UdpSocket;

use super::super::codec::tests::greeting;
use super::super::socket::SealedSocket;
use super::super::{Cluster, ClusterConfig, Environment, GossipKeys, GossipTiming, Identity, Profile, now_ms};
use super::network::until;

const INTERVAL: Duration = Duration::from_millis(50);
const LOOPBACK: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 0);

struct SealedNode {
    cluster: Cluster,
    metrics: Arc<Metrics>,
    keys: GossipKeys,
}

impl SealedNode {
    async fn start(secret: u8, seeds: &[SocketAddr]) -> Self {
        let keys = GossipKeys::read(&[secret_of(secret)]).unwrap();
        let config = ClusterConfig {
            name: "lake".to_owned(),
            seeds: seeds.iter().map(ToString::to_string).collect(),
            gossip: LOOPBACK,
            gossip_ip: None,
            uri: "grpc+tcp://127.0.0.1:1".to_owned(),
            weight: 1_024,
            replicas: 1,
            profile: Arc::new(Profile::new([])),
            timing: GossipTiming { interval: INTERVAL, detection_bound: Duration::from_secs(5) },
            keys: Some(keys.clone()),
        };
        let metrics = Arc::new(Metrics::new().unwrap());
        let identity = Identity::load(None, now_ms()).unwrap();
        let cluster = Cluster::start(config, identity, Environment::default(), &metrics).await.unwrap();
        cluster.serve();
        Self { cluster, metrics, keys }
    }

    fn address(&self) -> SocketAddr {
        self.cluster.gossip_addr().unwrap()
    }

    fn active(&self) -> usize {
        self.cluster.slot_map().nodes().iter().filter(|node| node.state == NodeState::Active).count()
    }

    fn refused(&self) -> u64 {
        self.metrics.gossip_refused.get()
    }
}

fn secret_of(secret: u8) -> String {
    format!("{secret:064x}")
}

#[tokio::test]
async fn nodes_with_one_secret_are_a_cluster() {
    let first = SealedNode::start(1, &[]).await;
    let second = SealedNode::start(1, &[first.address()]).await;
    let nodes = [&first, &second];
    until("they see each other", || nodes.iter().all(|node| node.active() == 2)).await;
    assert_eq!(nodes.map(SealedNode::refused), [0, 0]);
    for secrets in [[1, 2].as_slice(), &[2, 1], &[2]] {
        let secrets: Vec<_> = secrets.iter().copied().map(secret_of).collect();
        for node in nodes {
            node.keys.replace(&secrets).unwrap();
        }
    }
    // The third node has only the new secret.
    let third = SealedNode::start(2, &[second.address()]).await;
    until("all see each other", || [&first, &second, &third].iter().all(|node| node.active() == 3)).await;
}

#[tokio::test]
async fn without_the_secret_nobody_is_heard() {
    let node = SealedNode::start(1, &[]).await;
    until("it is one", || node.active() == 1).await;
    let stranger = SealedNode::start(2, &[node.address()]).await;
    until("the stranger is refused", || node.refused() > 0).await;
    until("the stranger is alone", || stranger.active() == 1).await;
    drop(stranger);

    let socket = UdpSocket::bind(LOOPBACK).await.unwrap();
    let bomb = bomb();
    for datagram in [b"".as_slice(), b"junk", &[0x53, 0xb0, 0, 3], &bomb, &[1; 1_000]] {
        let before = node.refused();
        socket.send_to(datagram, node.address()).await.unwrap();
        until("it is refused", || node.refused() > before).await;
    }
    assert_eq!(node.cluster.slot_map().nodes().len(), 1);
    let answer = tokio::time::timeout(INTERVAL * 2, socket.recv_from(&mut [0; 100])).await;
    assert!(answer.is_err(), "no answer, not even to say so");
}

#[tokio::test]
async fn a_datagram_counts_once() {
    let tap = UdpSocket::bind(LOOPBACK).await.unwrap();
    let node = SealedNode::start(1, &[]).await;
    let _other = SealedNode::start(1, &[tap.local_addr().unwrap()]).await;
    let mut buffer = vec![0; 65_507];
    let (length, _) = tap.recv_from(&mut buffer).await.unwrap();
    let recorded = &buffer[..length];
    tap.send_to(recorded, node.address()).await.unwrap();
    // The node has not seen the recorded datagram before, so it responds. The response is encrypted, and is useless without the
    // cluster secret.
    let mut answer = vec![0; 65_507];
    loop {
        let (_, from) = tap.recv_from(&mut answer).await.unwrap();
        if from == node.address() {
            break;
        }
    }
    assert_eq!(node.refused(), 0);
    tap.send_to(recorded, node.address()).await.unwrap();
    until("it is refused", || node.refused() == 1).await;
}

/// Returns a chitchat message that fills a datagram, and expands a thousandfold when it is decompressed.
fn bomb() -> Vec<u8> {
    let block = zstd::bulk::compress(&vec![0; 65_535], 0).unwrap();
    let mut bomb = vec![0x53, 0xb0, 1, 0];
    while bomb.len() + 3 + block.len() < 65_000 {
        bomb.push(1);
        bomb.extend((block.len() as u16).to_le_bytes());
        bomb.extend(&block);
    }
    bomb.push(0);
    bomb
}

/// chitchat fills datagrams up to the UDP limit, and sealing makes them longer still.
#[tokio::test]
async fn the_longest_messages_arrive() {
    let keys = || GossipKeys::read(&[secret_of(1)]).unwrap();
    let refused = IntCounter::new("refused", "refused").unwrap();
    let open = async || SealedSocket::open(LOOPBACK, keys(), Arc::new(now_ms), refused.clone()).await.unwrap();
    let (mut sender, mut receiver) = (open().await, open().await);
    let (from, to) = (sender.local_addr().unwrap(), receiver.local_addr().unwrap());
    // chitchat's opening message takes eight bytes plus the length of the cluster's name.
    let longest = 65_507 - 8;
    for length in [0, longest - 51, longest - 50, longest - 49, longest] {
        sender.send(to, greeting(&"x".repeat(length))).await.unwrap();
        let received = receiver.recv().await.unwrap();
        assert!(received.envelope == greeting(&"x".repeat(length)) && received.from_addr == from, "{length}");
    }
    // An authentic message that cannot be decoded does not block later messages.
    let strange = keys().seal(b"of another version", now_ms()).unwrap();
    UdpSocket::bind(LOOPBACK).await.unwrap().send_to(&strange[0], to).await.unwrap();
    sender.send(to, greeting("lake")).await.unwrap();
    assert_eq!(receiver.recv().await.unwrap().from_addr, from);
    assert_eq!(refused.get(), 1);
}
