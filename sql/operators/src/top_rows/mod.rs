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
//! For each partition the operator keeps the three least [words](crate::sort::words) of the first key of the order. A row with a
//! greater word has three rows before it. All other rows pass, and the window and the filter decide as before. So the operator
//! may stop at any time: when its memory is full it emits the rows that it holds, and when its table grows too large it lets all
//! further ones pass.
//!
//! `rule.rs` puts the operator of `exec.rs` into a plan, and `leaders.rs` keeps the words.

mod exec;
mod leaders;
mod rule;

use arrow::compute::SortOptions;
use arrow::datatypes::{DataType, Schema};

pub use self::exec::TopRowsExec;
pub use self::rule::KeepTopRows;
use crate::keys::KeyTable;
use crate::sort::words::has_words;

/// A better word moves the worse ones of its partition, so there must be few.
const MAX_PLACES: usize = 128;

/// Which rows are wanted. Columns are given by their numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopRows {
    pub partition: Vec<usize>,
    /// The first key of the order.
    pub key: usize,
    pub options: SortOptions,
    /// The greatest rank.
    pub places: usize,
    /// Rows with equal keys take one place together, as for `dense_rank`.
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
