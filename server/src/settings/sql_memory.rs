//! Computes the default of `sql_memory`, which is half of the memory not used by the cache.
//!
//! The other half is left for untracked memory: the program, its connections, batches between operators, and the copy that a hash
//! join makes of its build side.

use bytesize::ByteSize;

use super::{Settings, memory_limit_bytes};

/// Minimum default of `sql_memory`. It applies on small hosts, and when the host's memory size is unknown.
const MIN_BYTES: u64 = 512 << 20;
/// The default of `sql_memory` is rounded to a multiple of this size, so that it can be printed without losing precision.
const STEP_BYTES: u64 = 512 << 20;

impl Settings {
    /// Sets `sql_memory` to its default for this host, given the capacity, the reserve and the scratch datasets in memory.
    pub fn size_sql_memory(&mut self) {
        let cache_bytes = self.capacity.as_u64().saturating_add(self.reserve_bytes());
        self.sql_memory = default_beside(cache_bytes.saturating_add(self.scratch_memory_bytes()));
    }
}

/// Returns the default `sql_memory`, given that the cache's capacity and reserve total `cache_bytes`.
pub(super) fn default_beside(cache_bytes: u64) -> ByteSize {
    within(memory_limit_bytes(), cache_bytes)
}

fn within(limit_bytes: Option<u64>, cache_bytes: u64) -> ByteSize {
    let half_bytes = limit_bytes.unwrap_or(0).saturating_sub(cache_bytes) / 2;
    ByteSize((half_bytes - half_bytes % STEP_BYTES).max(MIN_BYTES))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::super::Flags;
    use super::*;

    #[test]
    fn the_default_is_half_of_what_the_cache_leaves() {
        assert_eq!(within(Some(24 << 30), 1_280 << 20), ByteSize::gib(11));
        assert_eq!(within(Some(24 << 30), 10 << 30), ByteSize::gib(7));
        for (limit_bytes, cache_bytes) in [(Some(2 << 30), 1_280 << 20), (Some(1 << 30), u64::MAX), (None, 0)] {
            assert_eq!(within(limit_bytes, cache_bytes), ByteSize::mib(512));
        }
    }

    #[test]
    fn a_value_that_is_set_stays() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("server.toml");
        std::fs::write(&file, "SQL-Memory = '96MiB'").unwrap();
        let sql_memory = |args: &[&str]| {
            let flags = Flags::try_parse_from(["flightcache-server", "--source", "s3://lake/"].iter().chain(args));
            flags.unwrap().settings().unwrap().sql_memory
        };
        assert_eq!(sql_memory(&[]), Settings::default().sql_memory);
        assert_eq!(sql_memory(&["--capacity", "100TiB"]), ByteSize::mib(512));
        assert_eq!(sql_memory(&["--scratch-capacity", "100TiB"]), ByteSize::mib(512));
        assert_eq!(sql_memory(&["--scratch-capacity", "100TiB", "--data-directory", "/data"]), sql_memory(&[]));
        assert_eq!(sql_memory(&["--sql-memory", "64MiB"]), ByteSize::mib(64));
        assert_eq!(sql_memory(&["--config", file.to_str().unwrap()]), ByteSize::mib(96));
    }
}
