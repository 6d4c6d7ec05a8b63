//! Warm rules. A rule selects part of a table, and the cluster keeps that part cached as the table changes.
//! `prefetch/` needs no rule: it repeats recent scans on new files, under the same loop and rate.
//!
//! ```text
//!  rule --lead.rs, on one node--> listing.rs: files, newest first --to every node--> hold.rs --placement.rs--> chunks/: load, pin, encode
//!                                                                                       \--> status.rs: actions and metrics
//! ```
//!
//! - **Tasks.** A node has one task for each rule that it knows, which lists the table if the node is the rule's leader. It has
//!   another task for each rule that a leader has sent, which keeps this node's part cached. [`Warmer::run`] owns all tasks,
//!   and restarts any that panics.
//! - **Cancellation.** Each task owns its pins, so they are released when the task ends.
//! - **Locks.** `holdings` and each holding's `state` guard their fields only, and are never held together or across an await.
//!
//! Reading order: `listing`, `lead`, `placement`, `hold`, `load`, `status`. docs/decisions/0038-warm-rules.md has the reasons.

mod hold;
mod lead;
mod listing;
mod load;
mod once;
mod placement;
mod prefetch;
mod recency;
mod status;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flightcache_base::caller::{Caller, CallerKind, Role, Weight};
use flightcache_base::telemetry::ledger::Ledger;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_cluster::Cluster;
use flightcache_proto::action::{MAX_WARM_RULES, WarmRule};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::TableRegistry;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::task::AbortOnDropHandle;

use self::hold::{Holder, Holding};
use self::listing::Turn;
use self::prefetch::Message;
pub use self::prefetch::Occurrence;
pub(crate) use self::prefetch::Prefetcher;
use crate::peers::PeerReads;
use crate::rate::Rate;
use crate::read_path::ReadPath;

/// Maximum number of row groups and footers that all rules of a node load concurrently.
const LOADS: usize = 8;
/// Interval between checks for tasks that have ended, and for rules whose leader is silent.
const SUPERVISION: Duration = Duration::from_secs(1);
/// Maximum time that loads wait for the disks' indexes after a start. Data that is not indexed by then is read from the store.
const RESTORE_PATIENCE: Duration = Duration::from_secs(30);

/// Limits on the resources that warm rules may use on a node.
#[derive(Clone, Copy, Debug)]
pub struct WarmLimits {
    /// Fraction of the memory's capacity that may be pinned.
    pub pin_share: f64,
    /// Fraction of the disks' capacity that may be pinned.
    pub disk_pin_share: f64,
    /// Maximum rate of loads from the store and from other nodes, in bytes per second.
    pub bytes_per_second: u64,
}

impl Default for WarmLimits {
    fn default() -> Self {
        Self { pin_share: 0.5, disk_pin_share: 0.5, bytes_per_second: 64 << 20 }
    }
}

/// The limits on loading that all warm rules of a node share.
struct Throttle {
    disk_pin_share: f64,
    rate: Arc<Rate>,
    loads: Semaphore,
}

/// The body of the action `flightcache.warming`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum PeerMessage {
    /// Asks whether the node knows a rule of this name.
    Knows(String),
    /// Carries the leader's latest listing of a warm rule's table. The receiver caches the part that it owns.
    Hold(Box<Turn>),
    /// The leader no longer has the rule of this name.
    Release(String),
    /// Requests the node's statistics for each rule.
    Figures,
    /// Requests the node's latest listing of the table that the named cache warming rule keeps loaded.
    LastTurn(String),
    Prefetch(Box<Message>),
}

/// Runs the warm rules of a node, and keeps the node's part of their tables cached.
pub struct Warmer {
    parts: Arc<ReadPath>,
    reads: Arc<PeerReads>,
    ledger: Arc<Ledger>,
    pub(crate) prefetcher: Arc<Prefetcher>,
    /// The rules of the configuration file, by name. They take precedence over rules of the same name that users created.
    configured: watch::Sender<BTreeMap<String, WarmRule>>,
    holdings: Mutex<BTreeMap<String, Arc<Holding>>>,
    holdings_changed: Notify,
}

/// Returns the internal caller that loads data for cache warming rules. It does not carry the permissions of a rule's creator,
/// which are checked when the rule is created.
fn caller() -> Caller {
    background_caller("(warm rules)")
}

fn background_caller(name: &str) -> Caller {
    let role = Role { weight: Some(Weight::BACKGROUND), ..Role::default() };
    Caller::new(CallerKind::Server, name.to_owned(), "", vec![Arc::new(role)], ())
}

impl Warmer {
    pub(crate) fn new(parts: &Arc<ReadPath>, reads: &Arc<PeerReads>, ledger: &Arc<Ledger>) -> Arc<Self> {
        Arc::new(Self {
            parts: Arc::clone(parts),
            reads: Arc::clone(reads),
            ledger: Arc::clone(ledger),
            prefetcher: Prefetcher::new(parts, ledger),
            configured: watch::Sender::default(),
            holdings: Mutex::default(),
            holdings_changed: Notify::new(),
        })
    }

    /// Returns a usage meter for one listing or one load of a warm rule's table. This work is not counted as a response to a
    /// user.
    fn meter(&self) -> Arc<ScanMeter> {
        ScanMeter::charged_to(&self.ledger, &caller())
    }

    /// Replaces the rules of the configuration file. `rules` must already be validated, and have distinct names.
    pub fn configure(&self, rules: &[WarmRule]) {
        self.configured.send_replace(rules.iter().map(|rule| (rule.name.clone(), rule.clone())).collect());
    }

    /// Keeps the rules' tables cached, for as long as it is polled.
    ///
    /// It waits for `ready` first, because a node that has not yet found its cluster would consider itself the owner of all
    /// slots.
    pub async fn run(self: Arc<Self>, limits: WarmLimits, ready: impl Future<Output = ()>) {
        self.parts.store.memory().set_pin_share(limits.pin_share);
        let throttle = Arc::new(Throttle {
            disk_pin_share: limits.disk_pin_share,
            rate: Arc::new(Rate::new(Some(limits.bytes_per_second))),
            loads: Semaphore::new(LOADS),
        });
        ready.await;
        let _late = tokio::time::timeout(RESTORE_PATIENCE, self.parts.store.disk().restored()).await;
        let mut configured = self.configured.subscribe();
        let mut created = self.names().version();
        let mut leaders: HashMap<String, AbortOnDropHandle<()>> = HashMap::new();
        let mut holders: HashMap<String, (Arc<Holding>, AbortOnDropHandle<()>)> = HashMap::new();
        let prefetch = || AbortOnDropHandle::new(tokio::spawn(Arc::clone(&self.prefetcher).run(Arc::clone(&throttle.rate))));
        let mut prefetching = prefetch();
        loop {
            if prefetching.is_finished() {
                prefetching = prefetch();
            }
            let known = self.rule_names();
            leaders.retain(|_, task| !task.is_finished());
            for name in &known {
                let lead = || AbortOnDropHandle::new(tokio::spawn(Arc::clone(&self).lead(name.clone())));
                leaders.entry(name.clone()).or_insert_with(lead);
            }
            for (name, holding) in self.all_holdings() {
                if !known.contains(&name) && holding.is_abandoned() {
                    self.holdings().remove(&name);
                }
            }
            let holdings = self.all_holdings();
            holders
                .retain(|name, (held, task)| !task.is_finished() && holdings.get(name).is_some_and(|now| Arc::ptr_eq(now, held)));
            for (name, holding) in holdings {
                holders.entry(name).or_insert_with(|| {
                    let holder = Holder::new(&self, &holding, &throttle);
                    (holding, AbortOnDropHandle::new(tokio::spawn(holder.run())))
                });
            }
            tokio::select! {
                // These cannot fail, because `self` keeps the senders alive.
                _ = configured.changed() => {}
                _ = created.changed() => {}
                () = self.holdings_changed.notified() => {}
                () = tokio::time::sleep(SUPERVISION) => {}
            }
        }
    }

    /// Responds to another node's `flightcache.warming`.
    pub async fn answer_peer(self: &Arc<Self>, body: &[u8], caller: &Caller) -> Result<serde_json::Value> {
        caller.check_server()?;
        let message = serde_json::from_slice(body).map_err(|e| Error::invalid(format!("a message about warm rules: {e}")))?;
        match message {
            PeerMessage::Knows(name) => return Ok(self.rule(&name).is_some().into()),
            PeerMessage::Figures => {
                return serde_json::to_value(self.local_figures().await).map_err(Error::internal_from);
            }
            PeerMessage::LastTurn(name) => {
                let turn = self.holding(&name).map(|holding| holding.turn());
                return serde_json::to_value(turn).map_err(Error::internal_from);
            }
            PeerMessage::Prefetch(message) => {
                let response = Box::pin(self.prefetcher.answer_peer(*message)).await?;
                return serde_json::to_value(response).map_err(Error::internal_from);
            }
            PeerMessage::Hold(turn) => self.hold(Turn { rule: turn.rule.checked()?, ..*turn })?,
            PeerMessage::Release(name) => self.release(&name),
        }
        Ok(serde_json::Value::Null)
    }

    fn hold(&self, turn: Turn) -> Result<()> {
        let mut holdings = self.holdings();
        if let Some(holding) = holdings.get(&turn.rule.name).cloned() {
            drop(holdings);
            holding.update(turn);
        } else if holdings.len() < 2 * MAX_WARM_RULES {
            holdings.insert(turn.rule.name.clone(), Holding::new(turn));
            self.holdings_changed.notify_one();
        } else {
            return Err(Error::new(
                ErrorKind::ResourceExhausted,
                format!("a node holds at most {} warm rules", 2 * MAX_WARM_RULES),
            ));
        }
        Ok(())
    }

    fn release(&self, name: &str) {
        self.holdings().remove(name);
        self.holdings_changed.notify_one();
    }

    /// Returns the rule `name` if this node knows it, and whether it comes from the configuration file.
    fn rule(&self, name: &str) -> Option<(WarmRule, bool)> {
        let configured = self.configured.borrow().get(name).map(|rule| (rule.clone(), true));
        configured.or_else(|| Some((self.names().warm_rule(name)?, false)))
    }

    fn rule_names(&self) -> BTreeSet<String> {
        let created = self.names().warm_rule_names();
        self.configured.borrow().keys().cloned().chain(created).collect()
    }

    fn holding(&self, name: &str) -> Option<Arc<Holding>> {
        self.holdings().get(name).cloned()
    }

    fn all_holdings(&self) -> BTreeMap<String, Arc<Holding>> {
        self.holdings().clone()
    }

    fn holdings(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Holding>>> {
        self.holdings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn names(&self) -> &Arc<TableRegistry> {
        self.parts.tables.names()
    }

    fn cluster(&self) -> &Arc<Cluster> {
        self.parts.peers.cluster()
    }
}

impl PeerMessage {
    fn body(&self) -> Vec<u8> {
        // Serializing cannot fail, because the message has only strings, numbers and lists.
        serde_json::to_vec(self).unwrap_or_default()
    }
}
