//! A node's identity: a UUID that persists across restarts, and an incarnation number that distinguishes its runs.

use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use flightcache_base::private_files;
use flightcache_proto::{Error, Result};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;
use uuid::Uuid;

/// Name of the file in the data directory that stores the node's identity.
const NODE_FILE: &str = "node.json";
/// Name of the file in the data directory that stays locked while the process runs.
const LOCK_FILE: &str = "lock";
const MAX_FILE_BYTES: u64 = 4 << 10;
/// Maximum time for which a new slot map waits until its epoch is stored.
const MAX_WRITE_WAIT: Duration = Duration::from_millis(500);

/// The identity of a node. If two runs have the same UUID, the run with the higher incarnation wins.
#[derive(Debug)]
pub struct Identity {
    pub uuid: Uuid,
    /// A number that increases with each run of the node.
    pub incarnation: u64,
    /// The last routing table version (epoch) that the node stored before it restarted. This run uses higher versions.
    pub epoch: u64,
    /// Whether the UUID was read from the data directory, so that an earlier run had it too.
    pub(crate) is_restored: bool,
    directory: Option<PathBuf>,
    /// The lock file, which is kept open to hold the lock.
    _lock: Option<File>,
}

#[derive(Debug, Serialize, Deserialize)]
struct NodeFile {
    uuid: String,
    incarnation: u64,
    #[serde(default)]
    epoch: u64,
}

impl Identity {
    /// Loads the identity from `directory`, or creates and stores a new identity if there is none. Without a directory,
    /// the identity lasts for this run only. The incarnation is `now_ms`, or the previous incarnation plus one if the
    /// clock has gone back.
    pub fn load(directory: Option<&Path>, now_ms: u64) -> Result<Self> {
        let Some(directory) = directory else {
            return Ok(Self {
                uuid: Uuid::new_v4(),
                incarnation: now_ms,
                epoch: 0,
                is_restored: false,
                directory: None,
                _lock: None,
            });
        };
        private_files::create_directory(directory).map_err(|e| failed(directory, &e))?;
        let lock = lock(&directory.join(LOCK_FILE))?;
        let kept = read(&directory.join(NODE_FILE))?;
        let is_restored = kept.is_some();
        let (uuid, last, epoch) = kept.unwrap_or_else(|| (Uuid::new_v4(), 0, 0));
        let incarnation = now_ms.max(last.saturating_add(1));
        let identity = Self { uuid, incarnation, epoch, is_restored, directory: Some(directory.to_owned()), _lock: Some(lock) };
        identity.keep_epoch(epoch)?;
        Ok(identity)
    }

    /// Fails if `directory` holds an identity that cannot be read. Takes no lock and writes nothing.
    pub fn check(directory: &Path) -> Result<()> {
        read(&directory.join(NODE_FILE)).map(drop)
    }

    /// Returns whether a server has run with this data directory.
    pub fn is_stored_in(directory: &Path) -> bool {
        directory.join(NODE_FILE).exists()
    }

    /// Stores the slot map's epoch by atomically replacing the identity file. Does nothing if there is no data
    /// directory.
    pub fn keep_epoch(&self, epoch: u64) -> Result<()> {
        let Some(directory) = &self.directory else { return Ok(()) };
        let path = directory.join(NODE_FILE);
        let kept = NodeFile { uuid: self.uuid.to_string(), incarnation: self.incarnation, epoch };
        let json = serde_json::to_vec(&kept).map_err(Error::internal_from)?;
        private_files::replace(&path, &json).map(drop).map_err(|e| failed(&path, &e))
    }
}

/// Stores a running node's epochs, without letting a disk that hangs stop the node from following its cluster.
pub(crate) struct EpochWriter {
    /// The highest epoch whose write has begun.
    latest: u64,
    /// A write that has outlasted [`MAX_WRITE_WAIT`]. It keeps the data directory locked until it ends.
    overdue: Option<JoinHandle<()>>,
}

impl EpochWriter {
    pub(crate) fn new(identity: &Identity) -> Self {
        Self { latest: identity.epoch, overdue: None }
    }

    /// Stores `epoch` if it is new, and waits at most [`MAX_WRITE_WAIT`] for the disk. Does nothing while an earlier write is in
    /// flight, so the caller must call again later.
    pub(crate) async fn store(&mut self, identity: &Arc<Identity>, epoch: u64) {
        if epoch <= self.latest || self.overdue.as_ref().is_some_and(|write| !write.is_finished()) {
            return;
        }
        self.latest = epoch;
        let identity = Arc::clone(identity);
        let mut write = tokio::task::spawn_blocking(move || {
            if let Err(error) = identity.keep_epoch(epoch) {
                flightcache_base::log!(warn, %error, "the slot map's epoch was not kept in the data directory");
            }
        });
        if tokio::time::timeout(MAX_WRITE_WAIT, &mut write).await.is_err() {
            flightcache_base::log!(warn, epoch, "the data directory is slow or hangs; the slot map's epoch is not stored yet");
            self.overdue = Some(write);
        }
    }
}

fn lock(path: &Path) -> Result<File> {
    let file = File::create(path).map_err(|e| failed(path, &e))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            Err(Error::invalid(format!("{}: another server runs with this data directory", path.display())))
        }
        Err(TryLockError::Error(e)) => Err(failed(path, &e)),
    }
}

/// Reads the UUID, incarnation and epoch of the previous run. Returns `None` if the file does not exist.
fn read(path: &Path) -> Result<Option<(Uuid, u64, u64)>> {
    let size = match std::fs::metadata(path) {
        Ok(metadata) => metadata.len(),
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(failed(path, &e)),
    };
    if size > MAX_FILE_BYTES {
        return Err(Error::invalid(format!("{}: {size} bytes are more than a node's identity takes", path.display())));
    }
    let bytes = std::fs::read(path).map_err(|e| failed(path, &e))?;
    let strange = |e: String| Error::invalid(format!("{}: this is not a valid node identity file: {e}", path.display()));
    let kept: NodeFile = serde_json::from_slice(&bytes).map_err(|e| strange(e.to_string()))?;
    let uuid = Uuid::try_parse(&kept.uuid).map_err(|e| strange(e.to_string()))?;
    Ok(Some((uuid, kept.incarnation, kept.epoch)))
}

fn failed(path: &Path, error: &std::io::Error) -> Error {
    Error::invalid(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_keeps_the_name_and_incarnations_grow() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("data");
        let first = Identity::load(Some(&path), 1_000).unwrap();
        first.keep_epoch(77).unwrap();
        let uuid = first.uuid;
        assert_eq!((first.incarnation, first.epoch), (1_000, 0));
        drop(first);
        // The clock was set back.
        let again = Identity::load(Some(&path), 400).unwrap();
        assert_eq!((again.uuid, again.incarnation, again.epoch), (uuid, 1_001, 77));
        drop(again);
        let later = Identity::load(Some(&path), 5_000).unwrap();
        assert_eq!((later.uuid, later.incarnation), (uuid, 5_000));
        assert_ne!(Identity::load(None, 1).unwrap().uuid, Identity::load(None, 1).unwrap().uuid);
    }

    #[test]
    fn two_runs_at_once_and_strange_files_are_refused() {
        let directory = tempfile::tempdir().unwrap();
        let first = Identity::load(Some(directory.path()), 1).unwrap();
        let error = Identity::load(Some(directory.path()), 1).unwrap_err();
        assert!(error.message.contains("another server runs"), "{error}");
        drop(first);
        let long = format!("\"{}\"", "x".repeat(5_000));
        for strange in ["", "{}", "{\"uuid\":\"x\",\"incarnation\":1}", &long] {
            std::fs::write(directory.path().join(NODE_FILE), strange).unwrap();
            let error = Identity::load(Some(directory.path()), 1).unwrap_err();
            assert!(error.message.contains(NODE_FILE), "{error}");
        }
        std::fs::write(directory.path().join("file"), "").unwrap();
        assert!(Identity::load(Some(&directory.path().join("file")), 1).is_err());
    }
}
