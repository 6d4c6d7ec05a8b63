//! Uses the keys of a hash join's build side to filter the scans below its probe side.
//!
//! ```text
//!                  HashJoinExec
//!                 /            \
//!     CollectKeysExec           projections, aggregates, unions, other joins
//!           |      `--JoinFilter--.       |
//!       build side                 `--> scans, which wait for the keys and send them as hints
//! ```
//!
//! Reading order: `route.rs` (the rule that decides which scans a key may filter), `columns.rs` (how a column is traced through
//! an operator), `collect.rs` (the operator), `../join_keys/` (what the operator publishes, and what a scan sends), `recheck.rs`.

mod collect;
mod columns;
mod recheck;
mod route;
#[cfg(test)]
mod tests;

pub use self::columns::{column_of, source_of};
pub use self::route::{JOIN_FILTERS, add_join_filters, drops_unmatched_probe_rows};
