//! Shares the remembered scans between the nodes of a cluster, while all of them run the same release.
//!
//! A node sends what has changed, at most once a second. A node that is new, or has missed a message, gets everything.

use std::collections::HashSet;
use std::time::Duration;

use flightcache_object::Demand;
use flightcache_proto::{Error, Node, Part, Result, Slot, SlotMap, action};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::history::{Removals, TableRecord, overlap};
use super::occurrence::Sighting;
use super::{Prefetcher, caller};
use crate::peers::STALL;
use crate::warm::PeerMessage;

const VERSION: u32 = 1;
/// Minimum time between two messages about a table that has no new scan.
const RESEND: Duration = Duration::from_secs(10);
/// Maximum number of tables in a message, which keeps it within gRPC's limit.
const TABLES_PER_MESSAGE: usize = 4;
/// The time that a message is assumed to take at most.
const TRANSIT: Duration = Duration::from_millis(250);

/// A request or a response.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(in crate::warm) struct Message {
    version: u32,
    sightings: Vec<Sighting>,
    tables: Vec<TableRecord>,
    removals: Removals,
    /// A table's definition, the id of its new state, and the age of that state in milliseconds.
    changed: Option<(String, Option<u64>, u64)>,
    /// The definition of a table whose listing may be half-written.
    withdrawn: Option<String>,
    /// A request names a table's definition, and the response has the node's credit if it remembers the table.
    credit_of: Option<String>,
    credit: Option<i64>,
}

/// The ids and incarnations of the nodes that have received all messages.
pub(super) type Informed = HashSet<(String, u64)>;

impl Prefetcher {
    fn peers<'a>(&self, map: &'a SlotMap) -> Vec<&'a Node> {
        let cluster = self.cluster();
        map.nodes().iter().filter(|node| node.id != cluster.node_id() && !cluster.has_other_versions()).collect()
    }

    async fn send(&self, node: &Node, map: &SlotMap, message: &Message) -> Option<Message> {
        let body = PeerMessage::Prefetch(Box::new(Message { version: VERSION, ..message.clone() })).body();
        serde_json::from_slice(self.parts.peers.act_on(node, map, action::WARMING, body, STALL).await.ok()?.first()?).ok()
    }

    pub(super) async fn exchange(&self, informed: &mut Informed) {
        let map = &self.cluster().all_zones_map();
        let process = |node: &Node| (node.id.clone(), node.incarnation);
        let peers = self.peers(map);
        let news = &self.take_news();
        let all = &if peers.iter().all(|node| informed.contains(&process(node))) {
            Vec::new()
        } else {
            let history = self.history.lock();
            let tables: Vec<_> = history.tables.values().map(|table| table.record.clone()).collect();
            [messages(Vec::new(), history.removals.clone(), &tables), news.clone()].concat()
        };
        let sends = peers.into_iter().map(|node| {
            let messages = if informed.contains(&process(node)) { news } else { all };
            async move {
                for message in messages {
                    self.remove(self.send(node, map, message).await?.removals).await;
                }
                Some(process(node))
            }
        });
        let sends: Vec<_> = sends.collect();
        *informed = join_all(sends).await.into_iter().flatten().collect();
    }

    fn take_news(&self) -> Vec<Message> {
        let mut history = self.history.lock();
        let mut tables = Vec::new();
        for table in history.tables.values_mut() {
            let progress = &mut table.progress;
            if progress.sent_at.is_none_or(|at| at.elapsed() >= RESEND) && std::mem::take(&mut progress.is_unsent) {
                progress.sent_at = Some(Instant::now());
                tables.push(table.record.clone());
            }
        }
        messages(std::mem::take(&mut history.unsent), Removals::new(), &tables)
    }

    /// Tells all nodes of a table's new state. The message has the table's record, in case that has not reached them yet.
    pub(super) async fn announce(&self, table: &TableRecord, state: Option<u64>, asked_at: Instant) {
        let changed = Some((table.definition.clone(), state, asked_at.elapsed().as_millis() as u64));
        self.broadcast(&Message { tables: vec![table.clone()], changed, ..Message::default() }).await;
    }

    /// Keeps a table's cached listings from the requests of all nodes.
    pub(super) async fn withdraw_listing(&self, table: &TableRecord) {
        self.update(table, |table| self.expire_listing(table));
        self.broadcast(&Message { withdrawn: Some(table.definition.clone()), ..Message::default() }).await;
    }

    async fn broadcast(&self, message: &Message) {
        let map = &self.cluster().all_zones_map();
        join_all(self.peers(map).into_iter().map(|node| self.send(node, map, message)).collect::<Vec<_>>()).await;
    }

    /// Returns the credit of all nodes for a table's checks, if this is the best-ranked node that remembers the table. That is
    /// usually the node that caches the table's listing.
    pub(super) async fn credit_if_leader(&self, table: &TableRecord) -> Option<i64> {
        let map = &self.cluster().all_zones_map();
        let message = &Message { credit_of: Some(table.definition.clone()), ..Message::default() };
        let peers = self.peers(map);
        let mut total = None;
        for node in map.ranked(Slot::of(&table.location, Part::Footer)).collect::<Vec<_>>() {
            if node.id == self.cluster().node_id() {
                total = self.update(table, |table| self.credit(table));
            } else if peers.contains(&node)
                && let Some(credit) = self.send(node, map, message).await.and_then(|response| response.credit)
            {
                total = Some(total?.saturating_add(credit));
            }
        }
        total
    }

    pub(in crate::warm) async fn answer_peer(&self, message: Message) -> Result<Message> {
        let Message { version, sightings, tables, removals, changed, withdrawn, credit_of, .. } = message;
        if version != VERSION {
            return Err(Error::invalid(format!("a message about prefetching has version {version}, not {VERSION}")));
        }
        self.remove(removals).await;
        let mut response = Message { version, ..Message::default() };
        let changed = {
            let mut history = self.history.lock();
            let missed = history.removals.iter().filter(|(url, _)| tables.iter().any(|table| overlap(url, &table.location)));
            response.removals = missed.map(|(url, at_ms)| (url.clone(), *at_ms)).collect();
            if self.is_on() {
                for sighting in sightings {
                    history.count(sighting, self.now_ms());
                }
                for table in tables {
                    history.merge(table);
                }
                history.tables.values_mut().for_each(|table| self.note_use(table));
            }
            if let Some(table) = withdrawn.and_then(|table| history.tables.get_mut(&table)) {
                self.expire_listing(table);
            }
            response.credit = credit_of.and_then(|table| history.tables.get(&table)).map(|table| self.credit(table));
            changed.and_then(|(definition, state, age_ms)| {
                let table = history.tables.get_mut(&definition)?;
                let asked_at = Instant::now().checked_sub(Duration::from_millis(age_ms) + TRANSIT)?;
                let is_new = std::mem::replace(&mut table.progress.seen_state, state) != state || state.is_none();
                is_new.then(|| (table.record.clone(), asked_at))
            })
        };
        if let Some((table, asked_at)) = changed {
            // The sender's listing stays valid, so this node gets it from its owner, and not from the store.
            self.parts.tables.changes().record_at(&table.location, Demand::Poll, asked_at);
            if table.is_versioned {
                self.parts.tables.expire(&table.definition, &caller()).await?;
            }
            self.update(&table, |table| table.progress.note_change(asked_at));
        }
        Ok(response)
    }
}

fn messages(sightings: Vec<Sighting>, removals: Removals, tables: &[TableRecord]) -> Vec<Message> {
    let first = (!sightings.is_empty() || !removals.is_empty()).then(|| Message { sightings, removals, ..Message::default() });
    let tables = tables.chunks(TABLES_PER_MESSAGE).map(|tables| Message { tables: tables.to_vec(), ..Message::default() });
    first.into_iter().chain(tables).collect()
}
