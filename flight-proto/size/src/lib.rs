//! The bytes that Arrow arrays take, right-sized copies of them, and the limit on the size of a row.
//!
//! This is separate from `flightcache-piece`, so that a client can write rows without depending on Vortex and Parquet.
//!
//! Reading order: [`held_bytes`] and [`copied_bytes`], [`compact`], [`check_row_limit`].

mod row_limit;
mod size;

pub use row_limit::check_row_limit;
pub use size::{compact, copied_bytes, copied_bytes_with, copy, held_bytes};
