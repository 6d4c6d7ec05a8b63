//! Tests starting a second process on a copy of a node's data directory.

use std::sync::Arc;

use futures::FutureExt as _;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::network::{BOUND, INTERVAL, Network, SimulatedNode, StartOptions, address, cluster, converged};

fn on(directory: &TempDir, port: u16) -> StartOptions<'_> {
    StartOptions { port, directory: Some(directory.path()), ..StartOptions::default() }
}

/// Starts three nodes. Returns the nodes, the last node's data directory, and a copy of that directory.
async fn with_copy(network: &Arc<Network>) -> (Vec<SimulatedNode>, TempDir, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let copy = tempfile::tempdir().unwrap();
    let mut nodes = cluster(network, 2).await;
    nodes.push(SimulatedNode::start(network, on(&directory, 3)).await);
    converged(&[&nodes[0], &nodes[1], &nodes[2]]).await;
    std::fs::copy(directory.path().join("node.json"), copy.path().join("node.json")).unwrap();
    (nodes, directory, copy)
}

#[tokio::test(start_paused = true)]
async fn a_copy_does_not_start_and_changes_no_map() {
    for seed in 70..74 {
        let network = Network::new(seed);
        let (nodes, _directory, copy) = with_copy(&network).await;
        let before = nodes[0].map();
        for port in [4, 5] {
            let error = SimulatedNode::try_start(&network, on(&copy, port)).await.err().unwrap();
            assert!(error.message.contains("10.0.0.1:3") && error.message.contains("empty data directory"), "{error}");
        }
        sleep(BOUND).await;
        assert!(nodes.iter().all(|node| node.map() == before && node.cluster.failed().now_or_never().is_none()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_is_met_later_gives_way() {
    let network = Network::new(74);
    let (nodes, _directory, copy) = with_copy(&network).await;
    network.part(&[address(4)]);
    let twin = SimulatedNode::start(&network, on(&copy, 4)).await;
    converged(&[&twin]).await;
    network.heal();
    let error = tokio::time::timeout(BOUND * 2, twin.cluster.failed()).await.unwrap();
    assert!(error.message.contains("10.0.0.1:3"), "{error}");
    twin.cluster.leave().await;
    let map = converged(&[&nodes[0], &nodes[1], &nodes[2]]).await;
    assert!(map.nodes().iter().any(|node| node.uri.as_deref() == Some("grpc+tcp://10.0.0.1:3")));
    assert!(nodes[2].cluster.failed().now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_drains_or_has_crashed_is_replaced_at_once() {
    for (seed, has_crashed) in (75..83).zip([false, true].into_iter().cycle()) {
        let network = Network::new(seed);
        let (mut nodes, _directory, copy) = with_copy(&network).await;
        let old = nodes.pop().filter(|_| !has_crashed);
        if let Some(old) = &old {
            old.cluster.drain();
        }
        let began = Instant::now();
        let new = SimulatedNode::start(&network, on(&copy, 4)).await;
        assert!(began.elapsed() <= INTERVAL * 6, "{:?} with seed {seed}", began.elapsed());
        if let Some(old) = &old {
            tokio::time::timeout(BOUND, old.cluster.failed()).await.unwrap();
        }
        converged(&[&nodes[0], &nodes[1], &new]).await;
        assert!(new.cluster.failed().now_or_never().is_none());
    }
}
