//! Probes the join table with one batch, and produces the output rows in the order of that batch.

use std::cell::LazyCell;
use std::sync::atomic::Ordering;

use arrow::array::{Array as _, ArrayRef, AsArray as _, RecordBatch, UInt32Array, new_null_array};
use arrow::compute::prep_null_mask_filter;
use arrow::datatypes::{FieldRef, SchemaRef};
use datafusion::common::{JoinSide, JoinType, Result};
use datafusion::physical_plan::joins::utils::{ColumnIndex, JoinFilter};
use flightcache_grouping::arrays::{indices, take};

use super::Join;
use super::table::JoinTable;
use crate::NONE;
use crate::task::{batch_of, evaluate};

/// Pairs of row indices into the build side and the probe side. [`NONE`] represents a row of NULLs.
#[derive(Default)]
pub(super) struct Pairs {
    pub(super) build: Vec<u32>,
    pub(super) probe: Vec<u32>,
}

impl Pairs {
    /// Pairs each probe row with the build row at its position in `build`.
    fn of_all(build: Vec<u32>) -> Self {
        Self { probe: (0..build.len() as u32).collect(), build }
    }
}

pub(super) struct Probe<'a> {
    join: &'a Join,
    table: &'a JoinTable,
    batch: RecordBatch,
    /// For each probe row, the next build row to visit in the chain of rows with the same key, or `NONE`.
    candidates: Vec<u32>,
    /// Index of the current probe row. The chains of all earlier rows have been visited completely.
    row: usize,
    /// Whether `row` has had a match.
    has_match: bool,
}

impl<'a> Probe<'a> {
    pub(super) fn new(join: &'a Join, table: &'a JoinTable, batch: RecordBatch) -> Result<Self> {
        let candidates = table.first_matches(&evaluate(&join.probe_keys, &batch)?)?;
        Ok(Self { join, table, batch, candidates, row: 0, has_match: false })
    }

    pub(super) fn has_ended(&self) -> bool {
        self.row == self.batch.num_rows()
    }

    /// Advances the probe by about `max_pairs` pairs of rows with equal keys, and returns the resulting output.
    pub(super) fn step(&mut self, max_pairs: usize) -> Result<RecordBatch> {
        let emits_first_matches = self.join.emits_first_matches(self.table);
        if self.table.next_rows.is_empty() && self.join.filter.is_none() && !emits_first_matches {
            return self.with_unique_keys();
        }
        let first_row = self.row;
        let mut pairs = self.pairs(max_pairs);
        if let Some(filter) = self.join.filter.as_ref().filter(|_| !pairs.build.is_empty()) {
            pairs = self.filtered(&pairs, filter)?;
        }
        if emits_first_matches {
            let output = Pairs { build: self.table.newly_matched(pairs.build), probe: Vec::new() };
            return gather(&self.join.schema, &self.join.columns, self.table, None, output);
        }
        self.table.mark_matched(&pairs.build);
        let output = match self.join.kind {
            JoinType::Inner | JoinType::Left => pairs,
            JoinType::LeftSemi | JoinType::LeftAnti => Pairs::default(),
            _ => self.by_probe_rows(first_row, &pairs),
        };
        gather(&self.join.schema, &self.join.columns, self.table, Some(&self.batch), output)
    }

    /// Returns the join output for the whole probe batch, for the case in which each probe row matches at most one build row.
    fn with_unique_keys(&mut self) -> Result<RecordBatch> {
        self.table.mark_matched(&self.candidates);
        self.row = self.batch.num_rows();
        let output = match self.join.kind {
            JoinType::LeftSemi | JoinType::LeftAnti => Pairs::default(),
            JoinType::Right | JoinType::Full => Pairs::of_all(std::mem::take(&mut self.candidates)),
            kind => self.first_pairs(kind != JoinType::RightAnti),
        };
        gather(&self.join.schema, &self.join.columns, self.table, Some(&self.batch), output)
    }

    /// Finishes probing the batch. If `has_candidate` is true, pairs each probe row with the first build row that has its key, if
    /// any. Otherwise, returns the probe rows whose key has no build row.
    fn first_pairs(&mut self, has_candidate: bool) -> Pairs {
        let mut build = std::mem::take(&mut self.candidates);
        self.row = build.len();
        if has_candidate && !build.contains(&NONE) {
            return Pairs::of_all(build);
        }
        // To avoid a branch, every row is written, and `count` advances only for a wanted row.
        let mut probe = vec![0; build.len()];
        let mut count = 0;
        for row in 0..build.len() {
            let candidate = build[row];
            (build[count], probe[count]) = (candidate, row as u32);
            count += usize::from((candidate != NONE) == has_candidate);
        }
        build.truncate(count);
        probe.truncate(count);
        Pairs { build, probe }
    }

    /// Returns the next pairs of build and probe rows that have equal keys.
    fn pairs(&mut self, max_pairs: usize) -> Pairs {
        let JoinTable { next_rows, matched, .. } = self.table;
        let has_filter = self.join.filter.is_some();
        if next_rows.is_empty() || (!has_filter && matches!(self.join.kind, JoinType::RightSemi | JoinType::RightAnti)) {
            return self.first_pairs(true);
        }
        // A left semi or anti join only needs to know whether a build row has a match, so the list of build rows for each key is
        // traversed only once.
        let skips_matched = !has_filter && matches!(self.join.kind, JoinType::LeftSemi | JoinType::LeftAnti);
        let mut pairs = Pairs { build: Vec::with_capacity(max_pairs), probe: Vec::with_capacity(max_pairs) };
        while let Some(candidate) = self.candidates.get_mut(self.row) {
            if skips_matched && *candidate != NONE && matched[*candidate as usize].load(Ordering::Relaxed) {
                *candidate = NONE;
            }
            while *candidate != NONE {
                if pairs.build.len() == max_pairs {
                    return pairs;
                }
                pairs.build.push(*candidate);
                pairs.probe.push(self.row as u32);
                *candidate = next_rows[*candidate as usize];
            }
            self.row += 1;
        }
        pairs
    }

    fn filtered(&self, pairs: &Pairs, filter: &JoinFilter) -> Result<Pairs> {
        let copy = Pairs { build: pairs.build.clone(), probe: pairs.probe.clone() };
        let operands = gather(filter.schema(), filter.column_indices(), self.table, Some(&self.batch), copy)?;
        let passed = evaluate([filter.expression()], &operands)?.remove(0);
        let passed =
            if passed.null_count() > 0 { prep_null_mask_filter(passed.as_boolean()) } else { passed.as_boolean().clone() };
        let keep = |rows: &[u32]| passed.values().set_indices().map(|at| rows[at]).collect();
        Ok(Pairs { build: keep(&pairs.build), probe: keep(&pairs.probe) })
    }

    /// Returns the output pairs of a join that depends on whether each probe row has a match (right, full, right semi and right
    /// anti). `matches` holds the matching pairs of the probe rows from `first_row` on.
    fn by_probe_rows(&mut self, first_row: usize, matches: &Pairs) -> Pairs {
        let join_type = self.join.kind;
        let keeps_pairs = matches!(join_type, JoinType::Right | JoinType::Full);
        let rows = self.row - first_row;
        let mut output = Pairs { build: Vec::with_capacity(rows), probe: Vec::with_capacity(rows) };
        let mut at = 0;
        for row in first_row..=self.row {
            while matches.probe.get(at) == Some(&(row as u32)) {
                if keeps_pairs {
                    output.build.push(matches.build[at]);
                    output.probe.push(row as u32);
                }
                self.has_match = true;
                at += 1;
            }
            if row < self.row && std::mem::take(&mut self.has_match) == (join_type == JoinType::RightSemi) {
                output.build.push(NONE);
                output.probe.push(row as u32);
            }
        }
        output
    }
}

/// Builds a batch of the given `columns` for `pairs` of rows. If `batch` is `None`, the columns of the probe side are NULL.
pub(super) fn gather(
    schema: &SchemaRef,
    columns: &[ColumnIndex],
    table: &JoinTable,
    batch: Option<&RecordBatch>,
    pairs: Pairs,
) -> Result<RecordBatch> {
    let rows = pairs.build.len();
    let has_each_once = batch.is_some_and(|batch| {
        batch.num_rows() == rows && pairs.probe.iter().zip(0..rows as u32).fold(0, |bits, (row, at)| bits | (row ^ at)) == 0
    });
    let has_build_rows = table.rows > 0;
    let build = LazyCell::new(|| indices(pairs.build));
    let probe = UInt32Array::from(pairs.probe);
    let column = |(column, field): (&ColumnIndex, &FieldRef)| -> Result<ArrayRef> {
        Ok(match (column.side, batch) {
            (JoinSide::Left, _) if has_build_rows => take(&table.columns[column.index], &build)?,
            (JoinSide::Right, Some(batch)) if has_each_once => batch.column(column.index).clone(),
            (JoinSide::Right, Some(batch)) => take(batch.column(column.index), &probe)?,
            _ => new_null_array(field.data_type(), rows),
        })
    };
    batch_of(schema, columns.iter().zip(schema.fields()).map(column).collect::<Result<Vec<_>>>()?, rows)
}
