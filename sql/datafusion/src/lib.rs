//! Tables of the Flightcache columnar cache for `DataFusion`.
//!
//! ```text
//!  SQL --DataFusion--> DataSourceExec(CachedSource) --a share of row groups, a predicate--> Cache --> record batches
//! ```
//!
//! The client library implements [`Cache`] over Arrow Flight, the server for its own SQL in its own process. Everything a plan needs
//! comes from it: schema, objects, statistics. What is scanned is ordinary to `DataFusion`: a [`CachedSource`] is a `FileSource` under its own `DataSourceExec`, so partitions, ordering, repartitioning, dynamic filters and
//! display are those of native Parquet.
//!
//! Reading order: [`CachedTable`] (what is registered), [`CachedSource`] (what a plan holds), `opener.rs` (what is asked, and when),
//! [`predicate`] (filters on the wire), [`aggregate`] (states instead of rows), [`rules`] (what has plans read so), [`statistics`],
//! [`spread`] and `codec` (scans in several places), [`checked`] (overflow is an error).
//! The tests in `sql/pipeline/src/faults` say when a workaround for a library can be deleted.

pub mod aggregate;
pub mod amended;
#[doc(hidden)]
pub mod barrier;
mod cache;
pub mod calendar;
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

/// The version of this library that the crate's signatures use.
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
