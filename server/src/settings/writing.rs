//! Settings for the places that clients can write to: `writable` prefixes in object stores, and the server's own storage for
//! temporary (scratch) datasets.

use std::time::Duration;

use flightcache_base::url::canonical;
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, Result};

use super::Settings;
use super::keys::duration_text;
use super::paths::{BaseDirectory, as_url};
use super::validate::refuse_if;

/// Maximum TTL and repair delay of scratch datasets. A deadline this far ahead overflows no clock.
const MAX_SCRATCH_TIME: Duration = Duration::from_hours(24 * 3_660);

impl Settings {
    /// Returns whether this node stores scratch datasets.
    pub fn has_scratch(&self) -> bool {
        self.scratch_capacity.as_u64() > 0
    }

    /// Returns the memory that scratch datasets may use: their quota, or zero if they are stored in the data directory.
    pub fn scratch_memory_bytes(&self) -> u64 {
        if self.data_directory.is_some() { 0 } else { self.scratch_capacity.as_u64() }
    }

    pub(super) fn check_scratch(&self) -> Result<()> {
        let is_source = self.sources.iter().any(|source| source.url.starts_with(SCRATCH_ROOT));
        refuse_if(is_source, "source: scratch:// is not declared as a source: --scratch-capacity turns it on")?;
        for (name, ttl) in [("scratch_max_ttl", self.scratch_max_ttl), ("scratch_ttl", self.scratch_ttl)] {
            let is_out_of_range = !(Duration::from_millis(1)..=MAX_SCRATCH_TIME).contains(&ttl);
            refuse_if(is_out_of_range, format!("{name} must lie between 1ms and 10 years: every dataset expires"))?;
        }
        if self.scratch_ttl > self.scratch_max_ttl {
            let [ttl, max_ttl] = [self.scratch_ttl, self.scratch_max_ttl].map(duration_text);
            return Err(Error::invalid(format!("scratch_ttl is {ttl}, which is longer than scratch_max_ttl, {max_ttl}")));
        }
        refuse_if(self.scratch_repair_delay > MAX_SCRATCH_TIME, "scratch_repair_delay must be at most 10 years")?;
        refuse_if(self.scratch_repair_rate.as_u64() == 0, "scratch_repair_rate cannot be 0: set bytes a second, such as 64MiB")
    }
}

impl BaseDirectory {
    /// Converts a writable prefix, given as a URL or a directory, to a canonical URL ending in `/`. Errors never quote `text`.
    pub(super) fn writable_url(&self, text: &str) -> Result<String, String> {
        if as_url(text.trim()).is_some_and(|url| url.starts_with(SCRATCH_ROOT)) {
            return Err("scratch:// is not listed here: --scratch-capacity turns it on".to_owned());
        }
        if text.contains(['*', '?', '[', '{']) {
            return Err("expected a prefix such as s3://lake/out/, without a wildcard or a query".to_owned());
        }
        let url = self.prefix_url(text, "writable prefix")?;
        let url = canonical(&url);
        Ok(if url.ends_with('/') { url.into_owned() } else { format!("{url}/") })
    }
}
