//! A record of the algorithms that an aggregator has used. They do not show in its results, so tests ask for them.

/// One way to compute group ids, expressions or states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    /// Group ids from the runs of an ascending key.
    AscendingKey,
    /// Group ids from a table that the keys' codes index.
    DirectTable,
    /// Group ids from a hash table of the keys' packed codes.
    PackedTable,
    /// Group ids from `DataFusion`'s hash table, for each row.
    HashedKeys,
    /// A group for each row, as keys hardly repeat.
    Ungrouped,
    /// An expression was evaluated once for each distinct value.
    ByValue,
    /// A function of time was evaluated once for each bucket.
    ByTimeBucket,
    /// Arithmetic ran on 64 bits.
    NarrowArithmetic,
    /// `CASE` selected among codes or narrow integers.
    NarrowCase,
    /// `DataFusion` evaluated an expression for each row.
    ByRow,
    /// A sum, minimum or maximum was computed on narrow integers.
    NarrowAccumulator,
    /// An accumulator saw each pair of group and value once.
    DistinctPairs,
    /// The groups of a single integer key were numbered without a hash table.
    UnhashedKey,
}

/// A set of [`Path`]s.
#[derive(Clone, Copy, Debug, Default)]
pub struct Paths(u16);

impl Paths {
    pub(crate) fn insert(&mut self, path: Path) {
        self.0 |= 1 << path as u16;
    }

    /// Whether the path was taken.
    pub fn contains(self, path: Path) -> bool {
        self.0 & (1 << path as u16) != 0
    }
}
