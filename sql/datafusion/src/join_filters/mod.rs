//! The keys of a hash join's build side as filters of the scans below its probe side.
//!
//! ```text
//!                  HashJoinExec
//!                 /            \
//!     CollectKeysExec           projections, aggregates, unions, other joins
//!           |      `--JoinFilter--.       |
//!       build side                 `--> scans, which wait for the keys and send them as hints
//! ```
//!
//! Reading order: `route.rs` (the rule: which scans a key may filter), `columns.rs` (how a column passes an operator), `collect.rs` (the
//! operator), `../join_keys/` (what it publishes, and what a scan sends), `recheck.rs`.

mod collect;
mod columns;
mod recheck;
mod route;
#[cfg(test)]
mod tests;

pub use self::route::JoinFilters;
