//! Drops the rows that cannot be among the first of their partition, before a window's sort gets them.
//!
//! ```text
//!  Filter: rank <= 3               Filter: rank <= 3
//!   Window: rank                    Window: rank
//!    Sort                 ---->      Sort
//!     Repartition                     Repartition
//!      rows                            TopRows
//!                                       rows
//! ```
//!
//! In this example, the operator keeps the three smallest [words](flightcache_grouping::arrays::words) of the first sort key for
//! each partition. A row with a greater word has at least three rows before it, and is dropped. All other rows pass, and the
//! window and the filter still compute the exact result. So the operator may stop filtering at any time: it emits its buffered
//! rows when its memory is full, and passes all further rows through when its table grows too large.
//!
//! `rule.rs` puts the operator of `exec.rs` into a plan, and `leaders.rs` keeps the words.

mod exec;
mod leaders;
mod rule;

use arrow::compute::SortOptions;
use arrow::datatypes::{DataType, Schema};
use flightcache_grouping::arrays::has_words;
use flightcache_grouping::keys::KeyTable;

pub use self::exec::TopRowsExec;
pub use self::rule::KEEP_TOP_ROWS;

/// Maximum supported rank. The limit is small because inserting a sort key shifts all greater keys kept for its partition.
const MAX_PLACES: usize = 128;

/// Describes which rows of each window partition are wanted. Columns are given by index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopRows {
    pub partition: Vec<usize>,
    /// Index of the column that is the window's first `ORDER BY` key.
    pub key: usize,
    pub options: SortOptions,
    /// Maximum rank of a wanted row.
    pub places: usize,
    /// Whether rows with equal keys share one rank, as for `dense_rank`.
    pub is_dense: bool,
}

impl TopRows {
    fn partition_types(&self, schema: &Schema) -> Option<Vec<DataType>> {
        self.partition.iter().map(|&column| Some(schema.fields().get(column)?.data_type().clone())).collect()
    }

    fn is_supported(&self, schema: &Schema) -> bool {
        (1..=MAX_PLACES).contains(&self.places)
            && schema.fields().get(self.key).is_some_and(|key| has_words(key.data_type()))
            && self.partition_types(schema).is_some_and(|types| types.is_empty() || KeyTable::supports(&types))
    }
}

#[cfg(test)]
mod tests;
