//! The sending side of cache rebalancing. A node transfers cached data that it does not own to the node that does.
//!
//! 1. A node *owes* a slot if it used to be the slot's preferred owner. Normally only the data of these slots is moved, because
//!    data from other slots was copied here on purpose. All slots are considered when the node drains, or starts with a disk
//!    cache.
//! 2. When the nodes change, the node lists its data in those slots: chunks in memory, footers, and chunks on disk, each hottest
//!    first.
//! 3. It gossips the size of that data, so that owners request it on a miss, and offers one row group at a time (`take_over.rs`).
//! 4. It releases the data that the owner then has, unless it is an owner too. It offers the rest again, less and less often.
//!
//! The lock of the owed slots is never held across an await. A slot stays owed until all its data has moved, so a cancellation
//! loses nothing.
//!
//! Tests: `ci/tests/test_moves.py`.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_cluster::Cluster;
use flightcache_proto::{Error, ErrorKind, Node, NodeState, ObjectId, Part, Result, Slot, SlotMap, action};
use flightcache_table::Tables;
use flightcache_tiers::disk::{RecordKey, RecordPart};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::pool::STALL;
use super::pull::PeerReads;
use super::take_over::{OFFER_FORMAT, Offer};
use crate::chunks::{ChunkKey, Store};
use crate::describe::Opener;
use crate::footers::FooterCache;
use crate::rate::Rate;

/// Maximum time for another node to load a row group. That node may have to wait for memory, and for the node that holds the
/// data.
pub(super) const WARM_PATIENCE: Duration = Duration::from_mins(1);
const OFFERS_AT_A_TIME: usize = 4;
/// Target size in bytes of one transfer of cached chunks to their new owner. No more columns are added once it is exceeded,
/// because the receiver holds a whole transfer in memory.
const MAX_OFFER_BYTES: u64 = 16 << 20;
/// Number of consecutive failed transfers after which a node is skipped for the rest of the current round of rebalancing.
const MAX_FAILURES: u32 = 16;
/// Initial pause between two rounds of rebalancing. The pause doubles after each round that transfers nothing. A node that is
/// shutting down gives up after `STALLED_PASSES` such rounds.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_mins(1);
const STALLED_PASSES: u32 = 7;
/// How long a node keeps a chunk after transferring it to the new owner. A load that started on the new owner just before the
/// transfer can then still fetch the chunk from here.
const RELEASE_DELAY: Duration = Duration::from_secs(2);
const GOSSIP_INTERVAL: Duration = Duration::from_secs(1);

/// One transfer of cached data to its new owner: either a footer, or some chunks of one row group.
struct Move {
    object: Arc<ObjectId>,
    part: Part,
    is_hot: bool,
    columns: Vec<u32>,
    bytes: u64,
}

impl Move {
    fn slot(&self) -> Slot {
        Slot::of(&self.object.url, self.part)
    }

    fn chunks(&self) -> impl Iterator<Item = ChunkKey> {
        let key = |row_group, column| ChunkKey { object: Arc::clone(&self.object), row_group, column, is_preview: false };
        self.columns.iter().filter_map(move |&column| Some(key(row_group_of(self.part)?, column)))
    }
}

fn row_group_of(part: Part) -> Option<u32> {
    if let Part::RowGroup(row_group) = part { Some(row_group) } else { None }
}

fn part_of(key: &RecordKey) -> Part {
    if let RecordPart::Chunk { row_group, .. } = key.part { Part::RowGroup(row_group) } else { Part::Footer }
}

/// Groups cache entries into transfers, which are ordered by their first entry. Each input item holds a key, a size in bytes,
/// and whether the entry is in memory. Duplicate keys are ignored.
fn moves_of(records: impl IntoIterator<Item = (RecordKey, u64, bool)>) -> Vec<Move> {
    let mut moves: Vec<Move> = Vec::new();
    let mut seen = HashSet::new();
    let mut places = HashMap::new();
    for (key, bytes, is_hot) in records.into_iter().filter(|(key, ..)| seen.insert(key.clone())) {
        let part = part_of(&key);
        let place = places.entry((Arc::clone(&key.object), part, is_hot)).or_insert(moves.len());
        if moves.get(*place).is_none_or(|known| known.bytes + bytes > MAX_OFFER_BYTES) {
            *place = moves.len();
            moves.push(Move { object: key.object, part, is_hot, columns: Vec::new(), bytes: 0 });
        }
        moves[*place].bytes += bytes;
        if let RecordPart::Chunk { column, .. } = key.part {
            moves[*place].columns.push(column);
        }
    }
    moves
}

fn bytes_of(moves: &[Move]) -> u64 {
    moves.iter().map(|one| one.bytes).sum()
}

/// Returns whether the node `me` may evict a hash slot's chunks after transferring them to `owner`.
///
/// Returns `false` if `me` owns the slot again. Also returns `false` if `owner` has restarted since the transfer, because `me`
/// may then have the only copy.
fn may_release(map: &SlotMap, slot: Slot, me: &str, owner: &Node) -> bool {
    let has_restarted = map.nodes().iter().any(|node| node.id == owner.id && node.incarnation != owner.incarnation);
    !has_restarted && map.owners(slot).all(|node| node.id != me)
}

/// Moves cached data to its new owner, and takes over what other nodes move here.
pub struct Mover {
    pub(super) tables: Arc<Tables>,
    pub(super) footers: Arc<FooterCache>,
    pub(super) store: Arc<Store>,
    pub(super) reads: Arc<PeerReads>,
    pub(super) cluster: Arc<Cluster>,
    /// The hash slots whose cached data this node may still have to transfer to a new owner.
    owed_slots: Mutex<HashSet<Slot>>,
}

impl Mover {
    pub(crate) fn new(opener: &Opener, store: &Arc<Store>, reads: &Arc<PeerReads>) -> Arc<Self> {
        Arc::new(Self {
            tables: Arc::clone(&opener.tables),
            footers: Arc::clone(&opener.footers),
            store: Arc::clone(store),
            reads: Arc::clone(reads),
            cluster: Arc::clone(reads.pool.cluster()),
            owed_slots: Mutex::default(),
        })
    }

    /// Transfers cached data to its new owners whenever the cluster's membership changes. Runs for as long as it is polled. The
    /// rate limit `bytes_per_second` does not apply while this node drains.
    pub async fn move_to_owners(self: Arc<Self>, bytes_per_second: u64) {
        let rate = Rate::new(Some(bytes_per_second));
        let mut is_disk_unchecked = self.store.disk().is_enabled();
        self.store.disk().restored().await;
        // The disk cache cannot be read until pending erase requests have been applied, so wait for that. A timeout is
        // harmless, because transfers that fail are retried.
        self.store.disk().is_readable().await;
        loop {
            let map = self.cluster.slot_map();
            let follow = async {
                let state = self.state_in(&map);
                // Skip this while the node is joining. Until it discovers its peers, it appears to own all hash slots, and
                // would wrongly record that it must later transfer them all.
                if state != NodeState::Joining {
                    self.owe(&map);
                    let moves = self.list_moves(&map, is_disk_unchecked).await;
                    if !moves.is_empty() {
                        self.cluster.until_heard().await;
                    }
                    self.move_all(moves, (state == NodeState::Active).then_some(&rate), false).await;
                    self.owed_slots.lock().retain(|&slot| map.owner(slot).id == self.cluster.node_id());
                    is_disk_unchecked = false;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                () = follow => {}
                () = self.cluster.until_nodes_change(&map) => {}
            }
        }
    }

    /// Moves all data of this draining node to its owners. `before` is the slot map in which this node was still an owner.
    /// What is left at the deadline is logged.
    pub async fn hand_over(self: &Arc<Self>, before: &SlotMap, deadline: Instant) {
        self.owe(before);
        let mut map = self.cluster.slot_map();
        // This node has begun to leave the cluster, but on a busy machine the slot map may still list it as active. Wait for
        // the map to catch up.
        while self.state_in(&map) == NodeState::Active && map.nodes().len() > 1 {
            let Ok(()) = timeout(STALL, self.cluster.until_nodes_change(&map)).await else { break };
            map = self.cluster.slot_map();
        }
        // This node needs an active peer to receive its cached data. In a rolling restart, the only peer may still be joining,
        // so wait for that peer.
        let has = |map: &SlotMap, state| map.nodes().iter().any(|node| node.state == state);
        if has(&map, NodeState::Joining) && !has(&map, NodeState::Active) {
            let _late = timeout_at(deadline.min(Instant::now() + STALL), self.cluster.until_nodes_change(&map)).await;
            map = self.cluster.slot_map();
        }
        let moves = self.list_moves(&map, true).await;
        if timeout_at(deadline, self.move_all(moves, None, true)).await.is_err() {
            let left_bytes = self.store.metrics().left_to_move_bytes.get();
            flightcache_base::log!(warn, left_bytes, "not all was handed over: --drain is too short");
        }
    }

    fn state_in(&self, map: &SlotMap) -> NodeState {
        map.nodes().iter().find(|node| node.id == self.cluster.node_id()).map_or(NodeState::Joining, |node| node.state)
    }

    /// Remembers the hash slots that this node owns in `map`. If another node later takes over one of these slots, this node
    /// must transfer the slot's cached data.
    fn owe(&self, map: &SlotMap) {
        self.owed_slots.lock().extend(Slot::all().filter(|&slot| map.owner(slot).id == self.cluster.node_id()));
    }

    /// Lists the data that has to move, and publishes its size in the metrics and by gossip.
    async fn list_moves(self: &Arc<Self>, map: &Arc<SlotMap>, of_all_slots: bool) -> Vec<Move> {
        let store = Arc::clone(self);
        let map = Arc::clone(map);
        let moves = tokio::task::spawn_blocking(move || store.find_moves(&map, of_all_slots)).await.unwrap_or_default();
        self.store.metrics().left_to_move_bytes.set(bytes_of(&moves) as i64);
        self.cluster.set_left_to_move(bytes_of(&moves));
        moves
    }

    fn find_moves(&self, map: &SlotMap, of_all_slots: bool) -> Vec<Move> {
        let me = self.cluster.node_id();
        let of_all_slots = of_all_slots || self.state_in(map) == NodeState::Draining;
        let owed = self.owed_slots.lock().clone();
        let others = map.nodes().iter().filter(|node| node.id != me && node.state == NodeState::Active);
        let others: HashSet<&str> = others.map(|node| &*node.id).collect();
        if others.is_empty() || !of_all_slots && owed.iter().all(|&slot| map.owner(slot).id == me) {
            return Vec::new();
        }
        let has_to_move = |key: &RecordKey| {
            let slot = Slot::of(&key.object.url, part_of(key));
            let is_chunk = key.part != RecordPart::Footer;
            // Transfer everything in the hash slots that this node used to own. From other slots, transfer chunks but no
            // footers, because most nodes already have most footers.
            others.contains(&*map.owner(slot).id)
                && !flightcache_object::is_generated(&key.object.url)
                && (owed.contains(&slot) || of_all_slots && is_chunk && map.owners(slot).all(|owner| owner.id != me))
        };
        let footers = self.footers.resident().into_iter().filter_map(|footer| footer.id.clone());
        let footers = footers.map(|object| RecordKey { object, part: RecordPart::Footer });
        let hot = self.store.tiers.hottest_first().into_iter().map(|key| key.to_record()).chain(footers).filter(has_to_move);
        let hot = hot.filter_map(|key| self.store.tiers.residency(&key).map(|(bytes, _)| (key, bytes, true)));
        let cold = self.store.disk().hottest_first(|key| !key.part.is_range() && has_to_move(key));
        moves_of(hot.chain(cold.into_iter().map(|(key, bytes)| (key, bytes, false))))
    }

    /// Transfers cached data to its new owners, retrying until all `moves` are done. Gives up if several rounds make no
    /// progress, and either the receivers are full or `is_stopping` is set.
    async fn move_all(self: &Arc<Self>, mut moves: Vec<Move>, rate: Option<&Rate>, is_stopping: bool) {
        let started = Instant::now();
        let bytes = bytes_of(&moves);
        let mut stalled = 0;
        while !moves.is_empty() {
            let before = moves.len();
            let cause;
            (moves, cause) = self.pass(moves, rate).await;
            stalled = if moves.len() < before { 0 } else { stalled + 1 };
            if stalled == STALLED_PASSES {
                let is_full = cause.as_ref().is_some_and(|error| error.kind == ErrorKind::ResourceExhausted);
                let cause = cause.map(|error| error.message);
                flightcache_base::log!(warn, left_bytes = bytes_of(&moves), cause, "not all was handed over");
                // The receiving nodes are full, so these transfers will not succeed. Stop reporting them as pending, unless
                // this node is leaving the cluster. In that case the number shows how much cached data would be lost.
                if is_full && self.state_in(&self.cluster.slot_map()) != NodeState::Draining {
                    self.store.metrics().left_to_move_bytes.set(0);
                    self.cluster.set_left_to_move(0);
                }
                if is_stopping || is_full {
                    return;
                }
            }
            if !moves.is_empty() {
                sleep((FIRST_PAUSE * (1 << stalled.min(16))).min(MAX_PAUSE)).await;
            }
        }
        if bytes > 0 || rate.is_none() {
            flightcache_base::log!(info, bytes, elapsed_ms = started.elapsed().as_millis() as u64, "handed over");
        }
    }

    /// Attempts each transfer in `moves` once. Returns the transfers that are worth retrying, and the last error.
    async fn pass(self: &Arc<Self>, moves: Vec<Move>, rate: Option<&Rate>) -> (Vec<Move>, Option<Error>) {
        let mut left_bytes = bytes_of(&moves);
        let mut waiting = moves.into_iter();
        let mut in_flight = FuturesUnordered::new();
        let mut failures: HashMap<String, u32> = HashMap::new();
        let mut failed = Vec::new();
        let mut cause = None;
        let mut gossiped_at = Instant::now();
        loop {
            while in_flight.len() < OFFERS_AT_A_TIME
                && let Some(one) = waiting.next()
            {
                let map = self.cluster.slot_map();
                let owner = map.owner(one.slot()).clone();
                if failures.get(&owner.id).is_some_and(|&count| count >= MAX_FAILURES) {
                    failed.push(one);
                } else {
                    in_flight.push(async move { (self.offer(&one, &map).await, one, owner) });
                }
            }
            let Some((outcome, one, owner)) = in_flight.next().await else { break };
            let bytes = one.bytes;
            match outcome {
                Ok(taken_bytes) => {
                    failures.remove(&owner.id);
                    tokio::spawn(Arc::clone(self).release(one, owner));
                    if let Some(rate) = rate {
                        rate.take(taken_bytes).await;
                    }
                }
                Err(error) if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::Moved | ErrorKind::ResourceExhausted) => {
                    *failures.entry(owner.id).or_default() += 1;
                    failed.push(one);
                    cause = Some(error);
                    continue;
                }
                Err(error) => flightcache_base::log!(debug, url = &*one.object.url, cause = %error, "not handed over"),
            }
            left_bytes -= bytes;
            self.store.metrics().left_to_move_bytes.set(left_bytes as i64);
            if gossiped_at.elapsed() >= GOSSIP_INTERVAL {
                self.cluster.set_left_to_move(left_bytes);
                gossiped_at = Instant::now();
            }
        }
        self.cluster.set_left_to_move(left_bytes);
        (failed, cause)
    }

    /// Offers the data of one transfer to its new owner, skipping any data that is no longer cached here. Returns the number of
    /// bytes that the owner did not already have.
    async fn offer(&self, one: &Move, map: &SlotMap) -> Result<u64> {
        let ObjectId { url, version, footer } = &*one.object;
        let owner = map.owner(one.slot());
        let row_group = row_group_of(one.part);
        let columns: Vec<u32> = one.chunks().filter(|key| self.store.tiers.has(key)).map(|key| key.column).collect();
        let of_footer = RecordKey { object: Arc::clone(&one.object), part: RecordPart::Footer };
        let has_footer =
            || self.store.tiers.residency(&of_footer).is_some() || self.store.disk().record_bytes(&of_footer).is_some();
        if owner.id == self.cluster.node_id() || columns.is_empty() && (row_group.is_some() || !has_footer()) {
            return Ok(0);
        }
        // Do not transfer this version if a user's refresh has shown it to be outdated. The new owner may have started after
        // that refresh and not know of it, and would then keep serving the old version.
        if self.footers.is_outdated_by_refresh(&self.tables.sources().object(url, &Caller::everybody())?, &one.object).await? {
            return Ok(0);
        }
        let offer = Offer {
            format: OFFER_FORMAT,
            holder: self.cluster.node_id().to_owned(),
            url: url.to_string(),
            version: version.to_string(),
            footer: *footer,
            row_group,
            columns,
            is_hot: one.is_hot,
        };
        let body = serde_json::to_vec(&offer).map_err(Error::internal_from)?;
        let response = self.reads.pool.act_on(owner, map, action::MOVE, body, WARM_PATIENCE).await?;
        serde_json::from_slice(&response.concat()).map_err(|e| Error::internal(format!("node {}: {e}", owner.id)))
    }

    /// Evicts the chunks that have moved to `owner`, after a delay. Footers stay, because any node may need them.
    async fn release(self: Arc<Self>, one: Move, owner: Node) {
        let cluster = Arc::clone(&self.cluster);
        let store = Arc::downgrade(&self);
        drop(self);
        let deadline = Instant::now() + RELEASE_DELAY;
        loop {
            let map = cluster.slot_map();
            if !may_release(&map, one.slot(), cluster.node_id(), &owner) {
                return;
            }
            if Instant::now() >= deadline {
                break;
            }
            let _elapsed = timeout_at(deadline, cluster.until_nodes_change(&map)).await;
        }
        if let Some(store) = store.upgrade().map(|mover| Arc::clone(&mover.store)) {
            for key in one.chunks().map(|key| key.to_record()) {
                store.tiers.evict_unpinned(&key);
                store.disk().release_record(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use flightcache_proto::Version;

    use super::*;

    #[test]
    fn moved_chunks_stay_if_their_owner_drains_or_restarts() {
        let node = |id: u8| Node { id: format!("{id:032x}"), weight: 1, state: NodeState::Active, ..Node::default() };
        let me = node(1);
        let owner = node(2);
        let map_with = |other: Node| SlotMap::new(1, vec![me.clone(), other], 1, [].into()).unwrap();
        let map = map_with(owner.clone());
        let slot = Slot::all().find(|&slot| *map.owner(slot) == owner).unwrap();
        assert!(may_release(&map, slot, &me.id, &owner));
        for changed in [Node { state: NodeState::Draining, ..node(2) }, Node { incarnation: 7, ..node(2) }] {
            assert!(!may_release(&map_with(changed), slot, &me.id, &owner));
        }
    }

    #[test]
    fn moves_come_in_the_order_of_their_hottest_chunk() {
        let object = Arc::new(ObjectId { url: "s3://lake/a.parquet".into(), version: Version::ETag("1".into()), footer: 0 });
        let record = |(row_group, column, bytes, is_hot)| {
            (RecordKey { object: Arc::clone(&object), part: RecordPart::Chunk { row_group, column } }, bytes, is_hot)
        };
        let hot = [(7, 2, 1, true), (3, 0, 1, true), (7, 0, 1, true), (7, 1, MAX_OFFER_BYTES, true)];
        let cold = [(7, 2, 1, false), (7, 5, 1, false)];
        let moves = moves_of(hot.into_iter().chain(cold).map(record));
        let moves: Vec<_> = moves.iter().map(|one| (row_group_of(one.part).unwrap(), &*one.columns, one.is_hot)).collect();
        assert_eq!(moves, [(7, &[2, 0][..], true), (3, &[0], true), (7, &[1], true), (7, &[5], false)]);
    }
}
