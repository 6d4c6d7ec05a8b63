//! Stores each view's [`Ledger`] in a record named `grants://NAME`, which is never a table's name. Nodes join two such records
//! instead of choosing the later one. A *legacy node*, which runs a release without ledgers, stores and replicates these records
//! but hides them from users.
//!
//! The ledger is authoritative. The view's own record holds a copy of the resulting grants, for lookups and for legacy nodes. An
//! outdated copy is corrected by a record that is only 1 ms later, so that a grant does not undo a concurrent change of the
//! query.
//!
//! A view's text ends with [`MARK`] if a node with ledgers wrote it. Legacy nodes refuse unknown fields, but accept white space
//! and omit it when they write. A text without the mark therefore comes from a legacy node, and its grants are
//! [adopted](Ledger::adopt) into the ledger. The same step migrates the data directories of earlier releases.

use std::collections::{BTreeSet, HashSet};
use std::hash::{BuildHasher as _, RandomState};

use flightcache_proto::action::NamedTable;
use flightcache_proto::{Error, ErrorKind, Result};
use xxhash_rust::xxh3::xxh3_128;

use super::ledger::{Kind, Ledger, Tag};
use super::{MAX_AT, Records};
use crate::definition::{Grants, MAX_DEFINITION_BYTES, MAX_NAME_BYTES, ViewDefinition};

const PREFIX: &str = "grants://";
const MARK: char = '\n';
/// Maximum number of grant records that are kept for dropped views. Nodes of older releases count these records as tables.
pub(super) const MAX_DROPPED: usize = 128;

/// A random id that distinguishes the grants and revocations made by this server process from all others. It is not stored,
/// because a data directory may be copied or restored.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run(pub(super) u64);

impl Default for Run {
    fn default() -> Self {
        Self((RandomState::new().hash_one(()) % MAX_AT) | 1)
    }
}

pub(super) fn is_ledger(record: &str) -> bool {
    record.starts_with(PREFIX)
}

/// Returns the name of the record that holds a view's grants. A name that would be too long is truncated, and ends with a hash
/// of the view's name.
fn ledger_name(view: &str) -> String {
    let name = format!("{PREFIX}{view}");
    if name.len() < MAX_NAME_BYTES {
        return name;
    }
    format!("{}://{:032x}", &name[..name.floor_char_boundary(MAX_NAME_BYTES - 35)], xxh3_128(view.as_bytes()))
}

/// Strips the trailing marker from a view's serialized definition. The marker shows that the definition was written by a release
/// that stores grants separately. Returns `None` if `text` is not a view with this marker.
pub(super) fn unmarked(text: &str) -> Option<&str> {
    text.strip_suffix(MARK).filter(|text| ViewDefinition::is_view(text))
}

fn marked(view: &ViewDefinition) -> Result<String> {
    let text = format!("{}{MARK}", view.to_text()?);
    if text.len() > MAX_DEFINITION_BYTES {
        return Err(Error::invalid(format!("a view's definition of {} bytes; at most {MAX_DEFINITION_BYTES}", text.len())));
    }
    Ok(text)
}

impl Records {
    /// Creates or replaces a table or a view. A replaced view keeps its grants. A new view inherits no grants from a dropped
    /// view.
    pub(in crate::names) fn define(&mut self, name: &str, text: &str) -> Result<()> {
        if !ViewDefinition::is_view(text) {
            self.write(name, Some(text));
            return Ok(());
        }
        let view = ViewDefinition::parse(text)?;
        let ledger = self.ledger(name);
        // Revoke all grants in two cases. First, a new view must not inherit the grants of a dropped view. Second, any writer
        // of a schema may replace a view that has no owner, while another node may be assigning an owner to that view. The
        // writer's query must not run with that owner's rights.
        if (self.text(name).is_none() && ledger.has_grants()) || (name.contains('/') && ledger.grants().is_none()) {
            self.revoke_all(name, Kind::Rewrite);
        }
        self.write(name, Some(&marked(&view)?));
        if view.grants == self.ledger(name).grants() { Ok(()) } else { self.set_grants(name, view.grants.as_ref(), &[]) }
    }

    /// Drops a table, or a view with all its grants, including the grants that have not reached this node yet.
    pub(in crate::names) fn undefine(&mut self, name: &str) {
        let is_view = self.text(name).is_some_and(ViewDefinition::is_view);
        self.write(name, None);
        if is_view {
            self.revoke_all(name, Kind::Drop);
            self.settle(name);
            self.expire_ledgers();
        }
    }

    /// Updates a view's replicated set of grants to match `wanted`. Also records an explicit revocation for each role in
    /// `revoked`.
    pub(in crate::names) fn set_grants(&mut self, name: &str, wanted: Option<&Grants>, revoked: &[String]) -> Result<()> {
        let (mut ledger, tag) = self.ledger_to_change(name);
        let known = ledger.grants();
        let none = BTreeSet::new();
        let before = known.as_ref().map_or(&none, |grants| &grants.readers);
        let after = wanted.map_or(&none, |grants| &grants.readers);
        before.difference(after).chain(revoked).for_each(|role| ledger.revoke(tag, Kind::Reader, role));
        after.difference(before).for_each(|role| ledger.grant(tag, Kind::Reader, role));
        match (&known, wanted) {
            (Some(known), Some(wanted)) if known.owner == wanted.owner => {}
            (None, Some(wanted)) if !after.is_empty() => ledger.grant(tag, Kind::DefaultOwner, &wanted.owner),
            (_, Some(wanted)) => ledger.grant(tag, Kind::Owner, &wanted.owner),
            (Some(known), None) => ledger.revoke(tag, Kind::Owner, &known.owner),
            (None, None) => {}
        }
        if !after.is_subset(before) && ledger.is_full() {
            let message = format!("view {name:?} has too many grants: revoke some, or grant it to a role that its readers share");
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        self.write(&ledger_name(name), Some(&ledger.bounded_text()));
        self.settle(name);
        Ok(())
    }

    /// Merges another node's record of a view's grants with the local record, and returns the merged record. If the result
    /// differs from either input, it gets a later timestamp than that input, so that both nodes accept it.
    ///
    /// Returns `None` if there is nothing to merge: `record` does not hold grants, does not conflict with a local record, or is
    /// older than the local tombstone.
    pub(super) fn joined(&self, record: &NamedTable) -> Option<NamedTable> {
        let known = self.by_name.get(&record.name).filter(|known| is_ledger(&record.name) && known.text != record.url)?;
        let theirs = Ledger::parse(record.url.as_ref()?).filter(|_| known.text.is_some() || known.at < record.at)?;
        let url = Some(self.ledger(&theirs.of).join(&theirs).bounded_text());
        let at = (known.at + u64::from(url != known.text)).max(record.at + u64::from(url != record.url));
        Some(NamedTable { name: record.name.clone(), url, at: at.min(MAX_AT - 1) })
    }

    /// Reconciles each view's replicated set of grants with the copy in the view's definition, after the records `taken` from
    /// another node were applied. A record's flag says whether the definition that it replaced was written by a release that
    /// stores grants separately.
    pub(super) fn settle_taken(&mut self, taken: &[(&NamedTable, bool)]) {
        let mut views = BTreeSet::new();
        for (record, is_current) in taken {
            if is_ledger(&record.name) {
                let of = record.url.as_deref().and_then(Ledger::parse).map(|ledger| ledger.of);
                views.insert(of.unwrap_or_else(|| record.name[PREFIX.len()..].to_owned()));
            } else {
                self.adopt(&record.name, record.url.as_deref(), record.at, *is_current);
                views.insert(record.name.clone());
            }
        }
        for view in views {
            self.settle(&view);
        }
    }

    /// Updates the copy of the grants in a view's record to match the view's replicated set of grants.
    pub(super) fn settle(&mut self, name: &str) {
        let Some(record) = self.by_name.get(name).cloned() else { return };
        self.adopt(name, record.text.as_deref(), record.at, false);
        let Some(mut view) = self.text(name).and_then(|text| ViewDefinition::parse(text).ok()) else { return };
        let grants = self.ledger(name).grants();
        if view.grants != grants {
            view.grants = grants;
            // If the grants make the record too large, they are omitted, so that they give nobody access.
            if marked(&view).is_err() {
                view.grants = None;
            }
            let text = marked(&view).ok();
            if text != record.text {
                self.set(name, text.as_deref(), (record.at + 1).min(MAX_AT - 1));
            }
        }
    }

    /// Updates a view's replicated set of grants from a definition that an older release wrote. A tombstone or a table counts
    /// as a view without grants.
    fn adopt(&mut self, name: &str, text: Option<&str>, at: u64, is_current: bool) {
        let grants = match text.filter(|text| ViewDefinition::is_view(text)) {
            Some(text) if unmarked(text).is_some() => return,
            Some(text) => ViewDefinition::parse(text).ok().and_then(|view| view.grants).filter(Grants::is_readable),
            None => None,
        };
        let record = ledger_name(name);
        let known = self.by_name.get(&record).and_then(|known| known.text.clone());
        // If the view has no record of grants yet, create one only from the view's current definition, and only if that
        // definition has grants.
        if known.is_none() && (grants.is_none() || self.by_name.get(name).is_none_or(|current| current.at != at)) {
            return;
        }
        let mut ledger = self.ledger(name);
        let before = ledger.clone();
        ledger.adopt(grants.as_ref(), at, is_current);
        if let Some(text) = (ledger != before).then(|| ledger.bounded_text()).filter(|text| known.as_ref() != Some(text)) {
            self.set(&record, Some(&text), self.next_at());
        }
    }

    /// Returns the replicated set of grants of `view`, or an empty set if the view has none.
    ///
    /// If the view's set was deleted, the empty set records the time of the deletion. A merge with another node then cannot
    /// restore older grants.
    fn ledger(&self, view: &str) -> Ledger {
        let record = self.by_name.get(&ledger_name(view));
        let parsed = record.and_then(|record| Ledger::parse(record.text.as_ref()?)).filter(|ledger| ledger.of == view);
        parsed.unwrap_or_else(|| Ledger::new(view, record.map_or(0, |record| record.at)))
    }

    fn ledger_to_change(&self, view: &str) -> (Ledger, Tag) {
        let mut ledger = self.ledger(view);
        // The view has no record of grants, but it may have had one whose tombstone was evicted. To keep those grants from
        // coming back, treat every grant older than the last evicted tombstone as revoked.
        if !self.by_name.contains_key(&ledger_name(view)) {
            ledger.floor = self.horizon.unwrap_or_default();
        }
        (ledger, Tag { at: self.next_at(), run: self.run.0 })
    }

    fn revoke_all(&mut self, name: &str, kind: Kind) {
        let (mut ledger, tag) = self.ledger_to_change(name);
        ledger.revoke(tag, kind, "");
        self.write(&ledger_name(name), Some(&ledger.bounded_text()));
    }

    /// Turns the oldest grant records of dropped views into tombstones.
    fn expire_ledgers(&mut self) {
        let in_use: HashSet<String> =
            self.tables().filter(|(_, text)| ViewDefinition::is_view(text)).map(|(name, _)| ledger_name(name)).collect();
        let unused = self.live().filter(|(name, _)| is_ledger(name) && !in_use.contains(*name));
        // Keep a record that still has grants even if its view is unknown, because replication may deliver the grants before the
        // view.
        let dropped = unused.filter(|(_, text)| Ledger::parse(text).is_some_and(|ledger| !ledger.has_grants()));
        let mut dropped: Vec<(u64, String)> = dropped.map(|(name, _)| (self.by_name[name].at, name.clone())).collect();
        dropped.sort_unstable();
        for (at, name) in dropped.iter().rev().skip(MAX_DROPPED) {
            self.set(name, None, (at + 1).min(MAX_AT - 1));
        }
        self.evict_tombstones();
    }
}
