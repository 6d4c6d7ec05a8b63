//! Leads a warm rule: one node lists the rule's table for the whole cluster.
//!
//! Nodes are ranked by the rule's name, and the leader is the highest-ranked node that knows the rule. Nodes therefore need not
//! have the same configuration file. The leader always sends the whole listing to every node, so a lost message is made up for
//! by the next one. Two nodes may lead at once while their slot maps differ.

use std::time::Duration;

use flightcache_proto::action::{self, WarmRule};
use flightcache_proto::{ErrorKind, Part, Slot, SlotMap};
use tokio::time::{Instant, timeout_at};

use super::listing::{Turn, list};
use super::{PeerMessage, Warmer};
use crate::peers::STALL;

/// Time after which the listing of a warm rule's table is sent again if a node did not receive it.
const RESEND: Duration = Duration::from_secs(2);
/// Maximum time until a failed listing is retried.
const RETRY: Duration = Duration::from_mins(1);

impl Warmer {
    /// Periodically lists a warm rule's table and sends the result to all nodes, whenever this node is the rule's leader.
    pub(super) async fn lead(&self, rule: &WarmRule, is_configured: bool) {
        let processes =
            |map: &SlotMap| map.nodes().iter().map(|it| (it.id.clone(), it.incarnation, it.state)).collect::<Vec<_>>();
        // When the table is listed next; `None` while another node leads.
        let mut due: Option<Instant> = None;
        loop {
            let map = self.cluster().all_zones_map();
            let wake_at = if self.is_leader(&rule.name, &map).await {
                let due = due.get_or_insert_with(Instant::now);
                if self.take_turn(rule, is_configured, due).await { *due } else { (*due).min(Instant::now() + RESEND) }
            } else {
                due = None;
                Instant::now() + rule.every
            };
            let before = processes(&map);
            let _due = timeout_at(wake_at, self.cluster().until(|map| processes(map) != before)).await;
        }
    }

    /// Returns whether this node leads the rule `name`.
    ///
    /// A better-ranked node that does not respond counts as the leader, until it is removed from the slot map.
    async fn is_leader(&self, name: &str, map: &SlotMap) -> bool {
        let me = self.cluster().node_id();
        let better: Vec<_> = map.ranked(Slot::of(name, Part::Footer)).take_while(|node| node.id != me).collect();
        for node in better {
            let body = PeerMessage::Knows(name.to_owned()).body();
            let knows = match self.parts.peers.act_on(node, map, action::WARMING, body, STALL).await {
                Ok(results) => results.first().is_some_and(|result| **result == *b"true"),
                Err(_) => true,
            };
            if knows {
                return false;
            }
        }
        true
    }

    /// Returns the newest listing of a warm rule's table that any other node has.
    async fn last_turn_elsewhere(&self, rule: &WarmRule) -> Option<Turn> {
        let body = PeerMessage::LastTurn(rule.name.clone()).body();
        let responses = self.parts.peers.act_on_all(action::WARMING, &body, STALL).await;
        let turns =
            responses.into_iter().filter_map(|(_, response)| serde_json::from_slice::<Turn>(response.ok()?.first()?).ok());
        turns.filter(|turn| turn.listing.is_some() && turn.rule.table == rule.table).min_by_key(|turn| turn.age_ms)
    }

    /// Lists the table if the time `due` has come, and sends the latest result to all nodes. Returns whether all nodes received
    /// it.
    async fn take_turn(&self, rule: &WarmRule, is_configured: bool, due: &mut Instant) -> bool {
        // The most recent listing may have been made by a previous leader.
        let last = self.holding(&rule.name).map(|holding| holding.turn()).filter(|last| last.rule.table == rule.table);
        let must_list = last.is_none() || *due <= Instant::now();
        let (listing, age_ms, error) = last.map_or((None, 0, None), |last| (last.listing, last.age_ms, last.error));
        let leader = self.cluster().node_id().to_owned();
        let mut turn = Turn { rule: rule.clone(), is_configured, leader, listing, age_ms, error };
        if must_list {
            let began = Instant::now();
            match list(&self.parts, rule, turn.listing.as_ref(), self.meter()).await {
                Ok(listing) => {
                    // Even after a slow listing, pause for half an interval before the next listing.
                    *due = (began + rule.every).max(Instant::now() + rule.every / 2);
                    turn = Turn { listing: Some(listing), age_ms: 0, error: None, ..turn };
                }
                Err(error) => {
                    if turn.error.as_ref() != Some(&error.message) {
                        flightcache_base::log!(warn, rule = rule.name, %error, "a warm rule's table cannot be listed");
                    }
                    *due = Instant::now() + rule.every.min(RETRY);
                    // If the table no longer exists, drop its listing. After any other error, keep the last listing, so that
                    // the table's data stays pinned. If this node has no listing yet, fetch the last listing from another node.
                    if matches!(error.kind, ErrorKind::NotFound | ErrorKind::InvalidRequest) {
                        turn.listing = None;
                    } else if turn.listing.is_none()
                        && let Some(last) = self.last_turn_elsewhere(rule).await
                    {
                        turn = Turn { listing: last.listing, age_ms: last.age_ms, ..turn };
                    }
                    turn.error = Some(error.message);
                }
            }
            turn.age_ms += began.elapsed().as_millis() as u64;
        }
        let is_held = self.hold(turn.clone()).is_ok();
        if self.cluster().all_zones_map().nodes().len() < 2 {
            return is_held;
        }
        let responses = self.parts.peers.act_on_all(action::WARMING, &PeerMessage::Hold(Box::new(turn)).body(), STALL).await;
        is_held && responses.iter().all(|(_, response)| response.is_ok())
    }
}
