//! Filters: their conjuncts, and the row groups and pages that statistics and Bloom filters rule out.
//!
//! Reading order: `predicate`, `request_filter`, `candidates`, `prune`, `bloom`.

mod bloom;
mod candidates;
mod open_ended;
mod predicate;
mod prune;
mod request_filter;

pub(crate) use self::bloom::prune_by_bloom_filters;
pub(crate) use self::candidates::{FileCandidates, FileFacts, first_values};
pub(crate) use self::open_ended::is_open_ended;
pub use self::predicate::only_compares;
pub(crate) use self::predicate::{Conjunct, ConjunctShape, FilterPlanner, Predicate, of_expression, on_deep_stack};
pub(crate) use self::prune::{count_pruned, prune_by_statistics, prune_pages};
pub(crate) use self::request_filter::RequestFilter;
