//! Footers, their schemas and statistics, and the bytes of indexes. A `FooterRef` is the one handle for a footer.
//!
//! ```text
//!  the store, a disk or a peer --cache/--> PackedFooter (packed.rs) --open--> Footer (footer.rs) --> statistics.rs, page_index.rs
//! ```
//!
//! Reading order: `footer`, `schema`, `file_types`, `packed`, `cache`.

mod cache;
mod embedded_schema;
mod field_chunks;
mod file_types;
mod footer;
mod footer_repairs;
mod indexes;
mod nan_counts;
mod packed;
mod page_index;
mod schema;
pub(crate) mod statistics;
mod unsupported_columns;
mod writer_faults;

pub use self::cache::{FooterCache, PeerFooter, PeerFooterFuture, PeerFooterQuery};
pub(crate) use self::cache::{FooterPeers, FooterRef, LONG_AGO, OwnerRequest};
pub(crate) use self::file_types::Reading;
pub use self::footer::task_panicked;
pub(crate) use self::footer::{Footer, panicked};
pub(crate) use self::indexes::IndexCache;
pub(crate) use self::packed::FooterSummary;
#[cfg(test)]
pub(crate) use self::packed::PARSED;
pub use self::packed::PackedFooter;
pub(crate) use self::page_index::{MIN_PAGED_BYTES, PageIndex};
pub(crate) use self::schema::FileSchema;
pub use self::schema::{announced_schema, sql_schema};
pub(crate) use self::statistics::{ColumnBounds, clustering};
