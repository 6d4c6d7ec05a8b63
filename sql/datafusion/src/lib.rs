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
//! This crate is internal. Programs use only [`checked::register`] and the re-exports of `arrow` and `datafusion`.
//!
//! Each folder imports only the folders above it.
//!
//! | folder | job |
//! |---|---|
//! | `expressions/` | The meaning of arithmetic ([`checked`]), calendars, [`monotone`] functions and nested fields. |
//! | `metadata/` | A table's snapshot, with the [`statistics`] that prune its objects. |
//! | `wire/` | What a request carries: a [`predicate`], a partial [`aggregate`], or an order with a limit. |
//! | `scan/` | The [`Cache`], the scan in a plan ([`CachedSource`]), and its requests. |
//! | `table/` | The table provider, [`CachedTable`]. Start reading here. |
//! | `rules/` | The optimizer [`rules`], which move work into scans. |
//!
//! The tests in `sql/pipeline/src/faults` say when a workaround for a library can be deleted.

mod expressions;
mod metadata;
pub mod rules;
mod scan;
mod table;
mod wire;

/// Re-export of the library version that this crate's public API uses.
pub use {arrow, datafusion};

pub use expressions::{amended, calendar, castable, checked, maps, monotone};
pub use flightcache_frontend::literals::{exact_literals, keep_digits, with_exact_literals};
pub use flightcache_frontend::{
    answer_schema, check_type_argument, markers, number_placeholders, schema, stand_in, time_travel, to_datafusion,
};
pub use flightcache_grouping::arrays::scalars_to_array;
pub use metadata::statistics;
pub use scan::cache::{Cache, SharedScanStats};
#[cfg(feature = "codec")]
pub use scan::codec;
pub use scan::{single_pass::single_pass, source::CachedSource, spread};
pub use table::{CachedTable, identifiers};
pub use wire::predicate;
pub use {
    expressions::by_value,
    expressions::categories,
    expressions::file_functions::{FILE_FUNCTIONS, ROW_INDEX_COLUMN, row_index_field},
    expressions::kernels,
    flightcache_frontend::error,
    metadata::snapshot::TableSnapshot,
    rules::generic::{GenericPlan, OnlyScan},
    rules::object_runs,
    scan::outline::ScanOutline,
};

/// Partial aggregates that the server computes during the scan.
pub mod aggregate {
    pub use crate::{expressions::extremes, wire::aggregate::*};
}
/// Uses the keys of a hash join's build side to filter the scans below its probe side.
pub mod join_filters {
    pub use crate::rules::join_filters::{JOIN_FILTERS, add_join_filters, column_of, drops_unmatched_probe_rows, source_of};
}
pub mod barrier {
    pub use crate::{expressions::casts::cast_never_fails, rules::barrier::*};
}
pub mod fields {
    pub use crate::{expressions::fields::*, rules::fields::*};
}
pub mod output_size {
    pub use crate::{
        rules::output_size::{has_filter, returns_much},
        scan::history::ScanHistory,
    };
}
pub mod top {
    pub use crate::{rules::top::SCAN_TOP_ROWS, wire::top::*};
}
