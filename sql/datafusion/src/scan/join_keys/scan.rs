//! The conditions that a scan sends for one object, once its joins' keys are known.

use std::fmt;
use std::sync::Arc;

use datafusion::common::stats::Precision;
use datafusion::common::{ColumnStatistics, ScalarValue, Statistics};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::Column;
use flightcache_piece::KeySet;

use super::JoinFilter;
use super::keys::{Keys, Members};
use crate::metadata::snapshot::TableSnapshot;

/// A set of join keys is not sent if it covers at least this fraction of the integers in the column's range, because it would
/// remove too few rows.
const COVERING_SHARE: f64 = 0.9;
/// A scan that computes a partial aggregate is filtered by join keys only if they make up less than this fraction of the column's
/// values. The limit is low because the filtered states cannot be reused.
const STATES_SHARE: f64 = 0.125;
/// Number of join keys from which an aggregating scan also accepts a less selective join filter.
///
/// A join filter normally has a cost: filtered partial results cannot be cached. With this many keys, they would be too large
/// to cache anyway.
const UNCACHED_KEYS: usize = 16 << 10;
const UNCACHED_STATES_SHARE: f64 = 0.5;
/// Number of keys at which a set may be too large for a request. Its bounds are then sent too, so that they still prune row
/// groups.
const MANY_KEYS: usize = 4_096;

/// A join filter, and the table column to which it applies.
#[derive(Clone, Debug)]
pub(crate) struct ScanFilter {
    pub(crate) column: Column,
    pub(crate) filter: Arc<JoinFilter>,
}

impl fmt::Display for ScanFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} in {}", self.column.name(), self.filter.name)
    }
}

/// Waits for the filters, and returns the conditions that are worth sending for an object, most selective first. Returns `None`
/// if no row of the object can match.
///
/// Call this before the scan acquires any column chunk or permit, because the join's build side may need them in order to finish.
pub(crate) async fn conditions_for(
    filters: &[ScanFilter],
    table: &TableSnapshot,
    object: Option<&Arc<Statistics>>,
    of_states: bool,
    is_in_process: bool,
) -> Option<Vec<Arc<dyn PhysicalExpr>>> {
    let mut members = Vec::new();
    let mut bounds = Vec::new();
    for ScanFilter { column, filter } in filters {
        let Some(keys) = filter.settled_keys().await else { continue };
        if keys.count == 0 {
            return None;
        }
        let statistics = object.and_then(|object| object.column_statistics.get(column.index()));
        let range = statistics.and_then(integer_range);
        let mut bound_conditions = keys.bound_conditions(column, &table.schema);
        if let Members::Set(set, _) = &keys.members {
            if range.is_some_and(|(least, greatest)| !set.overlaps(least, greatest)) {
                return None;
            }
            if range.is_some_and(|range| covers_most(set, range)) {
                continue;
            }
            if is_in_process || keys.count < MANY_KEYS {
                bound_conditions.clear();
            }
        } else if object.is_some_and(|object| table.rules_out(&bound_conditions, object)) {
            return None;
        }
        let share = share_of_values(&keys, table.column_statistics(column.index()).as_ref().or(statistics));
        if of_states && share >= if keys.count < UNCACHED_KEYS { STATES_SHARE } else { UNCACHED_STATES_SHARE } {
            continue;
        }
        members.extend(keys.member_condition(column, &table.schema).map(|condition| (share, condition)));
        if !statistics.is_some_and(|statistics| is_within_bounds(statistics, &keys)) {
            bounds.append(&mut bound_conditions);
        }
    }
    members.sort_by(|(a, _), (b, _)| a.total_cmp(b));
    Some(members.into_iter().map(|(_, condition)| condition).chain(bounds).collect())
}

/// Converts a value to its integer representation in a [`KeySet`].
fn integer(value: &ScalarValue) -> Option<i64> {
    KeySet::min(&KeySet::from_arrays(&[value.to_array().ok()?], KeySet::MAX_BYTES)?)
}

/// Returns the minimum and maximum of an integer-like column, if both are exact.
fn integer_range(column: &ColumnStatistics) -> Option<(i64, i64)> {
    let (Precision::Exact(least), Precision::Exact(greatest)) = (&column.min_value, &column.max_value) else { return None };
    integer(least).zip(integer(greatest))
}

fn width((least, greatest): (i64, i64)) -> f64 {
    greatest.abs_diff(least) as f64 + 1.0
}

/// Returns whether a set contains nearly all integers of a range.
fn covers_most(set: &KeySet, (least, greatest): (i64, i64)) -> bool {
    let below = KeySet::min(set).filter(|&min| min < least).map_or(0, |min| least.abs_diff(min));
    let above = KeySet::max(set).filter(|&max| max > greatest).map_or(0, |max| max.abs_diff(greatest));
    let at_least_within = (set.len() as u64).saturating_sub(below).saturating_sub(above);
    at_least_within as f64 >= COVERING_SHARE * width((least, greatest)) || set.covers(least, greatest)
}

/// Returns whether all values of a column lie within the keys' bounds.
fn is_within_bounds(column: &ColumnStatistics, keys: &Keys) -> bool {
    let (Some(min), Some(max)) = (column.min_value.get_value(), column.max_value.get_value()) else { return false };
    let as_key = |value: &ScalarValue| value.cast_to(&keys.data_type).ok();
    let (Some(min), Some(max)) = (as_key(min), as_key(max)) else { return false };
    keys.bounds.as_ref().is_some_and(|(least, greatest)| *least <= min && max <= *greatest)
}

/// Estimates the fraction of a column's distinct values that are keys. Returns 1 if nothing is known.
fn share_of_values(keys: &Keys, column: Option<&ColumnStatistics>) -> f64 {
    let distinct = column.and_then(|column| column.distinct_count.get_value()).map(|&distinct| distinct as f64);
    let own_range = || keys.bounds.as_ref().and_then(|(least, greatest)| integer(least).zip(integer(greatest)));
    let values = distinct.or_else(|| column.and_then(integer_range).or_else(own_range).map(width));
    values.map_or(1.0, |values| keys.count as f64 / values.max(1.0))
}
