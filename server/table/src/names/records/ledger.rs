//! The owner and the grants of one view, as a replicated remove-wins set. Each grant and each revocation is a separate entry.
//!
//! An entry's *tag* consists of the *run*, which identifies the server process that made the entry, and a time that increases
//! within that run. A ledger records the latest tag that it has seen from each run. When two ledgers are joined, a grant that is
//! in only one ledger is removed if:
//!
//! 1. the other ledger has seen the grant's tag, and so must have removed the grant; or
//! 2. the other ledger has a matching revocation whose tag the first ledger has not seen.
//!
//! For example, node A revokes `red` while node B grants `red` and `etl`. B has not seen A's tag, so only the grant to `etl`
//! survives. If B grants `red` again after the join, that grant takes effect. No rule compares the clocks of two nodes.
//!
//! Tests: `server/table/src/names/records/model.rs`, `ci/tests/test_revocations.py`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::definition::{Grants, MAX_DEFINITION_BYTES};

const VERSION: u64 = 1;
/// The writer id that is assigned to all changes by nodes of older releases, which do not identify their changes.
const RELEASED: u64 = 0;
pub(super) const MAX_RUNS: usize = 128;
/// Maximum number of revocations that are kept for one view. Evicting a revocation cannot bring the grant back. The replica
/// still remembers having seen the grant, so a merge treats the missing grant as revoked.
pub(super) const MAX_REVOCATIONS: usize = 256;
/// Maximum size in bytes of the grants that statements may add to one view. The rest of its record is left for revocations and
/// for merges with other replicas.
const MAX_GRANT_BYTES: usize = MAX_DEFINITION_BYTES / 4 * 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Kind {
    Reader,
    /// An owner that a `GRANT` assigned implicitly. An owner from a concurrent `ALTER VIEW` takes precedence.
    DefaultOwner,
    Owner,
    /// A revocation of all grants, caused by `DROP VIEW`.
    Drop,
    /// A revocation of all grants, caused by a new query for the view. The query's author may have no rights beyond writing the
    /// view's schema, so existing grants must not carry over. Unlike after `Drop`, nodes of older releases can still add grants
    /// afterwards.
    Rewrite,
}

/// A grant or a revocation: its time, the id of the server process that made it, its kind, and the role. The oldest entry sorts
/// first.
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
    /// All grants and revocations up to this timestamp count as already seen, whichever server process made them. This single
    /// value stands in for history that was discarded: entries evicted from `seen`, or an earlier record that has expired.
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

    /// Parses a view's record of grants. Returns `None` for another format version, so such a record grants nothing on this
    /// node.
    pub(super) fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok().filter(|ledger: &Self| ledger.version == VERSION)
    }

    /// Evicts the entries that exceed the size limits, and returns the ledger's text. Grants are evicted last, and can exceed
    /// the limit only after a merge with another replica.
    pub(super) fn bounded_text(mut self) -> String {
        let mut times: Vec<u64> = self.seen.values().copied().collect();
        times.sort_unstable_by(|a, b| b.cmp(a));
        self.floor = self.floor.max(times.get(MAX_RUNS).copied().unwrap_or_default());
        self.seen.retain(|_, at| *at > self.floor);
        // If one server process has made the same revocation several times, keep only the latest. A replica that has seen
        // the latest has also seen the earlier ones.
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

    /// Returns the effective grants, or `None` if the view has no owner. Among concurrently assigned owners, the latest wins.
    pub(super) fn grants(&self) -> Option<Grants> {
        let (readers, owners): (Vec<_>, Vec<_>) = self.granted.iter().partition(|grant| grant.is_reader());
        let owner = owners.into_iter().max_by_key(|owner| owner.2)?;
        Some(Grants::new(owner.3.clone(), readers.into_iter().map(|reader| reader.3.clone()).collect()))
    }

    /// Adds a grant. Granting ownership revokes all other owners.
    pub(super) fn grant(&mut self, tag: Tag, kind: Kind, role: &str) {
        if kind != Kind::Reader {
            self.revoke_where(tag, |grant| !grant.is_reader() && grant.3 != role);
        }
        self.see(tag);
        self.granted.insert(Entry(tag.at, tag.run, kind, role.to_owned()));
    }

    /// Revokes a grant. The revocation is recorded even if the role has no grant here, because another node may have such a
    /// grant.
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

    /// Applies the grants that a node of an older release wrote into a view's record at the time `at`. The record does not show
    /// which changes its writer had seen, so every ambiguity is resolved by denying access:
    ///
    /// - Older grants that the record lacks are revoked. If `is_current` is set, all grants that the record lacks are revoked.
    /// - Only grants that were never revoked are added, because a new `GRANT` looks the same as a change by a node that has
    ///   missed the `REVOKE`.
    ///
    /// All nodes derive the same entries from the record, so each node can import the record independently.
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
            // Update the timestamps of all grants from older releases to this record's timestamp. Another node may have
            // imported only this record, and so have the grants only under the new timestamp. In a merge, that node would treat
            // grants with older timestamps as revoked.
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
