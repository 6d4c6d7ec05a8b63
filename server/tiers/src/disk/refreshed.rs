//! Persists the URLs that users have refreshed, because the disk cache may still hold outdated footers for them.
//!
//! The footer of an immutable object is read from disk without revalidation, so a refresh must be remembered across restarts.
//! The file `refreshed` holds `{"refreshed":1,"urls":["s3://lake/a.parquet"]}`. Earlier releases ignore the file.

use std::io::{self, BufReader};

use serde::{Deserialize, Serialize};

use super::DiskCache;
use super::files::Files;

const NAME: &str = "refreshed";
const PARTIAL_NAME: &str = "refreshed.partial";
const VERSION: u64 = 1;

#[derive(Serialize, Deserialize)]
struct RefreshedFile {
    #[serde(rename = "refreshed")]
    version: u64,
    urls: Vec<String>,
}

/// Returns the stored list of refreshed URLs. If the file cannot be read, returns a single empty URL, which marks every object
/// as refreshed.
pub(super) fn read(files: &Files) -> Vec<String> {
    match files.open(NAME).and_then(|(file, _)| Ok(serde_json::from_reader(BufReader::new(file))?)) {
        Ok(RefreshedFile { version: VERSION, urls }) => urls,
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        _ => vec![String::new()],
    }
}

/// Atomically replaces the file of refreshed URLs. If that fails, for example on a full device, an empty file is left, which
/// makes the next start treat every object as refreshed.
pub(super) fn write(files: &Files, urls: Vec<String>) -> io::Result<()> {
    let replace = || {
        let file = files.create(PARTIAL_NAME)?;
        files.write(&file, &serde_json::to_vec(&RefreshedFile { version: VERSION, urls })?, 0)?;
        files.sync(&file)?;
        files.rename(PARTIAL_NAME, NAME)
    };
    replace().or_else(|_| files.sync(&files.create(NAME)?))?;
    files.sync_directory()
}

#[doc(hidden)]
impl DiskCache {
    /// Returns the URLs that earlier processes stored with [`DiskCache::store_refreshed`].
    pub fn refreshed_before(&self) -> impl Iterator<Item = &String> {
        self.directories.iter().flat_map(|directory| &directory.refreshed_before)
    }

    /// Saves the list of URLs that users have refreshed to disk, replacing the previous list. `urls` returns the list, and is
    /// called under the lock that serializes these writes. A failure is only logged.
    pub async fn store_refreshed(&self, urls: &(dyn Fn() -> Vec<String> + Sync)) {
        futures::future::join_all(self.directories.iter().map(|directory| directory.write_refreshed(urls))).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_recorded_file_is_read_and_a_damaged_one_covers_everything() {
        let recorded = Files::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../ci/released/changes-1").into());
        assert_eq!(read(&recorded), ["s3://lake/a.parquet", "s3://lake/t"]);
        let directory = tempfile::TempDir::new().unwrap();
        let files = Files::new(directory.path().to_owned());
        assert!(read(&files).is_empty());
        write(&files, read(&recorded)).unwrap();
        assert_eq!(read(&files), read(&recorded));
        for damaged in ["", r#"{"refreshed":1,"urls":["#, r#"{"refreshed":2,"urls":[]}"#] {
            std::fs::write(directory.path().join(NAME), damaged).unwrap();
            assert_eq!(read(&files), [""]);
        }
    }
}
