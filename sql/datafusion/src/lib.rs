//! Tables of the Flightcache columnar cache for `DataFusion`.
//!
//! ```text
//!  SQL --DataFusion--> DataSourceExec(CachedSource) --a share of row groups, a predicate--> Cache --> record batches
//! ```
//!
//! The client library implements [`Cache`] over Arrow Flight, and the server implements it in process for its own SQL. The cache
//! supplies everything that a plan needs: the schema, the objects and the statistics. A [`CachedSource`] is an ordinary
//! `FileSource` under `DataFusion`'s `DataSourceExec`, so partitions, ordering, repartitioning, dynamic filters and display work
//! as they do for native Parquet.
//!
//! Reading order: [`CachedTable`] (the table provider), [`CachedSource`] (the scan in a plan), `opener.rs` (which requests a scan
//! sends, and when), [`predicate`] (filters on the wire), [`aggregate`] (partial aggregates computed by the cache), [`rules`]
//! (optimizer rules), [`statistics`], [`spread`] and `codec` (scans distributed over several nodes), [`checked`] (overflow is an
//! error).
//! The tests in `sql/pipeline/src/faults` say when a workaround for a library can be deleted.

pub mod aggregate;
pub mod amended;
#[doc(hidden)]
pub mod barrier;
mod cache;
pub mod calendar;
#[doc(hidden)]
pub mod categories;
pub mod checked;
#[cfg(feature = "codec")]
pub mod codec;
#[doc(hidden)]
pub mod fields;
pub mod identifiers;
pub mod join_filters;
mod join_keys;
pub mod monotone;
#[doc(hidden)]
pub mod object_runs;
mod opener;
mod order;
#[doc(hidden)]
pub mod output_size;
pub mod predicate;
mod prune;
pub mod rules;
mod scalars;
mod single_pass;
mod snapshot;
mod source;
pub mod spread;
mod statement_snapshots;
pub mod statistics;
mod table;
#[doc(hidden)]
pub mod top;

/// Re-export of the library version that this crate's public API uses.
pub use {arrow, datafusion};

pub use cache::{Cache, SharedScanStats};
#[doc(hidden)]
pub use flightcache_frontend::error;
pub use flightcache_frontend::literals::{exact_literals, keep_digits, keep_digits_of_expr, with_exact_literals};
pub use flightcache_frontend::{
    answer_schema, check_type_argument, markers, number_placeholders, schema, stand_in, time_travel, to_datafusion,
};
pub use scalars::scalars_to_array;
pub use single_pass::single_pass;
#[doc(hidden)]
pub use snapshot::TableSnapshot;
pub use source::CachedSource;
pub use table::CachedTable;
#[doc(hidden)]
pub use table::{FILE_FUNCTIONS, GenericPlan, OnlyScan, ROW_INDEX_COLUMN, row_index_field};
