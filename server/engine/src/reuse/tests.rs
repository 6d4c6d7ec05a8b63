use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, AsArray as _, RecordBatch, StringViewArray};
use arrow::buffer::BooleanBuffer;
use datafusion::common::ScalarValue;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_proto::{ObjectId, Version};
use flightcache_tiers::memory::{Cache, CacheKey, Memory};
use futures::FutureExt as _;
use proptest::prelude::*;

use super::cache::{Publisher, ResultCache, Reuse};
use super::compact::compacted;
use super::key::{KeyWriter, ResultKey, ResultKind};
use super::mask::Mask;

const CAPACITY_BYTES: u64 = 8 << 20;
const SHARE_BYTES: u64 = 1 << 20;

fn start() -> (Arc<Memory>, Arc<ResultCache>) {
    let memory = Memory::new(CAPACITY_BYTES, 0, Duration::from_secs(1), 0.8);
    let results = ResultCache::new(&memory, true, &Metrics::new().unwrap());
    (memory, results)
}

fn key(url: &str, row_group: u32) -> ResultKey {
    let object = Arc::new(ObjectId { url: url.into(), version: Version::ETag("1".into()), footer: 7 });
    ResultKey::of_row_group(ResultKind::States, &object, row_group, &KeyWriter::default())
}

fn lead(results: &Arc<ResultCache>, key: &ResultKey) -> Publisher {
    match results.look_up::<u32>(key, 0).now_or_never() {
        Some(Reuse::Compute(publisher)) => publisher,
        _ => panic!("the result is resident or in flight"),
    }
}

#[test]
fn waiters_get_the_leaders_result_and_one_takes_over_if_it_leaves() {
    let (_, results) = start();
    let key = key("a", 0);
    let leader = lead(&results, &key);
    let mut waiters: Vec<_> = (1..4).map(|request| results.look_up::<u32>(&key, request).boxed()).collect();
    assert!(waiters.iter_mut().all(|waiter| waiter.now_or_never().is_none()));
    drop(waiters.pop());
    drop(leader);
    let Some(Reuse::Compute(heir)) = (&mut waiters[0]).now_or_never() else { panic!("no waiter took over") };
    assert!((&mut waiters[1]).now_or_never().is_none(), "two requests compute the same");
    heir.publish(42_u32, 4);
    assert!(matches!((&mut waiters[1]).now_or_never(), Some(Reuse::Hit(value)) if *value == 42));
}

#[test]
fn a_heavy_result_is_bypassed_until_the_capacity_grows() {
    let (memory, results) = start();
    let key = key("a", 0);
    let leader = lead(&results, &key);
    let mut waiter = results.look_up::<u32>(&key, 1).boxed();
    assert!((&mut waiter).now_or_never().is_none());
    leader.publish(1_u32, results.max_result_bytes() + 1);
    assert!(matches!(waiter.now_or_never(), Some(Reuse::Compute(publisher)) if !publisher.is_wanted()));
    assert!(!lead(&results, &key).is_wanted() && !results.contains(&key));
    assert!(results.resident_bytes() < 1_000);
    memory.set_capacity(2 * CAPACITY_BYTES);
    assert!(lead(&results, &key).is_wanted());
}

#[test]
fn an_invalidation_removes_results_and_those_in_flight() {
    let (memory, results) = start();
    let meter = ScanMeter::default();
    let answer = |key: &[u8], url: &str| results.answer::<u32>(key, vec![url.into()], Vec::new(), &meter).now_or_never().unwrap();
    let lead_answer = |key: &[u8], url: &str| match answer(key, url) {
        Reuse::Compute(publisher) => publisher,
        Reuse::Hit(_) => panic!("the answer is resident"),
    };
    for publisher in [lead(&results, &key("a", 0)), lead(&results, &key("b", 0)), lead_answer(b"1", "a"), lead_answer(b"2", "b")]
    {
        publisher.publish(1_u32, 4);
    }
    let in_flight = [lead(&results, &key("a", 1)), lead_answer(b"3", "a")];
    results.invalidate_if(|object| &*object.url == "a", |url| url == "a");
    for publisher in in_flight {
        publisher.publish(1_u32, 4);
    }
    assert_eq!([key("a", 0), key("a", 1), key("b", 0)].map(|key| results.contains(&key)), [false, false, true]);
    let is_hit = |(key, url): (&[u8; 1], &str)| matches!(answer(key, url), Reuse::Hit(_));
    assert_eq!([(b"1", "a"), (b"3", "a"), (b"2", "b")].map(is_hit), [false, false, true]);
    results.invalidate_if(|_| true, |_| true);
    assert_eq!(memory.usage().total(), 0);
}

#[test]
fn results_stay_within_their_share_and_a_flood_leaves_the_reused_ones() {
    let (memory, results) = start();
    for row_group in 0..20 {
        lead(&results, &key("hot", row_group)).publish(1_u32, 10_000);
        assert!(results.get::<u32>(&key("hot", row_group), 1).is_some());
    }
    for row_group in 0..500 {
        lead(&results, &key("flood", row_group)).publish(1_u32, 10_000);
        assert!(results.resident_bytes() <= SHARE_BYTES);
    }
    assert!((0..20).all(|row_group| results.contains(&key("hot", row_group))));
    assert_eq!(memory.usage().resident, results.resident_bytes());
    assert!(results.resident_bytes() > SHARE_BYTES - 11_000);
    memory.set_capacity(CAPACITY_BYTES / 4);
    results.shrink_to_share();
    assert!((1..=SHARE_BYTES / 4).contains(&results.resident_bytes()));
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct ChunkNumber(u64);

impl CacheKey for ChunkNumber {
    fn partition_hash(&self) -> u64 {
        self.0
    }
}

#[test]
fn new_results_outlast_a_scan_and_yield_to_an_entry_that_needs_all_memory() {
    let (memory, results) = start();
    let chunks = Cache::<ChunkNumber, (), ()>::new(&memory, 1);
    for row_group in 0..20 {
        lead(&results, &key("a", row_group)).publish(1_u32, 10_000);
    }
    for number in 0..100 {
        chunks.put(&ChunkNumber(number), 1, (), 1 << 20);
    }
    assert!((0..20).all(|row_group| results.contains(&key("a", row_group))));
    chunks.put(&ChunkNumber(100), 1, (), CAPACITY_BYTES);
    assert_eq!((results.resident_bytes(), chunks.resident_bytes()), (0, CAPACITY_BYTES));
}

#[test]
fn a_key_is_sighted_from_its_first_note_on() {
    let (_, results) = start();
    let keys: Vec<_> = (0..200).map(|row_group| key("a", row_group)).collect();
    assert!(!keys.iter().any(|key| results.sightings().contains(key) || results.sightings().note(key)));
    assert!(keys.iter().all(|key| results.sightings().contains(key) && results.sightings().note(key)));
}

#[test]
fn constants_that_print_or_compare_alike_have_different_keys() {
    let constants = [
        ScalarValue::Float64(Some(0.0)),
        ScalarValue::Float64(Some(-0.0)),
        ScalarValue::Float64(Some(f64::NAN)),
        ScalarValue::Float64(Some(-f64::NAN)),
        ScalarValue::Float64(None),
        ScalarValue::TimestampSecond(Some(1), None),
        ScalarValue::TimestampSecond(Some(1), Some("UTC".into())),
        ScalarValue::TimestampSecond(Some(1), Some("+05:30".into())),
        ScalarValue::Utf8(None),
        ScalarValue::from(""),
        ScalarValue::from("NULL"),
        ScalarValue::Binary(Some([0; 40].into())),
        ScalarValue::Binary(Some([[0; 20], [1; 20]].concat())),
    ];
    let digest = |value: &ScalarValue| {
        let mut key = KeyWriter::default();
        key.scalar(value).unwrap();
        key.digest()
    };
    assert_eq!(constants.iter().map(digest).collect::<std::collections::HashSet<_>>().len(), constants.len());
}

#[test]
fn a_compacted_view_does_not_pin_its_source() {
    let source = StringViewArray::from_iter_values((0..10_000).map(|row| format!("a string too long to be inlined {row}")));
    let batch = RecordBatch::try_from_iter([("s", Arc::new(source.slice(70, 2)) as ArrayRef)]).unwrap();
    let (copy, bytes) = compacted(&batch).unwrap();
    assert_eq!(copy, batch);
    let held: usize = copy.column(0).as_string_view().data_buffers().iter().map(arrow::buffer::Buffer::capacity).sum();
    assert!(held as u64 <= bytes && bytes < 1_000, "{held} {bytes}");
}

proptest! {
    #[test]
    fn a_mask_has_the_bits_that_it_was_made_of(
        bits in prop_oneof![Just(0.0), Just(0.01), Just(0.5), Just(1.0)]
            .prop_flat_map(|share| proptest::collection::vec(proptest::bool::weighted(share), 10..600)),
        offset in 0..9_usize,
    ) {
        let bits = BooleanBuffer::from(&bits[..]).slice(offset, bits.len() - offset);
        let mask = Mask::of(&bits);
        prop_assert_eq!(mask.is_empty(), bits.count_set_bits() == 0);
        prop_assert_eq!(mask.bits(bits.len()), bits);
    }
}
