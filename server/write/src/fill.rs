//! Notifies the cluster of a write, and fills the caches of the owning nodes from the *spool*, the writer's temporary copy of
//! the object. All steps finish before the write is acknowledged.
//!
//! 1. [`Notice::Changed`]: each node invalidates what it knows of the URL.
//! 2. [`Transfer::Offered`]: each node that responded caches the footer, and the row groups that it owns.
//! 3. [`Transfer::Read`]: those nodes fetch the bytes from the spool. Serving these reads waits for nothing, so two writers
//!    cannot block each other.
//!
//! A write of many objects sends each of these once for all of them: [`Notice::ChangedObjects`], [`Transfer::OfferedObjects`] and
//! [`Transfer::ReadObjects`].
//!
//! A node that misses the notification still sees the change within the source's freshness bound. If filling a cache fails, the
//! first scan reads the data from the store.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_engine::changes::{Notice, OBJECTS_VERSION};
use flightcache_engine::chunks::Tier;
use flightcache_engine::engine::Engine;
use flightcache_engine::peers::STALL;
use flightcache_object::ByteSegments;
use flightcache_proto::action::{self, OverwrittenObject};
use flightcache_proto::{Error, ErrorKind, Node, Part, Result, Slot, SlotMap};
use futures::StreamExt as _;
use futures::future::{join, join_all};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::budget::Budget;
use crate::spool::Spool;
use crate::targets::Targets;

const FILL_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_READ_BYTES: u64 = 8 << 20;
/// Size in bytes of a Parquet file's trailer: the footer's length and the magic bytes.
const TRAILER_BYTES: u64 = 8;
/// Maximum size in bytes of an object that counts as small in a write of many objects. A small object is fetched whole, and
/// only by the nodes that own its footer or its first row group.
const SMALL_OBJECT_BYTES: u64 = 1 << 20;
/// Number of objects that a node caches at a time. Each needs one conditional request to the store.
const FILLS_AT_A_TIME: usize = 8;

/// An object, or everything below a prefix, that may have changed.
pub struct Change {
    pub(crate) url: String,
    /// The object's new version, if it is known to have one.
    pub(crate) version: Option<String>,
    pub(super) spool: Option<Spool>,
}

/// The bodies of [`action::WRITTEN`] that fill caches. The others are a [`Notice`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Transfer {
    Offered(Offer),
    Read(Offer, Range<u64>),
    OfferedObjects(Vec<Offer>),
    /// Requests the bytes of newly written objects. The response has one result for each: all of its bytes, or none if the
    /// writer's temporary copy is gone.
    ReadObjects(Vec<Offer>),
}

/// Identifies a newly written version of an object, which other nodes can read from the writer's temporary copy.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(crate) struct Offer {
    node: String,
    id: u64,
    url: String,
    version: String,
    size: u64,
}

/// The temporary copies of newly written objects that other nodes may read from this node. The lock guards map operations only.
#[derive(Default)]
pub(super) struct Offers(Mutex<HashMap<Offer, Weak<Spool>>>);

impl Change {
    pub(super) fn new(url: &str, version: Option<String>) -> Self {
        Self { url: url.to_owned(), version, spool: None }
    }

    /// Returns the size in bytes of the temporary copy of the written object.
    pub(super) fn spooled_bytes(&self) -> u64 {
        self.spool.as_ref().map_or(0, Spool::size)
    }
}

/// Offers written objects to their owners, and caches the objects that other nodes offer.
pub(crate) struct Filler {
    pub(crate) engine: Arc<Engine>,
    pub(crate) targets: Arc<Targets>,
    pub(crate) budget: Arc<Budget>,
    offers: Offers,
}

impl Filler {
    pub(crate) fn new(engine: &Arc<Engine>, targets: &Arc<Targets>, budget: &Arc<Budget>) -> Self {
        Self { engine: Arc::clone(engine), targets: Arc::clone(targets), budget: Arc::clone(budget), offers: Offers::default() }
    }

    /// Notifies the other nodes of changes. This node must already have invalidated its own cache. If there are several
    /// changes, each must refer to a single object.
    pub(crate) async fn publish_all(&self, changes: Vec<Change>) {
        let cluster = self.engine.peers().cluster();
        let map = cluster.all_zones_map();
        let mut objects = Vec::new();
        let mut offers = Vec::new();
        let mut spools = Vec::new();
        self.offers.0.lock().retain(|_, spool| spool.strong_count() > 0);
        for Change { url, version, spool } in changes {
            if let Some((spool, version)) = spool.map(Arc::new).zip(version.clone()) {
                let node = cluster.node_id().to_owned();
                let offer = Offer { node, id: rand::random(), url: url.clone(), version, size: spool.size() };
                self.offers.0.lock().insert(offer.clone(), Arc::downgrade(&spool));
                offers.push(offer);
                spools.push(spool);
            }
            objects.push(OverwrittenObject { url, version });
        }
        let others = map.nodes().iter().filter(|node| node.id != cluster.node_id());
        let there: Vec<_> = others.map(|node| self.tell_all(node, &map, &objects, &offers)).collect();
        let here = a_few_at_a_time(offers.iter().map(|offer| self.accept(offer)).collect());
        self.engine.peers().keep_informed(join(here, join_all(there)).await.1.into_iter().flatten());
    }

    /// Sends the notices of changed objects to a node, and returns that node if it has received all of them.
    async fn tell_all<'a>(
        &self,
        node: &'a Node,
        map: &SlotMap,
        objects: &[OverwrittenObject],
        offers: &[Offer],
    ) -> Option<&'a Node> {
        let (changed, offered) = match objects {
            [] => return Some(node),
            [OverwrittenObject { url, version }] => {
                (Notice::Changed { url: url.clone(), version: version.clone() }, offers.first().cloned().map(Transfer::Offered))
            }
            _ => (
                Notice::ChangedObjects { version: OBJECTS_VERSION, objects: objects.to_vec() },
                (!offers.is_empty()).then(|| Transfer::OfferedObjects(offers.to_vec())),
            ),
        };
        let told = match (self.notify(node, map, &changed, STALL).await, offered) {
            (Ok(_), Some(offered)) if !self.engine.peers().health().set_aside().contains_key(&node.id) => {
                self.notify(node, map, &offered, FILL_TIMEOUT + STALL).await
            }
            (told, _) => told,
        };
        if_told(node, &objects[0].url, told)
    }

    async fn notify(&self, node: &Node, map: &SlotMap, notice: &(impl Serialize + Sync), within: Duration) -> Result<Vec<Bytes>> {
        let body = serde_json::to_vec(notice).map_err(Error::internal_from)?;
        self.engine.peers().act_on(node, map, action::WRITTEN, body, within).await
    }

    /// Caches the footer of a newly written object, and the row groups that this node owns.
    pub(crate) async fn accept(&self, offer: &Offer) {
        self.accept_from(offer, None).await;
    }

    /// Caches the parts of many newly written objects that this node owns. Small objects are fetched together, and are skipped
    /// if other nodes own them.
    pub(crate) async fn accept_all(&self, offers: Vec<Offer>) {
        let cluster = self.engine.peers().cluster();
        let map = cluster.slot_map();
        let (mut small, large): (Vec<_>, Vec<_>) = offers.into_iter().partition(|offer| offer.size <= SMALL_OBJECT_BYTES);
        let owns = |url: &str, part| map.owners(Slot::of(url, part)).any(|owner| owner.id == cluster.node_id());
        small.retain(|offer| owns(&offer.url, Part::Footer) || owns(&offer.url, Part::RowGroup(0)));
        let fills = async {
            while !small.is_empty() {
                let mut bytes = 0;
                let fitting = small.iter().take_while(|offer| {
                    bytes += offer.size;
                    bytes <= MAX_READ_BYTES
                });
                let count = fitting.count();
                let batch: Vec<Offer> = small.drain(..count).collect();
                let Some(read) = self.ask_writer(&batch[0], Transfer::ReadObjects(batch.clone())).await else { break };
                let objects = batch.iter().zip(read.unwrap_or_default());
                a_few_at_a_time(objects.map(|(offer, bytes)| self.accept_from(offer, Some(bytes))).collect()).await;
            }
            a_few_at_a_time(large.iter().map(|offer| self.accept(offer)).collect()).await;
        };
        // A timeout is harmless: the first scan reads any uncached data from the store.
        let _late = timeout(FILL_TIMEOUT, Box::pin(fills)).await;
    }

    /// Caches the parts of a newly written object that this node owns, and logs any failure. `whole` holds the object's bytes
    /// if they were already fetched.
    async fn accept_from(&self, offer: &Offer, whole: Option<Bytes>) {
        let late = |_| Err(Error::new(ErrorKind::Unavailable, format!("it took more than {FILL_TIMEOUT:?}")));
        if let Err(error) = timeout(FILL_TIMEOUT, Box::pin(self.fill(offer, whole.as_ref()))).await.unwrap_or_else(late) {
            flightcache_base::log!(info, url = offer.url, %error, "a written object is not cached completely");
        }
    }

    async fn fill(&self, offer: &Offer, whole: Option<&Bytes>) -> Result<()> {
        let object = self.targets.object(&offer.url)?;
        let meter = Arc::new(ScanMeter::default());
        let tail = self.fetch_footer(offer, whole).await?;
        let adopted = self.engine.footers.adopt(&object, offer.version.parse()?, offer.size, tail, &meter).await?;
        let Some(footer) = adopted else { return Ok(()) };
        let footer = footer.open().await?;
        let cluster = self.engine.peers().cluster();
        let map = cluster.slot_map();
        let mut own = Vec::new();
        for row_group in 0..footer.metadata.num_row_groups() as u32 {
            if map.owners(Slot::of(&offer.url, Part::RowGroup(row_group))).any(|owner| owner.id == cluster.node_id()) {
                let chunks = (0..footer.schema.fields().len()).flat_map(|column| footer.chunk_ranges(row_group, column));
                own.extend(chunks.reduce(|a, b| a.start.min(b.start)..a.end.max(b.end)).map(|range| (row_group, range)));
            }
        }
        let own_bytes: u64 = own.iter().map(|(_, range)| range.end - range.start).sum();
        let tier =
            [Tier::Memory, Tier::Disk].into_iter().find(|tier| own_bytes <= self.engine.store().tiers.room_for_written(*tier));
        let Some(tier) = tier else { return Ok(()) };
        for (row_group, range) in own {
            let _turn = self.budget.fills.acquire().await;
            let bytes = self.fetch(offer, whole, range).await?;
            self.engine.store().tiers.keep_written(&footer, row_group, &bytes, tier, meter.number()).await?;
        }
        if tier == Tier::Disk {
            self.engine.store().disk().flush().await;
        }
        Ok(())
    }

    /// Fetches the Parquet footer and trailer of a newly written object, as one contiguous buffer.
    async fn fetch_footer(&self, offer: &Offer, whole: Option<&Bytes>) -> Result<ByteSegments> {
        let missing = || Error::internal("the spool has no footer");
        let end = offer.size.checked_sub(TRAILER_BYTES).ok_or_else(missing)?;
        let length = self.fetch(offer, whole, end..end + 4).await?.get(end..end + 4);
        let length = length.and_then(|bytes| bytes.first_chunk().copied()).map(u32::from_le_bytes).ok_or_else(missing)?;
        let start = end.checked_sub(length.into()).ok_or_else(missing)?;
        Ok(ByteSegments::at(
            start,
            self.fetch(offer, whole, start..offer.size).await?.get(start..offer.size).ok_or_else(missing)?,
        ))
    }

    /// Sends a notice to the node that wrote the offered object. Returns `None` if that is this node, or if it has left.
    async fn ask_writer(&self, offer: &Offer, notice: Transfer) -> Option<Result<Vec<Bytes>>> {
        let cluster = self.engine.peers().cluster();
        let map = cluster.all_zones_map();
        let writer = map.nodes().iter().find(|node| node.id == offer.node && node.id != cluster.node_id())?;
        Some(self.notify(writer, &map, &notice, STALL).await)
    }

    async fn fetch(&self, offer: &Offer, whole: Option<&Bytes>, range: Range<u64>) -> Result<ByteSegments> {
        if let Some(whole) = whole {
            // A slice would keep the whole response in memory.
            let bytes = whole.get(range.start as usize..range.end as usize).ok_or_else(|| spool_is_gone(offer))?;
            return Ok(ByteSegments::at(range.start, Bytes::copy_from_slice(bytes)));
        }
        let mut pieces = Vec::new();
        for mut start in range.clone().step_by(MAX_READ_BYTES as usize) {
            let step = start..range.end.min(start.saturating_add(MAX_READ_BYTES));
            let blocks = match self.ask_writer(offer, Transfer::Read(offer.clone(), step.clone())).await {
                Some(blocks) => blocks?,
                None => self.read_offered(offer, step).await?,
            };
            for block in blocks {
                let end = start + block.len() as u64;
                pieces.push(ByteSegments::at(std::mem::replace(&mut start, end), block));
            }
        }
        Ok(pieces.into_iter().collect())
    }

    /// Reads a byte range from this node's temporary copy of a newly written object.
    pub(crate) async fn read_offered(&self, offer: &Offer, range: Range<u64>) -> Result<Vec<Bytes>> {
        if range.is_empty() || range.end > offer.size || range.end - range.start > MAX_READ_BYTES {
            return Err(Error::invalid(format!("{}: bytes {range:?} of a spool cannot be read", offer.url)));
        }
        let spool = self.offers.0.lock().get(offer).and_then(Weak::upgrade);
        spool.ok_or_else(|| spool_is_gone(offer))?.read(range).await
    }

    /// Returns all bytes of each newly written object in `offers`, or no bytes if this node's temporary copy is gone.
    pub(crate) async fn read_offered_objects(&self, offers: &[Offer]) -> Result<Vec<Bytes>> {
        if offers.iter().map(|offer| offer.size).fold(0, u64::saturating_add) > MAX_READ_BYTES {
            return Err(Error::invalid(format!("at most {MAX_READ_BYTES} bytes of spools can be read at a time")));
        }
        let mut objects = Vec::new();
        for offer in offers {
            objects.push(self.read_offered(offer, 0..offer.size).await.unwrap_or_default().concat().into());
        }
        Ok(objects)
    }
}

/// Runs futures with bounded concurrency, and returns their outputs in any order.
async fn a_few_at_a_time<F: Future>(futures: Vec<F>) -> Vec<F::Output> {
    futures::stream::iter(futures).buffer_unordered(FILLS_AT_A_TIME).collect().await
}

fn spool_is_gone(offer: &Offer) -> Error {
    Error::new(ErrorKind::NotFound, format!("{}: its spool is gone", offer.url))
}

/// Returns `node` if it has received a notice about `url`, and logs a warning otherwise.
fn if_told<'a>(node: &'a Node, url: &str, told: Result<Vec<Bytes>>) -> Option<&'a Node> {
    let warn = |error: Error| {
        flightcache_base::log!(warn, url, node = node.id, %error, "a node may have missed a write, and is notified again when it responds");
    };
    told.map_err(warn).ok().map(|_| node)
}
