//! Cardinality estimates for joins.
//!
//! Two rows match with the probability 1 / *domain*, where the domain is the number of values that their keys are drawn from.

use std::collections::BTreeMap;

use datafusion::logical_expr::{Expr, Join, JoinType};

use super::{Estimate, MAX_ROWS, Values};

/// Minimum fraction of rows that an anti join is assumed to keep, since statements seldom look for rows that cannot exist.
const MIN_UNMATCHED: f64 = 0.1;
/// Join estimates assume that all values of a filtered key lie among the values common to both sides. The assumption is dropped
/// if the key's distinct count exceeds the number of common values by more than this factor.
const CONTAINMENT_SLACK: f64 = 1.5;
/// Minimum ratio of distinct values to table rows at which a column is treated as a unique key.
pub(in crate::rules) const UNIQUE: f64 = 0.95;

/// How two inputs are joined.
#[derive(Clone, Copy)]
pub(in crate::rules) struct JoinClause<'a> {
    pub(in crate::rules) join_type: JoinType,
    pub(in crate::rules) on: &'a [(Expr, Expr)],
    pub(in crate::rules) filter: Option<&'a Expr>,
}

impl<'a> JoinClause<'a> {
    pub(in crate::rules) fn of(join: &'a Join) -> Self {
        Self { join_type: join.join_type, on: &join.on, filter: join.filter.as_ref() }
    }
}

/// Estimates the domain (the number of possible values) of each of the keys that a join equates.
///
/// 1. Only values in all keys' ranges can match. The key with the most values there gives the shared domain.
/// 2. A filtered key is taken to lie within the shared domain, if it fits. Otherwise it keeps its own.
///
/// Example: a calendar table covers 200 years and a sales table covers 5 of them, so the shared domain is 1,826 days. Filtering
/// the calendar to one year leaves 365 days, which fit in that domain and match a fifth of the sales. Filtering it to one month
/// of every year leaves 6,000 of 73,000 days, which do not fit, and match a twelfth.
pub(in crate::rules) fn key_domains(keys: &[Values]) -> Vec<f64> {
    let shared = shared_range(keys);
    let fraction = |key: &Values| shared.map_or(1.0, |(low, high)| key.fraction_within(low, high));
    let within = |key: &Values| key.domain * fraction(key);
    let counted = keys.iter().filter(|key| key.is_counted).map(within).fold(1.0, f64::max);
    // If a key has no distinct count, assume that it is a foreign key. Its target is taken to be the possibly unique key with
    // the fewest values.
    let may_be_unique = keys.iter().filter(|key| !key.is_counted || key.domain >= UNIQUE * key.source_rows);
    let common = counted.max(may_be_unique.map(within).reduce(f64::min).unwrap_or(1.0));
    let domain = |key: &Values| {
        let own = key.domain.min(common / fraction(key));
        let distinct = key.distinct.min(own);
        if distinct <= CONTAINMENT_SLACK * common { common.max(distinct) } else { own }
    };
    keys.iter().map(domain).collect()
}

fn shared_range(keys: &[Values]) -> Option<(f64, f64)> {
    let shared =
        keys.iter().try_fold((f64::MIN, f64::MAX), |(low, high), key| key.range.map(|(min, max)| (low.max(min), high.min(max))));
    shared.filter(|(low, high)| low <= high)
}

/// Estimates the number of possible values of a multi-column join key, given each column's domain and both tables' row counts.
///
/// The columns are seldom independent. Together they usually form the unique key of one table, so the number of values is that
/// table's row count. Statistics do not show which table that is, so this uses the geometric mean of both row counts, which is
/// off by the same factor either way.
pub(in crate::rules) fn composite_domain(columns: &[f64], table_rows: [f64; 2]) -> f64 {
    let independent = columns.iter().product::<f64>();
    columns.iter().copied().fold(independent.min((table_rows[0] * table_rows[1]).sqrt()), f64::max)
}

impl Estimate {
    /// Estimates the number of possible key combinations in a join with `right`. Returns 1 if the join has no keys.
    pub(in crate::rules) fn join_domain(&self, right: &Self, on: &[(Expr, Expr)]) -> f64 {
        let mut by_tables = BTreeMap::new();
        for (left_key, right_key) in on {
            let keys = [self.values(left_key), right.values(right_key)];
            let (domains, _) =
                by_tables.entry(keys.map(|key| key.source)).or_insert((Vec::new(), keys.map(|key| key.source_rows)));
            domains.push(key_domains(&keys).into_iter().fold(1.0, f64::max));
        }
        by_tables.values().map(|(domains, rows)| composite_domain(domains, *rows)).product::<f64>().min(MAX_ROWS)
    }

    /// Estimates the output of a join with `right`. The caller must set the schema of the result.
    pub(in crate::rules) fn join(&self, right: &Self, clause: &JoinClause<'_>) -> Self {
        let left = self;
        let domain = left.join_domain(right, clause.on);
        let (left_keys, right_keys): (Vec<Expr>, Vec<Expr>) = clause.on.iter().cloned().unzip();
        let mut both = Self::side_by_side([left, right]);
        let passing = clause.filter.map_or(1.0, |filter| both.selectivity(filter));
        let not_null = |side: &Self, keys: &[Expr]| keys.iter().map(|key| 1.0 - side.values(key).nulls).product::<f64>();
        let inner = left.rows * not_null(left, &left_keys) * right.rows * not_null(right, &right_keys) * passing / domain;
        // Estimates the fraction of one side's rows that have a match, which is a row on the other side that has the same key and
        // passes the join filter.
        let matched = |side: &Self, other: &Self, other_keys: &[Expr]| {
            let keys = other.groups(other_keys);
            let has_key = (keys / domain).min(1.0);
            (has_key * (1.0 - (1.0 - passing).powf(other.rows / keys))).min(inner / side.rows)
        };
        let left_matched = matched(left, right, &right_keys);
        let right_matched = matched(right, left, &left_keys);
        let left_unmatched = left.rows * (1.0 - left_matched);
        let right_unmatched = right.rows * (1.0 - right_matched);
        let work = both.work + left.rows + right.rows;
        let is_known = both.is_known;
        let part = |side: &Self, fraction: f64| {
            let mut side = Self { is_known, work, ..side.clone() };
            side.sample(fraction);
            side
        };
        let (rows, keeps_left, keeps_right) = match clause.join_type {
            JoinType::LeftSemi => return part(left, left_matched),
            JoinType::RightSemi => return part(right, right_matched),
            JoinType::LeftAnti => return part(left, (1.0 - left_matched).max(MIN_UNMATCHED)),
            JoinType::RightAnti => return part(right, (1.0 - right_matched).max(MIN_UNMATCHED)),
            JoinType::LeftMark => return part(left, 1.0),
            JoinType::RightMark => return part(right, 1.0),
            JoinType::Inner => (inner, false, false),
            JoinType::Left => (inner + left_unmatched, true, false),
            JoinType::Right => (inner + right_unmatched, false, true),
            JoinType::Full => (inner + left_unmatched + right_unmatched, true, true),
        };
        both.rows = rows.clamp(1.0, MAX_ROWS);
        both.work = work;
        let (left_columns, right_columns) = both.columns.split_at_mut(left.columns.len());
        for (columns, side, matched, is_kept, padded) in [
            (left_columns, left, left_matched, keeps_left, if keeps_right { right_unmatched } else { 0.0 }),
            (right_columns, right, right_matched, keeps_right, if keeps_left { left_unmatched } else { 0.0 }),
        ] {
            for column in columns {
                column.sample(side.rows, if is_kept { 1.0 } else { matched });
                column.nulls = column.nulls.max(padded / both.rows).min(1.0);
            }
        }
        if clause.join_type == JoinType::Inner {
            both.equate(left, right, clause.on);
        }
        both
    }

    /// Narrows the estimates of both columns of each inner join key to the values that they have in common.
    fn equate(&mut self, left: &Self, right: &Self, on: &[(Expr, Expr)]) {
        for (left_key, right_key) in on {
            let keys = [left.values(left_key), right.values(right_key)];
            let domains = key_domains(&keys);
            let domain = domains[0].min(domains[1]);
            let distinct = (keys[0].distinct * keys[1].distinct / domains[0].max(domains[1])).clamp(1.0, domain);
            let position = |side: &Self, key: &Expr| side.schema.maybe_index_of_column(key.try_as_col()?);
            let positions = [position(left, left_key), position(right, right_key).map(|at| left.columns.len() + at)];
            for at in positions.into_iter().flatten() {
                let column = &mut self.columns[at];
                let range = shared_range(&keys).or(column.range);
                *column = Values { distinct: distinct.min(column.distinct), domain, range, nulls: 0.0, ..*column };
            }
        }
    }
}
