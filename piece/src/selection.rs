//! Which rows of a row group are read.

use std::ops::Range;

use arrow::array::BooleanBufferBuilder;
use arrow::buffer::BooleanBuffer;
use parquet::arrow::arrow_reader::RowSelection;

use crate::bits;

/// Rows of a row group, in order: a range of them, or those of a range for which a filter is true. Plain data: a reader that pauses keeps
/// what is left of it, and nothing else.
#[derive(Clone, Debug)]
pub struct Selection {
    range: Range<usize>,
    /// Over the whole row group.
    mask: Option<BooleanBuffer>,
    selected: usize,
}

impl Selection {
    /// All rows of a row group of so many.
    pub fn all(rows: usize) -> Self {
        Self { range: 0..rows, mask: None, selected: rows }
    }

    /// The rows for which a mask over all of them is true.
    pub fn matching(mask: BooleanBuffer) -> Self {
        let selected = mask.count_set_bits();
        if selected == mask.len() { Self::all(selected) } else { Self { range: 0..mask.len(), mask: Some(mask), selected } }
    }

    /// Single rows of a row group of so many.
    pub fn of_rows(selected: impl IntoIterator<Item = usize>, rows: usize) -> Self {
        let mut mask = BooleanBufferBuilder::new(rows);
        mask.append_n(rows, false);
        selected.into_iter().for_each(|row| mask.set_bit(row, true));
        Self::matching(mask.finish())
    }

    /// Selected rows.
    pub fn len(&self) -> usize {
        self.selected
    }

    /// Whether none is selected.
    pub fn is_empty(&self) -> bool {
        self.selected == 0
    }

    /// The rows it lies in.
    pub fn range(&self) -> Range<usize> {
        self.range.clone()
    }

    /// Of its range; `None` where all of that is selected.
    pub fn mask(&self) -> Option<BooleanBuffer> {
        self.mask.as_ref().map(|mask| mask.slice(self.range.start, self.range.len()))
    }

    /// Leaves out all but the first `rows` selected ones.
    pub fn truncate(&mut self, rows: usize) {
        if rows < self.selected {
            *self = self.split_front(rows);
        }
    }

    /// Takes the first `rows` selected ones off, or as many as there are.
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
        let front = Self { range: self.range.start..end, mask: self.mask.clone(), selected: rows };
        self.range.start = end;
        self.selected -= rows;
        front
    }

    /// The same for a Parquet reader of a row group of `rows`; `None` where that reads all.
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
