//! Estimates the row count of joining any subset of a graph's relations. The estimates do not depend on the join order.

use std::cmp::Reverse;

use datafusion::common::Column;
use datafusion::logical_expr::Expr;

use super::graph::{JoinGraph, Key, Set, is_subset, members};
use crate::rules::estimate::{Estimate, JoinClause, MAX_ROWS, UNIQUE, composite_domain, estimate, key_domains};

/// Minimum selectivity, which keeps logarithms finite.
const MIN_FRACTION: f64 = 1e-30;
/// If other tables refer to less than this fraction of a table's rows, join estimates consider only those rows. A typical case
/// is a 200-year calendar table of which 5 years are in use.
const MAX_REFERRED: f64 = 0.25;

/// The size estimates of a join graph. Factors are stored as natural logarithms, so that products over many tables stay finite.
pub(super) struct Sizes {
    pub(super) relations: Vec<RelationSize>,
    classes: Vec<Class>,
    /// Pairs of relations that are joined on several keys, each with a factor that corrects for correlation between the keys.
    /// Pairs with the most keys come first.
    composite_keys: Vec<(Set, f64)>,
    /// The relations and the selectivity of each condition.
    conditions: Vec<(Set, f64)>,
}

pub(super) struct RelationSize {
    pub(super) estimate: Estimate,
    /// Bytes of a row's columns that are needed above the joins.
    pub(super) payload_bytes: f64,
    /// The relations that share an equivalence class of join keys with this relation.
    pub(super) neighbors: Set,
    /// Number of possible join key values, if this relation is the right input of a semi, anti or left join.
    pub(super) key_domain: f64,
    /// Logarithm of the factor by which joining this relation multiplies the row count, before any condition applies.
    factor: f64,
}

struct Class {
    relations: Set,
    keys: Vec<KeySize>,
}

struct KeySize {
    relation: Set,
    domain: f64,
    not_null: f64,
    distinct: f64,
    table_rows: f64,
}

impl Sizes {
    /// Computes the estimates for a graph. `output` lists the columns that the join tree returns.
    pub(super) fn of(graph: &JoinGraph, output: &[Column]) -> Self {
        let estimates: Vec<Estimate> = graph.relations.iter().map(|relation| estimate(&relation.plan)).collect();
        let is_visible = |at: &usize| graph.relations[*at].has_output_columns();
        let mut all = Estimate::side_by_side((0..estimates.len()).filter(is_visible).map(|at| &estimates[at]));
        // Use a row count so large that no fraction of it is rounded up to the minimum of one row.
        all.rows = MAX_ROWS.sqrt();
        let mut classes: Vec<Class> = graph.classes.iter().map(|keys| Class::of(keys, &estimates)).collect();
        narrow_to_referred_rows(&mut classes, &estimates);
        let conditions = graph.conditions.iter().map(|condition| (condition.relations, ln(all.selectivity(&condition.expr))));
        let conditions = conditions.collect();
        let relations = estimates.into_iter().zip(&graph.relations).enumerate().map(|(at, (estimate, relation))| {
            let (factor, key_domain) = relation.attachment.as_ref().map_or((estimate.rows, 1.0), |join| {
                let clause = JoinClause { join_type: join.join_type, on: &join.on, filter: join.filter.as_ref() };
                (all.join(&estimate, &clause).rows / all.rows, all.join_domain(&estimate, &join.on))
            });
            let payload = output.iter().filter(|column| is_visible(&at) && relation.plan.schema().has_column(column));
            let shared = classes.iter().map(|class| class.relations).filter(|relations| relations & (1 << at) != 0);
            RelationSize {
                payload_bytes: payload.map(|column| estimate.values(&Expr::Column(column.clone())).bytes).sum(),
                neighbors: shared.fold(0, |all, relations| all | relations),
                key_domain,
                factor: ln(factor),
                estimate,
            }
        });
        let relations: Vec<_> = relations.collect();
        Self { composite_keys: composite_keys(&classes, &relations), relations, classes, conditions }
    }

    /// Estimates the row count of joining `set`, which must include all relations that its semi, anti and left joins depend on.
    pub(super) fn rows(&self, set: Set) -> f64 {
        let mut rows: f64 = members(set).map(|at| self.relations[at].factor).sum();
        rows += self.classes.iter().map(|class| class.selectivity(set)).sum::<f64>();
        rows += self.conditions.iter().filter(|(relations, _)| is_subset(*relations, set)).map(|(_, factor)| factor).sum::<f64>();
        // Avoid applying a correction twice. Three tables joined on one composite key form three pairs, but the third pair is
        // implied by the other two.
        let mut corrected = 0;
        for (pair, correction) in &self.composite_keys {
            if is_subset(*pair, set) && !is_subset(*pair, corrected) {
                rows += correction;
                corrected |= pair;
            }
        }
        rows.exp().clamp(1.0, MAX_ROWS)
    }
}

impl Class {
    fn of(keys: &[Key], estimates: &[Estimate]) -> Self {
        let values: Vec<_> = keys.iter().map(|key| estimates[key.relation].values(&key.expr)).collect();
        let sizes = keys.iter().zip(&values).zip(key_domains(&values)).map(|((key, values), domain)| KeySize {
            relation: 1 << key.relation,
            domain: ln(domain),
            not_null: ln(1.0 - values.nulls),
            distinct: ln(values.distinct),
            table_rows: values.source_rows,
        });
        Self { relations: keys.iter().fold(0, |all, key| all | (1 << key.relation)), keys: sizes.collect() }
    }

    /// Returns the logarithm of the fraction of row combinations in which all these join keys are equal. Only keys of the
    /// relations in `set` count. The estimate compares each key with the key that has the fewest possible values.
    fn selectivity(&self, set: Set) -> f64 {
        if (self.relations & set).count_ones() < 2 {
            return 0.0;
        }
        let keys = self.keys.iter().filter(|key| key.relation & set != 0);
        let (all, smallest) =
            keys.fold((0.0, f64::MAX), |(all, smallest), key| (all + key.not_null - key.domain, key.domain.min(smallest)));
        all + smallest
    }
}

/// Corrects the estimates for a table in which only a few rows are referenced by other tables. Its other join keys are assumed
/// to have only the values of those rows. Filters are assumed to select among those rows too.
///
/// For example, a calendar table covers 200 years, but a stock table refers to only 5 of them. A join that restricts the
/// calendar to one year then keeps a large part of the stock, not a 200th.
fn narrow_to_referred_rows(classes: &mut [Class], estimates: &[Estimate]) {
    // Collect the relations in which only a few rows can match a join key. Each entry holds the index of the key's equivalence
    // class, the relation, and the logarithm of the number of such rows.
    let mut referred = Vec::new();
    for (number, class) in classes.iter().enumerate() {
        let smallest = class.keys.iter().map(|key| key.domain).fold(f64::MAX, f64::min);
        for key in &class.keys {
            let rows = ln(estimates[key.relation.trailing_zeros() as usize].rows);
            let is_unique = key.distinct >= rows + ln(UNIQUE);
            if is_unique && smallest - key.domain < ln(MAX_REFERRED) {
                referred.push((number, key.relation, (rows + smallest - key.domain).max(0.0)));
            }
        }
    }
    for (referring, relation, rows) in referred {
        let others =
            classes.iter_mut().enumerate().filter(|(number, class)| *number != referring && class.relations & relation != 0);
        for key in others.flat_map(|(_, class)| &mut class.keys) {
            key.domain = key.domain.min(if key.relation == relation { rows } else { rows.max(key.distinct) });
        }
    }
}

fn composite_keys(classes: &[Class], relations: &[RelationSize]) -> Vec<(Set, f64)> {
    let mut pairs = Vec::new();
    for (first, relation) in relations.iter().enumerate() {
        for second in members(relation.neighbors).filter(|second| *second > first) {
            let keys = classes.iter().filter_map(|class| {
                let key = |at: usize| class.keys.iter().find(|key| key.relation == 1 << at);
                key(first).zip(key(second))
            });
            let keys: Vec<_> = keys.collect();
            if let [(a, b), _, ..] = keys[..] {
                let domains: Vec<f64> = keys.iter().map(|(a, b)| a.domain.max(b.domain).exp()).collect();
                let independent: f64 = domains.iter().copied().map(ln).sum();
                let correction = independent - ln(composite_domain(&domains, [a.table_rows, b.table_rows]));
                pairs.push((keys.len(), a.relation | b.relation, correction));
            }
        }
    }
    pairs.sort_by_key(|(columns, ..)| Reverse(*columns));
    pairs.into_iter().map(|(_, pair, correction)| (pair, correction)).collect()
}

fn ln(factor: f64) -> f64 {
    factor.max(MIN_FRACTION).ln()
}
