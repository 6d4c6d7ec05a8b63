//! Caches the merged states of many row groups, for aggregates that a single row group hardly reduces, such as a sum by user.
//!
//! 1. The row groups with the same conditions to evaluate form a *span*. The edges of a window therefore lie outside the main span.
//! 2. A scan that finds many states in a span records that. The next scan of such a span merges its states, and caches them under
//!    the hash of its members' keys, so nothing needs invalidating.
//! 3. If the span has gained row groups or lost rows, its states follow from the earlier ones (`coverage.rs`). A few new rows are
//!    left outside the span, because merging them would cost more than passing them on.
//! 4. If it has lost a row group, its states are merged from a few shorter spans, which are cached in the same way. Their borders
//!    follow from the hashes of the row groups, so a sliding window or a rewritten file keeps most of them.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use arrow::array::{Array as _, AsArray as _, RecordBatch};
use flightcache_aggregate::Merger;
use flightcache_proto::{Populate, Result};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::unit::Run;
use super::{BATCH_ROWS, Driver, failed, unless_invalid};
use crate::chunks::Demand;
use crate::plan::Unit;
use crate::reuse::{KeyWriter, ResultKey, ResultKind, Reuse, Urls, compacted};
use crate::scan::coverage::{Earlier, Member};
use crate::scan::reused_states::States;

/// Minimum number of values in the states of a scan for merging them to be tried.
const MANY_VALUES: usize = 16 << 10;
/// Minimum number of rows for each value in the merged states of a span. Otherwise the states are not cached.
pub(super) const ROWS_PER_VALUE: u64 = 3;
/// Minimum for the expected number of shorter spans in a span. The expected number is less than twice as large.
const PARTS: u64 = 3;
/// Maximum number of new row groups that are left outside a span.
const MAX_OUTSIDE: usize = 64;
/// A hash table of groups takes up to this many times the bytes of its states.
const TABLE_FACTOR: u64 = 4;

/// The cached states of a span, and the demand of each of its members.
struct Merged(States, Vec<Demand>);

/// Row groups with the same conditions to evaluate.
pub(super) struct Span {
    pub(super) units: Vec<Unit>,
    /// A hash of the table, the aggregate and the conditions, by which a recurring span is recognised.
    shape: u64,
    rows: u64,
}

impl Span {
    /// Returns the hash which records that the merged states were too many. They are tried again once the rows have doubled.
    fn failure(&self) -> u64 {
        xxh3_64_with_seed(&[self.rows.max(1).ilog2() as u8], self.shape)
    }
}

/// Returns the number of groups in some states, or of their distinct values if those are more.
pub(super) fn count_values(states: &RecordBatch) -> usize {
    let lists = states.columns().iter().filter_map(|column| column.as_list_opt::<i32>());
    lists.map(|list| (list.offsets()[list.len()] - list.offsets()[0]) as usize).fold(states.num_rows(), usize::max)
}

impl Run {
    /// Returns the spans among `units` whose merged states could be cached.
    pub(super) fn spans(&self, units: &[Unit]) -> Vec<Span> {
        let mut by_conditions: BTreeMap<u64, Vec<Unit>> = BTreeMap::new();
        if self.reuses && self.reader.plan.request.populate == Populate::Auto {
            for &unit in units.iter().filter(|&&unit| !self.reader.planned(unit).has_hints()) {
                by_conditions.entry(self.reader.plan.row_group(unit).proven).or_default().push(unit);
            }
        }
        let span = |units: Vec<Unit>| {
            let rows = self.rows(units.iter().copied());
            (units.len() > 1 && rows >= MANY_VALUES as u64 * ROWS_PER_VALUE).then_some(())?;
            Some(Span { shape: self.reader.planned(units[0]).shape()?, rows, units })
        };
        by_conditions.into_values().filter_map(span).collect()
    }

    fn rows(&self, units: impl Iterator<Item = Unit>) -> u64 {
        units.map(|unit| self.reader.plan.row_group(unit).file_rows).sum()
    }

    /// Records spans that were aggregated without merged states, if the scan's states had many `values`, or were too many
    /// to cache for each row group.
    pub(super) fn note_spans(&self, spans: &[Span], values: usize) {
        for span in spans.iter().filter(|_| values >= MANY_VALUES || !self.states_may_fit()) {
            self.reader.scanner.results.sightings().note(span.shape);
        }
    }

    pub(super) fn recurs(&self, span: &Span) -> bool {
        let sightings = self.reader.scanner.results.sightings();
        sightings.contains(span.shape) && !sightings.contains(span.failure())
    }

    /// Returns the merged states of a span, and the row groups that they cover. Run it in a task of its own.
    pub(super) async fn merged(self: Arc<Self>, span: Span) -> Result<(States, Vec<Unit>)> {
        let run = Arc::new(self.over(self.reader.collecting_demands(), Arc::clone(&self.aggregate), Arc::default()));
        let member = |&unit: &Unit| Some((unit, run.reader.planned(unit).undeleted().states_key()?));
        let mut members: Vec<Member> = span.units.iter().filter_map(member).collect();
        members.sort_unstable_by_key(|(unit, _)| *unit);
        let Some(name) = run.name(&members, true).filter(|_| members.len() > 1) else { return Ok(Default::default()) };
        if let Some(earlier) = run.reader.earlier(&name, &members)
            && let Some(kept) = run.reader.scanner.results.get::<Merged>(&earlier.key, run.reader.request)
        {
            let inside: HashSet<Unit> = earlier.units.iter().map(|(unit, _)| *unit).collect();
            let outside = members.iter().map(|(unit, _)| *unit).filter(|unit| !inside.contains(unit));
            if members.len() - inside.len() <= MAX_OUTSIDE
                && run.rows(outside) <= kept.0.iter().map(count_values).sum::<usize>() as u64 / 2
            {
                members.retain(|(unit, _)| inside.contains(unit));
            }
        }
        let states = run.of_members(&members, name, &span, true).await?;
        Ok(states.map_or_default(|states| (states, members.into_iter().map(|(unit, _)| unit).collect())))
    }

    /// Returns the number of rows from which on a row group begins a shorter span. It is a pseudorandom number, such that each row
    /// of the table has the same chance to cause a border.
    fn rank(&self, unit: Unit) -> f64 {
        let planned = self.reader.planned(unit);
        let hash = xxh3_64_with_seed(planned.object.footer.object.url().as_bytes(), unit.row_group.into());
        planned.row_group.file_rows as f64 / -((hash as f64 + 1.0) / (u64::MAX as f64 + 1.0)).ln()
    }

    /// Returns the key under which the coverage of a span is recorded. It depends only on the member of the highest rank, so a span
    /// that grows usually keeps it.
    fn name(&self, members: &[Member], is_whole: bool) -> Option<ResultKey> {
        let (_, key) = members.iter().max_by(|a, b| self.rank(a.0).total_cmp(&self.rank(b.0)))?;
        Some(key.variant(if is_whole { b"whole" } else { b"part" }))
    }

    /// Returns the merged states of `members`, which are the whole of `span` or a part. Returns `None` if the states are too many.
    fn of_members<'a>(
        self: &'a Arc<Self>,
        members: &'a [Member],
        name: ResultKey,
        span: &'a Span,
        is_whole: bool,
    ) -> BoxFuture<'a, Result<Option<States>>> {
        async move {
            let (reader, results) = (&self.reader, &self.reader.scanner.results);
            // The order of a table's files may change between snapshots.
            let mut sorted = members.to_vec();
            sorted.sort_by_key(|(unit, _)| (reader.planned(*unit).object.footer.object.url(), unit.row_group));
            let mut parts = KeyWriter::default();
            for (unit, key) in &sorted {
                key.write_to(&mut parts);
                reader.planned(*unit).write_deletes(&mut parts);
            }
            let mut urls: Vec<_> =
                sorted.iter().map(|(unit, _)| reader.planned(*unit).object.footer.object.shared_url()).collect();
            urls.dedup();
            let (key, found) = results
                .look_up_of_urls::<Merged>(
                    ResultKind::Merged,
                    &parts.digest(),
                    Urls { own: urls, shared: Vec::new() },
                    reader.request,
                )
                .await;
            let publisher = match found {
                Reuse::Hit(kept) => {
                    sorted.iter().zip(&kept.1).for_each(|((unit, _), demand)| self.count_covered(*unit, demand));
                    return Ok(self.aggregate.named(&kept.0));
                }
                Reuse::Compute(publisher) if is_whole && !publisher.is_wanted() => return Ok(None),
                Reuse::Compute(publisher) => publisher,
            };
            let earlier = reader.earlier(&name, members);
            let (states, replaced) = unless_invalid(self.computed(members, earlier, span, is_whole).await)?.flatten().unzip();
            let max_values = (self.rows(members.iter().map(|it| it.0)) / ROWS_PER_VALUE) as usize;
            let reduced = states.as_ref().filter(|states| states.iter().map(count_values).sum::<usize>() <= max_values);
            let copies: Option<(States, Vec<u64>)> = reduced.and_then(|states| states.iter().map(compacted).collect());
            if let Some((copies, weights)) = copies {
                let demands: Vec<Demand> = sorted.iter().map(|(unit, _)| reader.demand(*unit)).collect();
                let weight_bytes = weights.into_iter().chain(demands.iter().map(Demand::weight_bytes)).sum();
                // Otherwise each commit would leave a large result behind, which displaces useful ones.
                replaced.flatten().inspect(|key| results.remove(key));
                publisher.publish(Merged(copies, demands), weight_bytes);
                reader.note_coverage(&name, key.clone(), &sorted);
            } else {
                publisher.bypass();
            }
            if is_whole && !results.contains(&key) {
                results.sightings().note(span.failure());
            }
            Ok(states)
        }
        .boxed()
    }

    fn count_covered(&self, unit: Unit, demand: &Demand) {
        self.reader.meter.row_groups.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        self.reader.scanner.results.count_reuse(ResultKind::Merged, &self.reader.meter);
        self.reader.count_unopened(unit, demand);
    }

    /// Returns the states of an earlier span without the rows that were deleted since, if they can be known.
    async fn updated(&self, earlier: &Earlier) -> Result<Option<States>> {
        let kept = self.reader.scanner.results.get::<Merged>(&earlier.key, self.reader.request);
        let deleted: Vec<_> = earlier.units.iter().filter_map(|(unit, rows)| Some((*unit, rows.clone()?))).collect();
        let usable = kept.filter(|_| deleted.is_empty() || self.aggregate.is_counted);
        let Some((states, demands)) = usable.and_then(|kept| Some((self.aggregate.named(&kept.0)?, kept.1.clone()))) else {
            return Ok(None);
        };
        let states = self.subtracted(&states, deleted).await?;
        for ((unit, deleted), demand) in earlier.units.iter().zip(demands).filter(|_| states.is_some()) {
            if deleted.is_none() { self.count_covered(*unit, &demand) } else { self.reader.note_demand(*unit, || demand) }
        }
        Ok(states)
    }

    /// Computes the merged states of `members`. Also returns the key of the earlier states, if those have lost their use.
    async fn computed(
        self: &Arc<Self>,
        members: &[Member],
        earlier: Option<Earlier>,
        span: &Span,
        is_whole: bool,
    ) -> Result<Option<(States, Option<ResultKey>)>> {
        let mut rest = members.to_vec();
        let mut found = Vec::new();
        let mut is_split = is_whole;
        if let Some(earlier) = &earlier {
            if let Some(states) = self.updated(earlier).await? {
                let inside: HashSet<Unit> = earlier.units.iter().map(|(unit, _)| *unit).collect();
                rest.retain(|(unit, _)| !inside.contains(unit));
                found = states;
                is_split = false;
            }
            // If most row groups have lost rows, so have the shorter spans.
            is_split &= 2 * earlier.units.iter().filter(|(_, deleted)| deleted.is_some()).count() < members.len();
        }
        let replaced = earlier.filter(|earlier| earlier.units.iter().any(|(_, deleted)| deleted.is_some())).map(|it| it.key);
        if rest.is_empty() {
            return Ok(Some((found, replaced)));
        }
        let border = (self.rows(members.iter().map(|it| it.0)) / PARTS).max(1).ilog2();
        let parts = rest.chunk_by(|_, (unit, _)| !is_split || self.rank(*unit) < f64::from(border).exp2());
        let mut merger = Merger::new(Arc::clone(&self.aggregate.plan));
        let mut _held = None;
        for part in parts {
            let mut driver = None;
            match self.name(part, false).filter(|_| (2..rest.len()).contains(&part.len())) {
                Some(name) => match self.of_members(part, name, span, false).await? {
                    Some(states) => found.extend(states),
                    None => return Ok(None),
                },
                None => driver = Some(Driver::new(Arc::clone(self), part.iter().map(|(unit, _)| *unit).collect()).unmerged()),
            }
            loop {
                let states = match (found.pop(), &mut driver) {
                    (None, Some(driver)) => driver.next().await?.map(|batch| batch.rows),
                    (states, _) => states,
                };
                let Some(states) = states else { break };
                for first in (0..states.num_rows()).step_by(BATCH_ROWS) {
                    let rows = states.slice(first, BATCH_ROWS.min(states.num_rows() - first));
                    merger.push(rows).map_err(|error| failed(self.url(), &error))?;
                    tokio::task::yield_now().await;
                }
                let bytes = merger.weight_bytes() as u64;
                if merger.groups() as u64 > span.rows / ROWS_PER_VALUE
                    || bytes > TABLE_FACTOR * self.reader.scanner.results.max_bytes(ResultKind::Merged)
                {
                    return Ok(None);
                }
                _held = Some(self.reader.scanner.store.memory().charge(bytes));
            }
        }
        let states = merger.emit().map_err(|error| failed(self.url(), &error))?;
        Ok(Some((states.into_iter().collect(), replaced)))
    }
}
