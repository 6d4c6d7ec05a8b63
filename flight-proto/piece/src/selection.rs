//! Which rows of a row group are read.

use std::ops::Range;
use std::sync::OnceLock;

use arrow::array::BooleanBufferBuilder;
use arrow::buffer::BooleanBuffer;
use parquet::arrow::arrow_reader::RowSelection;

use crate::bits;
use crate::rows::Rows;

/// Maximum number of row positions that are computed once and shared by all columns. More positions would not stay in the
/// processor's cache from one column to the next.
const MAX_SHARED_POSITIONS: usize = 64 << 10;

/// The rows to read from a row group, in order: either a whole range, or the rows of a range that match a filter.
///
/// A selection is plain data, so a paused reader needs to keep only the rest of its selection.
#[derive(Clone, Debug)]
pub struct Selection {
    range: Range<usize>,
    /// The filter's result, with one bit for each row of the whole row group.
    mask: Option<BooleanBuffer>,
    selected: usize,
    /// The positions of the set bits of `mask` in `range`. The first column of a batch computes them, and the other columns reuse
    /// them.
    positions: OnceLock<Vec<u32>>,
}

impl Selection {
    /// Selects all rows of a row group that has `rows` rows.
    pub fn all(rows: usize) -> Self {
        Self { range: 0..rows, mask: None, selected: rows, positions: OnceLock::new() }
    }

    /// Selects the rows for which `mask` is true. The mask has one bit for each row of the row group.
    pub fn matching(mask: BooleanBuffer) -> Self {
        let selected = mask.count_set_bits();
        if selected == mask.len() {
            Self::all(selected)
        } else {
            Self { range: 0..mask.len(), mask: Some(mask), selected, positions: OnceLock::new() }
        }
    }

    /// Selects the rows at the positions `selected`, in a row group that has `rows` rows.
    pub fn of_rows(selected: impl IntoIterator<Item = usize>, rows: usize) -> Self {
        let mut mask = BooleanBufferBuilder::new(rows);
        mask.append_n(rows, false);
        selected.into_iter().for_each(|row| mask.set_bit(row, true));
        Self::matching(mask.finish())
    }

    /// Returns the number of selected rows.
    pub fn len(&self) -> usize {
        self.selected
    }

    /// Returns whether no row is selected.
    pub fn is_empty(&self) -> bool {
        self.selected == 0
    }

    /// Returns the range that contains all selected rows.
    pub fn range(&self) -> Range<usize> {
        self.range.clone()
    }

    /// Returns the position just after the last selected row.
    pub fn end(&self) -> usize {
        let Some(words) = self.mask().as_ref().map(bits::words_of) else { return self.range.end };
        let last = words.iter().rposition(|&word| word != 0);
        self.range.start + last.map_or(0, |at| (at + 1) * 64 - words[at].leading_zeros() as usize)
    }

    /// Returns whether any row in `rows` is selected.
    pub fn has_any(&self, rows: Range<usize>) -> bool {
        let rows = rows.start.max(self.range.start)..rows.end.min(self.range.end);
        !rows.is_empty()
            && self.mask.as_ref().is_none_or(|mask| mask.slice(rows.start, rows.len()).set_indices().next().is_some())
    }

    /// Returns the mask over the selection's range, or `None` if there is no mask and the whole range is selected.
    pub fn mask(&self) -> Option<BooleanBuffer> {
        self.mask.as_ref().map(|mask| mask.slice(self.range.start, self.range.len()))
    }

    /// Returns the selected rows that lie in `rows`, renumbered so that row `first` becomes row 0. `rows` must lie within the
    /// selection's range.
    pub(crate) fn rows_of_piece(&self, rows: Range<usize>, first: usize) -> Rows {
        let range = rows.start - first..rows.end - first;
        let Some(mask) = &self.mask else { return Rows::Range(range) };
        let part = mask.slice(rows.start, rows.len());
        if self.selected > MAX_SHARED_POSITIONS || u32::try_from(self.range.end).is_err() {
            return Rows::new(range, Some(&part));
        }
        let all = self
            .positions
            .get_or_init(|| bits::positions(&bits::words_of(&mask.slice(self.range.start, self.range.len())), self.range.start));
        let at = |end: usize| all.partition_point(|&row| (row as usize) < end);
        match &all[at(rows.start)..at(rows.end)] {
            [] => Rows::Range(0..0),
            here if here.len() == range.len() => Rows::Range(range),
            here => {
                Rows::Masked { range, mask: part, positions: here.iter().map(|row| row.wrapping_sub(first as u32)).collect() }
            }
        }
    }

    /// Keeps only the first `rows` selected rows.
    pub fn truncate(&mut self, rows: usize) {
        if rows < self.selected {
            *self = self.split_front(rows);
        }
    }

    /// Removes and returns the first `rows` selected rows, or all selected rows if there are fewer.
    #[must_use]
    pub fn split_front(&mut self, rows: usize) -> Self {
        let rows = rows.min(self.selected);
        let len = match &self.mask {
            None => rows,
            Some(_) if rows == self.selected => self.range.len(),
            Some(_) if rows == 0 => 0,
            Some(mask) => bits::end_of_first(&mask.slice(self.range.start, self.range.len()), rows),
        };
        let end = self.range.start + len;
        let front = Self { range: self.range.start..end, mask: self.mask.clone(), selected: rows, positions: OnceLock::new() };
        self.range.start = end;
        self.selected -= rows;
        self.positions.take();
        front
    }

    /// Converts the selection for a Parquet reader of a row group that has `rows` rows. Returns `None` if all rows are selected.
    pub(crate) fn for_parquet(&self, rows: usize) -> Option<RowSelection> {
        if self.mask.is_none() && self.range == (0..rows) {
            return None;
        }
        let ranges: Vec<Range<usize>> = match &self.mask {
            None => vec![self.range.clone()],
            Some(mask) => {
                let start = self.range.start;
                let here = mask.slice(start, self.range.len());
                here.set_slices().map(|(from, to)| start + from..start + to).collect()
            }
        };
        Some(RowSelection::from_consecutive_ranges(ranges.into_iter(), rows))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rows(selection: &Selection) -> Vec<usize> {
        let mask = selection.mask();
        selection.range().filter(|row| mask.as_ref().is_none_or(|mask| mask.value(row - selection.range().start))).collect()
    }

    proptest! {
        #[test]
        fn the_end_is_behind_the_last_row(selected in proptest::collection::btree_set(0_usize..300, 2..9)) {
            let mut selection = Selection::of_rows(selected.iter().copied(), 300);
            prop_assert_eq!(Some(selection.split_front(1).end() - 1), selected.first().copied());
            prop_assert_eq!(Some(selection.end() - 1), selected.last().copied());
        }

        #[test]
        fn fronts_follow_each_other(mask in proptest::collection::vec(any::<bool>(), 1..300), step in 1_usize..40, is_all: bool) {
            let mut rest = if is_all { Selection::all(mask.len()) } else { Selection::matching(mask.iter().copied().collect()) };
            let all = rows(&rest);
            let mut seen = Vec::new();
            while !rest.is_empty() {
                let front = rest.split_front(step);
                prop_assert_eq!(front.len(), rows(&front).len());
                prop_assert!(front.len() == step || rest.is_empty());
                seen.extend(rows(&front));
                let left = rest.for_parquet(mask.len()).map_or(mask.len(), |selection| selection.row_count());
                prop_assert_eq!(left, rest.len());
            }
            prop_assert_eq!(seen, all);
        }
    }
}
