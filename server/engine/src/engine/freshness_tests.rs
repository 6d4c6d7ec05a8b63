//! Checks that no response is staler than its source's bound, however the store's and a peer's responses are delayed. The clock
//! is paused.

use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use flightcache_object::Freshness;
use flightcache_proto::{ErrorKind, ScanRequest};
use flightcache_table::ListingPeers;
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::outage_tests::{Flaky, Lake, Network, file};
use super::*;

const TTL: Duration = Duration::from_secs(3);
const WRITES: i64 = 24;
const READERS: usize = 4;

/// The node that owns all listings.
struct Owner(Arc<Engine>, Network);

impl ListingPeers for Owner {
    fn listing(self: Arc<Self>, _: String, request: Vec<u8>, meter: Arc<ScanMeter>) -> BoxFuture<'static, Option<Bytes>> {
        async move { self.1.carry(self.0.tables().directories().listing_for_peer(&request, &meter)).await.ok().map(Bytes::from) }
            .boxed()
    }
}

/// Returns the partition to which `value` is written. Each write has a distinct value. Every fourth write adds a partition, and
/// the others overwrite the file of partition 0.
fn partition_of(value: i64) -> i64 {
    if value % 4 == 0 { value } else { 0 }
}

/// Returns the expected values (`due`) that are missing from `answer`. A value does not count as missing if `answer` has a
/// later value of the same partition.
fn missing(due: &[i64], answer: &[i64]) -> Vec<i64> {
    let is_shown = |value: i64| answer.iter().any(|&shown| partition_of(shown) == partition_of(value) && shown >= value);
    due.iter().copied().filter(|&value| !is_shown(value)).collect()
}

/// Reads a table from two nodes while it is written. The table has `other_files` more files, which the readers' filter rules out.
async fn check(seed: u64, other_files: usize) {
    let network = Network { max_delay_ms: 400, seed: Arc::new(AtomicU64::new(seed << 32)) };
    let store = Flaky::new(network.clone());
    let config = EngineConfig::default();
    let node = || Lake::cold(store.clone(), Freshness::Ttl(TTL), Duration::ZERO, &config);
    let nodes = [node().await, node().await];
    nodes[1].engine.tables().directories().share_listings(Arc::new(Owner(Arc::clone(&nodes[0].engine), network.clone())));
    let first = file(&[0]);
    for key in (0..other_files).map(|at| format!("t/k=-1/{at}.parquet")).chain(["t/k=0/a.parquet".to_owned()]) {
        nodes[0].put(&key, first.clone()).await;
    }
    let written = Mutex::new(vec![(Instant::now(), 0)]);
    let write = async {
        for value in 1..=WRITES {
            sleep(Duration::from_millis(network.below(4_000))).await;
            nodes[0].put(&format!("t/k={}/a.parquet", partition_of(value)), file(&[value])).await;
            written.lock().push((Instant::now(), value));
        }
    };
    let read = async |node: &Lake| {
        let mut answers = 0;
        while written.lock().len() <= WRITES as usize {
            sleep(Duration::from_millis(network.below(1_500))).await;
            let arrived_at = Instant::now();
            let columns = Some(vec!["a".to_owned()]);
            let scan = ScanRequest { columns, filter: Some("k >= 0".to_owned()), ..ScanRequest::new("s3://lake/t/") };
            match Box::pin(node.run(scan)).await {
                Ok((answer, _)) => {
                    let written = written.lock();
                    let due: Vec<i64> =
                        written.iter().filter(|(at, _)| *at + TTL < arrived_at).map(|(_, value)| *value).collect();
                    assert_eq!(missing(&due, &answer), [0_i64; 0], "seed {seed}: {answer:?}");
                    answers += 1;
                }
                Err(kind) => assert_eq!(kind, ErrorKind::Changed),
            }
        }
        answers
    };
    let ((), answers) = tokio::join!(write, join_all((0..READERS).map(|at| read(&nodes[at % 2]))));
    assert!(answers.iter().all(|&answers| answers >= 5), "seed {seed}: {answers:?}");
}

#[tokio::test(start_paused = true)]
async fn a_table_with_one_listing_keeps_the_bound() {
    for seed in 0..3 {
        Box::pin(check(seed, 1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_table_that_is_listed_by_folder_keeps_the_bound() {
    Box::pin(check(3, 5_001)).await;
}
