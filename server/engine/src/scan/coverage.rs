//! Remembers which rows a cached result covers, so that the result of a later snapshot can be derived from it.
//!
//! A result's key has its exact deleted rows, so a new delete makes a look-up miss. The look-up then finds the [`Coverage`] of the
//! latest such result, under a key without deletes. A coverage is only a suggestion: it names a result, and says what is true of it.

use std::collections::HashMap;

use arrow::buffer::BooleanBuffer;

use super::reuse_keys::PlannedUnit;
use super::unit_reader::UnitReader;
use crate::plan::Unit;
use crate::reuse::{Mask, ResultKey};

/// A row group, with the key that its result would have if no row were deleted.
pub(super) type Member = (Unit, ResultKey);

/// The key of a result, and its row groups in order. Each has the key of its [`Member`], and its deleted rows.
struct Coverage(ResultKey, Vec<(ResultKey, Option<Mask>)>);

/// A result over some of today's row groups, all of whose deleted rows are still deleted.
pub(super) struct Earlier {
    pub(super) key: ResultKey,
    /// The result's row groups in its order, each with the rows that were deleted since, if there are any.
    pub(super) units: Vec<(Unit, Option<BooleanBuffer>)>,
}

impl UnitReader {
    /// Records under `name` that the result `key` covers the live rows of `members`.
    pub(super) fn note_coverage(&self, name: &ResultKey, key: ResultKey, members: &[Member]) {
        let covered = |(unit, key): &Member| (key.clone(), self.planned(*unit).live().map(|live| Mask::of(&!&live)));
        let members: Vec<_> = members.iter().map(covered).collect();
        let masks = members.iter().filter_map(|(_, deleted)| deleted.as_ref());
        let bytes = size_of_val(&*members) as u64 + masks.map(Mask::weight_bytes).sum::<u64>();
        self.scanner.results.replace(&name.variant(b"coverage"), self.request, Coverage(key, members), bytes);
    }

    /// Returns the result that was last recorded under `name`, if the result of `members` can follow from it.
    pub(super) fn earlier(&self, name: &ResultKey, members: &[Member]) -> Option<Earlier> {
        let coverage = self.scanner.results.get::<Coverage>(&name.variant(b"coverage"), self.request)?;
        let units: HashMap<&ResultKey, Unit> = members.iter().map(|(unit, key)| (key, *unit)).collect();
        let since = |(key, deleted): &(ResultKey, Option<Mask>)| {
            let unit = self.planned(*units.get(key)?);
            let deleted = deleted.as_ref().map(|deleted| deleted.bits(unit.row_group.file_rows as usize));
            Some((units[key], deleted_since(deleted, PlannedUnit::live(unit)).ok()?))
        };
        Some(Earlier { key: coverage.0.clone(), units: coverage.1.iter().map(since).collect::<Option<_>>()? })
    }

    /// Returns a cached result of one row group that has fewer deleted rows than today, as its key and the rows deleted since.
    pub(super) fn before_deletes(&self, member: &Member) -> Option<(ResultKey, BooleanBuffer)> {
        let live = self.planned(member.0).live()?;
        let noted = self.earlier(&member.1, std::slice::from_ref(member)).and_then(|mut it| Some((it.key, it.units.pop()?.1?)));
        // A result without deleted rows needs no record, because its key is known.
        noted.into_iter().chain([(member.1.clone(), !&live)]).find(|(key, _)| self.scanner.results.contains(key))
    }
}

/// A row that was deleted is live again, as after a rollback.
#[derive(Debug, PartialEq)]
struct Restored;

/// Returns the rows that are not `live`, and were not `deleted` before, if there are any.
fn deleted_since(deleted: Option<BooleanBuffer>, live: Option<BooleanBuffer>) -> Result<Option<BooleanBuffer>, Restored> {
    let new = match (deleted, live) {
        (None, live) => live.map(|live| !&live),
        (Some(deleted), Some(live)) if (&deleted & &live).count_set_bits() == 0 => Some(!&(&deleted | &live)),
        _ => return Err(Restored),
    };
    Ok(new.filter(|new| new.count_set_bits() > 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_more_deleted_rows_follow_from_fewer() {
        let bits = |text: &str| (!text.is_empty()).then(|| text.bytes().map(|bit| bit == b'1').collect::<BooleanBuffer>());
        for (deleted, live, new) in [("", "", ""), ("", "101", "010"), ("010", "101", ""), ("010", "001", "100")] {
            assert_eq!(deleted_since(bits(deleted), bits(live)), Ok(bits(new)));
        }
        assert_eq!(deleted_since(bits("010"), bits("")), Err(Restored));
        assert_eq!(deleted_since(bits("010"), bits("011")), Err(Restored));
    }
}
