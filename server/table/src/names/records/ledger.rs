//! The owner and the grants of one view, as a remove-wins set. Each grant and each revocation is an entry of its own.
//!
//! An entry's *tag* is the run of the node that made it, and a time that rises within that run. A ledger knows the latest tag
//! that it has seen of each run. When two ledgers are joined, a grant that only one of them has is removed if:
//!
//! 1. the other has seen its tag, and so has removed it; or
//! 2. the other has a revocation for it, whose tag the first has not seen.
//!
//! For example, A revokes `red` while B grants `red` and `etl`. B has not seen A's tag, so only `etl` holds. If B grants `red`
//! after the join, that holds too. No rule compares the clocks of two nodes.
//!
//! Tests: `server/table/src/names/records/model.rs`, `ci/tests/test_revocations.py`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::super::super::definition::MAX_DEFINITION_BYTES;
use super::super::super::view::Grants;

const VERSION: u64 = 1;
/// The run of all changes by released nodes, which have no tags.
const RELEASED: u64 = 0;
pub(super) const MAX_RUNS: usize = 128;
/// Evicting a revocation brings back no grant that it has removed, because rule 1 does not need it.
pub(super) const MAX_REVOCATIONS: usize = 256;
/// Statements add no grants beyond this, which leaves room for revocations and for joins.
const MAX_GRANT_BYTES: usize = MAX_DEFINITION_BYTES / 4 * 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    Reader,
    /// The owner that a `GRANT` has chosen. It yields to a concurrent `ALTER VIEW`.
    DefaultOwner,
    Owner,
    /// A revocation of everything, by `DROP VIEW`.
    Drop,
    /// The same, by a new query that may be a writer's. It does not refuse the later grants of released nodes.
    Rewrite,
}

/// A time, a run, a kind and a role. The oldest entry sorts first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Entry(u64, u64, Kind, String);

impl Entry {
    fn is_reader(&self) -> bool {
        self.2 == Kind::Reader
    }

    fn revokes(&self, grant: &Self) -> bool {
        matches!(self.2, Kind::Drop | Kind::Rewrite) || (self.is_reader() == grant.is_reader() && self.3 == grant.3)
    }
}

#[derive(Clone, Copy)]
pub(super) struct Tag {
    pub(super) at: u64,
    pub(super) run: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Ledger {
    #[serde(rename = "grants")]
    version: u64,
    /// The view's name.
    pub(super) of: String,
    /// All tags up to this time count as seen. It stands in for evicted runs, and for an expired ledger.
    pub(super) floor: u64,
    seen: BTreeMap<u64, u64>,
    granted: BTreeSet<Entry>,
    revoked: BTreeSet<Entry>,
}

impl Ledger {
    pub(super) fn new(view: &str, floor: u64) -> Self {
        let of = view.to_owned();
        Self { version: VERSION, of, floor, seen: BTreeMap::new(), granted: BTreeSet::new(), revoked: BTreeSet::new() }
    }

    /// `None` for a ledger of another version, which grants nothing here.
    pub(super) fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok().filter(|ledger: &Self| ledger.version == VERSION)
    }

    /// Evicts what exceeds the bounds, and returns the text. Grants go last, and only a join can make them too many.
    pub(super) fn bounded_text(mut self) -> String {
        let mut times: Vec<u64> = self.seen.values().copied().collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        self.floor = self.floor.max(times.get(MAX_RUNS).copied().unwrap_or_default());
        self.seen.retain(|_, at| *at > self.floor);
        // A revocation replaces the earlier ones of its run: who has seen it has seen those.
        let mut kept = BTreeSet::new();
        let latest = self.revoked.into_iter().rev().filter(|Entry(_, run, kind, role)| kept.insert((*run, *kind, role.clone())));
        self.revoked = latest.take(MAX_REVOCATIONS).collect();
        let mut excess = json(&self).len().saturating_sub(MAX_DEFINITION_BYTES);
        while excess > 0
            && let Some(evicted) = self.revoked.pop_first().or_else(|| self.granted.pop_first())
        {
            excess = excess.saturating_sub(json(&evicted).len());
        }
        json(&self)
    }

    pub(super) fn has_grants(&self) -> bool {
        !self.granted.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        json(&self.granted).len() > MAX_GRANT_BYTES
    }

    /// `None` without an owner. Of concurrent owners that nobody has replaced, the later one holds.
    pub(super) fn grants(&self) -> Option<Grants> {
        let (readers, owners): (Vec<_>, Vec<_>) = self.granted.iter().partition(|grant| grant.is_reader());
        let owner = owners.into_iter().max_by_key(|owner| owner.2)?;
        Some(Grants::new(owner.3.clone(), readers.into_iter().map(|reader| reader.3.clone()).collect()))
    }

    /// A new owner revokes the others.
    pub(super) fn grant(&mut self, tag: Tag, kind: Kind, role: &str) {
        if kind != Kind::Reader {
            self.revoke_where(tag, |grant| !grant.is_reader() && grant.3 != role);
        }
        self.see(tag);
        self.granted.insert(Entry(tag.at, tag.run, kind, role.to_owned()));
    }

    /// Records the revocation even if the role has no grant here: another node may have one.
    pub(super) fn revoke(&mut self, tag: Tag, kind: Kind, role: &str) {
        let revocation = Entry(tag.at, tag.run, kind, role.to_owned());
        self.see(tag);
        self.granted.retain(|grant| !revocation.revokes(grant));
        self.revoked.insert(revocation);
    }

    pub(super) fn join(&self, other: &Self) -> Self {
        let mut joined = Self::new(&self.of, self.floor.max(other.floor));
        for (one, other) in [(self, other), (other, self)] {
            let unseen: Vec<&Entry> = other.revoked.iter().filter(|entry| !one.has_seen(entry.0, entry.1)).collect();
            let is_news = |grant: &Entry| !other.has_seen(grant.0, grant.1) && !unseen.iter().any(|entry| entry.revokes(grant));
            joined.granted.extend(one.granted.iter().filter(|grant| other.granted.contains(grant) || is_news(grant)).cloned());
            joined.revoked.extend(one.revoked.iter().cloned());
            one.seen.iter().for_each(|(&run, &at)| joined.see(Tag { at, run }));
        }
        joined
    }

    /// Learns from the grants that a released node has written into a view's record at a time. The record does not say what its
    /// writer knew, so each doubt is settled against access:
    ///
    /// - It revokes the older grants that it lacks, and all that it lacks if it `is_current`.
    /// - It grants only what was never revoked. A `GRANT` looks the same as a change by a node that has missed the `REVOKE`.
    ///
    /// All nodes derive the same tags, so they may do this independently.
    pub(super) fn adopt(&mut self, grants: Option<&Grants>, at: u64, is_current: bool) {
        let tag = Tag { at, run: RELEASED };
        let is_new = !self.has_seen(at, RELEASED);
        let entry = |kind, role: &String| Entry(at, RELEASED, kind, role.clone());
        let is_allowed = |grant: &Entry| !self.revoked.iter().any(|entry| entry.2 != Kind::Rewrite && entry.revokes(grant));
        let owner = grants.map(|grants| entry(Kind::Owner, &grants.owner)).filter(is_allowed);
        let readers = grants.iter().flat_map(|grants| &grants.readers).map(|role| entry(Kind::Reader, role));
        let allowed: Vec<Entry> = readers.filter(is_allowed).chain(owner.clone()).collect();
        let is_lacking = |grant: &Entry| match grants {
            Some(grants) if grant.is_reader() => !grants.readers.contains(&grant.3),
            Some(_) => owner.as_ref().is_some_and(|owner| owner.3 != grant.3),
            None => true,
        };
        self.revoke_where(tag, |grant| (grant.0 < at || (is_new && is_current)) && is_lacking(grant));
        if is_new {
            self.see(tag);
            // A node that has adopted only this record counts the earlier tags as seen, and would remove their grants.
            let renewed = |grant: Entry| if grant.1 == RELEASED { entry(grant.2, &grant.3) } else { grant };
            self.granted = std::mem::take(&mut self.granted).into_iter().map(renewed).chain(allowed).collect();
        }
    }

    fn revoke_where(&mut self, tag: Tag, is_revoked: impl Fn(&Entry) -> bool) {
        for Entry(_, _, kind, role) in self.granted.iter().filter(|grant| is_revoked(grant)).cloned().collect::<Vec<_>>() {
            self.revoke(tag, kind, &role);
        }
    }

    fn has_seen(&self, at: u64, run: u64) -> bool {
        at <= self.floor || self.seen.get(&run).is_some_and(|seen| at <= *seen)
    }

    fn see(&mut self, tag: Tag) {
        let seen = self.seen.entry(tag.run).or_default();
        *seen = tag.at.max(*seen);
    }
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("numbers and strings serialize, also as keys")
}
