//! Rejects writes and deletes inside Iceberg, Delta and Hudi tables. Such tables list their files in metadata, so they would
//! ignore a new file, and would break if a file were deleted.

use flightcache_proto::{Error, ErrorKind, Result};
use futures::future::try_join_all;

use crate::as_directory;
use crate::targets::Targets;

/// The directories in which table formats keep their metadata, each with the maximum number of keys to list.
const METADATA_DIRECTORIES: [(&str, usize); 3] = [("_delta_log/", 1), ("metadata/", 1_000), (".hoodie/", 1)];
const LISTINGS_AT_A_TIME: usize = 24;

impl Targets {
    /// Fails if the URL, or any directory above it within a source, is an Iceberg, Delta or Hudi table. Lists the store to find
    /// out.
    pub(super) async fn check_outside_tables(&self, url: &str) -> Result<()> {
        check_not_metadata(url, url)?;
        let directory = as_directory(url);
        let mut listings = Vec::new();
        for (slash, _) in directory.match_indices('/') {
            let above = &directory[..=slash];
            if self.engine.sources().iter().any(|source| above.starts_with(source.root())) {
                listings.extend(METADATA_DIRECTORIES.map(|(name, limit)| (format!("{above}{name}"), limit)));
            }
        }
        for listings in listings.chunks(LISTINGS_AT_A_TIME) {
            let checks: Vec<_> = listings.iter().map(|(metadata, limit)| self.check_no_metadata(url, metadata, *limit)).collect();
            try_join_all(checks).await?;
        }
        Ok(())
    }

    async fn check_no_metadata(&self, url: &str, directory: &str, limit: usize) -> Result<()> {
        match self.engine.sources().objects_below(directory, limit).await {
            Ok(objects) => {
                // This may be an ordinary directory that happens to be called `metadata`, and that contains whole tables.
                // Ignore the files of those nested tables, which say nothing about the parent directory.
                let mut own =
                    objects.iter().filter(|(key, _)| table_of(key).is_some_and(|(table, _)| table.len() < directory.len()));
                own.try_for_each(|(key, _)| check_not_metadata(url, key))
            }
            // Tolerate a denied listing outside the writable prefix, because the store credentials may cover only that prefix.
            Err(error) if error.kind == ErrorKind::Denied && !self.is_writable(directory) => Ok(()),
            Err(error) => Err(error.about(format!("{url}: checking that it lies in no table failed"))),
        }
    }
}

/// Refuses a write to `url` if the object at `key` is a table's metadata.
pub(super) fn check_not_metadata(url: &str, key: &str) -> Result<()> {
    let Some((table, kind)) = table_of(key) else { return Ok(()) };
    Err(Error::new(ErrorKind::Denied, format!("{url}: {table} is {kind} table, which only a writer of that format may change")))
}

/// Returns the directory and the format of a table, if the object at `url` is part of that table's metadata.
fn table_of(url: &str) -> Option<(&str, &'static str)> {
    let by_directory = |name: &str, kind| url.find(name).map(|slash| (&url[..=slash], kind));
    by_directory("/_delta_log/", "a Delta").or_else(|| by_directory("/.hoodie/", "a Hudi")).or_else(|| {
        let (directory, name) = url.rsplit_once('/')?;
        let table = directory.strip_suffix("metadata").filter(|table| table.ends_with('/'))?;
        [".metadata.json", ".metadata.json.gz", "-m0.avro"].iter().any(|end| name.ends_with(end)).then_some((table, "an Iceberg"))
    })
}
