//! Builds the cache keys of per-row-group results, such as filter masks and partial aggregates. A key contains everything that
//! determines its result.
//!
//! | part of the key | why |
//! |---|---|
//! | object version and row group | the data |
//! | the deleted rows of that row group | an Iceberg or Delta table deletes without changing the file. A mask that covers all rows omits them |
//! | each conjunct that statistics do not prove, in any order | a window that slides then keeps the keys of the row groups inside it |
//! | the aggregation | |
//! | for each of their columns: its type in the table, with the time zone | |
//! | … and the file's column with its reading and conversion, or the constant | names mean nothing: Iceberg can swap two over the same files |
//!
//! Expressions and types are hashed once for a plan. A row group adds a few bytes for each column.
//!
//! Tests: `server/tests/it/reuse.rs`, `ci/tests/test_reuse.py`, `ci/tests/test_families.py`.

use std::sync::Arc;

use arrow::buffer::BooleanBuffer;
use flightcache_table::ColumnSource;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::families::table_hash;
use crate::filter::{Conjunct, Predicate};
use crate::plan::{ObjectPlan, RowGroupPlan, ScanPlan};
use crate::reuse::{Digest, KeyWriter, PlanDigests, ResultKey, ResultKind};

/// A row group of a plan. None of its methods needs the footer.
#[derive(Clone, Copy)]
pub(crate) struct PlannedUnit<'a> {
    pub(crate) plan: &'a ScanPlan,
    pub(crate) object: &'a ObjectPlan,
    pub(crate) row_group: &'a RowGroupPlan,
}

impl<'a> PlannedUnit<'a> {
    /// Returns the filter conditions that must be evaluated in this row group, each with its index in the filter. Conditions
    /// that statistics show to be true for all rows are omitted.
    pub(super) fn numbered_conjuncts(self) -> impl DoubleEndedIterator<Item = (usize, &'a Arc<Conjunct>)> {
        let proven = self.row_group.proven;
        let conjuncts = self.plan.predicate.as_deref().map_or(&[][..], Predicate::conjuncts);
        conjuncts.iter().enumerate().filter(move |(at, _)| *at >= u64::BITS as usize || (proven >> at) & 1 == 0)
    }

    /// Returns the filter conditions that must be evaluated in this row group, because statistics do not show them to be true
    /// for all rows.
    pub(crate) fn conjuncts(self) -> impl Iterator<Item = &'a Arc<Conjunct>> {
        self.numbered_conjuncts().map(|(_, conjunct)| conjunct)
    }

    /// Returns the conjuncts that must be evaluated, without the optional dynamic filters.
    pub(super) fn exact_conjuncts(self) -> Vec<Arc<Conjunct>> {
        self.conjuncts().filter(|conjunct| !conjunct.is_hint()).cloned().collect()
    }

    pub(super) fn has_hints(self) -> bool {
        self.conjuncts().any(|conjunct| conjunct.is_hint())
    }

    /// Returns the row group's optional dynamic filters as a bit mask, numbered like [`RowGroupPlan::proven`].
    pub(super) fn hints(self) -> u64 {
        let hints = self.numbered_conjuncts().filter(|(_, conjunct)| conjunct.is_hint());
        hints.filter_map(|(at, _)| 1_u64.checked_shl(at as u32)).sum()
    }

    pub(super) fn has_deletes(self) -> bool {
        self.row_group.rows < self.row_group.file_rows
    }

    /// Returns the row group as it was before any row was deleted.
    pub(super) fn undeleted(self) -> Undeleted<'a> {
        Undeleted(self, self.row_group.undeleted())
    }

    /// Returns whether the conditions of the mask may be evaluated on deleted rows too, because they cannot fail.
    pub(super) fn has_mask_of_all_rows(self) -> bool {
        let is_plain = |&column: &usize| matches!(self.object.columns[column], ColumnSource::File(_) | ColumnSource::Constant(_));
        let mut keyed = self.conjuncts().filter(|conjunct| conjunct.canonical().is_some());
        keyed.all(|conjunct| !conjunct.shape().can_fail() && conjunct.columns().iter().all(is_plain))
    }

    /// Returns a weak hash of the table, the aggregate and the conditions to evaluate, or `None` if the states cannot be cached.
    pub(super) fn shape(self) -> Option<u64> {
        let digests = digests(self.plan);
        let mut conjuncts = self.numbered_conjuncts().map(|(at, _)| digests.conjuncts[at].as_ref());
        let mut hash = xxh3_64_with_seed(digests.aggregate.as_ref()?, table_hash(self.plan));
        self.plan.output.iter().for_each(|column| hash = xxh3_64_with_seed(&column.to_le_bytes(), hash));
        conjuncts.try_fold(hash, |sum, digest| Some(sum.wrapping_add(xxh3_64_with_seed(digest?, hash))))
    }

    /// Returns a mask of the rows that are not deleted, or `None` if no row is deleted.
    pub(super) fn live(self) -> Option<BooleanBuffer> {
        let RowGroupPlan { first_row, file_rows, rows, .. } = *self.row_group;
        self.object.deleted.as_ref().filter(|_| rows < file_rows).map(|deleted| deleted.live(first_row..first_row + file_rows))
    }

    /// Returns the cache key of this row group's filter mask. The mask covers only the conditions that have a canonical
    /// encoding. Returns `None` if there is no such condition, or if the object has no version.
    pub(super) fn mask_key(self) -> Option<ResultKey> {
        self.conjuncts().find(|conjunct| conjunct.canonical().is_some())?;
        let undeleted = self.undeleted();
        if self.has_mask_of_all_rows() { undeleted.unit() } else { self }.key(ResultKind::Mask, KeyWriter::default())
    }

    /// Returns the cache key of this row group's partial aggregate, ignoring optional dynamic filters. Returns `None` if the
    /// aggregate or a mandatory filter condition has no canonical encoding.
    pub(super) fn states_key(self) -> Option<ResultKey> {
        self.states_key_of(self.aggregate_digest()?, self.plan.output.iter().map(|&column| self.source(column)), 0)
    }

    /// Like `states_key`, but for any aggregate. `sources` describes how its input columns are read from the file. The filter
    /// conditions in the bit set `left_out` are omitted from the key.
    pub(super) fn states_key_of(
        self,
        aggregate: &Digest,
        sources: impl Iterator<Item = Option<KeyWriter>>,
        left_out: u64,
    ) -> Option<ResultKey> {
        if !self.conjuncts().all(|conjunct| conjunct.is_hint() || conjunct.canonical().is_some()) {
            return None;
        }
        PlannedUnit { row_group: &self.row_group.without(left_out), ..self }.key(ResultKind::States, written(aggregate, sources)?)
    }

    pub(super) fn aggregate_digest(self) -> Option<&'a Digest> {
        digests(self.plan).aggregate.as_ref()
    }

    /// Returns the key of a computed column's values in all rows. If `request` is given, the key is private to that request.
    pub(super) fn values_key(self, column: usize, request: Option<u64>) -> Option<ResultKey> {
        // No expression hash is needed, because the column's source already identifies the function calls and their types.
        let mut key = self.with_sources(&Digest::default(), &[column])?;
        request.inspect(|&request| key.number(request));
        Some(ResultKey::of_row_group(ResultKind::Values, self.object.footer.id.as_ref()?, self.row_group.number, &key))
    }

    /// Returns the key of a column's index, or `None` if the column is computed or is not read from the file.
    pub(super) fn index_key(self, column: usize) -> Option<ResultKey> {
        let source = &self.object.columns[column];
        source.file_column().filter(|_| !source.is_computed())?;
        let mut key = self.source(column)?;
        key.bytes(self.plan.table.field(column).data_type().to_string().as_bytes());
        Some(ResultKey::of_row_group(ResultKind::Index, self.object.footer.id.as_ref()?, self.row_group.number, &key))
    }

    /// Returns the cache key of this row group's top-k rows when sorted by `columns`. The key covers the scan's filter, but not
    /// its optional dynamic filters.
    pub(super) fn top_key(self, order: &Digest, columns: &[usize]) -> Option<ResultKey> {
        self.conjuncts().all(|conjunct| conjunct.is_hint() || conjunct.canonical().is_some()).then_some(())?;
        self.key(ResultKind::TopRows, self.with_sources(order, columns)?)
    }

    /// Completes a cache key by adding everything that determines the input rows: the object, the row group, the filter
    /// conditions and the deleted rows.
    fn key(self, kind: ResultKind, mut key: KeyWriter) -> Option<ResultKey> {
        let object = self.object.footer.id.as_ref()?;
        let digests = &digests(self.plan).conjuncts;
        let written =
            |(at, conjunct): (usize, &Arc<Conjunct>)| Some(self.with_sources(digests[at].as_ref()?, conjunct.columns()));
        let mut conjuncts = self.numbered_conjuncts().filter_map(written).collect::<Option<Vec<_>>>()?;
        conjuncts.sort_unstable();
        conjuncts.dedup();
        key.number(conjuncts.len() as u64);
        for conjunct in &conjuncts {
            key.part(conjunct);
        }
        self.write_deletes(&mut key);
        Some(ResultKey::of_row_group(kind, object, self.row_group.number, &key))
    }

    /// Adds the row group's deleted rows to a key, if it has any.
    pub(super) fn write_deletes(self, key: &mut KeyWriter) {
        let digest = |live: BooleanBuffer| {
            let mut rows = KeyWriter::default();
            // Usually few rows are deleted, so only the words that contain a deleted row are written.
            for (at, word) in live.bit_chunks().iter_padded().enumerate().filter(|(_, word)| *word != u64::MAX) {
                rows.number(at as u64);
                rows.number(!word);
            }
            rows.digest()
        };
        let RowGroupPlan { first_row, file_rows, .. } = *self.row_group;
        let deleted = self.object.deleted.as_ref().filter(|_| self.has_deletes());
        key.bytes(deleted.map(|deleted| deleted.digest(first_row..first_row + file_rows, digest)).as_ref().map_or(&[], |it| it));
    }

    /// Starts a cache key from the hash of an expression, and from how each of its input `columns` is read from this file.
    fn with_sources(self, expression: &Digest, columns: &[usize]) -> Option<KeyWriter> {
        written(expression, columns.iter().map(|&column| self.source(column)))
    }

    /// Returns a key part that describes how a table column is read from this file.
    pub(super) fn source(self, column: usize) -> Option<KeyWriter> {
        let mut key = KeyWriter::default();
        let source = &self.object.columns[column];
        match source {
            ColumnSource::File(_) => key.number(0),
            ColumnSource::Converted(_, conversion) => {
                key.number(1);
                let mut numbers = Vec::new();
                let mut constants = Vec::new();
                conversion.describe_steps(&mut numbers, &mut constants);
                for number in numbers {
                    key.number(number);
                }
                constants.into_iter().try_for_each(|constant| key.scalar(constant))?;
            }
            ColumnSource::Constant(value) => {
                key.number(2);
                key.scalar(value)?;
            }
            ColumnSource::Unreadable(..) => return None,
        }
        if let Some(file_column) = source.file_column() {
            key.number(file_column as u64);
            key.number(self.object.footer.reading(file_column)? as u64);
        }
        Some(key)
    }
}

/// A row group without its deletes.
pub(super) struct Undeleted<'a>(PlannedUnit<'a>, RowGroupPlan);

impl Undeleted<'_> {
    pub(super) fn unit(&self) -> PlannedUnit<'_> {
        PlannedUnit { row_group: &self.1, ..self.0 }
    }

    pub(super) fn states_key(&self) -> Option<ResultKey> {
        self.unit().states_key()
    }
}

fn written(expression: &Digest, sources: impl Iterator<Item = Option<KeyWriter>>) -> Option<KeyWriter> {
    let mut key = KeyWriter::default();
    key.bytes(expression);
    for source in sources {
        key.part(&source?);
    }
    Some(key)
}

fn digests(plan: &ScanPlan) -> &PlanDigests {
    let with_types = |canonical: &[u8], columns: &[usize]| {
        let mut key = KeyWriter::default();
        key.bytes(canonical);
        for &column in columns {
            key.bytes(plan.table.field(column).data_type().to_string().as_bytes());
        }
        key.digest()
    };
    plan.digests.get_or_init(|| {
        let conjuncts = plan.predicate.iter().flat_map(|predicate| predicate.conjuncts());
        PlanDigests {
            conjuncts: conjuncts.map(|conjunct| Some(with_types(conjunct.canonical()?, conjunct.columns()))).collect(),
            aggregate: plan.aggregate.as_ref().and_then(|aggregate| Some(with_types(aggregate.canonical()?, &plan.output))),
        }
    })
}
