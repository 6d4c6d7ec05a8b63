//! Speeds up a top-k query with a new filter, by evaluating the filter on only a row group's cached, unfiltered top rows. This
//! applies if no other row of the row group can enter the result.
//!
//! Example: the 20 slowest requests of one country. Earlier row groups have produced 20 requests of at least 900 ms. If 60
//! requests in this row group take that long, the country is read for only those 60.
//!
//! The unfiltered first rows are an ordinary cached top-rows result. They are computed in idle time, once two filters could have
//! used them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use flightcache_datafusion::top::MAX_TOP_ROWS;
use flightcache_piece::Selection;
use flightcache_proto::{Populate, Result};
use flightcache_tiers::memory::Charge;

use super::TopScan;
use super::leaders::Leaders;
use super::unit::FirstRows;
use crate::plan::Unit;
use crate::reuse::{ResultKey, ResultKind, Reuse};
use crate::scan::reuse_keys::PlannedUnit;
use crate::scan::unit_reader::BegunUnit;

/// Minimum number of rows in a row group for a top-k scan to filter its cached top rows instead of searching it. A smaller row
/// group is just as fast to search in full, and its top rows would be a large part of it.
const MIN_ROWS: u64 = 16 * MAX_TOP_ROWS as u64;

impl TopScan {
    /// Returns the rows of the row group `unit` that could enter the top-k heap `leaders`, before filtering. Returns `None` if
    /// cached results cannot determine those rows, so that the row group must be searched. `at` is the row group's index in the
    /// plan.
    pub(super) fn contenders(&self, unit: Unit, at: usize, leaders: &Leaders) -> Option<FirstRows> {
        let planned = self.reader.planned(unit);
        let results = &self.reader.scanner.results;
        let exact = planned.exact_conjuncts();
        // Do not use cached data to skip rows if the filter can raise an error, as a division can. Skipping a row would hide
        // its error, so the query would fail or succeed depending on what is cached.
        let is_filtered_safely = !exact.is_empty() && exact.iter().all(|conjunct| !conjunct.shape().can_fail());
        let is_costly = planned.row_group.rows >= MIN_ROWS && !planned.has_few_candidates();
        (is_filtered_safely && is_costly && leaders.bound().is_some()).then_some(())?;
        let (_, order) = self.sizes.last()?;
        // Give up if this filter was seen before. The caller then searches the whole row group and caches the result, which
        // pays off for a repeated filter.
        planned.top_key(order, &self.columns).filter(|own| !results.sightings().note(own))?;
        let key = PlannedUnit { row_group: &planned.row_group.without(u64::MAX), ..planned }.top_key(order, &self.columns)?;
        let Some(kept) = results.get::<FirstRows>(&key, self.reader.request) else {
            if planned.plan.request.populate == Populate::Auto && results.sightings().note(&key) {
                self.defer_unfiltered(unit, key);
            }
            return None;
        };
        let (rows, demand) = &*kept;
        let admitted = rows.partition_point(|(keys, _, row)| leaders.admits(keys, at, *row));
        (admitted < rows.len()).then(|| (rows[..admitted].to_vec(), demand.clone()))
    }

    /// Applies the filter to a row group's top-k candidates, and returns those that match. The candidates depend on other row
    /// groups, so the result is never cached.
    pub(super) async fn matching(
        self: Arc<Self>,
        unit: Unit,
        begun: BegunUnit,
        contenders: FirstRows,
    ) -> Result<(FirstRows, Charge)> {
        let (mut rows, demand) = contenders;
        let scanner = &self.reader.scanner;
        let held = scanner.store.memory().charge(rows.iter().map(|row| (size_of_val(row) + row.0.len()) as u64).sum());
        let planned = self.reader.planned(unit);
        let group = self.reader.open(unit, begun).await?;
        let tested = Selection::of_rows(rows.iter().map(|(.., row)| *row), group.rows());
        let found = scanner.selector.matching(&planned.exact_conjuncts(), planned, tested.mask(), &group).await?;
        rows.retain(|(.., row)| found.value(*row));
        group.meter.row_groups.fetch_add(1, Ordering::Relaxed);
        scanner.results.count_reuse(ResultKind::TopRows, &group.meter);
        scanner.store.usage.count_reuse(&group.tally, group.record.as_deref(), &demand);
        Ok(((rows, group.tally.demand()), held))
    }

    /// Schedules a background task that caches a row group's unfiltered top rows. The task runs when the server is idle, and
    /// only if the sort columns are cached then. After a failure, the result is marked as not cacheable.
    fn defer_unfiltered(&self, unit: Unit, key: ResultKey) {
        let scan = Arc::new(Self { reader: self.reader.detached(), ..self.clone() });
        self.reader.scanner.idle.spawn(async move {
            let scanner = &scan.reader.scanner;
            let object = scan.reader.planned(unit).object;
            let is_cached = |column| scanner.store.tiers.has_whole(&object.footer, unit.row_group, column);
            if let Reuse::Compute(publisher) = scanner.results.look_up::<FirstRows>(&key, scan.reader.request).await
                && publisher.is_wanted()
                && object.file_columns(&scan.columns).into_iter().all(is_cached)
                && let Ok(group) = scan.reader.open(unit, scan.reader.begin_alone(unit)).await
            {
                match scan.search(unit, Vec::new(), &group, MAX_TOP_ROWS).await {
                    Ok((first, weight_bytes)) => publisher.publish(first, weight_bytes),
                    Err(_) => publisher.bypass(),
                }
                group.tally.save_nothing();
            }
        });
    }
}
