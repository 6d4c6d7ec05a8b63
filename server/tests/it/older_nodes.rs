//! Tests clusters with nodes of older releases. One that is too old stops a starting node, and is refused by running nodes.

use std::sync::Arc;

use flightcache_cluster::{Cluster, OLDEST_PEER};
use flightcache_proto::{NodeState, SlotMap};
use flightcache_server::Settings;
use futures::FutureExt as _;

use crate::cluster::{client, node, node_of_version, start};
use crate::store::TestStore;
use crate::support::{file, until, values};

fn state_in(map: &SlotMap, node: &Cluster) -> Option<NodeState> {
    map.nodes().iter().find(|listed| listed.id == node.node_id()).map(|listed| listed.state)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_starting_node_that_finds_an_older_member_fails_before_it_is_ready() {
    let older = node_of_version("0.1.0", "skipped", &[]).await;
    older.serve();
    until("the older node owns the slots", || state_in(&older.slot_map(), &older) == Some(NodeState::Active)).await;
    // A node that hears from no peer for ten gossip rounds assumes that it is the first node. Long rounds prevent that on a
    // busy machine.
    let settings = Settings {
        seeds: vec![older.gossip_addr().unwrap().to_string()],
        gossip_interval: std::time::Duration::from_millis(400),
        ..node("skipped", &[])
    };
    let server = start(&settings, &Arc::new(TestStore::new())).await;
    let error = tokio::select! {
        error = server.cluster().failed() => error,
        () = server.ready() => panic!("the node became ready"),
    };
    for part in [older.node_id(), "version 0.1.0", &format!("Upgrade all nodes to {OLDEST_PEER} first")] {
        assert!(error.message.contains(part), "{error}");
    }
    assert!(!server.cluster().finish_starting(), "the node can no longer become ready");
    let map = server.cluster().all_zones_map();
    assert_eq!(state_in(&map, server.cluster()), Some(NodeState::Joining));
    assert_eq!(state_in(&map, &older), None);
    assert!(server.shutdown().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_node_refuses_an_older_node_and_accepts_the_last_release() {
    let server = start(&node("refusing", &[]), &Arc::new(TestStore::new())).await;
    server.ready().await;
    let cluster = server.cluster();
    let older = node_of_version("0.1.5+plans.other", "refusing", &[&server]).await;
    older.serve();
    until("the older node is refused", || server.engine().metrics().cluster_nodes_differing.get() == 1).await;
    let last = node_of_version(&format!("{OLDEST_PEER}+plans.other"), "refusing", &[&server]).await;
    until("the node of the last release is listed", || state_in(&cluster.all_zones_map(), &last).is_some()).await;
    let map = cluster.all_zones_map();
    assert_eq!(state_in(&map, &older), None);
    assert_eq!(state_in(&map, cluster), Some(NodeState::Active));
    assert!(cluster.profile(older.node_id()).is_none());
    assert!(cluster.failed().now_or_never().is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_text_of_a_filter_has_the_meaning_of_the_last_release_until_all_nodes_are_upgraded() {
    let store = TestStore::holding(file(0, 10, 10, 1)).await;
    let server = start(&node("rounding", &[]), &store).await;
    let client = client(&server).await;
    let matches = async |filter: &str| {
        values(&client.scan("s3://lake/t.parquet").filter(filter).send().await.unwrap().collect().await.unwrap())
    };
    let (cast, product) = ("CAST(c0 * 0.9 AS INTEGER) = 2", "c0 * 0.1 = 0.3");
    assert_eq!([matches(cast).await, matches(product).await], [vec![2], vec![3]]);
    let last = node_of_version(&format!("{OLDEST_PEER}+plans.other"), "rounding", &[&server]).await;
    until("the other node is known", || server.cluster().has_profiles(2)).await;
    assert_eq!([matches(cast).await, matches(product).await], [vec![3], vec![]]);
    last.leave().await;
    until("the other node is gone", || server.cluster().has_profiles(1)).await;
    assert_eq!([matches(cast).await, matches(product).await], [vec![2], vec![3]]);
}
