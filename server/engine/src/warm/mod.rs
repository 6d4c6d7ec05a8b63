//! Warm rules. A rule selects part of a table, and the cluster keeps that part cached as the table changes.
//! `prefetch/` needs no rule: it repeats recent scans on new files. `scheduler.rs` runs the work of both.
//!
//! ```text
//!  rule --lead.rs, on one node--> listing.rs: files, newest first --to every node--> hold.rs --placement.rs--> chunks/: load, pin, encode
//!                                                                                       \--> status.rs: actions and metrics
//! ```
//!
//! - **Cancellation.** Each job owns its pins, so they are released when the scheduler aborts it.
//! - **Locks.** `holdings` and each holding's `state` guard their fields only, and are never held together or across an await.
//!
//! Reading order: `scheduler`, `listing`, `lead`, `placement`, `hold`, `load`, `status`.
//! docs/decisions/0038-warm-rules.md has the reasons for this design.

mod hold;
mod lead;
mod listing;
mod load;
mod once;
mod placement;
mod prefetch;
mod recency;
mod scheduler;
mod status;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flightcache_base::caller::{Caller, CallerKind, Role, Weight};
use flightcache_base::telemetry::ledger::Ledger;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_cluster::Cluster;
use flightcache_proto::action::{MAX_WARM_RULES, WarmRule};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::TableRegistry;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, Semaphore};

use self::hold::Holding;
use self::listing::Turn;
use self::prefetch::Message;
pub use self::prefetch::Occurrence;
pub(crate) use self::prefetch::Prefetcher;
use crate::peers::PeerReads;
use crate::rate::Rate;
use crate::read_path::ReadPath;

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
    configured: Mutex<BTreeMap<String, WarmRule>>,
    holdings: Mutex<BTreeMap<String, Arc<Holding>>>,
    /// Wakes the scheduler after a change of `configured` or `holdings`.
    changed: Notify,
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
            configured: Mutex::default(),
            holdings: Mutex::default(),
            changed: Notify::new(),
        })
    }

    /// Returns a usage meter for one listing or one load of a warm rule's table. This work is not counted as a response to a
    /// user.
    fn meter(&self) -> Arc<ScanMeter> {
        ScanMeter::charged_to(&self.ledger, &caller())
    }

    /// Replaces the rules of the configuration file. `rules` must already be validated, and have distinct names.
    pub fn configure(&self, rules: &[WarmRule]) {
        *self.configured.lock() = rules.iter().map(|rule| (rule.name.clone(), rule.clone())).collect();
        self.changed.notify_one();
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
        let mut holdings = self.holdings.lock();
        if let Some(holding) = holdings.get(&turn.rule.name).cloned() {
            drop(holdings);
            holding.update(turn);
        } else if holdings.len() < 2 * MAX_WARM_RULES {
            holdings.insert(turn.rule.name.clone(), Holding::new(turn));
            self.changed.notify_one();
        } else {
            return Err(Error::new(
                ErrorKind::ResourceExhausted,
                format!("a node holds at most {} warm rules", 2 * MAX_WARM_RULES),
            ));
        }
        Ok(())
    }

    fn release(&self, name: &str) {
        self.holdings.lock().remove(name);
        self.changed.notify_one();
    }

    /// Returns the rule `name` if this node knows it, and whether it comes from the configuration file.
    fn rule(&self, name: &str) -> Option<(WarmRule, bool)> {
        let configured = self.configured.lock().get(name).map(|rule| (rule.clone(), true));
        configured.or_else(|| Some((self.names().warm_rule(name)?, false)))
    }

    fn rule_names(&self) -> BTreeSet<String> {
        let created = self.names().warm_rule_names();
        self.configured.lock().keys().cloned().chain(created).collect()
    }

    fn holding(&self, name: &str) -> Option<Arc<Holding>> {
        self.holdings.lock().get(name).cloned()
    }

    fn all_holdings(&self) -> BTreeMap<String, Arc<Holding>> {
        self.holdings.lock().clone()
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
