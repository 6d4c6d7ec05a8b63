use std::collections::BTreeMap;
use std::slice::from_ref;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::metrics::Metrics;
use futures::executor::block_on;
use object_store::chunked::ChunkedStore;
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _, PutPayload};
use proptest::prelude::*;

use super::*;
use crate::{Freshness, SourceRegistry};

/// Returns the object `t` of a source that `store` backs.
fn object_of(root: &str, store: Arc<dyn ObjectStore>) -> ObjectRef {
    let sources = SourceRegistry::default().with_store(root, store, Freshness::Immutable).unwrap();
    sources.object(&format!("{root}t"), &Caller::everybody()).unwrap()
}

/// Returns an object whose body arrives in frames of `frame_bytes` bytes.
fn object(bytes: &Bytes, frame_bytes: usize) -> ObjectRef {
    let store = InMemory::new();
    block_on(store.put(&Path::from("t"), PutPayload::from(bytes.clone()))).unwrap();
    object_of("s3://lake/", Arc::new(ChunkedStore::new(Arc::new(store), frame_bytes)))
}

fn limits(max_requests: usize) -> FetchLimits {
    FetchLimits::new(max_requests, Arc::new(Metrics::new().unwrap()))
}

#[tokio::test]
async fn a_failed_request_fails_those_who_need_it_and_gives_its_place_back() {
    let (bytes, directory) = (Bytes::from_static(b"0123456789"), tempfile::tempdir().unwrap());
    std::fs::write(directory.path().join("t"), &bytes).unwrap();
    let file = object_of(&format!("file://{}/", directory.path().display()), Arc::new(LocalFileSystem::new()));
    for object in [object(&bytes, 3), file] {
        let (all, none, beyond) = (0..10, 4..4, 1 << 40..(1 << 40) + 1);
        let waiting = vec![
            ("some", vec![1..5, 7..9]),
            ("all", vec![all]),
            ("beyond", vec![beyond.clone()]),
            ("some and beyond", vec![0..2, beyond]),
            ("nothing", vec![none]),
        ];
        let (limits, mut read) = (limits(1), BTreeMap::new());
        let done = |who: &'static str, bytes: Result<ByteSegments>| {
            let bytes = bytes.map(|bytes| bytes.pieces().iter().flat_map(|(_, piece)| piece.to_vec()).collect::<Vec<u8>>());
            assert!(read.insert(who, bytes.map_err(|error| error.kind)).is_none(), "{who} is told twice");
        };
        object.read(None, waiting, &limits, &ScanMeter::default(), done).await;
        let expected = [
            ("some", Ok(b"123478".to_vec())),
            ("all", Ok(b"0123456789".to_vec())),
            ("beyond", Err(ErrorKind::Unavailable)),
            ("some and beyond", Err(ErrorKind::Unavailable)),
            ("nothing", Ok(Vec::new())),
        ];
        assert_eq!(read, BTreeMap::from(expected), "{object:?}");
        assert_eq!(limits.requests.held(), 0);
    }
}

#[tokio::test]
async fn reads_are_split_while_few_are_under_way() {
    let limits = limits(64);
    let range = 0..MAX_BUSY_REQUEST_BYTES;
    assert_eq!(coalesce(from_ref(&range), limits.max_request_bytes()).len(), 8);
    let meter = ScanMeter::default();
    let _busy = futures::future::join_all((0..BUSY_REQUESTS).map(|_| limits.requests.acquire(meter.as_ref(), None))).await;
    assert_eq!(coalesce(from_ref(&range), limits.max_request_bytes()).len(), 1);
}

#[test]
fn gaps_are_bridged_and_large_reads_split() {
    let reads = |ranges: &[(u64, u64)]| {
        let ranges: Vec<_> = ranges.iter().map(|&(start, end)| start..end).collect();
        coalesce(&ranges, MAX_REQUEST_BYTES).into_iter().map(|range| (range.start, range.end)).collect::<Vec<_>>()
    };
    assert_eq!(reads(&[(0, 10), (20, 30)]), [(0, 30)]);
    let far = COALESCE_GAP_BYTES + 11;
    assert_eq!(reads(&[(far, far + 5), (0, 10)]), [(0, 10), (far, far + 5)]);
    assert_eq!(reads(&[(5, 5)]), []);
    let parts = reads(&[(0, MAX_REQUEST_BYTES * 2 + 1)]);
    assert_eq!(parts.len(), 3);
    assert!(parts.windows(2).all(|pair| pair[0].1 == pair[1].0));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn every_range_is_found_again(ranges in proptest::collection::vec((0_u64..30 << 20, 1_u64..9 << 20), 1..6)) {
        static BYTES: LazyLock<Bytes> = LazyLock::new(|| vec![[1_u8, 2, 3, 4, 5, 6, 7]; 6 << 20].concat().into());
        // With this frame size, frame boundaries fall at arbitrary offsets within the requested ranges.
        static OBJECT: LazyLock<ObjectRef> = LazyLock::new(|| object(&BYTES, 1_000_003));
        let ranges: Vec<_> = ranges.into_iter().map(|(start, len)| start..start + len).collect();
        let slice = |range: &Range<u64>| BYTES.slice(range.start as usize..range.end as usize);
        let (limits, meter) = (limits(64), ScanMeter::default());
        let together = block_on(OBJECT.ranges(None, &ranges, &limits, &meter)).unwrap();
        let mut each = vec![ByteSegments::default(); ranges.len()];
        let waiting = ranges.iter().map(|range| vec![range.clone()]).enumerate().collect();
        block_on(OBJECT.read(None, waiting, &limits, &meter, |at: usize, bytes| each[at] = bytes.unwrap()));
        for (range, own) in ranges.iter().zip(each) {
            prop_assert!(together.get(range.clone()).unwrap() == slice(range));
            prop_assert!(own.get(range.clone()).unwrap() == slice(range));
            prop_assert_eq!(own.len(), range.end - range.start);
        }
        prop_assert!(together.get(1 << 40..(1 << 40) + 1).is_none());
    }
}
