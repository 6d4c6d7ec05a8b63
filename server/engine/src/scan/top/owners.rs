//! Distributed top-k: requests the top rows from the node that owns the row groups, builds that node's response, and caches the
//! response locally.
//!
//! 1. The request lists the row groups that may still contribute, and the greatest sort key that could still enter the result.
//! 2. The owner finds its own top rows. For each row group, it returns the first rows in sort order, and a lower bound on the
//!    remaining rows.
//! 3. A node that needs the same row group again caches those first rows, with all columns. Later scans contact the owner only
//!    if the bound shows that another row could enter the result.
//!
//! Example: the ten largest orders since a given time. After a few statements, the node has the first ten rows of each row
//! group that has contributed, and the largest order of every other row group. Only the row group at the start of the time
//! range still needs a request.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::array::{BooleanArray, RecordBatch};
use arrow::compute::filter_record_batch;
use arrow::datatypes::SchemaRef;
use flightcache_datafusion::top::Top;
use flightcache_guard::scheduled;
use flightcache_proto::relay::{FirstRows, Note, RelayOptions, ShareOptions, SortedRow, TopRows};
use flightcache_proto::{Error, Result};
use futures::Stream;

use super::first_rows::failed;
use super::leaders::Leader;
use super::unit::LastKeys;
use super::{Contest, TopScan, Values, Visit, Winners};
use crate::chunks::Demand;
use crate::filter::count_pruned;
use crate::plan::Unit;
use crate::reuse::{CopyPermit, Digest, ResultKey, ResultKind, compacted};
use crate::scan::owners::{Owner, OwnerRead};
use crate::scan::relay::ResponsePart;
use crate::scan::reuse_keys::PlannedUnit;
use crate::scan::unit_reader::UnitReader;
use crate::scan::{AnswerPart, Batch, ReadAt, Scanner, record_batch};

/// The greatest `LIMIT` for which top rows from other nodes are cached locally. The owning node sends that many rows for each
/// row group that contributes to the result.
const MAX_COPIED_ROWS: usize = 128;

/// The top-k rows of one row group, as received from the node that owns it.
pub(super) struct OwnerRows {
    /// The rows in their sort order.
    pub(super) rows: Vec<Leader>,
    /// A lower bound on the matching rows that are not in `rows`, or `None` if there are no further matching rows.
    pub(super) rest: Option<Leader>,
    /// The output columns of `rows`, ordered by row number.
    values: Vec<Batch>,
    demand: Demand,
}

impl OwnerRows {
    /// Returns the output columns of the first `count` rows in sort order, using the column names of `schema`.
    pub(super) fn first(self: &Arc<Self>, count: usize, schema: &SchemaRef) -> Result<Vec<Batch>> {
        let mut by_number: Vec<(usize, bool)> = self.rows.iter().enumerate().map(|(rank, row)| (row.2, rank < count)).collect();
        by_number.sort_unstable();
        let mut is_winner = by_number.into_iter().map(|(_, is_winner)| is_winner);
        let select = |Batch { rows, .. }: &Batch| {
            let selected = BooleanArray::from(is_winner.by_ref().take(rows.num_rows()).collect::<Vec<_>>());
            let (_, columns, count) = filter_record_batch(rows, &selected).map_err(|error| failed(&error))?.into_parts();
            Ok(Batch { rows: record_batch(schema, columns, count)?, held: Some(Arc::clone(self) as _) })
        };
        self.values.iter().map(select).collect()
    }

    /// Returns a copy that shares no buffer with the response, and its size in bytes.
    fn compacted(&self) -> Option<(Self, u64)> {
        let (values, value_bytes): (Vec<RecordBatch>, Vec<u64>) =
            self.values.iter().map(|batch| compacted(&batch.rows)).collect::<Option<_>>()?;
        let key_bytes: usize = self.rows.iter().chain(&self.rest).map(|row| size_of_val(row) + row.0.len()).sum();
        let values = values.into_iter().map(|rows| Batch { rows, held: None }).collect();
        let copy = Self { rows: self.rows.clone(), rest: self.rest.clone(), values, demand: self.demand.clone() };
        Some((copy, value_bytes.iter().sum::<u64>() + key_bytes as u64 + self.demand.weight_bytes()))
    }
}

/// The locally cached copies of other nodes' top rows that one scan uses.
pub(super) struct Copies<'a> {
    scan: &'a TopScan,
    /// The common part of the cache keys: a hash of the sort order and the output types, and the indexes of the sort and output
    /// columns. It is computed when the first remote row group is reached.
    identity: Option<(Digest, Vec<usize>)>,
    last_keys: LastKeys,
    /// The cached top rows that have saved a request to another node so far, by their row group's position in the plan.
    used: BTreeMap<usize, (Unit, Arc<OwnerRows>)>,
}

impl TopScan {
    pub(super) fn copies(&self) -> Copies<'_> {
        Copies { scan: self, identity: None, last_keys: LastKeys::default(), used: BTreeMap::new() }
    }

    fn copy_identity(&self) -> (Digest, Vec<usize>) {
        let plan = &self.reader.plan;
        let mut identity = self.order.clone();
        // Keep these cache keys distinct from the keys of locally computed top-k results. Those keys contain k at this
        // position, and k is never 0.
        identity.number(0);
        for field in plan.schema.fields() {
            identity.bytes(format!("{} {}", field.data_type(), field.is_nullable()).as_bytes());
        }
        (identity.digest(), [&self.columns[..], &plan.output].concat())
    }
}

impl Copies<'_> {
    /// Returns the cache key for the local copy of a remote row group's top rows, or `None` if the scan caches no such copies.
    fn key(&mut self, unit: Unit) -> Option<ResultKey> {
        let scan = self.scan;
        (scan.rows <= MAX_COPIED_ROWS && scan.reader.scanner.results.is_on()).then_some(())?;
        let planned = scan.reader.planned(unit);
        let (digest, columns) = self.identity.get_or_insert_with(|| scan.copy_identity());
        self.last_keys.of(unit, planned, || planned.top_key(digest, columns).into_iter().collect()).next()
    }

    fn get(&self, key: &ResultKey) -> Option<Arc<OwnerRows>> {
        let UnitReader { scanner, request, .. } = &self.scan.reader;
        scanner.results.get::<Arc<OwnerRows>>(key, *request).map(|kept| Arc::clone(&kept))
    }

    /// Returns the locally cached top rows of the remote row group at position `at` of the plan.
    pub(super) fn find(&mut self, at: usize, unit: Unit) -> Option<Arc<OwnerRows>> {
        let key = self.key(unit)?;
        self.get(&key).inspect(|copy| _ = self.used.insert(at, (unit, Arc::clone(copy))))
    }

    pub(super) fn has(&self, at: usize) -> bool {
        self.used.contains_key(&at)
    }

    /// Returns the first sort key of a remote row group, if its unfiltered top-k rows are cached locally. That key is a lower
    /// bound for the row group under any filter.
    pub(super) fn unfiltered_bound(&self, unit: Unit) -> Option<Box<[u8]>> {
        let planned = self.scan.reader.planned(unit);
        // Do not use cached data to skip rows if the filter can raise an error, as a division can. Skipping a row would hide
        // its error, so the query would fail or succeed depending on what is cached.
        planned.exact_conjuncts().iter().all(|conjunct| !conjunct.shape().can_fail()).then_some(())?;
        let (digest, columns) = self.identity.as_ref()?;
        let copy =
            self.get(&PlannedUnit { row_group: &planned.row_group.without(u64::MAX), ..planned }.top_key(digest, columns)?)?;
        copy.rows.first().or(copy.rest.as_ref()).map(|(keys, ..)| keys.clone())
    }

    /// Counts a result cache hit for each locally cached top-k result that avoided a request to another node.
    pub(super) fn count_reuses(self) {
        let UnitReader { scanner, meter, .. } = &self.scan.reader;
        let count = self.used.len() as u64;
        if count > 0 {
            meter.row_groups.fetch_add(count, Ordering::Relaxed);
            scanner.results.count_reuses(ResultKind::TopRows, count, meter);
            scanner.store.usage.count_unopened(meter, self.used.values().map(|(_, copy)| (None, &copy.demand)));
        }
    }

    /// Requests the top rows of the row groups in `visit` from the node that owns them, skipping row groups that can no longer
    /// contribute. Each result comes with its row group's index in the plan.
    pub(super) fn request(
        &mut self,
        owner: &Owner,
        visit: &Visit,
        contest: &Contest,
    ) -> impl Future<Output = Result<Vec<(usize, Unit, Arc<OwnerRows>)>>> + Send + use<> {
        let UnitReader { scanner, plan, meter, .. } = &self.scan.reader;
        let (admitted, others): (Vec<_>, Vec<_>) = visit.0.iter().partition(|candidate| contest.admits(candidate));
        count_pruned(&scanner.metrics, others.iter().filter(|other| !self.has(other.bound.1)).count() as u64, meter);
        let mut units: Vec<(usize, Unit)> = admitted.iter().map(|candidate| (candidate.bound.1, candidate.unit)).collect();
        units.sort_unstable_by_key(|(at, _)| *at);
        let mut wanted = HashMap::new();
        for (position, &(at, unit)) in (0..).zip(&units) {
            self.used.remove(&at);
            let key = self.key(unit).filter(|key| scanner.copies.wants_copy(key, &plan.objects[unit.object]));
            wanted.extend(key.map(|key| (position, key)));
        }
        let permit = (!wanted.is_empty() && scanner.copies.keeps_copies(plan)).then(|| scanner.results.copy_permit()).flatten();
        let relay = RelayOptions {
            bound: contest.leaders.bound().map(<[u8]>::to_vec),
            cached_positions: wanted.keys().copied().filter(|_| permit.is_some()).collect(),
            ..RelayOptions::default()
        };
        let part = plan.of_units(&units.iter().map(|(_, unit)| *unit).collect::<Vec<_>>());
        let options = ShareOptions::new(Some(self.scan.top.to_request()), Some(relay));
        let read = OwnerRead::new(scanner, part, owner.clone(), meter).with_options(options);
        receive(Arc::clone(scanner), Box::new(read), units, permit.map(|permit| (permit, wanted)))
    }
}

/// Reads another node's top-k response, and caches the rows of the row groups listed in `wanted`.
async fn receive(
    scanner: Arc<Scanner>,
    mut read: Box<OwnerRead>,
    units: Vec<(usize, Unit)>,
    wanted: Option<(CopyPermit, HashMap<u32, ResultKey>)>,
) -> Result<Vec<(usize, Unit, Arc<OwnerRows>)>> {
    let mut batches = Vec::new();
    while let Some(batch) = read.next_of(0).await? {
        batches.push(batch);
    }
    batches.reverse();
    let inconsistent = || Error::internal("an owner's top rows do not match their description");
    let mut found = Vec::new();
    for FirstRows { position, rows, rest, demand } in std::mem::take(&mut read.top_rows) {
        let &(at, unit) = units.get(position as usize).ok_or_else(inconsistent)?;
        let is_reusable = demand.is_some();
        let rows = OwnerRows {
            values: take_rows(&mut batches, rows.len()).ok_or_else(inconsistent)?,
            rows: rows.into_iter().map(leader).collect(),
            rest: rest.map(leader),
            demand: demand.map_or_default(Demand::from_message),
        };
        if let Some((permit, keys)) = wanted.as_ref().filter(|_| is_reusable)
            && let Some(key) = keys.get(&position)
            && let Some((copy, weight_bytes)) = rows.compacted()
        {
            scanner.results.keep_copy(*permit, key, Arc::new(copy), weight_bytes);
        }
        found.push((at, unit, Arc::new(rows)));
    }
    Ok(found)
}

/// Takes the next `count` rows from batches that are in reverse order. Returns `None` if there are too few.
fn take_rows(batches: &mut Vec<Batch>, mut count: usize) -> Option<Vec<Batch>> {
    let mut taken = Vec::new();
    while count > 0 {
        let Batch { rows, held } = batches.pop()?;
        let used = count.min(rows.num_rows());
        if used < rows.num_rows() {
            batches.push(Batch { rows: rows.slice(used, rows.num_rows() - used), held: held.clone() });
        }
        taken.push(Batch { rows: rows.slice(0, used), held });
        count -= used;
    }
    Some(taken)
}

fn leader(SortedRow { keys, row }: SortedRow) -> Leader {
    (keys.into(), 0, row as usize)
}

fn sorted_row((keys, _, row): &Leader) -> SortedRow {
    SortedRow { keys: keys.to_vec(), row: *row as u64 }
}

impl TopScan {
    /// Finds the top-k rows to send to another node, and builds their metadata for each row group.
    ///
    /// The requesting node lists the row groups whose results it wants to cache. If such a row group contributes any row, all
    /// of its own top k rows are sent. The node can then reuse those rows in queries over other sets of row groups.
    async fn described_winners(
        self: &Arc<Self>,
        RelayOptions { bound, mut cached_positions, .. }: RelayOptions,
        positions: Vec<(u32, Unit)>,
    ) -> Result<(Vec<FirstRows>, Vec<Winners>)> {
        cached_positions.sort_unstable();
        let mut winners = self.winners(bound.map(Into::into)).await?.into_iter().peekable();
        let mut described = Vec::new();
        let mut sent = Vec::new();
        let mut last_keys = LastKeys::default();
        for (position, unit) in positions {
            let mut own = winners.next_if(|winners| winners.unit == unit);
            let mut first = FirstRows { position, ..FirstRows::default() };
            let is_cached = cached_positions.binary_search(&position).is_ok();
            if let Some(kept) = is_cached.then(|| self.find(unit, &mut last_keys)).flatten() {
                let (rows, demand) = &*kept;
                let count = if own.is_some() { rows.len().min(self.rows) } else { 0 };
                // A list of top rows that reaches the limit may have been cut off. Any omitted row sorts after the last listed
                // row, so the position just after that row is a lower bound for the omitted rows.
                let behind_last = || rows.get(self.rows - 1).map(|(keys, at, row)| (keys.clone(), *at, row + 1));
                first.rest = rows.get(count).cloned().or_else(behind_last).as_ref().map(sorted_row);
                first.demand = Some(demand.to_message());
                own = own.map(|_| Winners { unit, rows: rows[..count].to_vec(), values: Values::Here(demand.clone()) });
            } else if is_cached && own.is_none() {
                // Send a lower bound on the row group's sort keys. The requesting node cannot always compute that bound itself:
                // for a float column it needs the data, which is cached here.
                let keys = self.bounds(&[unit]).await?.pop().filter(|keys| !keys.is_empty());
                first.demand = keys.is_some().then(|| Demand::default().to_message());
                first.rest = keys.map(|keys| SortedRow { keys, row: 0 });
            }
            first.rows = own.iter().flat_map(|own| &own.rows).map(sorted_row).collect();
            if own.is_some() || first.demand.is_some() {
                described.push(first);
            }
            sent.extend(own);
        }
        Ok((described, sent))
    }
}

/// Computes the top-k rows of a plan on behalf of another node. `positions` pairs each row group with its index in that
/// node's ticket.
pub(in crate::scan) fn relayed_top_rows(
    reader: UnitReader,
    top: Top,
    options: RelayOptions,
    positions: Vec<(u32, Unit)>,
) -> impl Stream<Item = Result<ResponsePart>> + Send + use<> {
    async_stream::try_stream! {
        let scan = Arc::new(TopScan::new(reader, Arc::new(top), ReadAt::Here)?);
        let (row_groups, winners) = scheduled(scan.reader.meter.payer(), scan.described_winners(options, positions)).await?;
        yield ResponsePart::Note(Note::TopRows(TopRows { row_groups }));
        for await batch in scan.batches(winners) {
            yield ResponsePart::Answer(AnswerPart::Batch(batch?));
        }
    }
}
