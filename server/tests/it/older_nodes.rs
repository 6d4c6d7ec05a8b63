//! While a cluster has nodes of the first release, tables keep the types that those nodes read.

use std::sync::Arc;

use arrow::datatypes::{DataType, TimeUnit};
use flightcache_proto::{ScanRequest, Ticket};
use flightcache_server::Server;
use flightcache_server::access::Caller;

use crate::cluster::{node, node_of_version, start};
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

    let older = node_of_version("0.1.0", "older", &server).await;
    until("the older node is known", || server.cluster().has_profiles(2)).await;
    assert_eq!(timestamp_units(&server).await, [TimeUnit::Nanosecond]);

    older.leave().await;
    until("the older node is gone", || server.cluster().has_profiles(1)).await;
    assert_eq!(timestamp_units(&server).await, [TimeUnit::Microsecond]);
}
