//! Records which algorithms an aggregator has used. The results do not reveal the algorithm, so tests check this record.

/// One way to compute group ids, expressions or states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    /// The group key was ascending, so a new group was started wherever its value changed.
    AscendingKey,
    /// Group ids came from a table indexed directly by the keys' codes.
    DirectTable,
    /// Group ids came from a hash table of the keys' packed codes.
    PackedTable,
    /// Group ids came from looking up the keys of every row in a hash table.
    HashedKeys,
    /// Each row became its own group, because keys rarely repeat.
    Ungrouped,
    /// An expression was evaluated once for each distinct value.
    ByValue,
    /// A function of time was evaluated once for each bucket.
    ByTimeBucket,
    /// Arithmetic was computed on 64-bit integers.
    NarrowArithmetic,
    /// `CASE` selected among codes or narrow integers.
    NarrowCase,
    /// `DataFusion` evaluated an expression for each row.
    ByRow,
    /// A sum, minimum or maximum was computed on narrow integers.
    NarrowAccumulator,
    /// Duplicate (group, value) pairs were removed before they reached an accumulator.
    DistinctPairs,
    /// The groups of a single integer key were numbered without a hash table.
    UnhashedKey,
    /// Runs of rows with the same keys were aggregated as a whole.
    Runs,
}

/// A set of [`Path`]s.
#[derive(Clone, Copy, Debug, Default)]
pub struct Paths(u16);

impl Paths {
    pub(crate) fn insert(&mut self, path: Path) {
        self.0 |= 1 << path as u16;
    }

    /// Returns whether `path` was taken.
    pub fn contains(self, path: Path) -> bool {
        self.0 & (1 << path as u16) != 0
    }
}
