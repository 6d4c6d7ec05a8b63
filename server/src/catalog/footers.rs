//! Footers by URL: at rest in the memory that all share, revalidated as the source's freshness asks, read once whoever asks.
//!
//! Where nothing is known of an object, its footer is looked for on disk, then asked of other servers, before the store is asked. An answer
//! counts only if the store confirmed its version recently enough for what is asked here. Of the one on disk, nobody knows when that was:
//! unless the source is immutable, or a listing names its version, the store is asked whether it changed.

use std::collections::{HashMap, HashSet};
use std::future::Future;
use std::num::NonZeroUsize;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use flightcache_proto::action::OverwrittenObject;
use flightcache_proto::{Error, Result, Version};
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, WeakShared};
use lru::LruCache;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use xxhash_rust::xxh3::xxh3_64;

use super::footer::{Footer, FooterRead};
use super::packed::PackedFooter;
use super::schema::SchemaInterner;
use crate::disk::{DiskCache, RecordKey, RecordPart, WriteReason};
use crate::memory::{Cache, CacheKey, Memory};
use crate::meter::ScanMeter;
use crate::object::{ByteSegments, FetchLimits, Freshness, MAX_OBJECTS, ObjectRef};

/// First guess for the suffix read: the footers, page index included, of most files.
const DEFAULT_HINT_BYTES: u64 = 64 << 10;
/// The largest guess a remembered size may lead to.
const MAX_HINT_BYTES: u64 = 4 << 20;
/// Objects that are not larger are read whole, footer and data in one request, once their directory is known to hold such: at
/// 100 MB/s that costs less than another request.
const MAX_WHOLE_BYTES: u64 = 2 << 20;
/// Objects of which it is remembered when they were forgotten; for others it is the last time that any was.
const MAX_FORGOTTEN: NonZeroUsize = NonZeroUsize::new(4_096).unwrap();
/// Overwritten objects that wait to be told of: all of a prefix may be written anew at a time.
const MAX_OVERWRITTEN: usize = MAX_OBJECTS;

/// Longer ago than any bound on staleness.
const LONG_AGO: Duration = Duration::from_hours(24 * 365 * 10);

const PARTITIONS: usize = 8;

type FooterFuture = Pin<Box<dyn Future<Output = Result<ConfirmedFooter>> + Send>>;

/// By URL.
impl CacheKey for Arc<str> {
    fn partition_hash(&self) -> u64 {
        xxh3_64(self.as_bytes())
    }
}

/// A footer that somebody else has: the bytes it is parsed of, the version they are of, and since when that is known to be current.
pub struct PeerFooter {
    pub version: Version,
    pub size: u64,
    pub tail: ByteSegments,
    pub confirmed_at: Instant,
}

/// Which footer is of use.
#[derive(Clone, Debug, Default)]
pub struct PeerFooterQuery {
    /// Of this version only, by its display form.
    pub version: Option<String>,
    /// Of a version that the store confirmed since.
    pub since: Option<Instant>,
}

impl PeerFooterQuery {
    fn accepts(&self, answer: &PeerFooter) -> bool {
        self.version.as_ref().is_none_or(|version| *version == answer.version.to_string())
            && self.since.is_none_or(|since| answer.confirmed_at >= since)
    }
}

/// Asks others. Nothing begins before it is polled.
pub type PeerFooterFuture = BoxFuture<'static, Option<PeerFooter>>;

/// Where only the store is to be asked.
pub(super) fn no_peers(_: PeerFooterQuery) -> PeerFooterFuture {
    std::future::ready(None).boxed()
}

/// What is asked of others, and what they are believed.
struct PeerFooterRead {
    answer: PeerFooterFuture,
    query: PeerFooterQuery,
    /// The store confirmed the version that is wanted, whatever they know.
    confirmed_at: Option<Instant>,
}

/// The footers that are known.
///
/// `state` guards map operations only, never I/O. Reads under way are shared futures that only their callers hold: when the
/// last caller leaves, the read stops.
pub struct FooterCache {
    resident: Arc<Cache<Arc<str>, ResidentFooter, Error>>,
    /// Objects that came whole with their footers, until their data is asked for.
    whole: Arc<Cache<Arc<str>, WholeObject, Error>>,
    state: Mutex<State>,
    schemas: Arc<SchemaInterner>,
    disk: Arc<DiskCache>,
    limits: FetchLimits,
    /// Told of objects that turned out overwritten; what it has no room for is not told.
    renewed: mpsc::Sender<OverwrittenObject>,
}

struct State {
    under_way: HashMap<Arc<str>, WeakShared<FooterFuture>>,
    /// What the objects of a directory were like.
    hints: LruCache<String, SizeHint>,
    /// Grows with every eviction on request, so that a read begun before it is not kept.
    generation: u64,
    /// When objects were forgotten, some of them by name: what others knew before is no use. And in which version.
    forgotten: LruCache<String, (Instant, Option<Version>)>,
    any_forgotten_at: Option<Instant>,
}

impl State {
    /// A read under way. Of one that is over, whoever finds its answer too old would find the same again.
    fn joinable(&self, url: &str) -> Option<Shared<FooterFuture>> {
        self.under_way.get(url).and_then(WeakShared::upgrade).filter(|read| read.peek().is_none())
    }

    fn forgotten_at(&self, url: &str) -> Option<Instant> {
        self.forgotten.peek(url).map(|(at, _)| *at).max(self.any_forgotten_at)
    }
}

struct WholeObject {
    version: Version,
    bytes: Bytes,
    /// Row groups whose data was asked for.
    taken: AtomicUsize,
}

#[derive(Clone, Copy)]
struct SizeHint {
    /// The longest metadata, in bytes from the end.
    tail_bytes: u64,
    /// Size of the last object, in bytes.
    size: u64,
}

impl SizeHint {
    fn suffix_bytes(self, may_be_whole: bool) -> u64 {
        let whole = if may_be_whole && self.size <= MAX_WHOLE_BYTES { self.size + self.size / 4 } else { 0 };
        self.tail_bytes.max(whole)
    }
}

/// What rests in memory.
struct ResidentFooter {
    footer: Arc<PackedFooter>,
    /// When the request that last confirmed this version was sent.
    confirmed_at: Mutex<Instant>,
}

impl ResidentFooter {
    fn confirmed(&self) -> ConfirmedFooter {
        let confirmed_at = *self.confirmed_at.lock().unwrap_or_else(PoisonError::into_inner);
        ConfirmedFooter { footer: Arc::clone(&self.footer), confirmed_at }
    }

    fn confirm(&self, at: Instant) {
        let mut confirmed_at = self.confirmed_at.lock().unwrap_or_else(PoisonError::into_inner);
        *confirmed_at = at.max(*confirmed_at);
    }
}

/// A footer, and when the request was sent that last confirmed its version.
#[derive(Clone)]
struct ConfirmedFooter {
    footer: Arc<PackedFooter>,
    confirmed_at: Instant,
}

impl FooterCache {
    /// Nothing is known yet. Returned with it: who tells of objects that turned out overwritten.
    pub fn new(
        memory: &Arc<Memory>,
        disk: Arc<DiskCache>,
        limits: FetchLimits,
    ) -> (Arc<Self>, mpsc::Receiver<OverwrittenObject>) {
        let (renewed, receiver) = mpsc::channel(MAX_OVERWRITTEN);
        let hints = LruCache::new(NonZeroUsize::new(4_096).unwrap_or(NonZeroUsize::MIN));
        let state = State {
            under_way: HashMap::new(),
            hints,
            generation: 0,
            forgotten: LruCache::new(MAX_FORGOTTEN),
            any_forgotten_at: None,
        };
        let footers = Self {
            resident: Cache::new(memory, PARTITIONS),
            whole: Cache::new(memory, 1),
            state: Mutex::new(state),
            schemas: Arc::default(),
            disk,
            limits,
            renewed,
        };
        (Arc::new(footers), receiver)
    }

    /// The footer of a version that the source's freshness lets us serve.
    ///
    /// `listed` is what a listing said, and when it was asked: it saves asking the store again. So does `of_peers`, where nothing is
    /// known here.
    pub async fn get(
        self: &Arc<Self>,
        object: &ObjectRef,
        listed: Option<(&Version, Instant)>,
        of_peers: impl Fn(PeerFooterQuery) -> PeerFooterFuture,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<PackedFooter>> {
        let freshness = object.source().freshness();
        let arrived_at = Instant::now();
        // A version confirmed after this request arrived is as fresh as can be asked for. So is the one that its listing names.
        let is_fresh = |ConfirmedFooter { footer, confirmed_at }: &ConfirmedFooter| {
            *confirmed_at >= arrived_at
                || freshness.covers(arrived_at.duration_since(*confirmed_at))
                || listed.is_some_and(|(version, _)| footer.version() == Some(version))
        };
        loop {
            let read = {
                let mut state = self.lock();
                let known = self.resident.get(&object.shared_url(), meter.number()).map(|resident| {
                    if let Some((version, asked_at)) = listed
                        && resident.footer.version() == Some(version)
                    {
                        resident.confirm(asked_at);
                    }
                    resident.confirmed()
                });
                if let Some(known) = known.as_ref().filter(|known| is_fresh(known)) {
                    return Ok(Arc::clone(&known.footer));
                }
                // Under `always` a read that began before this request may answer with what was true before it.
                let join = freshness != Freshness::Always;
                let read = join.then(|| state.joinable(object.url())).flatten();
                // Of a listing's many objects, none would be kept until its data is asked for.
                let may_be_whole = listed.is_none() && known.is_none();
                read.unwrap_or_else(|| {
                    let peer_read = known.is_none().then(|| {
                        let forgotten_at = state.forgotten_at(object.url());
                        PeerFooterRead::new(freshness, arrived_at, forgotten_at, listed, &of_peers)
                    });
                    let known = known.map(|known| known.footer);
                    self.begin(&mut state, object, known, peer_read.flatten(), may_be_whole, meter)
                })
            };
            let read = read.await?;
            // A joined read may have begun earlier than the bound allows, or have been told what is older; then ask again.
            if is_fresh(&read) {
                return Ok(read.footer);
            }
        }
    }

    /// The footer of a version, told by its display form, for who knows that it is fresh enough. If it is not known here, or `of_peers`,
    /// the current version's.
    pub async fn of_version(
        self: &Arc<Self>,
        object: &ObjectRef,
        version: &str,
        of_peers: impl Fn(PeerFooterQuery) -> PeerFooterFuture,
        meter: &Arc<ScanMeter>,
    ) -> Result<Arc<PackedFooter>> {
        let read = {
            let mut state = self.lock();
            let known = self.resident.get(&object.shared_url(), meter.number()).map(|known| Arc::clone(&known.footer));
            match known {
                Some(footer) if footer.version().is_some_and(|known| known.to_string() == version) => return Ok(footer),
                known => state.joinable(object.url()).unwrap_or_else(|| {
                    let peer_read = known.is_none().then(|| {
                        let query =
                            PeerFooterQuery { version: Some(version.to_owned()), since: state.forgotten_at(object.url()) };
                        PeerFooterRead { answer: of_peers(query.clone()), query, confirmed_at: None }
                    });
                    self.begin(&mut state, object, known, peer_read, false, meter)
                }),
            }
        };
        Ok(read.await?.footer)
    }

    /// Begins a read that others may join.
    fn begin(
        self: &Arc<Self>,
        state: &mut State,
        object: &ObjectRef,
        known: Option<Arc<PackedFooter>>,
        peer_read: Option<PeerFooterRead>,
        may_be_whole: bool,
        meter: &Arc<ScanMeter>,
    ) -> Shared<FooterFuture> {
        // What was forgotten, or seen overwritten, is asked of the store, whatever is on disk.
        let (url, trusts_disk) = (object.shared_url(), state.forgotten_at(object.url()).is_none());
        let (this, object, meter, generation) = (Arc::clone(self), object.clone(), Arc::clone(meter), state.generation);
        let task = async move {
            let on_disk = if known.is_none() { this.on_disk(&object).await } else { None };
            if let Some(footer) = on_disk.clone().filter(|_| trusts_disk)
                && let Some(confirmed_at) = confirmed_on_disk(&footer, peer_read.as_ref())
            {
                return Ok(this.keep(&object, ConfirmedFooter { footer, confirmed_at }, None, generation, &meter));
            }
            let answer = match peer_read {
                Some(peer_read) => peer_read.read(&object, &this.schemas).await,
                None => None,
            };
            if let Some(answer) = answer {
                return Ok(this.keep(&object, answer, None, generation, &meter));
            }
            // One that another server told may have been forgotten because it is wrong: then the store has to tell it anew.
            let on_disk = on_disk.filter(|footer| trusts_disk || !footer.is_of_peer);
            this.read(object, known.or(on_disk), may_be_whole, generation, &meter).await
        };
        let task = AbortOnDropHandle::new(tokio::spawn(task));
        let read: FooterFuture =
            Box::pin(async move { task.await.unwrap_or_else(|e| Err(Error::internal(format!("footer read ended early: {e}")))) });
        let read = read.shared();
        state.under_way.retain(|_, read| read.upgrade().is_some());
        if let Some(weak) = read.downgrade() {
            state.under_way.insert(url, weak);
        }
        read
    }

    /// The footer that is on disk, of whichever version.
    async fn on_disk(&self, object: &ObjectRef) -> Option<Arc<PackedFooter>> {
        let id = self.disk.version_of(object.url())?;
        let version = id.version.clone();
        let key = RecordKey { object: id, part: RecordPart::Footer };
        let (size, tail, is_of_peer) = self.disk.read(&key, |record| PackedFooter::tail_of_record(&record)).await?;
        let (mut footer, own) = Footer::of_tail(object, version, size, tail).await.ok()?;
        footer.is_of_peer = is_of_peer;
        PackedFooter::pack(footer, own, &self.schemas).await.ok().map(Arc::new)
    }

    fn write_to_disk(&self, footer: &Arc<PackedFooter>, reason: WriteReason) {
        if let Some(id) = footer.id.clone().filter(|_| self.disk.is_enabled()) {
            let key = RecordKey { object: id, part: RecordPart::Footer };
            let (bytes, footer) = (footer.weight_bytes() as u64, Arc::clone(footer));
            self.disk.write(&key, bytes, reason, |_| true, move || Ok(vec![footer.to_record()]));
        }
    }

    /// Has an object's resident footer written to disk, unless it is there.
    pub(crate) fn write_reused(&self, url: &str) {
        // It is not evicted meanwhile.
        let _state = self.lock();
        if let Some((footer, _)) = self.resident_of(url) {
            self.write_to_disk(&footer, WriteReason::Reused);
        }
    }

    async fn read(
        &self,
        object: ObjectRef,
        known: Option<Arc<PackedFooter>>,
        may_be_whole: bool,
        generation: u64,
        meter: &ScanMeter,
    ) -> Result<ConfirmedFooter> {
        let directory = object.url().rsplit_once('/').map_or("", |(directory, _)| directory).to_owned();
        let hint = self.lock().hints.get(&directory).copied();
        let hint_bytes = hint.map_or(DEFAULT_HINT_BYTES, |hint| hint.suffix_bytes(may_be_whole));
        let confirmed_at = Instant::now();
        let version = known.as_ref().and_then(|known| known.version());
        let read = Footer::read(&object, version, hint_bytes, &self.limits, meter).await?;
        let (footer, whole) = match (read, &known) {
            (FooterRead::Read { footer, own, whole }, _) => {
                (Arc::new(PackedFooter::pack(*footer, own, &self.schemas).await?), whole)
            }
            (FooterRead::NotModified, Some(known)) => (Arc::clone(known), None),
            (FooterRead::NotModified, None) => {
                return Err(Error::internal(format!("{}: not modified, though nothing was known", object.url())));
            }
        };
        let forgotten = self.lock().forgotten.peek_mut(object.url()).and_then(|(_, version)| version.take());
        if version.or(forgotten.as_ref()).is_some_and(|before| Some(before) != footer.version()) {
            self.report_overwritten(object.url(), footer.version());
        }
        let mut tail_bytes = hint.map_or(DEFAULT_HINT_BYTES, |hint| hint.tail_bytes);
        // What was read is the least that can be said of metadata that was covered at once.
        if footer.tail_bytes() > hint_bytes {
            tail_bytes = tail_bytes.max(footer.tail_bytes().next_multiple_of(4 << 10)).min(MAX_HINT_BYTES);
        }
        self.lock().hints.put(directory, SizeHint { tail_bytes, size: footer.size });
        Ok(self.keep(&object, ConfirmedFooter { footer, confirmed_at }, whole, generation, meter))
    }

    /// Keeps what was read, unless it is no use to others.
    fn keep(
        &self,
        object: &ObjectRef,
        read: ConfirmedFooter,
        whole: Option<Bytes>,
        generation: u64,
        meter: &ScanMeter,
    ) -> ConfirmedFooter {
        let ConfirmedFooter { footer, confirmed_at } = &read;
        let state = self.lock();
        let Some(version) = footer.version().filter(|_| state.generation == generation) else { return read };
        let url = object.shared_url();
        match self.resident.peek(&url) {
            Some(known) if Arc::ptr_eq(&known.footer, footer) => known.confirm(*confirmed_at),
            Some(known) if known.confirmed().confirmed_at > *confirmed_at => {}
            _ => {
                let resident = ResidentFooter { footer: Arc::clone(footer), confirmed_at: Mutex::new(*confirmed_at) };
                self.resident.put(&url, meter.number(), resident, footer.weight_bytes() as u64);
                self.write_to_disk(footer, WriteReason::Loaded);
            }
        }
        if let Some(bytes) = whole {
            let weight = bytes.len() as u64;
            let whole = WholeObject { version: version.clone(), bytes, taken: AtomicUsize::new(0) };
            self.whole.put(&url, meter.number(), whole, weight);
        }
        drop(state);
        read
    }

    /// A resident footer, for others, and when the request was sent that last confirmed its version.
    pub fn resident_of(&self, url: &str) -> Option<(Arc<PackedFooter>, Instant)> {
        let ConfirmedFooter { footer, confirmed_at } = self.resident.peek(&url.into())?.confirmed();
        Some((footer, confirmed_at))
    }

    /// Whether the bytes of an object came whole with this footer, and are there.
    pub fn has_whole(&self, footer: &Footer) -> bool {
        self.whole.peek(&footer.object.shared_url()).is_some_and(|whole| footer.version() == Some(&whole.version))
    }

    /// The bytes of an object that came whole with this footer, for whoever first asks for a row group's data.
    pub fn take_whole(&self, footer: &Footer) -> Option<Bytes> {
        let url = footer.object.shared_url();
        let whole = self.whole.peek(&url)?;
        let bytes = (footer.version() == Some(&whole.version)).then(|| whole.bytes.clone());
        if bytes.is_none() || whole.taken.fetch_add(1, Ordering::Relaxed) + 1 >= footer.metadata.num_row_groups() {
            self.whole.remove(&url);
        }
        bytes
    }

    /// Forgets one object, so that its next use asks the store: what others know of it already is not taken. Returns how many were
    /// resident.
    pub fn invalidate(&self, url: &str) -> u64 {
        self.invalidate_urls(&HashSet::from([url]))
    }

    /// The same if it is this very footer that is known of it; whether it was.
    pub fn invalidate_footer(&self, footer: &Footer) -> bool {
        let known = self.resident.peek(&footer.object.shared_url());
        let is_this = known.is_some_and(|known| known.footer.id == footer.id && known.footer.is_of_peer == footer.is_of_peer);
        if is_this {
            self.invalidate(footer.object.url());
        }
        is_this
    }

    /// The same for one that a read found overwritten, or gone.
    pub fn invalidate_everywhere(&self, url: &str) {
        self.invalidate(url);
        self.report_overwritten(url, None);
    }

    /// Forgets objects of which somebody saw another version than is known here. Returns how many there were.
    pub fn invalidate_overwritten(&self, objects: &[OverwrittenObject]) -> u64 {
        let is_other = |object: &&OverwrittenObject| {
            let known = self.resident.peek(&object.url.as_str().into());
            let version = known.as_ref().and_then(|known| known.footer.version());
            version.is_some_and(|known| object.version.as_ref() != Some(&known.to_string()))
        };
        let others: HashSet<&str> = objects.iter().filter(is_other).map(|object| object.url.as_str()).collect();
        if others.is_empty() { 0 } else { self.invalidate_urls(&others) }
    }

    fn report_overwritten(&self, url: &str, version: Option<&Version>) {
        // Others find out by themselves, if later.
        let _ = self.renewed.try_send(OverwrittenObject { url: url.to_owned(), version: version.map(ToString::to_string) });
    }

    fn invalidate_urls(&self, urls: &HashSet<&str>) -> u64 {
        let mut state = self.lock();
        for &url in urls {
            let version = self.resident.peek(&url.into()).and_then(|known| known.footer.version().cloned());
            let crowded_out = state.forgotten.push(url.to_owned(), (Instant::now(), version)).filter(|(known, _)| known != url);
            state.any_forgotten_at = state.any_forgotten_at.max(crowded_out.map(|(_, (at, _))| at));
        }
        Self::begin_anew(&mut state, |url| urls.contains(url));
        let mut forgotten = 0;
        for &url in urls {
            self.whole.remove(&url.into());
            forgotten += u64::from(self.resident.remove(&url.into()));
        }
        forgotten
    }

    /// Forgets every object whose URL matches, and whatever reads under way bring. Returns how many were resident.
    pub fn invalidate_if(&self, matches: impl Fn(&str) -> bool) -> u64 {
        let mut state = self.lock();
        // Not all that match are known by name.
        state.any_forgotten_at = Some(Instant::now());
        Self::begin_anew(&mut state, &matches);
        self.whole.remove_if(|url| matches(url));
        self.resident.remove_if(|url| matches(url)).0
    }

    /// What reads under way bring of objects that match is no use any more.
    fn begin_anew(state: &mut State, matches: impl Fn(&str) -> bool) {
        state.generation += 1;
        state.under_way.retain(|url, _| !matches(url));
    }

    /// All resident footers.
    pub fn resident(&self) -> Vec<Arc<PackedFooter>> {
        let mut resident = Vec::new();
        self.resident.for_each_resident(|_, known| resident.push(Arc::clone(&known.footer)));
        resident
    }

    /// Number and bytes of resident footers.
    pub fn usage(&self) -> (u64, u64) {
        let (mut count, mut bytes) = (0, 0);
        self.resident.for_each_resident(|_, known| {
            count += 1;
            bytes += known.weight_bytes();
        });
        (count, bytes)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// When the version of a footer on disk was last known to be current, if that is recently enough for who asks.
fn confirmed_on_disk(footer: &PackedFooter, asked: Option<&PeerFooterRead>) -> Option<Instant> {
    // By another process, nobody knows when: whoever needs to know has the store asked.
    let long_ago = Instant::now().checked_sub(LONG_AGO)?;
    // Under `always`, nobody but the store is asked.
    let PeerFooterRead { query, confirmed_at, .. } = asked?;
    match &query.version {
        // Who asks knows that this version is current.
        Some(version) => (*version == footer.version()?.to_string()).then(|| confirmed_at.unwrap_or(long_ago)),
        None => (footer.object.source().freshness() == Freshness::Immutable).then_some(long_ago),
    }
}

impl PeerFooterRead {
    /// What others may tell to whom it is asked of since `arrived_at`; `None` where only the store may.
    fn new(
        freshness: Freshness,
        arrived_at: Instant,
        forgotten_at: Option<Instant>,
        listed: Option<(&Version, Instant)>,
        of_peers: impl Fn(PeerFooterQuery) -> PeerFooterFuture,
    ) -> Option<Self> {
        let since = match freshness {
            Freshness::Always => return None,
            Freshness::Immutable => forgotten_at,
            Freshness::Ttl(ttl) => forgotten_at.max(Some(arrived_at.checked_sub(ttl)?)),
        };
        let listed = listed.filter(|(_, asked_at)| since.is_none_or(|since| *asked_at >= since));
        let query = match listed {
            // It is current, however long ago others looked.
            Some((version, _)) => PeerFooterQuery { version: Some(version.to_string()), since: None },
            None => PeerFooterQuery { version: None, since },
        };
        Some(Self { answer: of_peers(query.clone()), query, confirmed_at: listed.map(|(_, asked_at)| asked_at) })
    }

    /// What others told, if it is what was asked for and can be read. Whatever is wrong with it, there is the store.
    async fn read(self, object: &ObjectRef, schemas: &Arc<SchemaInterner>) -> Option<ConfirmedFooter> {
        let answer = self.answer.await.filter(|answer| self.query.accepts(answer))?;
        let confirmed_at = self.confirmed_at.map_or(answer.confirmed_at, |at| at.max(answer.confirmed_at));
        let read = async {
            let (footer, own) = Footer::of_tail(object, answer.version, answer.size, answer.tail).await?;
            PackedFooter::pack(footer, own, schemas).await
        };
        match read.await {
            Ok(footer) => Some(ConfirmedFooter { footer: Arc::new(footer), confirmed_at }),
            Err(error) => {
                tracing::warn!(url = object.url(), cause = %error, "a footer that another server told is not used");
                None
            }
        }
    }
}
