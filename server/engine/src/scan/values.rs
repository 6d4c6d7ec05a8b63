//! Loads the column chunks of a row group. The results of an expensive function call are represented as a chunk too, so
//! filters, aggregates and projections treat them like a column of the file.
//!
//! | a request needs the values of | they are computed for all rows, encoded and published |
//! |---|---|
//! | half of the rows or more | at once |
//! | at least one row in 128 | when another request needs as many |
//! | fewer rows, a column that does not fit memory, or a granted view | never |
//!
//! Otherwise, and if that fails, only the selected rows are computed. Published values depend on neither the filter nor deleted
//! rows. Calls run under the guard, and dropping the request stops them.
//!
//! Functions of lists are never published, because they are cheap on encoded chunks (`list_values.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use arrow::array::{Array as _, ArrayRef, AsArray as _, BooleanArray, new_null_array};
use arrow::compute::{cast, take};
use arrow::datatypes::DataType;
use datafusion::physical_expr_common::utils::scatter;
use flightcache_base::eager_task;
use flightcache_base::telemetry::meter::add_time;
use flightcache_piece::{Chunk, ColumnReader, PIECE_ROWS, Piece, PieceList, PieceReader, Selection};
use flightcache_proto::{Error, Populate, Result};
use flightcache_table::ColumnSource;

use super::list_values::of_encoded_lists;
use super::reuse_keys::PlannedUnit;
use super::selection::RowSelector;
use crate::chunks::{PinnedChunk, RowGroupRef};
use crate::guard;
use crate::reuse::{Publisher, ResultKind, Reuse};

const AT_ONCE_SHARE: usize = 2;
const REPEATED_SHARE: usize = 128;
/// Approximate number of bytes of text that are decoded at a time.
const STEP_BYTES: u64 = 4 << 20;
/// Maximum bytes of uncached function results to compute at a time. Once this size is exceeded, the remaining rows are left for
/// the next call.
const WINDOW_BYTES: usize = 16 << 20;
/// Length of the shared array of NULLs that is used as a placeholder for long runs of unselected rows.
pub(super) const GAP_ROWS: usize = 8 << 10;

/// The chunks of some columns of a table.
pub(super) struct Loaded {
    pub(super) chunks: Vec<PinnedChunk>,
    /// For each chunk, the index of its column in the file (for error messages), and its data type.
    pub(super) stored_as: Vec<(usize, DataType)>,
    /// For each column, its source and the index of the chunk that the source reads.
    pub(super) columns: Vec<(ColumnSource, Option<usize>)>,
    /// Number of selected rows, counted from the first, that the chunks cover.
    pub(super) rows: usize,
}

impl Loaded {
    /// Wraps `chunks`, which must belong to the file columns `files`, in ascending order.
    pub(super) fn of_files(group: &RowGroupRef, files: &[usize], chunks: Vec<PinnedChunk>, rows: usize) -> Self {
        let stored_as = files.iter().map(|&file| (file, group.footer.field(file).data_type().clone())).collect();
        Self { chunks, stored_as, columns: Vec::new(), rows }
    }

    /// Adds a column that is a constant, or is read from one of the chunks of `files`.
    pub(super) fn add(&mut self, source: &ColumnSource, files: &[usize]) {
        self.columns.push((source.clone(), source.file_column().and_then(|file| files.binary_search(&file).ok())));
    }
}

impl RowSelector {
    /// Loads the chunks of table columns, as `ChunkLoader::chunks_of_rows` does for file
    /// columns.
    pub(super) async fn load(
        &self,
        unit: PlannedUnit<'_>,
        group: &RowGroupRef,
        columns: &[usize],
        later: &[usize],
        rows: &Selection,
    ) -> Result<Loaded> {
        let sources = &unit.object.columns;
        let type_of = |column: usize| unit.plan.table.field(column).data_type().clone();
        let mut values = BTreeMap::new();
        let mut missing = Vec::new();
        for &column in columns.iter().filter(|&&column| sources[column].is_computed()) {
            match Box::pin(self.shared_values(unit, group, column, rows.len())).await {
                Some(pieces) => drop(values.insert(column, (pieces.weight_bytes(), pieces))),
                None if missing.contains(&column) => {}
                None => missing.push(column),
            }
        }
        let read: Vec<usize> = columns.iter().copied().filter(|column| !values.contains_key(column)).collect();
        let files = unit.object.file_columns(&read);
        let (chunks, window_rows) = self.store.pages.chunks_of_rows(group, &files, later, rows).await?;
        let mut loaded = Loaded::of_files(group, &files, chunks, window_rows);
        if !missing.is_empty() {
            let calls = missing.iter().map(|&column| (sources[column].clone(), type_of(column))).collect();
            let texts = files.iter().copied().zip(loaded.chunks.iter().cloned()).collect();
            let work = Computation { group: group.clone(), texts, calls, rows: rows.clone().split_front(window_rows) };
            let computed = guard::offload(&group.meter, "the expression", move || work.run_window());
            let (computed, rows) = Box::pin(computed).await?;
            loaded.rows = rows;
            values.extend(missing.into_iter().zip(computed));
        }
        for &column in columns {
            let Some(((bytes, pieces), file)) = values.get(&column).zip(sources[column].file_column()) else {
                loaded.add(&sources[column], &files);
                continue;
            };
            loaded.columns.push((ColumnSource::File(file), Some(loaded.chunks.len())));
            loaded.chunks.push(self.store.tiers.computed_chunk(pieces.clone(), *bytes as u64));
            loaded.stored_as.push((file, type_of(column)));
        }
        Ok(loaded)
    }

    /// Returns a computed column's values for all rows, if they are cached or are worth caching for a request that needs `rows`
    /// rows.
    async fn shared_values(&self, unit: PlannedUnit<'_>, group: &RowGroupRef, column: usize, rows: usize) -> Option<PieceList> {
        let may_share = self.results.is_on() && unit.object.columns[column].list_call().is_none();
        let key = may_share.then(|| unit.values_key(column, None))??;
        let file = unit.object.columns[column].file_column()?;
        let sightings = self.results.sightings();
        // One request may need these values twice: for its filter and for its output. Count only the first use, so that the
        // second is not mistaken for a repeated query.
        let is_first_use = !sightings.note(&unit.values_key(column, Some(group.request))?);
        let is_worth_it = group.populate == Populate::Auto
            && !group.meter.is_concealed()
            && rows * REPEATED_SHARE >= group.rows()
            && (rows * AT_ONCE_SHARE >= group.rows() || is_first_use && sightings.note(&key))
            && !self.store.pages.needs_windows(group, &[file], 0);
        let found = if is_worth_it {
            self.results.look_up::<PieceList>(&key, group.request).await
        } else {
            Reuse::Hit(self.results.get(&key, group.request)?)
        };
        match found {
            Reuse::Hit(values) => {
                if is_first_use {
                    self.results.count_reuse(ResultKind::Values, &group.meter);
                    self.store.usage.count_demand(group, &[file], group.ranges(&[file]));
                }
                if is_first_use && values.mark_reused() {
                    self.settle_inputs(unit, &[column]);
                }
                Some(PieceList::clone(&values))
            }
            Reuse::Compute(publisher) if publisher.is_wanted() => {
                let calls = vec![(unit.object.columns[column].clone(), unit.plan.table.field(column).data_type().clone())];
                let (store, group, max_bytes) = (Arc::clone(&self.store), group.clone(), self.results.max_result_bytes());
                // Compute in a separate task. Other requests may wait for this result, so it must make progress even if this
                // request's client stops reading.
                let publish = eager_task::spawn(async move {
                    let texts = [file].into_iter().zip(store.loader.chunks(&group, &[file]).await.ok()?).collect();
                    Computation { rows: Selection::all(group.rows()), group, texts, calls }.publish(publisher, max_bytes).await
                });
                publish.await.ok()?
            }
            Reuse::Compute(_) => None,
        }
    }
}

/// The work of evaluating computed columns on selected rows.
struct Computation {
    group: RowGroupRef,
    /// The input chunks of the function calls, keyed by their column index in the file.
    texts: BTreeMap<usize, PinnedChunk>,
    /// The source and the type of each column.
    calls: Vec<(ColumnSource, DataType)>,
    rows: Selection,
}

impl Computation {
    /// Evaluates the single computed column and caches its values, unless they exceed `max_bytes` or evaluation fails for some
    /// row.
    async fn publish(self, publisher: Publisher, max_bytes: u64) -> Option<PieceList> {
        let meter = Arc::clone(&self.group.meter);
        let all_rows = self.rows.len();
        // Exempt the encoder from resource limits. Exceeding a limit unwinds the stack, which could corrupt encoder state that
        // all requests share.
        let encode = |array| flightcache_guard::exempt(|| Piece::new(array));
        let computed = guard::offload(&meter, "the expression", move || self.run(encode, max_bytes as usize)).await;
        let Some((bytes, pieces)) = computed.ok().filter(|(_, rows)| *rows == all_rows).and_then(|(mut all, _)| all.pop()) else {
            publisher.bypass();
            return None;
        };
        publisher.publish(pieces.clone(), bytes as u64);
        Some(pieces)
    }

    /// Like [`Computation::run`], for values that only this request uses. Lists stay encoded where possible.
    fn run_window(mut self) -> Result<(Vec<(usize, PieceList)>, usize)> {
        let started = Instant::now();
        let each_bytes = WINDOW_BYTES / self.calls.len();
        let mut columns = Vec::new();
        for (source, returns) in std::mem::take(&mut self.calls) {
            let values = self.of_lists(&source, &returns, each_bytes)?;
            self.calls.extend(values.is_none().then_some((source, returns)));
            columns.push(values);
        }
        add_time(&self.group.meter.decode_us, started.elapsed());
        let max_bytes = each_bytes * self.calls.len();
        let (decoded, rows) =
            if self.calls.is_empty() { (Vec::new(), self.rows.len()) } else { self.run(Piece::Arrow, max_bytes)? };
        let mut decoded = decoded.into_iter();
        Ok((columns.into_iter().filter_map(|values| values.or_else(|| decoded.next())).collect(), rows))
    }

    /// Computes one column with [`of_encoded_lists`]. Returns `None` if its input has to be decoded.
    fn of_lists(&mut self, source: &ColumnSource, returns: &DataType, max_bytes: usize) -> Result<Option<(usize, PieceList)>> {
        let Some((call, file)) = source.list_call().zip(source.file_column()) else { return Ok(None) };
        let chunk = self.texts.get(&file).map(|chunk| &**chunk).filter(|chunk| chunk.has_encoded_lists());
        let Some(Chunk::Pieces(lists)) = chunk else { return Ok(None) };
        let of_decoded = |piece: &Piece| {
            let lists = PieceReader::new(piece, self.group.footer.field(file).data_type()).read(0..piece.rows(), None)?;
            evaluate(&self.group, source, &lists)
        };
        of_encoded_lists((call, returns), lists, &mut self.rows, max_bytes, &of_decoded)
    }

    /// Evaluates the computed columns for the selected rows in order, stopping once the results exceed `max_bytes`. Returns the
    /// size and the data of each column, and the number of rows evaluated. All other rows of the row group are NULL.
    fn run(self, piece: fn(ArrayRef) -> Piece, max_bytes: usize) -> Result<(Vec<(usize, PieceList)>, usize)> {
        let Self { group, mut texts, calls, mut rows } = self;
        let started = Instant::now();
        texts.retain(|file, _| calls.iter().any(|(source, _)| source.file_column() == Some(*file)));
        let row_bytes = texts.values().map(|chunk| chunk.row_bytes()).fold(1, u64::saturating_add);
        let mut step = 1 << (STEP_BYTES / row_bytes).clamp(1, PIECE_ROWS as u64).ilog2();
        let mut readers = BTreeMap::new();
        for (&file, chunk) in &texts {
            let data_type = group.footer.field(file).data_type();
            // Do not evaluate on the dictionary if the user has access only through a view, because the dictionary also holds
            // values from rows that the view hides.
            let has_codes = chunk.is_dictionary() && *data_type == DataType::Utf8 && !group.meter.is_concealed();
            let codes = DataType::Dictionary(Box::new(DataType::Int32), Box::new(DataType::Utf8));
            let reader = ColumnReader::open(chunk, &rows, step, if has_codes { &codes } else { data_type });
            readers.insert(file, reader.map_err(|error| group.column_error(file, &error))?);
        }
        step = readers.values().map(ColumnReader::max_rows).fold(step, usize::min).max(1);
        let nulls: Vec<ArrayRef> = calls.iter().map(|(_, data_type)| new_null_array(data_type, GAP_ROWS)).collect();
        let mut columns = vec![(0, Vec::new()); calls.len()];
        let mut end = 0;
        let mut computed_rows = 0;
        while !rows.is_empty() && columns.iter().map(|(bytes, _)| bytes).sum::<usize>() <= max_bytes {
            let next = rows.split_front(step);
            let read = |(&file, reader): (&usize, &mut ColumnReader)| {
                Ok((file, reader.read(&next).map_err(|error| group.column_error(file, &error))?))
            };
            let arrays = readers.iter_mut().map(read).collect::<Result<BTreeMap<_, _>, Error>>()?;
            let skipped = next.mask().and_then(|mask| mask.set_indices().next()).unwrap_or(0);
            let span = next.range().start + skipped..next.end();
            let mask = next.mask().map(|mask| BooleanArray::new(mask.slice(skipped, span.len()), None));
            for (at, ((source, _), (bytes, pieces))) in calls.iter().zip(&mut columns).enumerate() {
                let text = source.file_column().and_then(|file| arrays.get(&file)).ok_or_else(|| failed("it was not read"))?;
                let values = evaluate(&group, source, text)?;
                let values = piece(mask.as_ref().map_or(Ok(Arc::clone(&values)), |mask| scatter(mask, &values)).map_err(failed)?);
                *bytes += values.weight_bytes();
                pieces.extend(gap(&nulls[at], span.start - end).chain([values]));
            }
            end = span.end;
            computed_rows += next.len();
        }
        add_time(&group.meter.decode_us, started.elapsed());
        let finish = |(at, (bytes, pieces)): (usize, (usize, Vec<Piece>))| {
            (bytes, pieces.into_iter().chain(gap(&nulls[at], group.rows() - end)).collect())
        };
        Ok((columns.into_iter().enumerate().map(finish).collect(), computed_rows))
    }
}

/// Returns pieces of NULLs for `rows` rows, which share the array `nulls` of `GAP_ROWS` rows.
pub(super) fn gap(nulls: &ArrayRef, rows: usize) -> impl Iterator<Item = Piece> {
    (0..rows).step_by(GAP_ROWS).map(move |start| Piece::Arrow(nulls.slice(0, GAP_ROWS.min(rows - start))))
}

/// Evaluates a call once for each value of a dictionary, unless there are fewer rows than values.
fn evaluate(group: &RowGroupRef, source: &ColumnSource, text: &ArrayRef) -> Result<ArrayRef, Error> {
    let call = |text: &ArrayRef| group.values(source, text.len(), |_| Ok(Arc::clone(text)));
    let Some(dictionary) = text.as_any_dictionary_opt() else { return call(text) };
    match (dictionary.values().len() < text.len()).then(|| call(dictionary.values())) {
        Some(Ok(values)) => take(&values, dictionary.keys(), None).map_err(failed),
        _ => call(&cast(text, dictionary.values().data_type()).map_err(failed)?),
    }
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::internal(format!("computing a column: {error}"))
}
