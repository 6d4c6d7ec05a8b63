//! The Python package `flightcache`, as far as it is Rust.
//!
//! ```text
//!  Cache --scan(url)------> Rows --__arrow_c_stream__--> pyarrow, polars, duckdb, pandas
//!    |  \--sql(query)-----> Rows    (engine.rs: DataFusion, embedded)
//!    \-----table(url)-----> Table --__datafusion_table_provider__--> the `datafusion` package, over its FFI (exact.rs)
//! ```
//!
//! Reading order: `cache.rs`, `rows.rs` (what is read, and how), `runtime.rs` (waiting without the GIL, signals, forks), `engine.rs`,
//! `catalogs.rs`, `table.rs`, `exact.rs`, `errors.rs`; for writing, `put.rs`, `input.rs`, `capsules.rs` and `writes.rs`.
//! What needs no Rust is Python: `flightcache/`.

mod cache;
mod capsules;
mod catalogs;
mod engine;
mod errors;
mod exact;
mod input;
mod parameters;
mod put;
mod rows;
mod runtime;
mod table;
mod time_zone;
mod versions;
mod writes;

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::cache::{Cache, connect};
    #[pymodule_export]
    use crate::rows::{Batches, Rows};
    #[pymodule_export]
    use crate::table::Table;
}
