//! A cache of values that are read from files and reloaded when the files change, because tokens and certificates are rotated at
//! run time.

use std::fmt;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use flightcache_proto::Result;

/// The modification time and length of each file. `None` for a missing file.
type Versions = Vec<Option<(SystemTime, u64)>>;

/// A value that was built from some files, with the versions of those files.
pub(super) struct FileCache<T>(Mutex<Option<(Versions, T)>>);

impl<T: Clone> FileCache<T> {
    /// Returns the cached value, and first rebuilds it with `make` if `files` have changed. If `make` fails, returns the previous
    /// value, because the files may be half written.
    pub(super) fn get(&self, files: &[&Path], make: impl FnOnce() -> Result<T>) -> Result<T> {
        let version = |file: &&Path| file.metadata().and_then(|file| Ok((file.modified()?, file.len()))).ok();
        let versions: Versions = files.iter().map(version).collect();
        let mut made = self.lock();
        match &*made {
            Some((of, value)) if *of == versions => Ok(value.clone()),
            before => match (make(), before) {
                (Ok(value), _) => {
                    *made = Some((versions, value.clone()));
                    Ok(value)
                }
                (Err(_), Some((_, value))) => Ok(value.clone()),
                (Err(error), None) => Err(error),
            },
        }
    }

    /// Forces the next `get` to read the files again, even if they seem unchanged.
    pub(super) fn expire(&self) {
        if let Some((versions, _)) = &mut *self.lock() {
            versions.clear();
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<(Versions, T)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Default for FileCache<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

/// Omits the cached value, which is secret.
impl<T> fmt::Debug for FileCache<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("_")
    }
}
