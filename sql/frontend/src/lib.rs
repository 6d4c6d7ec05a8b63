//! Turns a statement's tokens into its initial logical plan. This crate does not depend on the cache's tables.
//!
//! ```text
//!  tokens --time_travel/, with flightcache_dialect--> syntax tree --identifiers/: replans until all names resolve--> plan
//!         --literals/: types each literal to match the other operands--> plan for the analyzer
//! ```
//!
//! Reading order: [`time_travel::parse_statements`], [`identifiers::plan_text`], [`literals`], then [`error`], which says
//! what `DataFusion`'s errors mean. `flightcache_datafusion` re-exports some of it.

mod conflicts;
pub mod error;
pub mod identifiers;
pub mod literals;
pub mod markers;
pub mod marks;
mod names;
mod null_structs;
mod placeholders;
pub mod schema;
pub mod stand_in;
pub mod time_travel;
mod type_arguments;
mod type_size;
mod wide_selects;

pub use error::to_datafusion;
pub use flightcache_dialect::Text;
pub use names::answer_schema;
pub use placeholders::number_placeholders;
pub use type_arguments::check_type_argument;
pub use type_size::count_nested_fields;
pub use wide_selects::drop_unused_columns;
