//! Evaluates a scan's filter on one row group.
//!
//! 1. The conjuncts that statistics did not prove are put in order (`filter/order.rs`). Each is evaluated only on the rows that are left.
//!    Of columns that are not cached, the page index may rule out rows first (`filter/pages.rs`). So may `indexes.rs`.
//! 2. Comparisons, lists and key sets are evaluated on the encoded chunk. Where the file has another type than the table, their values are
//!    rewritten to the file's type, if that is exact.
//! 3. Any other conjunct of one column is evaluated once for each value of a dictionary.
//! 4. The rest is evaluated on decoded arrays.
//! 5. An expensive function is computed only when its conjunct is evaluated, and only for the remaining rows (`values.rs`).
//!
//! Example: `l_comment LIKE '%x%' AND l_shipdate < '1994-01-01'`. The dates are compared without decoding them. Then the comments of the rows
//! with earlier dates are searched.

mod decoded;
mod encoded;
mod order;
mod pages;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use arrow::array::BooleanBufferBuilder;
use arrow::buffer::BooleanBuffer;
use arrow::datatypes::DataType;
use flightcache_base::telemetry::meter::add_time;
use flightcache_piece::{Chunk, Selection};
use flightcache_proto::Result;
use flightcache_table::ColumnSource;

use super::indexes::Search;
use super::reuse_keys::PlannedUnit;
use super::selection::RowSelector;
use super::values::Loaded;
use crate::chunks::{PinnedChunk, RowGroupRef};
use crate::filter::Conjunct;
use crate::footers::panicked;
use crate::guard;

/// Maximum total size in bytes of a filter's input columns for the filter to be evaluated directly on the async thread.
const MAX_INLINE_BYTES: usize = 256 << 10;
/// Maximum total number of encoded values that cheap comparisons process on the async thread. That takes about a millisecond.
const MAX_INLINE_VALUES: usize = 2 << 20;

/// Pruning by the page index counts as selective if it leaves at most `1 / FEW_ROWS_SHARE` of a row group's rows.
const FEW_ROWS_SHARE: usize = 8;

/// The values of a column of the table in one row group.
struct FilterColumn {
    source: ColumnSource,
    /// The file's chunk and its type, unless the source is a constant.
    chunk: Option<(PinnedChunk, DataType)>,
}

/// The rows of a row group that a filter was not evaluated on yet.
pub(super) struct Unfiltered {
    conjuncts: Vec<Arc<Conjunct>>,
    pub(super) rows: Selection,
    /// Columns that are needed after filtering. Their pages are fetched together with the pages of the filter's columns.
    later: Vec<usize>,
}

impl RowSelector {
    /// Returns a mask of the `live` (not deleted) rows of a row group that satisfy all conjuncts. Optional dynamic filters may
    /// be skipped if they remove few rows.
    pub(super) async fn matching(
        &self,
        conjuncts: &[Arc<Conjunct>],
        unit: PlannedUnit<'_>,
        live: Option<BooleanBuffer>,
        group: &RowGroupRef,
    ) -> Result<BooleanBuffer> {
        let mut rest = self.unfiltered(conjuncts, unit, live, group).await?;
        let mut found = self.next_matching(&mut rest, unit, group).await?;
        while !rest.rows.is_empty() {
            found |= &self.next_matching(&mut rest, unit, group).await?;
        }
        Ok(found)
    }

    /// Prepares to filter a row group. Returns the `live` (not deleted) rows that remain after pruning by the Parquet page
    /// index and by cached value indexes.
    pub(super) async fn unfiltered(
        &self,
        conjuncts: &[Arc<Conjunct>],
        unit: PlannedUnit<'_>,
        mut live: Option<BooleanBuffer>,
        group: &RowGroupRef,
    ) -> Result<Unfiltered> {
        // If the page index narrows the filter to a few pages, those pages probably contain a match. The output columns will
        // then be needed too, so fetch their pages together with the filter's pages.
        let mut later = Vec::new();
        if let Some(rows) = self.rows_by_page_index(unit, conjuncts, group).await? {
            live = Some(live.map_or_else(|| rows.clone(), |live| &live & &rows));
            if rows.count_set_bits() <= group.rows() / FEW_ROWS_SHARE {
                later = unit.object.file_columns(&unit.plan.output);
            }
        }
        let live = self.indexes.rows_by_indexes(conjuncts, unit, live, group);
        let rows = live.map_or_else(|| Selection::all(group.rows()), Selection::matching);
        Ok(Unfiltered { conjuncts: conjuncts.to_vec(), rows, later })
    }

    /// Filters as many rows of `rest` as fit in memory, usually all, and removes them from `rest`. Returns the matching rows as a
    /// mask of the row group.
    pub(super) async fn next_matching(
        &self,
        rest: &mut Unfiltered,
        unit: PlannedUnit<'_>,
        group: &RowGroupRef,
    ) -> Result<BooleanBuffer> {
        let mut steps = order::steps(&rest.conjuncts, group.row_group, unit.plan.may_skip_hints());
        let postponed = order::postpone_calls(&mut steps, &unit.object.columns);
        if steps.is_empty() || rest.rows.is_empty() {
            return Ok(mask_of(&rest.rows.split_front(usize::MAX), group.rows()));
        }
        let mut read: Vec<usize> = steps.iter().flat_map(|step| step[0].columns()).copied().collect();
        read.sort_unstable();
        read.dedup();
        let Loaded { chunks, stored_as, columns, rows } = self.load(unit, group, &read, &rest.later, &rest.rows).await?;
        let window = rest.rows.split_front(rows);
        let live = (rows < group.rows()).then(|| mask_of(&window, group.rows()));
        let is_open_ended = steps.iter().flatten().any(|conjunct| conjunct.is_open_ended());
        let is_quick = chunks.iter().map(|chunk| chunk.weight_bytes()).sum::<usize>() <= MAX_INLINE_BYTES
            || chunks.iter().all(|chunk| matches!(**chunk, Chunk::Pieces(_)))
                && steps.iter().flatten().all(|conjunct| order::is_cheap(conjunct))
                && steps.len().saturating_mul(group.rows()) <= MAX_INLINE_VALUES;
        let column = move |(source, at): (_, Option<usize>)| FilterColumn {
            source,
            chunk: at.map(|at| (chunks[at].clone(), stored_as[at].1.clone())),
        };
        let columns: BTreeMap<usize, FilterColumn> = read.into_iter().zip(columns.into_iter().map(column)).collect();
        let of_group = group.clone();
        let metrics = Arc::clone(&self.metrics);
        let evaluate = move || {
            let started = Instant::now();
            let matching = matching(&steps, &columns, live, &of_group);
            add_time(&of_group.meter.filter_us, started.elapsed());
            metrics.filter_seconds.observe(started.elapsed().as_secs_f64());
            let figures = [("flightcache.row_group", u64::from(of_group.row_group))];
            flightcache_guard::exempt(|| of_group.meter.stage("filter", started, &figures));
            matching
        };
        // A filter of unbounded cost may never finish, so it must not occupy an async thread, or hold a CPU permit that other
        // scans wait for.
        let (found, searches) = if is_open_ended {
            guard::offload(&group.meter, "the filter", evaluate).await
        } else if is_quick {
            evaluate()
        } else {
            let what = format!("row group {}: the filter", group.row_group);
            self.store
                .cores
                .compute(group.meter.payer(), evaluate)
                .await
                .unwrap_or_else(|panic| Err(panicked(group.footer.object.url(), &what, panic)))
        }?;
        for search in &searches {
            self.indexes.note_search(unit, group, search);
        }
        if postponed.is_empty() || found.count_set_bits() == 0 {
            return Ok(found);
        }
        Box::pin(self.matching(&postponed, unit, Some(found), group)).await
    }
}

/// Converts a selection to a mask over all `rows` of its row group.
fn mask_of(selection: &Selection, rows: usize) -> BooleanBuffer {
    let range = selection.range();
    let mut mask = BooleanBufferBuilder::new(rows);
    mask.append_n(range.start, false);
    mask.append_buffer(&selection.mask().unwrap_or_else(|| BooleanBuffer::new_set(range.len())));
    mask.append_n(rows - range.end, false);
    mask.finish()
}

fn matching(
    steps: &[order::ConjunctGroup],
    columns: &BTreeMap<usize, FilterColumn>,
    mut mask: Option<BooleanBuffer>,
    group: &RowGroupRef,
) -> Result<(BooleanBuffer, Vec<Search>)> {
    let rows = group.rows();
    let mut searches = Vec::new();
    let mut left = mask.as_ref().map_or(rows, BooleanBuffer::count_set_bits);
    for step in steps {
        if left == 0 {
            break;
        }
        let columns: Vec<&FilterColumn> = step[0].columns().iter().map(|column| &columns[column]).collect();
        let found = match encoded::matching(step, &columns, mask.as_ref()) {
            Some(found) => found?,
            None => decoded::matching(step, &columns, mask.map_or_else(|| Selection::all(rows), Selection::matching), group)?,
        };
        let matched = found.count_set_bits();
        for conjunct in step {
            conjunct.observe(left, matched);
            searches.push(Search { conjunct: Arc::clone(conjunct), tested: left, matched });
        }
        left = matched;
        mask = (matched < rows).then_some(found);
    }
    Ok((mask.unwrap_or_else(|| BooleanBuffer::new_set(rows)), searches))
}
