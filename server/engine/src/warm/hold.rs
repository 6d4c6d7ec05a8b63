//! Keeps this node's part of a warm rule's data cached. A pass runs whenever the rule's leader sends a listing, and whenever
//! the slot map changes:
//!
//! 1. The pass assigns the listing's items to tiers (`placement.rs`), and releases the pins of items that no longer have a tier.
//! 2. It pins the items that are cached, and then loads the rest, newest first.
//! 3. It encodes chunks for as long as its quota has room for their growth.
//!
//! A pass keeps no state other than pins, so it also restores what an eviction or a failure has lost. It ends early if its
//! listing is outdated.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::action::WarmFigures;
use flightcache_proto::{ErrorKind, NodeState, Result, SlotMap};
use flightcache_tiers::disk::RecordKey;
use flightcache_tiers::memory::Charge;
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::listing::Turn;
use super::load::Loader;
use super::placement::{self, Item, total_bytes};
use super::{Throttle, Warmer, caller};
use crate::chunks::{Pin, Store, Tier};

/// Maximum number of footers and row groups that one warm rule loads concurrently.
const LOADS_OF_A_RULE: usize = 4;
/// Approximate bytes of bookkeeping for each pin.
const PIN_BYTES: u64 = 192;
/// A node may cache data for a warm rule that it knows only from the leader's messages. It releases that data if the leader is
/// silent for this long. For a rule from the leader's configuration file, it waits three refresh intervals longer.
const GRACE: Duration = Duration::from_secs(10);

/// The state of a warm rule on this node. The task that loads its data, the task that lists its table, and status requests
/// share this state.
pub(super) struct Holding {
    state: Mutex<HolderState>,
    /// Wakes the task that keeps the warm rule's data cached, so that it checks and loads that data again.
    wake: Notify,
    created_at: Instant,
}

struct HolderState {
    turn: Turn,
    received_at: Instant,
    /// The footers and row groups that this node last selected for the warm rule.
    items: Arc<Vec<Item>>,
    need_bytes: u64,
    /// The age in milliseconds of the newest completely loaded listing, and the time at which that age was measured.
    loaded: Option<(u64, Instant)>,
    /// The error of the last completed attempt to load the warm rule's data, if it failed.
    error: Option<String>,
}

impl Holding {
    pub(super) fn new(turn: Turn) -> Arc<Self> {
        let now = Instant::now();
        let state = HolderState { turn, received_at: now, items: Arc::default(), need_bytes: 0, loaded: None, error: None };
        Arc::new(Self { state: Mutex::new(state), wake: Notify::new(), created_at: now })
    }

    pub(super) fn update(&self, turn: Turn) {
        let mut state = self.state.lock();
        state.loaded = state.loaded.filter(|_| state.turn.rule == turn.rule);
        state.turn = turn;
        state.received_at = Instant::now();
        self.wake.notify_one();
    }

    /// Returns the latest listing result from the warm rule's leader, with its age brought up to date.
    pub(super) fn turn(&self) -> Turn {
        let state = self.state.lock();
        Turn { age_ms: age_ms((state.turn.age_ms, state.received_at)), ..state.turn.clone() }
    }

    /// Returns whether the rule's leader has been silent for too long.
    pub(super) fn is_abandoned(&self) -> bool {
        let state = self.state.lock();
        state.received_at.elapsed() > GRACE + state.turn.rule.every * if state.turn.is_configured { 3 } else { 0 }
    }

    pub(super) fn age(&self) -> Duration {
        self.created_at.elapsed()
    }

    /// Returns the rule's statistics on this node. This inspects every chunk, so call it on a blocking thread.
    pub(super) fn figures(&self, store: &Store) -> WarmFigures {
        let state = self.state.lock();
        let items = Arc::clone(&state.items);
        let is_pinned = state.turn.rule.pin;
        let behind_ms = state.loaded.map(age_ms);
        let error = state.turn.error.clone().or_else(|| state.error.clone());
        drop(state);
        let mut figures = placement::figures(&items, store, is_pinned);
        figures.behind_ms = behind_ms;
        figures.error = error;
        figures
    }
}

fn age_ms((age_ms, at): (u64, Instant)) -> u64 {
    age_ms.saturating_add(at.elapsed().as_millis() as u64)
}

/// The background task that keeps the data of one warm rule cached on this node.
pub(super) struct Holder {
    warmer: Arc<Warmer>,
    holding: Arc<Holding>,
    throttle: Arc<Throttle>,
    pins: HashMap<(RecordKey, Tier), Pin>,
    /// The charge for the pins' bookkeeping against the memory budget.
    charge: Option<Charge>,
    /// The id of the last listing whose files were assigned to cache tiers. `opened` is the id of the last listing whose table
    /// metadata was loaded.
    placed: Option<u64>,
    opened: Option<u64>,
}

impl Holder {
    pub(super) fn new(warmer: Arc<Warmer>, holding: Arc<Holding>, throttle: Arc<Throttle>) -> Self {
        Self { warmer, holding, throttle, pins: HashMap::new(), charge: None, placed: None, opened: None }
    }

    pub(super) async fn run(mut self) {
        let mut epoch = None;
        loop {
            // A node that is about to stop keeps its pins, so that its disk still has them after the restart.
            let me = self.warmer.cluster().node_id();
            let stays = |map: &SlotMap| !map.nodes().iter().any(|node| node.id == me && node.state == NodeState::Draining);
            let now = self.warmer.cluster().until(stays).await.epoch();
            // If the assignment of data to nodes has changed, load the table's metadata again. This node may have gained row
            // groups whose deleted rows it has not loaded yet.
            self.opened = self.opened.filter(|_| epoch == Some(now));
            epoch = Some(now);
            let turn = self.holding.turn();
            let began = Instant::now();
            if let Some(result) = self.pass(&turn, now).await.transpose() {
                let mut state = self.holding.state.lock();
                let error = result.err().map(|error| error.message);
                if let Some(error) = error.as_ref().filter(|_| state.error != error) {
                    flightcache_base::log!(warn, rule = turn.rule.name, error, "a warm rule's files cannot be loaded");
                }
                if error.is_none() && turn.listing.is_some() && state.turn.rule == turn.rule {
                    state.loaded = Some((turn.age_ms, began));
                }
                state.error = error;
            }
            tokio::select! {
                () = self.holding.wake.notified() => {}
                _ = self.warmer.cluster().until(|map| map.epoch() != now) => {}
            }
        }
    }

    /// Pins and loads this node's part of a warm rule's data. Returns `None` if some data could not be cached for a temporary
    /// reason, which the next call will resolve.
    async fn pass(&mut self, turn: &Turn, epoch: u64) -> Result<Option<()>> {
        let id = turn.listing.as_ref().map(|listing| listing.id);
        if self.placed != id && turn.leader != self.warmer.cluster().node_id() {
            // Expire this node's cached listing of the table. Otherwise queries would keep reading old files that are no longer
            // kept warm. Errors are ignored, because the rule's leader already reports a missing table.
            let _unknown = self.warmer.parts.tables.expire(&turn.rule.table, &caller()).await;
        }
        let (items, quota_bytes) = self.place(turn).await;
        let Some(listing) = &turn.listing else { return Ok(Some(())) };
        let is_current = || {
            let is_same = self.holding.state.lock().turn.listing.as_ref().map(|listing| listing.id) == id;
            is_same && self.warmer.cluster().slot_map().epoch() == epoch
        };
        let meter = self.warmer.meter();
        meter.reads(&listing.location);
        let loader = Loader {
            warmer: &self.warmer,
            throttle: &self.throttle,
            turn,
            listing,
            meter: &meter,
            is_disk_refusing: false.into(),
        };
        let mut missing = Vec::new();
        for item in items.iter().filter(|item| !item.tiers.is_empty()) {
            tokio::task::consume_budget().await;
            if !loader.keep(item) {
                missing.push(item);
            }
        }
        let mut failure = None;
        let mut is_complete = true;
        let mut loads = futures::stream::iter(missing).map(|item| loader.load(item)).buffered(LOADS_OF_A_RULE).boxed();
        while let Some(loaded) = loads.next().await {
            match loaded {
                Ok(is_kept) => is_complete &= is_kept,
                // Stop at this kind of error, because the remaining loads would fail in the same way.
                Err(error) if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::ResourceExhausted) => return Err(error),
                Err(error) => failure = failure.or(Some(error)),
            }
            if !is_current() {
                return Ok(None);
            }
        }
        if self.opened != id {
            failure = failure.or(loader.open_files(&items).await.err());
        }
        let in_memory = || items.iter().filter(|item| item.tiers.contains(&Tier::Memory));
        let mut used_bytes = total_bytes(in_memory());
        for item in in_memory() {
            tokio::task::consume_budget().await;
            if used_bytes >= quota_bytes || !is_current() {
                break;
            }
            self.warmer.parts.store.encoder.encode_resident(item.keys().collect()).await;
            used_bytes = used_bytes.saturating_sub(item.bytes).saturating_add(item.measure(&self.warmer.parts.store));
        }
        drop(loads);
        failure.map_or(Ok(()), Err)?;
        self.opened = id;
        Ok(is_complete.then_some(()))
    }

    /// Assigns a warm rule's footers and row groups to memory or disk, and updates the pins. Returns the items, and the rule's
    /// quota of memory in bytes.
    async fn place(&mut self, turn: &Turn) -> (Arc<Vec<Item>>, u64) {
        let store = Arc::clone(&self.warmer.parts.store);
        let cluster = self.warmer.cluster();
        let mut items = Vec::new();
        if let Some(listing) = &turn.listing {
            items = placement::items(listing, &cluster.slot_map(), cluster.node_id(), &store, &self.warmer.parts.footers).await;
        }
        let need_bytes = total_bytes(&items);
        let has_other_need = std::mem::replace(&mut self.holding.state.lock().need_bytes, need_bytes) != need_bytes;
        let mut rivals: Vec<Arc<Holding>> = self.warmer.all_holdings().into_values().collect();
        rivals.retain(|rival| !Arc::ptr_eq(rival, &self.holding) && rival.state.lock().turn.rule.pin == turn.rule.pin);
        let needs: Vec<u64> = rivals.iter().map(|rival| rival.state.lock().need_bytes).collect();
        let quota = |tier: Tier| placement::quota(self.room_bytes(tier, turn.rule.pin), needs.clone());
        let quota_bytes = quota(Tier::Memory);
        placement::fill(&mut items, Tier::Memory, quota_bytes);
        placement::fill(&mut items, Tier::Disk, quota(Tier::Disk));

        let mut pins = HashMap::new();
        for item in items.iter().filter(|_| turn.rule.pin) {
            tokio::task::consume_budget().await;
            for place in item.keys().flat_map(|key| item.tiers.iter().map(move |&tier| (key.clone(), tier))) {
                let pin = self.pins.remove(&place).unwrap_or_else(|| store.pins.pin(place.0.clone(), place.1));
                pins.insert(place, pin);
            }
        }
        let has_released = !std::mem::replace(&mut self.pins, pins).is_empty();
        self.charge = None;
        self.charge = Some(store.memory().charge_resident(self.pins.len() as u64 * PIN_BYTES));
        let items = Arc::new(items);
        let before = std::mem::replace(&mut self.holding.state.lock().items, Arc::clone(&items));
        if let Some(listing) = turn.listing.as_ref().filter(|listing| self.placed != Some(listing.id)) {
            for key in placement::dropped_keys(&before, listing) {
                store.tiers.evict_unpinned(&key);
            }
        }
        self.placed = turn.listing.as_ref().map(|listing| listing.id);
        // If memory is scarce, wake the other warm rules to recompute their quotas. They then make room for this rule, or use
        // the memory that it has released.
        let is_short = needs.iter().copied().fold(need_bytes, u64::saturating_add) > self.room_bytes(Tier::Memory, turn.rule.pin);
        if turn.rule.pin && is_short && (has_other_need || has_released) {
            for rival in &rivals {
                rival.wake.notify_one();
            }
        }
        (items, quota_bytes)
    }

    /// Returns how many bytes of a cache tier warm rules may use in total. There is one limit for rules that pin their data and
    /// another for rules that do not, and `is_pinned` selects which is returned.
    ///
    /// Unpinned rules leave room for other work, which would otherwise evict their data.
    fn room_bytes(&self, tier: Tier, is_pinned: bool) -> u64 {
        let memory = self.warmer.parts.store.memory();
        let disk_bytes = self.warmer.parts.store.disk().capacity_bytes();
        let disk_pin_bytes = (disk_bytes as f64 * self.throttle.disk_pin_share) as u64;
        match (tier, is_pinned) {
            (Tier::Memory, true) => memory.pin_capacity_bytes(),
            (Tier::Memory, false) => memory.capacity_bytes().saturating_sub(memory.pinned_bytes()) / 4 * 3,
            (Tier::Disk, true) => disk_pin_bytes,
            (Tier::Disk, false) => disk_bytes.saturating_sub(disk_pin_bytes) / 2,
        }
    }
}
