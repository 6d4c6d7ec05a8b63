//! While a cluster has nodes of the first release, tables keep the types that those nodes read.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arrow::datatypes::{DataType, TimeUnit};
use flightcache_proto::{ScanRequest, Ticket};
use flightcache_server::Server;
use flightcache_server::access::Caller;
use flightcache_server::cluster::{Cluster, ClusterConfig, Environment, GossipTiming, Identity, Profile, now_ms};
use flightcache_server::metrics::Metrics;

use crate::cluster::{node, start};
use crate::store::TestStore;
use crate::support::until;

async fn timestamp_units(server: &Server) -> Vec<TimeUnit> {
    let ticket = Ticket::Scan(ScanRequest::new("s3://lake/spark.parquet"));
    let plan = server.engine().catalog().plan(&ticket, &Caller::everybody(), &Arc::default()).await.unwrap();
    let unit = |data_type: &DataType| if let DataType::Timestamp(unit, _) = data_type { Some(*unit) } else { None };
    plan.schema.fields().iter().filter_map(|field| unit(field.data_type())).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn int96_is_nanoseconds_until_the_last_older_node_leaves() {
    let store = Arc::new(TestStore::new());
    store.put("spark.parquet", &include_bytes!("../../../ci/released/5792b31/int96/spark.parquet")[..]).await;
    let server = start(&node("older", &[]), &store).await;
    assert_eq!(timestamp_units(&server).await, [TimeUnit::Microsecond]);

    let mut profile = Profile::new([]);
    profile.version = "0.1.0".into();
    let gossip = SocketAddr::from(([127, 0, 0, 1], 0));
    let config = ClusterConfig {
        name: "older".to_owned(),
        seeds: vec![server.cluster().gossip_addr().unwrap().to_string()],
        gossip,
        gossip_ip: Some(gossip.ip()),
        uri: "grpc+tcp://127.0.0.1:1".to_owned(),
        weight: 1,
        replicas: 1,
        profile: Arc::new(profile),
        timing: GossipTiming { interval: Duration::from_millis(50), detection_bound: Duration::from_secs(10) },
        keys: None,
    };
    let identity = Identity::load(None, now_ms()).unwrap();
    let older = Cluster::start(config, identity, Environment::default(), &Arc::new(Metrics::new().unwrap())).await.unwrap();
    until("the older node is known", || server.cluster().has_profiles(2)).await;
    assert_eq!(timestamp_units(&server).await, [TimeUnit::Nanosecond]);

    older.leave().await;
    until("the older node is gone", || server.cluster().has_profiles(1)).await;
    assert_eq!(timestamp_units(&server).await, [TimeUnit::Microsecond]);
}
