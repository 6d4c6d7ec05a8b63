//! Reads single rows by row number.
//!
//! Row numbers count the live rows of the plan's objects, one object after the other.
//!
//! 1. The row numbers are sorted, and repeats are dropped: 7, 2, 7 becomes 2, 7.
//! 2. The rows of each row group are picked from its chunks, without decoding the other rows.
//! 3. Batches are assembled in the requested order: row 7, row 2, row 7.
//! 4. Between two batches, the picked rows are held in a lease. If the lease is revoked while the reader pauses, the next rows
//!    are picked again, but no more than were sent since the last pick. So the work is proportional to the rows sent, however
//!    often the lease is revoked.
//!
//! A Flight `DoExchange` call makes many small reads of one object. They are merged into one read, with one plan and one lookup
//! of each chunk.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use arrow::array::{Array as _, ArrayRef, AsArray as _, RecordBatch, UInt32Array, UInt64Array};
use arrow::compute::{concat_batches, filter_record_batch, take_record_batch};
use arrow::datatypes::{DataType, SchemaRef};
use arrow::error::ArrowError;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_base::telemetry::record::RequestRecord;
use flightcache_datafusion::schema::fixed_bytes;
use flightcache_object::UrlTarget;
use flightcache_piece::{Selection, compact, copied_bytes, held_bytes};
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest, Ticket};
use flightcache_table::ColumnSource;
use flightcache_tiers::memory::Charge;
use futures::{Stream, StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use parking_lot::Mutex;

use super::owners::{OwnerRead, by_owner};
use super::{Batch, ReadAt, Scanner, record_batch as batch};
use crate::chunks::{PinnedChunk, RowGroupRef, WantedRows};
use crate::footers::{Footer, panicked};
use crate::plan::{Purpose, ScanPlan};

/// Maximum number of row groups from which rows are picked concurrently.
const ROW_GROUPS_AT_A_TIME: usize = 4;
/// Maximum number of concurrent requests to other owners.
const OWNER_READS_AT_A_TIME: usize = 32;
/// Maximum total bytes of the distinct rows of a response.
const MAX_ANSWER_BYTES: u64 = 256 << 20;
/// Maximum size of a batch in bytes, even if the batch repeats a long row many times.
const MAX_BATCH_BYTES: u64 = 8 << 20;
const MAX_BATCH_ROWS: u64 = 8_192;
/// Maximum number of values (rows times columns) that a row lookup decodes directly on the async thread. More values would
/// block that thread for too long.
const MAX_INLINE_VALUES: usize = 16 << 10;

/// Maximum total number of rows when several small row lookups are merged into one read.
const MAX_JOINED_ROWS: u64 = 4_096;
/// Maximum total number of values when several small row lookups are merged into one read. `MAX_JOINED_BYTES` limits their
/// total size, as estimated from the footer.
const MAX_JOINED_VALUES: u64 = 64 << 10;
const MAX_JOINED_BYTES: u64 = 512 << 10;

/// The distinct rows of a response, and the order in which they were requested.
struct DistinctRows {
    /// The values of the columns in `read`, with the rows of each row group together.
    distinct: RecordBatch,
    /// Columns of the table that were read, ascending.
    read: Vec<usize>,
    /// For each row of the response, its index in `distinct`. `None` if the response is `distinct` itself.
    places: Option<Vec<u64>>,
    /// Number of rows per batch. A batch stays within `MAX_BATCH_BYTES` even if all its rows are as long as the longest row.
    step: usize,
    charge: Charge,
}

/// Reads rows of the same columns of the same object repeatedly. Reuses the last plan for as long as the planner caches it.
pub struct RowReader {
    request: ScanRequest,
    last: Mutex<Option<LastPlan>>,
}

/// Weak references to the last plan of a [`RowReader`]. There may be thousands of readers, and a plan takes much more memory than
/// a request.
struct LastPlan {
    footer: Weak<Footer>,
    plan: Weak<ScanPlan>,
    rows_at_a_time: usize,
}

/// The footer and the plan with which rows are read.
struct RowReadPlan {
    footer: Arc<Footer>,
    plan: Arc<ScanPlan>,
}

/// The result of several row lookups that were merged into one read. The rows are in the order of the lookups.
pub struct PickedRows {
    /// The rows of all reads.
    pub rows: RecordBatch,
    /// How many rows belong to each read; an error if the read names a row that the object does not have.
    pub counts: Vec<Result<u32>>,
    /// Accounts for the memory that the rows take.
    pub held: Charge,
}

/// The requested rows of one row group, ascending.
struct LocatedRows<'a> {
    /// An index into the plan's objects.
    object: usize,
    footer: Arc<Footer>,
    /// The row number, counted across all objects of the request, of this object's first row that is not deleted.
    first_row: u64,
    row_group: u32,
    offsets: Vec<u32>,
    /// The rows' numbers in the request, which do not count deleted rows.
    numbers: &'a [u64],
}

impl RowReader {
    /// Creates a reader of the object and the columns that `request` names. Nothing is planned yet.
    pub fn new(request: ScanRequest) -> Self {
        Self { request, last: Mutex::default() }
    }

    /// Returns the request that all reads have in common.
    pub fn request(&self) -> &ScanRequest {
        &self.request
    }

    /// Returns the maximum number of rows to join into one read. A single read of more rows should run as a scan.
    pub fn rows_at_a_time(&self) -> usize {
        self.last.lock().as_ref().map_or(MAX_JOINED_ROWS as usize, |last| last.rows_at_a_time)
    }

    fn planned(&self) -> Option<RowReadPlan> {
        let last = self.last.lock();
        let LastPlan { footer, plan, .. } = last.as_ref()?;
        Some(RowReadPlan { footer: footer.upgrade()?, plan: plan.upgrade()? })
    }

    /// Returns whether several lookups may be merged into one read. That requires that the row numbers alone determine which
    /// rows are returned.
    fn is_plain(&self) -> bool {
        let ScanRequest { filter, predicate, aggregation, limit, .. } = &self.request;
        filter.is_none() && predicate.is_none() && aggregation.is_none() && limit.is_none()
    }
}

impl LastPlan {
    fn new(RowReadPlan { footer, plan }: &RowReadPlan) -> Self {
        let row_bytes = (plan.estimated_bytes() / footer.rows().max(1)).max(1);
        let most = MAX_JOINED_ROWS.min(MAX_JOINED_VALUES / plan.output.len().max(1) as u64).min(MAX_JOINED_BYTES / row_bytes);
        Self { footer: Arc::downgrade(footer), plan: Arc::downgrade(plan), rows_at_a_time: most.max(1) as usize }
    }
}

impl DistinctRows {
    /// Returns the number of rows in the response, including repeats.
    fn rows(&self) -> usize {
        self.places.as_ref().map_or(self.distinct.num_rows(), Vec::len)
    }

    /// Returns the next batch of the response from row `at` on, and advances `at`. Omits the rows that do not match the filter.
    fn next_batch(&self, plan: &ScanPlan, at: &mut usize) -> Result<RecordBatch> {
        let failed = |e: ArrowError| Error::internal(format!("{}: row read: {e}", plan.request.url));
        let start = *at;
        *at = self.rows().min(start + self.step);
        let mut rows = match &self.places {
            None => self.distinct.slice(start, *at - start),
            // `take_record_batch` cannot tell the number of rows if there are no columns.
            Some(_) if self.read.is_empty() => batch(self.distinct.schema_ref(), Vec::new(), *at - start)?,
            Some(places) => take_record_batch(&self.distinct, &UInt64Array::from(places[start..*at].to_vec())).map_err(failed)?,
        };
        let column = |rows: &RecordBatch, column: &usize| match self.read.binary_search(column) {
            Ok(at) => Ok(Arc::clone(rows.column(at))),
            Err(_) => Err(Error::internal("a column was not read")),
        };
        if let Some(predicate) = &plan.predicate {
            let arrays = predicate.columns().iter().map(|at| column(&rows, at)).collect::<Result<Vec<_>>>()?;
            let mask = predicate.evaluate(&arrays, rows.num_rows())?;
            rows = filter_record_batch(&rows, &mask).map_err(failed)?;
        }
        let arrays = plan.output.iter().map(|at| column(&rows, at)).collect::<Result<_>>()?;
        batch(&plan.schema, arrays, rows.num_rows())
    }
}

/// Returns an upper bound on the size in bytes of an array's longest value.
fn longest_value_bytes(array: &ArrayRef) -> u64 {
    let longest = |offsets: &mut dyn Iterator<Item = u64>| offsets.max().unwrap_or(0) + 8;
    match array.data_type() {
        DataType::Utf8 => longest(&mut array.as_string::<i32>().iter().map(|value| value.map_or(0, str::len) as u64)),
        DataType::LargeUtf8 => longest(&mut array.as_string::<i64>().iter().map(|value| value.map_or(0, str::len) as u64)),
        DataType::Utf8View => longest(&mut array.as_string_view().lengths().map(u64::from)),
        DataType::Binary => longest(&mut array.as_binary::<i32>().iter().map(|value| value.map_or(0, <[u8]>::len) as u64)),
        DataType::LargeBinary => longest(&mut array.as_binary::<i64>().iter().map(|value| value.map_or(0, <[u8]>::len) as u64)),
        DataType::BinaryView => longest(&mut array.as_binary_view().lengths().map(u64::from)),
        nested if nested.is_nested() => copied_bytes(array) as u64,
        flat => fixed_bytes(flat),
    }
}

impl Scanner {
    /// Returns the rows whose numbers are listed in the plan's request.
    pub(super) fn rows(
        self: &Arc<Self>,
        plan: Arc<ScanPlan>,
        meter: Arc<ScanMeter>,
        read_at: ReadAt,
    ) -> impl Stream<Item = Result<Batch>> + Send + use<> {
        let scanner = Arc::clone(self);
        async_stream::try_stream! {
            let (request, record) = scanner.next_request();
            let mut rows = plan.request.rows.as_deref().unwrap_or_default();
            let mut answer = scanner.answer_rows(&plan, rows, &meter, (request, record.as_ref()), read_at).await?;
            let lease = scanner.store.memory().lease();
            let mut left = plan.request.limit.unwrap_or(u64::MAX);
            loop {
                // `picked` is the number of requested rows that `answer` holds, and `at` is the number of those rows that were
                // already sent.
                let (picked, mut at) = (answer.rows(), 0);
                let mut kept = Some(answer);
                while let Some(answer) = kept.take() {
                    if left == 0 || at == picked {
                        break;
                    }
                    let mut batch = answer.next_batch(&plan, &mut at)?;
                    if batch.num_rows() as u64 > left {
                        batch = batch.slice(0, left as usize);
                    }
                    left -= batch.num_rows() as u64;
                    if batch.num_rows() == 0 {
                        kept = Some(answer);
                    } else if picked <= answer.step {
                        // This batch contains all fetched rows, so it can be returned without a copy.
                        yield Batch { rows: batch, held: Some(Arc::new(answer)) };
                    } else {
                        // The batch may be a slice that keeps all fetched rows in memory. Return a copy, so that a paused
                        // reader holds only this batch.
                        let own = scanner.own_rows(batch)?;
                        lease.put(answer);
                        yield own;
                        kept = lease.take();
                    }
                }
                rows = &rows[at..];
                if left == 0 || rows.is_empty() {
                    break;
                }
                // If the reader consumed all fetched rows, fetch twice as many next time. Otherwise fetch only as many as it
                // consumed.
                let next = rows.len().min(if at == picked { 2 * at } else { at });
                answer = scanner.answer_rows(&plan, &rows[..next], &meter, (request, None), read_at).await?;
            }
        }
    }

    /// Copies `rows` into buffers that hold nothing else.
    fn own_rows(&self, rows: RecordBatch) -> Result<Batch> {
        let (schema, columns, count) = rows.into_parts();
        let columns: Vec<ArrayRef> = columns.into_iter().map(compact).collect();
        let held = self.store.memory().charge(held_bytes(&columns) as u64);
        Ok(Batch { rows: batch(&schema, columns, count)?, held: Some(Arc::new(held)) })
    }

    /// Performs many row reads as one. `counts` holds how many of `rows` belong to each read.
    ///
    /// Returns `None` if the reads must run one by one as scans: they have a filter or a limit, span several objects, are too
    /// large, are recorded in the access trace, or found the object overwritten.
    pub async fn read_rows(
        self: &Arc<Self>,
        reads: &RowReader,
        counts: &[u32],
        rows: &[u64],
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<Option<PickedRows>> {
        if !reads.is_plain() || self.recorder.is_some() {
            return Ok(None);
        }
        meter.begin_request();
        let read = async {
            let Some(planned) = self.planned(reads, caller, meter).await? else { return Ok(None) };
            let width = planned.plan.output.len().max(1) as u64;
            if rows.len() as u64 > MAX_JOINED_ROWS || rows.len() as u64 * width > MAX_JOINED_VALUES.max(width) {
                return Ok(None);
            }
            self.read_joined(&planned, counts, rows, meter).await
        };
        read.await.or_else(|error| if error.kind == ErrorKind::Changed { Ok(None) } else { Err(error) })
    }

    /// Returns the last plan if its footer is still current, and a new plan otherwise. Returns `None` if the URL names several
    /// objects.
    async fn planned(
        self: &Arc<Self>,
        reads: &RowReader,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<Option<RowReadPlan>> {
        if let Some(planned) = reads.planned().filter(|planned| planned.footer.object.url() == reads.request.url) {
            // Check the caller's permission again, because it may have changed since the plan was made.
            caller.check_read(&reads.request.url)?;
            let footer = self.footers.current(&planned.footer.object, meter).await?;
            if Arc::ptr_eq(&footer, &planned.footer) {
                return Ok(Some(planned));
            }
        } else if !matches!(self.tables.locate(&reads.request.url, caller).await?.1, UrlTarget::Object(_)) {
            return Ok(None);
        }
        let plan = self.planner.plan(Purpose::Read, &Ticket::Scan(reads.request.clone()), caller, meter).await?;
        let Some(object) = plan.objects.first().filter(|_| plan.snapshot.is_one_object) else { return Ok(None) };
        let footer = self.footers.open(&object.footer, meter).await?;
        let planned = RowReadPlan { footer, plan };
        *reads.last.lock() = Some(LastPlan::new(&planned));
        Ok(Some(planned))
    }

    async fn read_joined(
        self: &Arc<Self>,
        planned: &RowReadPlan,
        counts: &[u32],
        rows: &[u64],
        meter: &Arc<ScanMeter>,
    ) -> Result<Option<PickedRows>> {
        let (plan, total) = (&planned.plan, planned.plan.objects[0].rows());
        let mut counts: Vec<Result<u32>> = counts.iter().map(|&count| Ok(count)).collect();
        let mut there = std::borrow::Cow::Borrowed(rows);
        if rows.iter().any(|&row| row >= total) {
            there = retain_there(&mut counts, rows, total, &plan.request.url).into();
        }
        let answer = self.answer_rows(plan, &there, meter, (self.next_request().0, None), ReadAt::Owners).await?;
        // Give up on the merged read if the rows do not fit in one batch. That happens if they are much larger than estimated.
        if answer.step < answer.rows() {
            return Ok(None);
        }
        let mut at = 0;
        let rows = answer.next_batch(plan, &mut at)?;
        meter.rows.fetch_add(rows.num_rows() as u64, Ordering::Relaxed);
        Ok(Some(PickedRows { rows, counts, held: answer.charge }))
    }

    async fn answer_rows(
        self: &Arc<Self>,
        plan: &Arc<ScanPlan>,
        rows: &[u64],
        meter: &Arc<ScanMeter>,
        (request, record): (u64, Option<&Arc<RequestRecord>>),
        read_at: ReadAt,
    ) -> Result<DistinctRows> {
        let read = plan.read_columns();
        let schema: SchemaRef = Arc::new(plan.table.project(&read).map_err(Error::internal_from)?);
        let mut sorted = rows.to_vec();
        if !rows.is_sorted_by(|a, b| a < b) {
            sorted.sort_unstable();
            sorted.dedup();
        }
        let located = self.locate(plan, &sorted, meter).await?;
        let (here, elsewhere) = by_owner(located, |rows| self.owner_of(&plan.objects[rows.object], rows.row_group, read_at));
        // Put the rows that are read locally first, followed by the rows that other nodes read.
        let distinct: Vec<u64> =
            here.iter().chain(elsewhere.iter().flat_map(|(_, rows)| rows)).flat_map(|rows| rows.numbers).copied().collect();
        let answer_bytes = AtomicU64::new(0);
        let counted = |rows: RecordBatch| {
            self.count_answer_bytes(&plan.request.url, &answer_bytes, held_bytes(rows.columns())).map(|()| rows)
        };
        let mut others = Vec::new();
        let units = plan.units().take(if elsewhere.is_empty() { 0 } else { usize::MAX });
        let units: HashMap<_, _> = units.map(|unit| ((unit.object, unit.row_group), unit)).collect();
        for (owner, located) in &elsewhere {
            // Each request to an owner covers one object, whose rows are numbered from its start.
            for located in located.chunk_by(|a, b| a.object == b.object) {
                let units: Vec<_> =
                    located.iter().filter_map(|rows| units.get(&(rows.object, rows.row_group))).copied().collect();
                let numbers = located.iter().flat_map(|rows| rows.numbers).map(|row| row - located[0].first_row).collect();
                let mut read = OwnerRead::new(self, plan.of_rows(&units, numbers)?, owner.clone(), meter);
                others.push(async move {
                    let mut picked = Vec::new();
                    while let Some(batch) = read.next_of(0).await? {
                        picked.push(counted(batch.rows)?);
                    }
                    Ok::<_, Error>(picked)
                });
            }
        }
        let mut picks = Vec::new();
        for LocatedRows { object, footer, row_group, offsets, numbers, .. } in here {
            let object = &plan.objects[object];
            let record = record.map(|record| record.row_group(&object.footer.traced(row_group)));
            // The trace records how many rows of the response come from this row group. With a filter, that number is not known.
            if let Some(record) = record.as_ref().filter(|_| plan.predicate.is_none()) {
                let limit = plan.request.limit.unwrap_or(u64::MAX).min(rows.len() as u64) as usize;
                record.rows(rows[..limit].iter().filter(|row| numbers.binary_search(row).is_ok()).count() as u64);
            }
            let populate = plan.request.populate;
            let group = RowGroupRef { populate, record, ..RowGroupRef::new(footer, row_group, request, Arc::clone(meter)) };
            let pick = self.pick(&object.columns, &read, &schema, group, offsets, &answer_bytes);
            picks.push(pick.map_err(move |error| self.footers.invalidate_after(error, &object.footer)));
        }
        let picks = futures::stream::iter(picks).buffered(ROW_GROUPS_AT_A_TIME);
        let others = futures::stream::iter(others).buffered(OWNER_READS_AT_A_TIME);
        let (mut picked, others) = futures::try_join!(picks.try_concat(), others.try_concat())?;
        picked.extend(others);
        let all = if picked.len() == 1 { Ok(picked.swap_remove(0)) } else { concat_batches(&schema, &picked) };
        let all = all.map_err(|e| Error::internal(format!("{}: row read: {e}", plan.request.url)))?;
        if all.num_rows() != distinct.len() {
            return Err(Error::internal(format!("{}: received {} of {} rows", plan.request.url, all.num_rows(), distinct.len())));
        }
        let places = (distinct != rows).then(|| {
            let mut known: Vec<(u64, u64)> = distinct.iter().copied().zip(0..).collect();
            known.sort_unstable();
            // `known` contains every requested row.
            rows.iter().map(|row| known[known.partition_point(|(known, _)| known < row)].1).collect()
        });
        let longest = all.columns().iter().map(longest_value_bytes).sum::<u64>().max(1);
        let step = (MAX_BATCH_BYTES / longest).clamp(1, MAX_BATCH_ROWS) as usize;
        let charge = self.store.memory().charge(held_bytes(all.columns()) as u64);
        Ok(DistinctRows { distinct: all, read, places, step, charge })
    }

    /// Finds the row groups of rows whose numbers are ascending and distinct. Planning has made sure that the rows exist.
    async fn locate<'a>(&self, plan: &ScanPlan, mut rows: &'a [u64], meter: &Arc<ScanMeter>) -> Result<Vec<LocatedRows<'a>>> {
        let mut located = Vec::new();
        let mut end = 0;
        for (at, object) in plan.objects.iter().enumerate() {
            let first_row = end;
            end += object.rows();
            let mut own = rows.split_off(..rows.partition_point(|&row| row < end)).unwrap_or_default();
            if own.is_empty() {
                continue;
            }
            let footer = self.footers.open_or_invalidate(&object.footer, meter).await?;
            let live: Vec<u64> = own.iter().map(|row| row - first_row).collect();
            let positions = object.deleted.as_ref().map(|deleted| deleted.positions(&live));
            for (row_group, offsets) in footer.locate(positions.as_ref().unwrap_or(&live)) {
                let numbers = own.split_off(..offsets.len()).unwrap_or_default();
                located.push(LocatedRows { object: at, footer: Arc::clone(&footer), first_row, row_group, offsets, numbers });
            }
        }
        Ok(located)
    }

    /// Adds `picked_bytes` to the size of a response, and fails if the total exceeds the limit.
    fn count_answer_bytes(&self, url: &str, answer_bytes: &AtomicU64, picked_bytes: usize) -> Result<()> {
        let bytes = answer_bytes.fetch_add(picked_bytes as u64, Ordering::Relaxed) + picked_bytes as u64;
        if bytes <= MAX_ANSWER_BYTES.min(self.store.memory().limit_bytes()) {
            return Ok(());
        }
        let message = format!(
            "{url}: the rows asked for hold more than {MAX_ANSWER_BYTES} bytes, or more than fits in memory; ask for fewer at a time"
        );
        Err(Error::new(ErrorKind::ResourceExhausted, message))
    }

    /// Reads the rows at `offsets` from one row group. Returns several batches if the columns are too large to load at once.
    /// `offsets` must be ascending and distinct.
    async fn pick(
        self: &Arc<Self>,
        sources: &Arc<Vec<ColumnSource>>,
        read: &[usize],
        schema: &SchemaRef,
        group: RowGroupRef,
        mut offsets: Vec<u32>,
        answer_bytes: &AtomicU64,
    ) -> Result<Vec<RecordBatch>> {
        group.meter.row_groups.fetch_add(1, Ordering::Relaxed);
        let group = group.keeping(self.store.memory());
        let files: Vec<usize> = read.iter().filter_map(|&column| sources[column].file_column()).collect();
        let is_whole = self.store.pages.pageable(&group, &files).is_empty()
            && files.iter().all(|&column| self.store.pages.parted_holder(&group, column).is_none())
            && !self.store.pages.needs_windows(&group, &files, 0);
        let mut picked = Vec::new();
        while !offsets.is_empty() {
            let (chunks, rows) = if is_whole {
                let has_any = |rows: std::ops::Range<usize>| {
                    let first = offsets.partition_point(|&row| (row as usize) < rows.start);
                    offsets.get(first).is_some_and(|&row| (row as usize) < rows.end)
                };
                let wanted = WantedRows { count: offsets.len(), end: offsets.last().map_or(0, |&row| row as usize + 1), has_any };
                (self.store.loader.chunks_for(&group, &files, &wanted).await?, offsets.len())
            } else {
                let rows = Selection::of_rows(offsets.iter().map(|&row| row as usize), group.rows());
                self.store.pages.chunks_of_rows(&group, &files, &[], &rows).await?
            };
            let window = offsets.drain(..rows).collect();
            let rows =
                self.pick_from(chunks, Arc::clone(sources), read.to_vec(), Arc::clone(schema), group.clone(), window).await?;
            self.count_answer_bytes(group.footer.object.url(), answer_bytes, held_bytes(rows.columns()))?;
            picked.push(rows);
        }
        Ok(picked)
    }

    /// Decodes the rows at `offsets`. `chunks` has one chunk for each column of `read` that is stored in the file.
    async fn pick_from(
        &self,
        chunks: Vec<PinnedChunk>,
        sources: Arc<Vec<ColumnSource>>,
        read: Vec<usize>,
        schema: SchemaRef,
        group: RowGroupRef,
        offsets: Vec<u32>,
    ) -> Result<RecordBatch> {
        let is_short = offsets.len() * read.len() <= MAX_INLINE_VALUES
            && chunks.iter().all(|chunk| matches!(**chunk, flightcache_piece::Chunk::Pieces(_)));
        let offsets = UInt32Array::from(offsets);
        let of_group = group.clone();
        let pick = move || {
            let mut chunks = chunks.iter();
            let mut pick = |file: usize| {
                let chunk = chunks.next().ok_or_else(|| Error::internal("it was not read"))?;
                chunk.pick(&offsets, group.footer.field(file).data_type())
            };
            let arrays =
                read.iter().map(|&column| group.values(&sources[column], offsets.len(), &mut pick)).collect::<Result<_>>()?;
            batch(&schema, arrays, offsets.len())
        };
        if is_short {
            pick()
        } else {
            let what = format!("row group {}", of_group.row_group);
            let task = self.store.cores.compute(of_group.meter.payer(), pick);
            task.await.unwrap_or_else(|panic| Err(panicked(of_group.footer.object.url(), &what, panic)))
        }
    }
}

/// Validates a batch of row lookups against the object's `total` row count, and returns the row numbers of the valid lookups.
/// If a lookup has a row out of range, its entry in `counts` is replaced with an error.
fn retain_there(counts: &mut [Result<u32>], rows: &[u64], total: u64, url: &str) -> Vec<u64> {
    let mut there = Vec::with_capacity(rows.len());
    let mut left = rows;
    for count in counts {
        let Ok(length) = count else { continue };
        let (rows, rest) = left.split_at((*length as usize).min(left.len()));
        left = rest;
        match rows.iter().find(|&&row| row >= total) {
            None => there.extend_from_slice(rows),
            Some(row) => *count = Err(Error::invalid(format!("{url}: no row {row}, there are {total}"))),
        }
    }
    there
}
