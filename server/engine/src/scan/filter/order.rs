//! The order in which conjuncts are evaluated.
//!
//! Conjuncts that cannot fail come first, ordered by how many rows they removed in earlier row groups relative to their cost.
//! The others follow in the order in which they were written, so `b <> 0 AND a / b > 1` never divides by zero.

use std::sync::Arc;

use flightcache_piece::Comparison;
use flightcache_table::ColumnSource;

use crate::filter::{Conjunct, ConjunctShape};

/// Maximum fraction of the rows that an optional dynamic filter may keep. A filter that keeps more rows costs more than it
/// saves.
const MAX_HINT_SELECTIVITY: f64 = 0.9;
/// An optional dynamic filter that keeps too many rows is still evaluated in every Nth row group, because the data may change
/// along a file.
const HINT_PROBE_INTERVAL: u32 = 4;
/// The cost of searching or comparing text, where a comparison of numbers costs 1.
const TEXT_COST: f64 = 2.0;
const SEARCH_COST: f64 = 20.0;
/// The cost of an expression over decoded values.
const DECODED_COST: f64 = 40.0;

/// Conjuncts of the same columns that are evaluated in one pass over them, such as the two bounds of a range. Never empty.
pub(super) type ConjunctGroup = Vec<Arc<Conjunct>>;

pub(super) fn steps(conjuncts: &[Arc<Conjunct>], row_group: u32, may_skip_hints: bool) -> Vec<ConjunctGroup> {
    let is_useless = |conjunct: &Conjunct| {
        may_skip_hints
            && conjunct.is_hint()
            && !row_group.is_multiple_of(HINT_PROBE_INTERVAL)
            && conjunct.selectivity().is_some_and(|share| share > MAX_HINT_SELECTIVITY)
    };
    // Compute each rank once before sorting, because other threads concurrently update the statistics that it is based on.
    let mut ranked: Vec<_> =
        conjuncts.iter().filter(|conjunct| !is_useless(conjunct)).map(|conjunct| (rank(conjunct), conjunct)).collect();
    ranked.sort_by(|(a, _), (b, _)| a.total_cmp(b));
    let mut steps: Vec<ConjunctGroup> = Vec::new();
    for (_, conjunct) in ranked {
        let may_share = |conjunct: &Conjunct| {
            !conjunct.shape().can_fail() && !matches!(conjunct.shape(), ConjunctShape::Comparisons) && !conjunct.is_hint()
        };
        let shares =
            |step: &&mut ConjunctGroup| may_share(conjunct) && may_share(&step[0]) && step[0].columns() == conjunct.columns();
        match steps.iter_mut().find(shares) {
            Some(step) => step.push(Arc::clone(conjunct)),
            None => steps.push(vec![Arc::clone(conjunct)]),
        }
    }
    steps
}

/// Postpones filter steps that call expensive functions, so that those functions run on fewer rows. Cuts `steps` at the first
/// step that needs a computed column which `steps[0]` does not need. Returns the conditions that were cut off.
pub(super) fn postpone_calls(steps: &mut Vec<ConjunctGroup>, sources: &[ColumnSource]) -> Vec<Arc<Conjunct>> {
    let has_call_beyond = |step: &ConjunctGroup, loaded: &[usize]| {
        step[0].columns().iter().any(|at| sources[*at].is_computed() && !loaded.contains(at))
    };
    steps.sort_by_key(|step| if step[0].shape().can_fail() { 2 } else { u8::from(has_call_beyond(step, &[])) });
    let end = steps.iter().position(|step| has_call_beyond(step, steps[0][0].columns()));
    steps.split_off(end.unwrap_or(steps.len())).concat()
}

/// Returns whether a conjunct takes only about a nanosecond per row of an encoded chunk.
pub(super) fn is_cheap(conjunct: &Conjunct) -> bool {
    cost(conjunct) < TEXT_COST
}

/// Returns a conjunct's estimated cost per row that it removes.
fn rank(conjunct: &Conjunct) -> f64 {
    let guess = match conjunct.shape() {
        ConjunctShape::Compare(Comparison::Eq, _) | ConjunctShape::InSet(_) | ConjunctShape::InList { is_negated: false, .. } => {
            0.1
        }
        ConjunctShape::Compare(Comparison::NotEq, _) | ConjunctShape::NotNull => 0.9,
        _ => 0.5,
    };
    cost(conjunct) / (1.01 - conjunct.selectivity().unwrap_or(guess))
}

fn cost(conjunct: &Conjunct) -> f64 {
    match conjunct.shape() {
        shape if shape.can_fail() => f64::INFINITY,
        ConjunctShape::Comparisons => DECODED_COST,
        ConjunctShape::Compare(Comparison::Like | Comparison::NotLike, _) => SEARCH_COST,
        _ if conjunct.schema().fields().iter().any(|field| field.data_type().primitive_width().is_none()) => TEXT_COST,
        ConjunctShape::Columns(_) | ConjunctShape::InSet(_) => 1.5,
        _ => 1.0,
    }
}
