//! Tests of fetching Parquet footers from peers. A footer is accepted only if it is fresh enough, and the transfer does not
//! reset its age.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_engine::footers::FooterCache;
use flightcache_engine::footers::PackedFooter;
use flightcache_engine::footers::{PeerFooter, PeerFooterFuture, PeerFooterQuery};
use flightcache_object::{ByteSegments, FetchLimits, Freshness, ObjectRef, SourceRegistry};
use flightcache_proto::Version;
use flightcache_proto::action::OverwrittenObject;
use flightcache_tiers::disk::{DiskCache, DiskConfig};
use flightcache_tiers::memory::Memory;
use futures::FutureExt as _;
use object_store::GetRange;
use tokio::sync::mpsc::Receiver;
use tokio::time::{Instant, advance};

use crate::store::{TestStore, shared};
use crate::support::file;

const TTL: Duration = Duration::from_mins(1);
const URL: &str = "s3://lake/t.parquet";

/// Metrics shared by the footer caches of all tests. No test reads them, and registering new metrics takes longer than creating
/// a cache.
static METRICS: LazyLock<Arc<Metrics>> = LazyLock::new(|| Arc::new(Metrics::new().unwrap()));

fn no_peers(_: PeerFooterQuery) -> PeerFooterFuture {
    std::future::ready(None).boxed()
}

fn footers() -> Arc<FooterCache> {
    footers_that_tell(&DiskConfig::default()).0
}

/// Returns a footer cache, the receiver of its reports of overwritten objects, and its disk cache.
fn footers_that_tell(disk: &DiskConfig) -> (Arc<FooterCache>, Receiver<OverwrittenObject>, Arc<DiskCache>) {
    let memory = Memory::new(16 << 20, 0, Duration::ZERO, 0.8);
    let metrics = Arc::clone(&METRICS);
    let disk = DiskCache::open(disk, &memory, &metrics).unwrap();
    let (footers, overwritten) = FooterCache::new(&memory, Arc::clone(&disk), FetchLimits::new(8, metrics), Arc::default());
    (footers, overwritten, disk)
}

/// Two footer caches over a store with one object: `here` is under test, and `there` is a peer that has the object's footer.
struct FooterPair {
    store: Arc<TestStore>,
    object: ObjectRef,
    here: Arc<FooterCache>,
    there: Arc<FooterCache>,
    asked: AtomicUsize,
}

impl FooterPair {
    /// Creates the pair, with the footer of a file of `rows` rows already cached at the peer.
    async fn new(freshness: Freshness, rows: i64) -> Self {
        let store = TestStore::holding(file(0, rows, 10_000, 4)).await;
        let sources = SourceRegistry::default().with_store("s3://lake/", shared(&store), freshness).unwrap();
        let object = sources.object(URL, &Caller::everybody()).unwrap();
        let two = Self { store, object, here: footers(), there: footers(), asked: AtomicUsize::new(0) };
        two.there.get(&two.object, None, no_peers, &Arc::default()).await.unwrap();
        two.store.take_reads();
        two
    }

    /// Returns the peer's footer after the delay `after`, modified by `change`.
    fn told(&self, after: Duration, change: impl Fn(PeerFooter) -> PeerFooter + Send + 'static) -> PeerFooterFuture {
        self.asked.fetch_add(1, Ordering::Relaxed);
        let (footer, confirmed_at) = self.there.resident_of(URL).unwrap();
        let told = change(as_told(&footer, confirmed_at));
        async move {
            tokio::time::sleep(after).await;
            Some(told)
        }
        .boxed()
    }

    async fn get(&self) -> Arc<PackedFooter> {
        let of_peers = |_: PeerFooterQuery| self.told(Duration::ZERO, |told| told);
        self.here.get(&self.object, None, of_peers, &Arc::default()).await.unwrap()
    }

    /// Returns the numbers of requests to the store and to the peer since the last call.
    fn asked(&self) -> (usize, usize) {
        (self.store.take_reads().len(), self.asked.swap(0, Ordering::Relaxed))
    }
}

/// Returns `footer` as a peer sends it.
fn as_told(footer: &PackedFooter, confirmed_at: Instant) -> PeerFooter {
    PeerFooter { version: footer.version().unwrap().clone(), size: footer.size, tail: footer.tail().unwrap(), confirmed_at }
}

fn rows(footer: &Arc<PackedFooter>) -> u64 {
    footer.rows
}

#[tokio::test(start_paused = true)]
async fn a_footer_that_is_told_says_the_same_as_one_that_was_read() {
    let two = FooterPair::new(Freshness::Immutable, 40_000).await;
    let told = two.get().await;
    assert_eq!(two.asked(), (0, 1));
    let read = footers().get(&two.object, None, no_peers, &Arc::default()).await.unwrap();
    assert!(told.is_of_peer && !read.is_of_peer);
    assert_eq!(told.id, read.id);
    assert!(Arc::ptr_eq(&told.schema.arrow, &read.schema.arrow) || told.schema.arrow == read.schema.arrow);
    assert_eq!((told.version(), told.size, told.rows), (read.version(), read.size, read.rows));
    assert_eq!(told.open().await.unwrap().metadata, read.open().await.unwrap().metadata);
    // A footer that came from a peer can be passed on to further peers.
    let tail = |footer: &PackedFooter| footer.tail().unwrap().pieces().to_vec();
    assert_eq!(tail(&told), tail(&read));
}

#[tokio::test]
async fn files_of_one_schema_take_little_each() {
    let store = Arc::new(TestStore::new());
    let sources = SourceRegistry::default().with_store("s3://lake/", shared(&store), Freshness::Immutable).unwrap();
    let here = footers();
    let mut weights = Vec::new();
    for at in 0..20 {
        store.put(&format!("{at}.parquet"), file(at * 1_000, 1_000, 1_000, 100)).await;
        let object = sources.object(&format!("s3://lake/{at}.parquet"), &Caller::everybody()).unwrap();
        let footer = here.get(&object, None, no_peers, &Arc::default()).await.unwrap();
        weights.push(footer.weight_bytes());
        let opened = footer.open().await.unwrap();
        assert!(Arc::ptr_eq(&opened, &footer.open().await.unwrap()), "who uses it has the same");
        assert_eq!((opened.rows(), opened.schema.fields().len()), (1_000, 100));
    }
    // At under 12 KiB each, 20,000 footers take only a small part of a cache of a few GiB.
    assert!(weights[1..].iter().all(|&bytes| bytes < 12 << 10), "{weights:?}");
    assert_eq!(here.usage().0, 20);
}

#[tokio::test(start_paused = true)]
async fn a_footer_that_is_longer_than_the_first_read_is_told_whole() {
    let two = FooterPair::new(Freshness::Immutable, 40_000).await;
    two.store.put("long.parquet", file(0, 4_000, 10, 40)).await;
    let sources = SourceRegistry::default().with_store("s3://lake/", shared(&two.store), Freshness::Immutable).unwrap();
    let object = sources.object("s3://lake/long.parquet", &Caller::everybody()).unwrap();
    let read = two.there.get(&object, None, no_peers, &Arc::default()).await.unwrap();
    assert!(two.store.take_reads().len() > 1, "it took more than one read");
    let told = std::sync::Mutex::new(Some(as_told(&read, Instant::now())));
    let of_peers = |_| std::future::ready(told.lock().unwrap().take()).boxed();
    let told = two.here.get(&object, None, of_peers, &Arc::default()).await.unwrap();
    assert!(told.is_of_peer);
    assert_eq!((told.open().await.unwrap().rows(), two.store.take_reads().len()), (read.rows, 0));
}

#[tokio::test]
async fn a_footer_that_was_told_is_on_disk_after_a_restart() {
    let (two, directory) = (FooterPair::new(Freshness::Immutable, 40_000).await, tempfile::tempdir().unwrap());
    let directories = vec![directory.path().to_owned()];
    let config = DiskConfig { directories, capacity_bytes: 64 << 20, ..DiskConfig::default() };
    let (before, _, disk) = footers_that_tell(&config);
    let of_peers = |_: PeerFooterQuery| two.told(Duration::ZERO, |told| told);
    before.get(&two.object, None, of_peers, &Arc::default()).await.unwrap();
    disk.close().await;

    let (after, _, disk) = footers_that_tell(&config);
    disk.restored().await;
    let told = after.get(&two.object, None, no_peers, &Arc::default()).await.unwrap();
    assert_eq!((rows(&told), told.is_of_peer, two.asked()), (40_000, true, (0, 1)));
    // A peer's footer may be wrong, so after an invalidation it is read from the store again instead of being revalidated.
    after.invalidate(URL);
    let read = after.get(&two.object, None, no_peers, &Arc::default()).await.unwrap();
    assert_eq!((rows(&read), read.is_of_peer, two.asked()), (40_000, false, (1, 0)));
}

#[tokio::test(start_paused = true)]
async fn what_is_of_peer_is_as_old_as_it_was_there() {
    let two = FooterPair::new(Freshness::Ttl(TTL), 40_000).await;
    advance(Duration::from_secs(40)).await;
    two.store.put("t.parquet", file(0, 50_000, 10_000, 4)).await;
    // The old footer is still within the TTL, which counts from the time when the peer read it.
    assert_eq!((rows(&two.get().await), two.asked()), (40_000, (0, 1)));
    advance(Duration::from_secs(19)).await;
    assert_eq!((rows(&two.get().await), two.asked()), (40_000, (0, 0)));
    advance(Duration::from_secs(1)).await;
    assert_eq!((rows(&two.get().await), two.asked()), (50_000, (1, 0)), "a minute after the store was asked, there");
}

#[tokio::test(start_paused = true)]
async fn what_is_of_peer_too_late_is_not_taken() {
    let two = FooterPair::new(Freshness::Ttl(TTL), 40_000).await;
    two.store.put("t.parquet", file(0, 50_000, 10_000, 4)).await;
    advance(TTL).await;
    assert_eq!((rows(&two.get().await), two.asked()), (50_000, (1, 1)));
}

#[tokio::test(start_paused = true)]
async fn who_joins_a_question_is_as_strict_as_who_asked_it() {
    let two = FooterPair::new(Freshness::Ttl(TTL), 40_000).await;
    two.store.put("t.parquet", file(0, 50_000, 10_000, 4)).await;
    advance(Duration::from_secs(59)).await;
    let get = async || {
        let of_peers = |_: PeerFooterQuery| two.told(Duration::from_secs(5), |told| told);
        rows(&two.here.get(&two.object, None, of_peers, &Arc::default()).await.unwrap())
    };
    let later = async {
        tokio::time::sleep(Duration::from_secs(2)).await;
        get().await
    };
    // By the time of the second request, the peer's footer is older than the TTL.
    assert_eq!(tokio::join!(get(), later), (40_000, 50_000));
    assert_eq!(two.asked(), (1, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_finds_an_answer_too_old_does_not_wait_for_those_that_do_not() {
    // With a TTL of zero, a request cannot use a footer read that started before the request arrived. All requests that wait
    // for the first read must therefore retry.
    let two = FooterPair::new(Freshness::Ttl(Duration::ZERO), 40_000).await;
    for _ in 0..20 {
        let permits = two.store.gate.forget_permits(tokio::sync::Semaphore::MAX_PERMITS);
        let ask = || {
            let (here, object) = (Arc::clone(&two.here), two.object.clone());
            tokio::spawn(async move { rows(&here.get(&object, None, no_peers, &Arc::default()).await.unwrap()) })
        };
        let asking: Vec<_> = (0..20).map(|_| ask()).collect();
        tokio::task::yield_now().await;
        two.store.gate.add_permits(permits);
        let answers = tokio::time::timeout(Duration::from_mins(1), futures::future::try_join_all(asking)).await;
        assert_eq!(answers.expect("nobody waits for good").unwrap(), [40_000; 20]);
    }
}

#[tokio::test(start_paused = true)]
async fn under_always_nobody_but_the_store_is_asked() {
    let two = FooterPair::new(Freshness::Always, 40_000).await;
    assert_eq!((rows(&two.get().await), two.asked()), (40_000, (1, 0)));
    // A request that names a specific object version needs no revalidation. It may take the Parquet footer from a peer without
    // contacting the store.
    let version = two.get().await.version().unwrap().to_string();
    let here = footers();
    two.asked();
    let of_peers = |_: PeerFooterQuery| two.told(Duration::ZERO, |told| told);
    let footer = here.of_version(&two.object, &version, of_peers, &Arc::default()).await.unwrap();
    assert_eq!((rows(&footer), two.asked()), (40_000, (0, 1)));
    // A request for the current version must still go to the store.
    advance(Duration::from_secs(1)).await;
    here.get(&two.object, None, of_peers, &Arc::default()).await.unwrap();
    assert_eq!(two.asked(), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn what_was_forgotten_is_not_told_again() {
    for freshness in [Freshness::Immutable, Freshness::Ttl(TTL)] {
        let forget: [fn(&FooterCache); 3] = [
            |footers| assert_eq!(footers.invalidate(URL), 0),
            |footers| footers.invalidate_everywhere(URL),
            |footers| assert_eq!(footers.invalidate_if(|_| false), 0),
        ];
        for forget in forget {
            let two = FooterPair::new(freshness, 40_000).await;
            advance(Duration::from_secs(1)).await;
            two.store.put("t.parquet", file(0, 50_000, 10_000, 4)).await;
            forget(&two.here);
            advance(Duration::from_secs(1)).await;
            assert_eq!((rows(&two.get().await), two.asked()), (50_000, (1, 1)), "{freshness}");
        }
        // A Parquet footer from a peer is still accepted in two cases. First, the invalidation was for a different object.
        // Second, the peer revalidated the footer with the store after the invalidation.
        let two = FooterPair::new(freshness, 40_000).await;
        two.here.invalidate("s3://lake/another.parquet");
        assert_eq!((rows(&two.get().await), two.asked()), (40_000, (0, 1)), "{freshness}");
        advance(Duration::from_secs(1)).await;
        two.here.invalidate(URL);
        two.there.invalidate(URL);
        two.there.get(&two.object, None, no_peers, &Arc::default()).await.unwrap();
        two.asked();
        assert_eq!((rows(&two.get().await), two.asked()), (40_000, (0, 1)), "{freshness}");
        // An invalidation still holds after thousands of other objects were invalidated.
        advance(Duration::from_secs(1)).await;
        two.here.invalidate(URL);
        for other in 0..5_000 {
            two.here.invalidate(&format!("s3://lake/{other}.parquet"));
        }
        advance(Duration::from_secs(1)).await;
        assert_eq!((rows(&two.get().await), two.asked()), (40_000, (1, 1)), "{freshness}");
    }
}

#[tokio::test]
async fn all_that_was_overwritten_is_told_however_many_there_are() {
    let (footers, mut overwritten, _disk) = footers_that_tell(&DiskConfig::default());
    for at in 0..20_000 {
        footers.invalidate_everywhere(&format!("s3://lake/{at}.parquet"));
    }
    let told = std::iter::from_fn(|| overwritten.try_recv().ok()).count();
    assert_eq!(told, 20_000);
}

#[tokio::test(start_paused = true)]
async fn what_a_listing_says_is_current_may_be_told_however_old_it_is() {
    let two = FooterPair::new(Freshness::Ttl(TTL), 40_000).await;
    advance(TTL * 3).await;
    let (asked_at, version) = (Instant::now(), two.there.resident_of(URL).unwrap().0.version().unwrap().clone());
    advance(TTL / 2).await;
    let get = async |version: &Version| {
        let of_peers = |_: PeerFooterQuery| two.told(Duration::ZERO, |told| told);
        rows(&two.here.get(&two.object, Some((version, asked_at)), of_peers, &Arc::default()).await.unwrap())
    };
    assert_eq!((get(&version).await, two.asked()), (40_000, (0, 1)));
    advance(TTL / 2).await;
    assert_eq!((get(&version).await, two.asked()), (40_000, (0, 0)), "a request goes by its listing, however long it takes");
    let unlisted = two.here.get(&two.object, None, |_| two.told(Duration::ZERO, |told| told), &Arc::default()).await.unwrap();
    assert_eq!((rows(&unlisted), two.asked()), (40_000, (1, 0)), "for others the listing is as old as the bound");
    // The peer's cached footer must not be used if the store's listing reports a different version of the object.
    two.here.invalidate(URL);
    assert_eq!((get(&Version::ETag("\"another\"".into())).await, two.asked()), (40_000, (1, 1)));
}

#[tokio::test(start_paused = true)]
async fn what_is_of_peer_and_cannot_be_is_read_from_the_store() {
    type Change = fn(PeerFooter) -> PeerFooter;
    let changes: [(&str, Change); 4] = [
        ("nothing", |told| PeerFooter { tail: ByteSegments::default(), ..told }),
        ("another size", |told| PeerFooter { size: told.size - 1, ..told }),
        ("a very small size", |told| PeerFooter { size: 3, ..told }),
        ("zeros", |told| {
            let zeros = told.tail.pieces().iter().map(|(start, bytes)| ByteSegments::at(*start, vec![0; bytes.len()].into()));
            PeerFooter { tail: zeros.collect(), ..told }
        }),
    ];
    for (what, change) in changes {
        let two = FooterPair::new(Freshness::Immutable, 40_000).await;
        let of_peers = |_: PeerFooterQuery| two.told(Duration::ZERO, change);
        let footer = two.here.get(&two.object, None, of_peers, &Arc::default()).await.unwrap();
        assert!(!footer.is_of_peer, "{what}");
        assert_eq!((rows(&footer), two.asked()), (40_000, (1, 1)), "{what}");
    }
}

#[tokio::test(start_paused = true)]
async fn every_bit_of_a_footer_may_be_wrong() {
    let two = FooterPair::new(Freshness::Immutable, 40_000).await;
    let bits = two.there.resident_of(URL).unwrap().0.tail().unwrap().len() * 8;
    for bit in (0..bits).step_by(7) {
        let flip = move |told: PeerFooter| {
            let mut at = (bit / 8) as usize;
            let flipped = told.tail.pieces().iter().map(|(start, bytes)| {
                let mut bytes = bytes.to_vec();
                if at < bytes.len() {
                    bytes[at] ^= 1 << (bit % 8);
                    at = usize::MAX;
                } else if at != usize::MAX {
                    at -= bytes.len();
                }
                ByteSegments::at(*start, bytes.into())
            });
            PeerFooter { tail: flipped.collect(), ..told }
        };
        // The footer from the peer has no checksum, so the flipped bit may go unnoticed. If the footer fails to parse, it is
        // read from the store instead. The request must succeed in both cases.
        let here = footers();
        let of_peers = |_: PeerFooterQuery| two.told(Duration::ZERO, flip);
        let got = here.get(&two.object, None, of_peers, &Arc::new(ScanMeter::default())).await;
        assert!(got.is_ok_and(|footer| footer.version() == two.there.resident_of(URL).unwrap().0.version()), "bit {bit}");
    }
    let suffixes = two.store.take_reads().into_iter().filter(|read| matches!(read, Some(GetRange::Suffix(_)))).count();
    assert!(suffixes > 0, "some cannot be parsed");
}
