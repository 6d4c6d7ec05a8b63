//! One module for each command of `flightcache-bench`. [`quickstart`] is the smallest useful benchmark.

pub mod ask;
pub mod dashboard;
pub mod datasets;
pub mod export;
pub mod generate;
pub mod import;
pub mod load;
pub mod quickstart;
pub mod replay;
pub mod restart;
pub mod simulate;
pub mod sql;
pub mod wire;
