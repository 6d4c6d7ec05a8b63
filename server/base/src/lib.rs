//! What every part of the Flightcache server stands on: the [`caller`] and its rights, [`telemetry`], and what the machine offers ([`cores`],
//! [`memory_limit`], [`clock`]). It knows nothing of Parquet, stores or SQL.

pub mod caller;
pub mod clock;
pub mod cores;
pub mod eager_task;
pub mod fair_queue;
pub mod memory_limit;
pub mod opaque;
pub mod telemetry;
pub mod url;
