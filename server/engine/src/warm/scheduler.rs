//! Runs all background work on warm rules and remembered scans, under one rate limit.
//!
//! At each turn, the scheduler derives the jobs that should be running from the rules, the leaders' messages and the remembered
//! scans. It aborts the other jobs, and starts those that are missing, such as one that has panicked.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::action::{self, WarmRule};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::hold::Holder;
use super::{PeerMessage, Throttle, WarmLimits, Warmer};
use crate::peers::STALL;
use crate::rate::Rate;

/// Maximum number of row groups and footers that all rules of a node load concurrently.
const LOADS: usize = 8;
/// Maximum time between two turns.
const TURN: Duration = Duration::from_millis(250);
/// Maximum time that loads wait for the disks' indexes after a start. Data that is not indexed by then is read from the store.
const RESTORE_PATIENCE: Duration = Duration::from_secs(30);

/// Work that goes on until it is aborted. A job includes its input, so a changed input replaces the job.
#[derive(Clone, PartialEq, Eq, Hash)]
enum Job {
    /// Lists a rule's table whenever this node is its leader.
    Lead { rule: WarmRule, is_configured: bool },
    /// Keeps this node's part of a rule's data cached. The address of the holding tells it from an earlier one of the same name.
    Hold { name: String, address: usize },
    /// Exchanges the remembered scans with other nodes.
    Share,
    /// Writes the remembered scans to the data directory.
    Store,
}

impl Warmer {
    /// Keeps the rules' tables cached, and prefetches the remembered scans, for as long as it is polled.
    ///
    /// It waits for `ready` first, because a node that has not yet found its cluster would consider itself the owner of all
    /// slots.
    pub async fn run(self: Arc<Self>, limits: WarmLimits, ready: impl Future<Output = ()>) {
        self.parts.store.memory().set_pin_share(limits.pin_share);
        let rate = Arc::new(Rate::new(Some(limits.bytes_per_second)));
        let throttle = Arc::new(Throttle { disk_pin_share: limits.disk_pin_share, rate, loads: Semaphore::new(LOADS) });
        ready.await;
        let _late = tokio::time::timeout(RESTORE_PATIENCE, self.parts.store.disk().restored()).await;
        let mut created = self.names().version();
        let mut running: HashMap<Job, AbortOnDropHandle<()>> = HashMap::new();
        let mut releases = JoinSet::new();
        let ended = CancellationToken::new();
        let _running = ended.clone().drop_guard();
        loop {
            while releases.try_join_next().is_some() {}
            for name in self.release_removed_rules() {
                // A node that misses this message releases the rule after its grace period.
                let peers = Arc::clone(&self.parts.peers);
                releases.spawn(async move { peers.act_on_all(action::WARMING, &PeerMessage::Release(name).body(), STALL).await });
            }
            let wanted = self.wanted_jobs();
            running.retain(|job, task| wanted.contains(job) && !task.is_finished());
            for job in wanted {
                let start = |job: &Job| tokio::spawn(Arc::clone(&self).work(job.clone(), Arc::clone(&throttle)));
                running.entry(job).or_insert_with_key(|job| AbortOnDropHandle::new(start(job)));
            }
            self.prefetcher.start_due_work(&throttle.rate, &ended);
            tokio::select! {
                // This cannot fail, because `self` keeps the sender alive.
                _ = created.changed() => {}
                () = self.changed.notified() => {}
                () = tokio::time::sleep(TURN) => {}
            }
        }
    }

    fn wanted_jobs(&self) -> HashSet<Job> {
        let rules = self.rule_names().into_iter().filter_map(|name| self.rule(&name));
        let leads = rules.map(|(rule, is_configured)| Job::Lead { rule, is_configured });
        let holds = self.all_holdings().into_iter().map(|(name, it)| Job::Hold { name, address: Arc::as_ptr(&it).addr() });
        leads.chain(holds).chain([Job::Share, Job::Store]).collect()
    }

    async fn work(self: Arc<Self>, job: Job, throttle: Arc<Throttle>) {
        match job {
            Job::Lead { rule, is_configured } => Box::pin(self.lead(&rule, is_configured)).await,
            Job::Hold { name, .. } => {
                let Some(holding) = self.holding(&name) else { return };
                Box::pin(Holder::new(self, holding, throttle).run()).await;
            }
            Job::Share => Box::pin(self.prefetcher.share()).await,
            Job::Store => self.prefetcher.store().await,
        }
    }

    /// Releases the data of the rules that this node does not know, if it was their leader or their leader is silent. Returns
    /// the names of those that it led.
    fn release_removed_rules(&self) -> Vec<String> {
        let mut led = Vec::new();
        for (name, holding) in self.all_holdings().into_iter().filter(|(name, _)| self.rule(name).is_none()) {
            let is_leader = holding.turn().leader == self.cluster().node_id();
            if is_leader || holding.is_abandoned() {
                self.release(&name);
                led.extend(is_leader.then_some(name));
            }
        }
        led
    }
}
