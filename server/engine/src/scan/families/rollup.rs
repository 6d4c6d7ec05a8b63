//! Computes a scan's partial aggregate by rolling up a cached aggregate with finer groups.
//!
//! The scan's filter is applied to the cached group keys, and the scan's own keys are computed from them. The result may have
//! several rows for one group. Those rows are merged later, like the partial aggregates of different row groups.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, Int64Array, RecordBatch, UInt64Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{CastOptions, FilterBuilder, cast_with_options};
use arrow::datatypes::{DataType, Int64Type, UInt64Type};
use flightcache_aggregate::{Merger, packing, unpacked};

use crate::filter::Conjunct;
use crate::plan::{Aggregate, ScanPlan};
use crate::reuse::{KeyFormula, StateLayout};
use crate::scan::record_batch;
use crate::scan::reuse_keys::PlannedUnit;

/// Describes how to roll up the partial states of a more finely grouped aggregate into those that a plan needs. All indices
/// refer to columns of the finer states.
pub(in crate::scan) struct Rollup {
    keys: Vec<Key>,
    states: Vec<usize>,
    /// For each condition of the plan's filter, the indices of the group keys that it is evaluated on. `None` if the condition
    /// cannot be evaluated on group keys.
    conjuncts: Vec<Option<Vec<usize>>>,
    drops_all_keys: bool,
}

enum Key {
    Same(usize),
    /// The group key is computed by an expression over these columns of the more finely grouped aggregate.
    Computed(Vec<usize>),
}

impl Rollup {
    /// Plans how to compute the aggregate of `plan` from the more finely grouped aggregate `finer`. Returns `None` if that is
    /// impossible.
    pub(in crate::scan) fn new(plan: &ScanPlan, finer: &StateLayout) -> Option<Self> {
        let aggregate = plan.aggregate.as_ref()?;
        let (own, formulas) = aggregate.layout()?;
        let state = |(digest, data_type): &(_, DataType)| {
            let at = finer.states.iter().position(|(other, from)| other == digest && converts(from, data_type))?;
            Some(finer.keys.len() + at)
        };
        let states = own.states.iter().map(state).collect::<Option<_>>()?;
        let key = |((digest, _), formula): (&(_, _), &Option<KeyFormula>)| {
            if let Some(at) = finer.keys.iter().position(|(other, _)| other == digest) {
                return Some(Key::Same(at));
            }
            // The cached aggregate must have group keys. Without keys, it has one row even for an empty input, and that row
            // would become a spurious group. The key's expression must also have a bounded cost, because it runs here without
            // resource limits.
            let formula = formula.as_ref().filter(|_| !finer.keys.is_empty() && !aggregate.is_open_ended)?;
            formula
                .columns
                .fields()
                .iter()
                .map(|field| finer.key_for(field.name(), &formula.uses))
                .collect::<Option<_>>()
                .map(Key::Computed)
        };
        let keys = own.keys.iter().zip(formulas).map(key).collect::<Option<_>>()?;
        let keys_of = |conjunct: &Arc<Conjunct>| {
            let uses = conjunct.uses()?;
            uses.iter().map(|needed| finer.key_for(&needed.name, &uses)).collect()
        };
        let conjuncts = plan.predicate.iter().flat_map(|predicate| predicate.conjuncts()).map(keys_of).collect();
        Some(Self { keys, states, conjuncts, drops_all_keys: own.keys.is_empty() && !finer.keys.is_empty() })
    }

    /// Returns the number of the plan's conjuncts that can be applied to the more finely grouped aggregate.
    pub(super) fn filters(&self) -> usize {
        self.conjuncts.iter().flatten().count()
    }

    /// Returns a bit set of the filter conditions that are applied to the groups of a cached aggregate, instead of to rows. A
    /// cached aggregate is usable only if its own filter consisted of exactly the other conditions.
    pub(in crate::scan) fn applied(&self, unit: PlannedUnit<'_>) -> u64 {
        // Conditions that can raise an error must keep their order, as in `b <> 0 AND a / b > 1`. Moving such a condition after
        // the aggregation must not let a later condition overtake it. So walk backwards, and track whether all later conditions
        // that can fail were moved too.
        let mut is_last = true;
        let mut bits = 0;
        for (at, conjunct) in unit.numbered_conjuncts().rev().filter(|(_, conjunct)| !conjunct.is_hint()) {
            let can_fail = conjunct.shape().can_fail();
            if at < u64::BITS as usize && self.conjuncts[at].is_some() && (is_last || !can_fail) {
                bits |= 1 << at;
            } else {
                is_last &= !can_fail;
            }
        }
        bits
    }

    /// Rolls up the batches in `finer` into the partial aggregate of `plan`, filtering them by the conditions in the bit set
    /// `applied`. Returns `None` if an expression fails, in which case the caller aggregates the original rows instead.
    pub(in crate::scan) fn derive(&self, plan: &ScanPlan, finer: &[RecordBatch], applied: u64) -> Option<Vec<RecordBatch>> {
        let aggregate = plan.aggregate.as_ref()?;
        let conjuncts = plan.predicate.iter().flat_map(|predicate| predicate.conjuncts()).zip(&self.conjuncts);
        let conjuncts = conjuncts.take(u64::BITS as usize).enumerate().filter(|(at, _)| applied >> at & 1 == 1);
        let mut derived = Vec::new();
        for states in finer {
            let mut rows = BooleanBuffer::new_set(states.num_rows());
            for (_, (conjunct, keys)) in conjuncts.clone() {
                rows &= &matching(conjunct, keys.as_ref()?, states)?;
            }
            if rows.count_set_bits() > 0 {
                derived.push(self.of_rows(aggregate, states, rows)?);
            }
        }
        Some(derived)
    }

    fn of_rows(&self, aggregate: &Aggregate, states: &RecordBatch, rows: BooleanBuffer) -> Option<RecordBatch> {
        let selected = FilterBuilder::new(&BooleanArray::new(rows, None)).optimize().build();
        let column = |at: usize, data_type: &DataType| {
            converted(unpacked(&selected.filter(states.column(at)).ok()?, data_type).ok()?, data_type)
        };
        let mut types = aggregate.schema.fields().iter().map(|field| field.data_type());
        let mut columns = Vec::new();
        for (key, formula) in self.keys.iter().zip(&aggregate.layout()?.1) {
            let data_type = types.next()?;
            columns.push(match (key, formula) {
                (Key::Same(at), _) => column(*at, data_type)?,
                (Key::Computed(keys), formula) => {
                    let KeyFormula { expr, columns, .. } = formula.as_ref()?;
                    let arrays = keys.iter().zip(columns.fields()).map(|(at, field)| column(*at, field.data_type()));
                    let batch = record_batch(columns, arrays.collect::<Option<_>>()?, selected.count()).ok()?;
                    expr.evaluate(&batch).ok()?.into_array(selected.count()).ok()?
                }
            });
        }
        columns.extend(self.states.iter().zip(types).map(|(at, data_type)| column(*at, data_type)).collect::<Option<Vec<_>>>()?);
        if self.drops_all_keys {
            return Merger::without_keys(&aggregate.plan, &columns, selected.count()).ok();
        }
        record_batch(&aggregate.schema, columns, selected.count()).ok()
    }
}

/// Evaluates `conjunct` on the group key columns `keys` of a partial aggregate, and returns a mask of the matching groups.
fn matching(conjunct: &Conjunct, keys: &[usize], states: &RecordBatch) -> Option<BooleanBuffer> {
    let columns = keys.iter().zip(conjunct.schema().fields()).map(|(at, field)| (states.column(*at), field.data_type()));
    if let [(column, data_type)] = columns.clone().collect::<Vec<_>>()[..]
        && let Some(dictionary) = packing(column, data_type)
    {
        let values = conjunct.evaluate(vec![Arc::clone(dictionary.values())], dictionary.values().len()).ok()?;
        let (matches, codes): (Vec<bool>, _) = (values.iter().collect(), dictionary.keys().values());
        return Some(BooleanBuffer::collect_bool(codes.len(), |row| matches[usize::from(codes[row])]));
    }
    let arrays = columns.map(|(column, data_type)| unpacked(column, data_type).ok()).collect::<Option<_>>()?;
    conjunct.evaluate(arrays, states.num_rows()).ok()
}

/// Returns whether a count or a sum of type `from` can be converted to type `to` without loss.
fn converts(from: &DataType, to: &DataType) -> bool {
    use DataType::{Decimal128, Float64, Int64, UInt64};
    match (from, to) {
        (Int64, UInt64) | (UInt64, Int64) | (Decimal128(_, 0), Float64) => true,
        (Decimal128(_, from_scale), Decimal128(_, scale)) => from_scale == scale,
        _ => from == to,
    }
}

fn converted(column: ArrayRef, to: &DataType) -> Option<ArrayRef> {
    Some(match (column.data_type(), to) {
        (from, _) if from == to => column,
        // Convert the state of `count` to the count that `avg` keeps, which is unsigned and uses NULL instead of zero.
        (DataType::Int64, DataType::UInt64) => {
            let counts = column.as_primitive::<Int64Type>().values().iter();
            Arc::new(counts.map(|&count| (count > 0).then_some(count.unsigned_abs())).collect::<UInt64Array>())
        }
        (DataType::UInt64, DataType::Int64) => {
            let counts = column.as_primitive::<UInt64Type>().iter();
            Arc::new(Int64Array::from_iter_values(counts.map(|count| count.unwrap_or(0) as i64)))
        }
        _ => cast_with_options(&column, to, &CastOptions { safe: false, ..CastOptions::default() }).ok()?,
    })
}
