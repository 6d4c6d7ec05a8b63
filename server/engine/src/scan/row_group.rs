//! One row group of a scan.
//!
//! 1. `selection.rs` finds the rows that match and are not deleted. Without a match, nothing else is loaded.
//! 2. The answer's columns are loaded. If they do not fit memory, that happens for a window of rows at a time.
//! 3. If all rows are asked for and the client takes column chunks, the chunks are sent in the form in which they are cached.
//! 4. Otherwise the selected rows are decoded, a batch at a time, and converted to the table's types.

use std::any::Any;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use arrow::array::{ArrayRef, Int64Array};
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::DataType;
use flightcache_base::telemetry::meter::add_time;
use flightcache_piece::{Chunk, ColumnReader, PIECE_ROWS, Selection, held_bytes};
use flightcache_proto::chunks::MAX_MEAN_ROW_BYTES;
use flightcache_proto::{Error, Result};
use flightcache_table::{ColumnSource, MappingRules};
use flightcache_tiers::memory::Lease;
use tokio_util::task::AbortOnDropHandle;

use super::piece_slices::{aligned_batch_rows, piece_slices};
use super::reuse_keys::PlannedUnit;
use super::selection::Selected;
use super::values::Loaded;
use super::{Batch, Delivery, Scanner, record_batch};
use crate::chunks::{ChunkSet, PinnedChunk, RowGroupRef, Store};
use crate::footers::panicked;
use crate::plan::ScanPlan;

/// Target size of a batch, in bytes of Arrow data. This size was measured to be the fastest on the wire.
const TARGET_BATCH_BYTES: u64 = 1 << 20;
/// Target size of a batch in bytes if the chunks are Parquet pages, which several threads decode.
const TARGET_DECODED_BYTES: u64 = 4 << 20;
/// The number of rows in a batch is a multiple of this, unless the batch would exceed `MAX_STEP_BYTES`.
const STEP_ROWS: u64 = 8_192;
/// Maximum estimated size of a batch in bytes. It is small because a reader that pauses keeps its batch.
const MAX_STEP_BYTES: u64 = 4 << 20;
const MAX_BATCH_ROWS: u64 = 128 * STEP_ROWS;
/// Minimum decoded size in bytes for a row group to be sent as encoded column chunks. Up to `SMALL_SET_BYTES`, record batches are
/// just as fast, so the chunks must take at most half as many bytes.
const MIN_SET_BYTES: u64 = 4 << 10;
const SMALL_SET_BYTES: u64 = 256 << 10;
/// Cached columns are sent in their encoded form only if that saves at least `1 / MIN_SAVED_SHARE` of their decoded Arrow size.
const MIN_SAVED_SHARE: u64 = 8;
/// Maximum size in bytes of Parquet pages that are sent undecoded even though they are hardly smaller than the decoded data.
/// The size is limited because the client cannot start decoding until all pages have arrived.
const MAX_UNSHRUNK_BYTES: u64 = 8 << 20;

impl RowGroupRef {
    /// Returns `rows` values of a table column, calling `read` to read a file column. Errors name the column.
    pub(super) fn values(
        &self,
        source: &ColumnSource,
        rows: usize,
        read: impl FnOnce(usize) -> Result<ArrayRef>,
    ) -> Result<ArrayRef> {
        let named = |error: Error| source.file_column().map_or_else(|| error.clone(), |column| self.column_error(column, &error));
        source.values(rows, read).map_err(named)
    }
}

/// A row group whose chunks are loaded.
pub(super) enum OpenRowGroup {
    /// No row matches.
    NoMatch,
    /// The selected rows, which are decoded a batch at a time.
    Rows(Box<RowGroupRows>),
    /// All rows, as column chunks in the form in which they are cached.
    Chunks(Box<RowGroupSets>),
}

/// The selected rows of a row group that were not sent yet.
///
/// If the reader pauses between two batches while other requests need memory, the decoders and their chunks are dropped. The
/// next batch then reloads the chunks for the remaining rows.
pub(super) struct RowGroupRows {
    scanner: Arc<Scanner>,
    plan: Arc<ScanPlan>,
    /// An index into the plan's objects.
    object: usize,
    group: RowGroupRef,
    rest: Selected,
    /// Number of rows that can still be read before the column readers must be reopened for the next range of rows.
    window_rows: usize,
    batch_rows: usize,
    takes_slices: bool,
    lease: Lease<DecodeState>,
}

/// A row group that is sent as column chunks.
pub(super) struct RowGroupSets {
    /// The rows that have not been sent yet. They are sent as record batches if the encoded chunks were dropped to free memory
    /// while the reader paused.
    pub(super) rest: RowGroupRows,
    lease: Lease<std::vec::IntoIter<ChunkSet>>,
}

impl RowGroupSets {
    /// Returns the next chunk set, or `None` if no set is left or the remaining rows must be sent as batches.
    pub(super) fn next(&mut self) -> Option<ChunkSet> {
        let mut sets = self.lease.take()?;
        let set = sets.next()?;
        self.lease.put(sets);
        Some(set)
    }

    /// Records that `rows` rows were sent as a chunk set.
    pub(super) fn sent(&mut self, rows: usize) {
        let _sent = self.rest.rest.rows.split_front(rows);
    }

    /// Records that the last set of encoded chunks was only partly sent. Its rows, and all later rows, are then sent as record
    /// batches.
    pub(super) fn abandon(&mut self) {
        self.lease.take();
    }
}

/// The decoder state that is kept between two batches, and may be dropped to free memory.
enum DecodeState {
    /// The next batch is decoded when the reader asks for it.
    Idle(ColumnReaders),
    /// The next batch is being decoded.
    Decoding(AbortOnDropHandle<Result<(Vec<ArrayRef>, ColumnReaders)>>),
}

/// The readers of the file columns that the output needs.
struct ColumnReaders {
    /// The column readers, each with the index of its column in the file, for error messages.
    readers: Vec<(usize, ColumnReader)>,
    /// For each output column, its source and the index of its reader.
    sources: Vec<(ColumnSource, Option<usize>)>,
    held: Arc<Vec<PinnedChunk>>,
    /// Whether any chunk consists of Parquet pages, which are slow to decode.
    is_slow: bool,
}

impl Scanner {
    /// Loads the columns that a scan needs of a row group.
    pub(super) async fn open_row_group(
        self: Arc<Self>,
        plan: Arc<ScanPlan>,
        object: usize,
        group: RowGroupRef,
        delivery: Delivery,
    ) -> Result<OpenRowGroup> {
        let selected = self.selector.selected_rows(&plan, object, &group).await?;
        self.open_selected(plan, object, group, selected, delivery).await
    }

    /// Loads the output columns for the selected rows of a row group.
    pub(super) async fn open_selected(
        self: Arc<Self>,
        plan: Arc<ScanPlan>,
        object: usize,
        group: RowGroupRef,
        mut rest: Selected,
        delivery: Delivery,
    ) -> Result<OpenRowGroup> {
        let Delivery { max_set_bytes, takes_slices, .. } = delivery;
        let rows = group.rows();
        let sources = &plan.objects[object].columns;
        if rest.rows.is_empty() {
            return Ok(OpenRowGroup::NoMatch);
        }
        if let Some(limit) = plan.request.limit {
            rest.rows.truncate(usize::try_from(limit).unwrap_or(rows));
        }
        let is_whole =
            rest.rows.len() == rows && plan.request.limit.is_none() && !plan.output.is_empty() && !plan.has_row_index();
        let as_chunk = |&column: &usize| match sources[column] {
            ColumnSource::File(column) if group.footer.may_send_chunks(column) => Some(column),
            _ => None,
        };
        let files: Option<Vec<usize>> = plan.output.iter().map(as_chunk).collect();
        let lease = self.store.memory().lease();
        let mut rows = RowGroupRows {
            scanner: Arc::clone(&self),
            plan,
            object,
            group,
            rest,
            window_rows: 0,
            batch_rows: 1,
            takes_slices,
            lease,
        };
        let mut looked_up = None;
        if let Some(files) =
            files.filter(|files| max_set_bytes > 0 && is_whole && !self.store.pages.needs_windows(&rows.group, files, 0))
        {
            let mut chunks = self.store.loader.chunks(&rows.group, &files).await?;
            rows.group.keep_only(&[]);
            if plain_bytes(&chunks) >= MIN_SET_BYTES {
                self.store.encoder.encode_viewed_fields(&rows.group, &files, &mut chunks).await;
            }
            if chunk_set_benefit(&chunks) == Some(ChunkSetBenefit::ClientDecodes) {
                self.store.encoder.encode_if_shared(&rows.group, &files, &mut chunks).await;
            }
            let chunks = Arc::new(chunks);
            if chunk_set_benefit(&chunks).is_some()
                && chunks.iter().map(|chunk| chunk.row_bytes()).fold(1, u64::saturating_add) <= MAX_MEAN_ROW_BYTES
                && let Some(sets) = rows.group.chunk_sets(&chunks, max_set_bytes)
            {
                rows.group.meter.row_groups_as_chunks.fetch_add(1, Ordering::Relaxed);
                let lease = self.store.memory().lease();
                lease.put(sets.into_iter());
                return Ok(OpenRowGroup::Chunks(Box::new(RowGroupSets { rest: rows, lease })));
            }
            looked_up = Some(files.into_iter().zip(chunks.iter().cloned()).collect());
        }
        // Open the columns, but do not decode a batch until the consumer requests it. Several row groups are opened in advance,
        // and a decoded batch for each would take a lot of memory.
        let columns = rows.open(looked_up).await?;
        rows.lease.put(DecodeState::Idle(columns));
        Ok(OpenRowGroup::Rows(Box::new(rows)))
    }
}

impl RowGroupRows {
    fn sources(&self) -> impl Iterator<Item = &ColumnSource> {
        self.plan.output.iter().map(|&column| &self.plan.objects[self.object].columns[column])
    }

    /// Opens column readers that are positioned at the next batch. `looked_up` maps file columns to chunks that are already
    /// loaded. If it is `None`, the chunks are loaded now.
    async fn open(&mut self, looked_up: Option<HashMap<usize, PinnedChunk>>) -> Result<ColumnReaders> {
        let unit = PlannedUnit::find(&self.plan, self.object, &self.group)?;
        let Loaded { chunks, stored_as, columns: sources, rows: window_rows } = if let Some(mut chunks) = looked_up {
            let files = unit.object.file_columns(&self.plan.output);
            let chunks = files.iter().filter_map(|column| chunks.remove(column)).collect();
            let mut loaded = Loaded::of_files(&self.group, &files, chunks, self.rest.rows.len());
            self.sources().for_each(|source| loaded.add(source, &files));
            loaded
        } else {
            self.scanner.selector.load(unit, &self.group, &self.plan.output, &[], &self.rest.rows).await?
        };
        self.group.keep_only(&[]);
        self.window_rows = window_rows;
        let window = self.rest.rows.clone().split_front(window_rows);
        let is_slow = chunks.iter().any(|chunk| matches!(**chunk, Chunk::Parquet(_)));
        let constants = self
            .sources()
            .filter_map(|source| if let ColumnSource::Constant(value) = source { Some(value.size() as u64) } else { None });
        let row_bytes = chunks.iter().map(|chunk| chunk.row_bytes()).chain(constants).fold(1, u64::saturating_add);
        let target = if is_slow { TARGET_DECODED_BYTES } else { TARGET_BATCH_BYTES };
        let steps = (target / row_bytes / STEP_ROWS).max(1) * STEP_ROWS;
        self.batch_rows = steps.min(MAX_BATCH_ROWS).min(MAX_STEP_BYTES / row_bytes).max(1) as usize;
        if self.takes_slices && !is_slow && self.rest.rows.mask().is_none() {
            self.batch_rows = aligned_batch_rows(chunks.iter().map(|chunk| &**chunk), self.batch_rows);
        }
        let open = |((column, data_type), chunk): ((usize, DataType), &PinnedChunk)| {
            let reader = ColumnReader::open(chunk, &window, self.batch_rows, &data_type);
            Ok((column, reader.map_err(|error| self.group.column_error(column, &error))?))
        };
        let readers = stored_as.into_iter().zip(&chunks).map(open).collect::<Result<Vec<_>>>()?;
        let parquet_chunks = chunks.iter().filter(|chunk| matches!(***chunk, Chunk::Parquet(_))).count();
        self.scanner.store.metrics().decoded_chunks.inc_by(parquet_chunks as u64);
        self.batch_rows = readers.iter().map(|(_, reader)| reader.max_rows()).fold(self.batch_rows, usize::min);
        Ok(ColumnReaders { readers, sources, held: Arc::new(chunks), is_slow })
    }

    fn next_rows(&self) -> Selection {
        let mut rest = self.rest.rows.clone();
        rest.split_front(self.batch_rows.min(self.window_rows))
    }

    /// Stores the column readers until the next batch is requested. They may be dropped in the meantime to free memory. If
    /// decoding is slow, this also starts decoding the next batch.
    fn put(&self, columns: ColumnReaders) {
        let between = if columns.is_slow {
            let (store, group, next) = (Arc::clone(&self.scanner.store), self.group.clone(), self.next_rows());
            DecodeState::Decoding(AbortOnDropHandle::new(tokio::spawn(columns.decode(store, group, next))))
        } else {
            DecodeState::Idle(columns)
        };
        self.lease.put(between);
    }

    /// Returns the next batch, or `None` after the last batch.
    pub(super) async fn next_batch(&mut self) -> Result<Option<Batch>> {
        if self.rest.rows.is_empty() && !self.rest.is_finished() {
            let unit = PlannedUnit::find(&self.plan, self.object, &self.group)?;
            self.scanner.selector.select_more(&mut self.rest, unit, &self.group).await?;
        }
        if self.rest.rows.is_empty() {
            return Ok(None);
        }
        let decoded = match self.lease.take() {
            Some(DecodeState::Decoding(task)) => {
                let what = format!("row group {}", self.group.row_group);
                task.await.unwrap_or_else(|panic| Err(panicked(self.group.footer.object.url(), &what, panic)))
            }
            Some(DecodeState::Idle(columns)) => match self.whole_pieces(&columns) {
                Some(arrays) => Ok((arrays, columns)),
                None => self.read(columns).await,
            },
            // There are no open readers: either they reached the end of the loaded rows, or they were dropped to free memory
            // while the client paused.
            None => {
                let columns = self.open(None).await?;
                self.read(columns).await
            }
        };
        let (arrays, columns) = decoded?;
        let selected = self.rest.rows.split_front(arrays.first().map_or(self.batch_rows, |array| array.len()));
        let rows = selected.len();
        let read = |at: Option<usize>| Ok(Arc::clone(&arrays[at.ok_or_else(|| Error::internal("a column was not read"))?]));
        let output = columns.sources.iter().map(|(source, at)| self.group.values(source, rows, |_| read(*at)));
        let mut output = output.collect::<Result<Vec<_>>>()?;
        self.check_required(&output)?;
        if self.plan.has_row_index() {
            let group_start = PlannedUnit::find(&self.plan, self.object, &self.group)?.row_group.first_row;
            let first = group_start + selected.range().start as u64;
            let mask = selected.mask().unwrap_or_else(|| BooleanBuffer::new_set(rows));
            output.push(Arc::new(Int64Array::from_iter_values(mask.set_indices().map(|at| (first + at as u64).cast_signed()))));
        }
        let held: Arc<dyn Any + Send + Sync> = Arc::new(self.scanner.store.memory().charge(held_bytes(&output) as u64));
        self.window_rows -= rows;
        if self.window_rows > 0 {
            self.put(columns);
        }
        Ok(Some(Batch { rows: record_batch(&self.plan.schema, output, rows)?, held: Some(held) }))
    }

    /// Fails if a required column has NULLs. A table's metadata may require a column that its files declare as nullable.
    fn check_required(&self, output: &[ArrayRef]) -> Result<()> {
        let mut columns = self.plan.schema.fields().iter().zip(output).zip(self.sources());
        let Some(((field, _), source)) = columns.find(|((field, array), _)| !field.is_nullable() && array.null_count() > 0)
        else {
            return Ok(());
        };
        let rules =
            MappingRules { is_declared: true, table: Some(self.plan.request.url.as_str().into()), ..MappingRules::default() };
        Err(self.group.column_error(source.file_column().unwrap_or_default(), &rules.lacks_values(field)))
    }

    /// Decodes the next rows, on this thread if that is quick and on blocking threads otherwise.
    async fn read(&self, columns: ColumnReaders) -> Result<(Vec<ArrayRef>, ColumnReaders)> {
        let next = self.next_rows();
        if columns.is_slow {
            return columns.decode(Arc::clone(&self.scanner.store), self.group.clone(), next).await;
        }
        let started = Instant::now();
        let slices = self.slices(&columns, &next);
        let ColumnReaders { mut readers, sources, held, is_slow } = columns;
        let read = |((column, reader), slice): (&mut (usize, ColumnReader), Option<ArrayRef>)| match slice {
            Some(slice) => Ok(slice),
            None => reader.read(&next).map_err(|error| self.group.column_error(*column, &error)),
        };
        let arrays = readers.iter_mut().zip(slices).map(read).collect::<Result<Vec<_>>>()?;
        add_time(&self.group.meter.decode_us, started.elapsed());
        Ok((arrays, ColumnReaders { readers, sources, held, is_slow }))
    }

    /// Returns the `rows` of each file column as a slice of a cached array, or `None` for a column that must be decoded.
    fn slices(&self, columns: &ColumnReaders, rows: &Selection) -> Vec<Option<ArrayRef>> {
        if !self.takes_slices {
            return vec![None; columns.readers.len()];
        }
        let mut slices = piece_slices(columns.held.iter().map(|chunk| &**chunk), rows, self.scanner.store.memory());
        for (slice, (column, _)) in slices.iter_mut().zip(&columns.readers) {
            slice.take_if(|slice| slice.data_type() != self.group.footer.field(*column).data_type());
        }
        slices
    }

    /// Returns all remaining rows of the current cached arrays as one batch of zero-copy slices, or `None` if some column
    /// cannot be sliced. A shorter batch would save no memory, because a slice keeps its whole array alive.
    fn whole_pieces(&self, columns: &ColumnReaders) -> Option<Vec<ArrayRef>> {
        let is_as_cached = self.takes_slices
            && self.plan.request.compression.is_none()
            && self.rest.rows.len() == self.rest.rows.range().len()
            && self.sources().all(|source| matches!(source, ColumnSource::File(_)));
        if !is_as_cached || columns.is_slow {
            return None;
        }
        let rows = self.rest.rows.clone().split_front(PIECE_ROWS - self.rest.rows.range().start % PIECE_ROWS);
        self.slices(columns, &rows).into_iter().collect()
    }
}

/// The reason to send column chunks instead of record batches, although chunks must be checksummed and assembled.
#[derive(Clone, Copy, PartialEq)]
enum ChunkSetBenefit {
    FewerBytes,
    /// The chunks are hardly smaller than the batches, but this server need not decode their Parquet pages.
    ClientDecodes,
}

/// Returns the approximate size of `chunks` as Arrow, in bytes.
fn plain_bytes(chunks: &[PinnedChunk]) -> u64 {
    chunks.iter().map(|chunk| chunk.row_bytes().saturating_mul(chunk.rows() as u64)).fold(0, u64::saturating_add)
}

/// Returns why `chunks` should be sent as they are, or `None` if record batches are faster.
fn chunk_set_benefit(chunks: &[PinnedChunk]) -> Option<ChunkSetBenefit> {
    let plain_bytes = plain_bytes(chunks);
    let bytes: u64 = chunks.iter().map(|chunk| chunk.weight_bytes() as u64).sum();
    let is_smaller = bytes <= plain_bytes - plain_bytes / MIN_SAVED_SHARE;
    let has_parquet = chunks.iter().any(|chunk| matches!(**chunk, Chunk::Parquet(_)));
    let benefit = if is_smaller { ChunkSetBenefit::FewerBytes } else { ChunkSetBenefit::ClientDecodes };
    if plain_bytes < SMALL_SET_BYTES {
        return (plain_bytes >= MIN_SET_BYTES && 2 * bytes <= plain_bytes).then_some(benefit);
    }
    (is_smaller || (has_parquet && bytes <= MAX_UNSHRUNK_BYTES)).then_some(benefit)
}

fn read_all(readers: &mut [(usize, ColumnReader)], next: &Selection, group: &RowGroupRef) -> Result<Vec<ArrayRef>> {
    let read = |(column, reader): &mut (usize, ColumnReader)| reader.read(next).map_err(|e| group.column_error(*column, &e));
    readers.iter_mut().map(read).collect()
}

impl ColumnReaders {
    /// Decodes the next rows on blocking threads, as many as there are idle cores.
    ///
    /// If the scan is cancelled, those threads still finish their rows, and keep their cores until then. A panic there
    /// becomes an error that names the object.
    async fn decode(self, store: Arc<Store>, group: RowGroupRef, next: Selection) -> Result<(Vec<ArrayRef>, Self)> {
        let Self { mut readers, sources, held, is_slow } = self;
        let tasks = store.cores.idle_cores().clamp(1, readers.len().max(1));
        let a_task = readers.len().div_ceil(tasks).max(1);
        let mut decoding = Vec::with_capacity(tasks);
        while !readers.is_empty() {
            let mut some: Vec<_> = readers.drain(..a_task.min(readers.len())).collect();
            let (group, next, metrics) = (group.clone(), next.clone(), Arc::clone(store.metrics()));
            decoding.push(store.cores.compute(group.meter.payer(), move || {
                let started = Instant::now();
                let arrays = read_all(&mut some, &next, &group)?;
                add_time(&group.meter.decode_us, started.elapsed());
                metrics.decode_seconds.observe(started.elapsed().as_secs_f64());
                Ok((arrays, some))
            }));
        }
        let mut arrays = Vec::new();
        for task in decoding {
            let what = format!("row group {}", group.row_group);
            let decoded: Result<_> = task.await.unwrap_or_else(|panic| Err(panicked(group.footer.object.url(), &what, panic)));
            let (some, read) = decoded?;
            arrays.extend(some);
            readers.extend(read);
        }
        Ok((arrays, Self { readers, sources, held, is_slow }))
    }
}
