//! Tells the cluster of a change in a store, and fills the owners' caches from the writer's spool. All of it precedes the acknowledgement.
//!
//! 1. [`Notice::Changed`]: each node invalidates what it knows of the URL.
//! 2. [`Notice::Offered`]: each node that responded caches the footer, and the row groups that it owns.
//! 3. [`Notice::Read`]: for that it reads ranges of the spool. Serving them waits for nothing, so two writers cannot block each other.
//!
//! A node that is not reached finds the change within its source's freshness. A fill that fails leaves the reading to the first scan.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use bytes::Bytes;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::ByteSegments;
use flightcache_proto::action;
use flightcache_proto::{Error, ErrorKind, Node, Part, Result, Slot, SlotMap};
use futures::future::{join, join_all};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::Writer;
use super::spool::Spool;
use crate::store::Tier;
use crate::store::peers::STALL;

const FILL_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_READ_BYTES: u64 = 8 << 20;
/// The length of a Parquet footer, and the magic bytes.
const TRAILER_BYTES: u64 = 8;

/// An object, or all below a prefix, that may have changed.
pub struct Change {
    pub(crate) url: String,
    /// The object's new version, if it is known to have one.
    pub(crate) version: Option<String>,
    pub(super) spool: Option<Spool>,
}

/// The body of [`action::WRITTEN`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Notice {
    Changed {
        url: String,
        version: Option<String>,
    },
    Offered(Offer),
    Read(Offer, Range<u64>),
    Missed(MissedChanges),
    /// The sender has just started. The response is the receiver's [`MissedChanges`].
    Started,
}

/// Changes whose notices a node may not have received.
#[derive(Serialize, Deserialize)]
pub(crate) struct MissedChanges {
    pub(crate) version: u32,
    /// The URL of each change, and its age in microseconds.
    pub(crate) changes: Vec<(String, u64)>,
}

/// The bytes of one version of an object, which a node has in a spool.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Offer {
    node: String,
    id: u64,
    url: String,
    version: String,
    size: u64,
}

/// This node's offers. The lock guards map operations only.
#[derive(Default)]
pub(super) struct Offers(Mutex<HashMap<Offer, Weak<Spool>>>);

impl Offers {
    fn lock(&self) -> MutexGuard<'_, HashMap<Offer, Weak<Spool>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Change {
    pub(super) fn new(url: &str, version: Option<String>) -> Self {
        Self { url: url.to_owned(), version, spool: None }
    }
}

impl Writer {
    /// Publishes a change that this node has invalidated for itself.
    pub async fn publish(&self, change: Change) {
        let Change { url, version, spool } = change;
        let cluster = self.peers.cluster();
        let map = cluster.all_zones_map();
        let spool = spool.map(Arc::new);
        let offer = spool.as_ref().zip(version.clone()).map(|(spool, version)| {
            let offer =
                Offer { node: cluster.node_id().to_owned(), id: rand::random(), url: url.clone(), version, size: spool.size() };
            let mut offers = self.offers.lock();
            offers.retain(|_, spool| spool.strong_count() > 0);
            offers.insert(offer.clone(), Arc::downgrade(spool));
            offer
        });
        let others = map.nodes().iter().filter(|node| node.id != cluster.node_id());
        let there: Vec<_> = others.map(|node| self.tell(node, &map, &url, version.clone(), offer.clone())).collect();
        let here = async {
            if let Some(offer) = &offer {
                self.accept(offer).await;
            }
        };
        self.peers.keep_informed(join(here, join_all(there)).await.1.into_iter().flatten());
    }

    /// Sends the notice of a change to a node, and returns that node if it has received the notice.
    async fn tell<'a>(
        &self,
        node: &'a Node,
        map: &SlotMap,
        url: &str,
        version: Option<String>,
        offer: Option<Offer>,
    ) -> Option<&'a Node> {
        let told = match (self.notify(node, map, &Notice::Changed { url: url.to_owned(), version }, STALL).await, offer) {
            (Ok(_), Some(offer)) if !self.peers.health().set_aside().contains_key(&node.id) => {
                self.notify(node, map, &Notice::Offered(offer), FILL_TIMEOUT + STALL).await
            }
            // A node of an earlier release lacks the action.
            (Err(error), _) if error.kind != ErrorKind::Unavailable => {
                let body = serde_json::json!({ "url": url, "passed_on": true }).to_string();
                self.peers.act_on(node, map, action::EVICT, body.into_bytes(), STALL).await
            }
            (told, _) => told,
        };
        if let Err(error) = &told {
            flightcache_base::log!(warn, url, node = node.id, %error, "a node may have missed a write, and is notified again when it responds");
        }
        told.ok().map(|_| node)
    }

    async fn notify(&self, node: &Node, map: &SlotMap, notice: &Notice, within: Duration) -> Result<Vec<Bytes>> {
        let body = serde_json::to_vec(notice).map_err(|e| Error::internal(e.to_string()))?;
        self.peers.act_on(node, map, action::WRITTEN, body, within).await
    }

    /// Caches this node's share of an offered object.
    pub async fn accept(&self, offer: &Offer) {
        let late = |_| Err(Error::new(ErrorKind::Unavailable, format!("it took more than {FILL_TIMEOUT:?}")));
        if let Err(error) = timeout(FILL_TIMEOUT, Box::pin(self.fill(offer))).await.unwrap_or_else(late) {
            flightcache_base::log!(info, url = offer.url, %error, "a written object is not cached completely");
        }
    }

    async fn fill(&self, offer: &Offer) -> Result<()> {
        let object = self.object(&offer.url)?;
        let meter = Arc::new(ScanMeter::default());
        let tail = self.fetch_footer(offer).await?;
        let adopted = self.catalog.footers().adopt(&object, offer.version.parse()?, offer.size, tail, &meter).await?;
        let Some(footer) = adopted else { return Ok(()) };
        let footer = footer.open().await?;
        let cluster = self.peers.cluster();
        let map = cluster.slot_map();
        let mut own = Vec::new();
        for row_group in 0..footer.metadata.num_row_groups() as u32 {
            if map.owners(Slot::of(&offer.url, Part::RowGroup(row_group))).any(|owner| owner.id == cluster.node_id()) {
                let chunks = (0..footer.schema.fields().len()).flat_map(|column| footer.chunk_ranges(row_group, column));
                own.extend(chunks.reduce(|a, b| a.start.min(b.start)..a.end.max(b.end)).map(|range| (row_group, range)));
            }
        }
        let own_bytes: u64 = own.iter().map(|(_, range)| range.end - range.start).sum();
        let tier = [Tier::Memory, Tier::Disk].into_iter().find(|tier| own_bytes <= self.store.room_for_written(*tier));
        let Some(tier) = tier else { return Ok(()) };
        for (row_group, range) in own {
            let _turn = self.budget.fills.acquire().await;
            let bytes = self.fetch(offer, range).await?;
            self.store.keep_written(&footer, row_group, &bytes, tier, meter.number()).await?;
        }
        if tier == Tier::Disk {
            self.store.disk().flush().await;
        }
        Ok(())
    }

    /// The footer and the trailer, in one piece.
    async fn fetch_footer(&self, offer: &Offer) -> Result<ByteSegments> {
        let missing = || Error::internal("the spool has no footer");
        let end = offer.size.checked_sub(TRAILER_BYTES).ok_or_else(missing)?;
        let length = self.fetch(offer, end..end + 4).await?.get(end..end + 4);
        let length = length.and_then(|bytes| bytes.first_chunk().copied()).map(u32::from_le_bytes).ok_or_else(missing)?;
        let start = end.checked_sub(length.into()).ok_or_else(missing)?;
        Ok(ByteSegments::at(start, self.fetch(offer, start..offer.size).await?.get(start..offer.size).ok_or_else(missing)?))
    }

    async fn fetch(&self, offer: &Offer, range: Range<u64>) -> Result<ByteSegments> {
        let cluster = self.peers.cluster();
        let map = cluster.all_zones_map();
        let writer = map.nodes().iter().find(|node| node.id == offer.node && node.id != cluster.node_id());
        let mut pieces = Vec::new();
        for mut start in range.clone().step_by(MAX_READ_BYTES as usize) {
            let step = start..range.end.min(start.saturating_add(MAX_READ_BYTES));
            let blocks = match writer {
                Some(node) => self.notify(node, &map, &Notice::Read(offer.clone(), step), STALL).await?,
                None => self.read_offered(offer, step).await?,
            };
            for block in blocks {
                let end = start + block.len() as u64;
                pieces.push(ByteSegments::at(std::mem::replace(&mut start, end), block));
            }
        }
        Ok(pieces.into_iter().collect())
    }

    /// A range of one of this node's offers.
    pub(crate) async fn read_offered(&self, offer: &Offer, range: Range<u64>) -> Result<Vec<Bytes>> {
        if range.is_empty() || range.end > offer.size || range.end - range.start > MAX_READ_BYTES {
            return Err(Error::invalid(format!("{}: bytes {range:?} of a spool cannot be read", offer.url)));
        }
        let spool = self.offers.lock().get(offer).and_then(Weak::upgrade);
        spool.ok_or_else(|| Error::new(ErrorKind::NotFound, format!("{}: its spool is gone", offer.url)))?.read(range).await
    }
}
