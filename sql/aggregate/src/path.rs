//! Records which algorithms an aggregator has used. The results do not reveal the algorithm, so tests check this record.

/// An algorithm that the aggregator may use to group rows, to evaluate an expression or to accumulate values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    /// The group key was ascending, so a new group was started wherever its value changed.
    AscendingKey,
    /// Groups were found without hashing, in an array that is indexed by the keys' small integer codes.
    DirectTable,
    /// The integer codes of all keys were combined into one number, which was looked up in a hash table to find the group.
    PackedTable,
    /// Group ids came from looking up the keys of every row in a hash table.
    HashedKeys,
    /// Each row became its own group, because keys rarely repeat.
    Ungrouped,
    /// An expression was evaluated once for each distinct value.
    ByValue,
    /// A function such as `date_trunc` was evaluated once per time interval, instead of once per row.
    ByTimeBucket,
    /// Arithmetic was computed on 64-bit integers.
    NarrowArithmetic,
    /// A `CASE` was evaluated directly on dictionary codes or on integers of at most 64 bits.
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
