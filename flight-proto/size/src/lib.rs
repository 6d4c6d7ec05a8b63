//! The bytes that Arrow arrays take, and right-sized copies of them.
//!
//! This is separate from `flightcache-piece`, so that a client can write rows without depending on Vortex and Parquet.
//! It depends on none of our crates, so the optimised operators are not compiled again when the protocol changes.
//!
//! Reading order: [`held_bytes`] and [`copied_bytes`], [`compact`].

mod size;

pub use size::{compact, copied_bytes, copied_bytes_with, copy, held_bytes};
