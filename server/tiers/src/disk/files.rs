//! All file operations on a cache directory, whose files only the server's user can read. Tests inject faults here.

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

/// Permissions that give access only to the server's user.
const DIRECTORY_MODE: u32 = 0o700;
const FILE_MODE: u32 = 0o600;

/// The kind of a file operation, by which tests select the operations to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Create,
    Write,
    Sync,
    Read,
    Rename,
    Remove,
}

/// A test hook that runs before each file operation, and can fail or delay it.
#[cfg(test)]
pub(super) type Fault = std::sync::Arc<dyn Fn(Operation) -> io::Result<()> + Send + Sync>;

/// Performs file operations within one directory.
#[derive(Clone)]
pub(super) struct Files {
    directory: PathBuf,
    #[cfg(test)]
    pub(super) fault: Option<Fault>,
}

impl Files {
    pub(super) fn new(directory: PathBuf) -> Self {
        Self {
            directory,
            #[cfg(test)]
            fault: None,
        }
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    #[cfg(test)]
    fn check(&self, operation: Operation) -> io::Result<()> {
        self.fault.as_ref().map_or(Ok(()), |fault| fault(operation))
    }

    #[cfg(not(test))]
    #[expect(clippy::unused_self, clippy::unnecessary_wraps, reason = "tests have it fail")]
    fn check(&self, _: Operation) -> io::Result<()> {
        Ok(())
    }

    /// Creates the directory if it does not exist, and restricts its permissions to the server's user.
    pub(super) fn create_directory(&self) -> io::Result<()> {
        self.check(Operation::Create)?;
        DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(&self.directory)?;
        std::fs::set_permissions(&self.directory, std::fs::Permissions::from_mode(DIRECTORY_MODE))
    }

    /// Locks the directory for this process until the returned file is dropped. Returns `None` if another process holds
    /// the lock.
    pub(super) fn lock(&self) -> io::Result<Option<File>> {
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(false).mode(FILE_MODE).open(self.directory.join("lock"))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Returns the name and the size in bytes of every file in the directory.
    pub(super) fn list(&self) -> io::Result<Vec<(String, u64)>> {
        let file = |entry: io::Result<std::fs::DirEntry>| {
            let entry = entry?;
            Ok((entry.file_name().to_string_lossy().into_owned(), entry.metadata()?.len()))
        };
        std::fs::read_dir(&self.directory)?.map(file).collect()
    }

    /// Returns the free bytes on the device, or `None` if the file system does not report them.
    pub(super) fn free_bytes(&self) -> Option<u64> {
        let device = rustix::fs::statvfs(&self.directory).ok().filter(|device| device.f_blocks > 0)?;
        Some(device.f_bavail.saturating_mul(device.f_frsize))
    }

    /// Opens a file to overwrite parts of it.
    pub(super) fn open_to_write(&self, name: &str) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).open(self.directory.join(name))
    }

    /// Creates an empty file for writing, truncating any existing file of that name.
    pub(super) fn create(&self, name: &str) -> io::Result<File> {
        self.check(Operation::Create)?;
        OpenOptions::new().write(true).create(true).truncate(true).mode(FILE_MODE).open(self.directory.join(name))
    }

    pub(super) fn write(&self, file: &File, bytes: &[u8], position: u64) -> io::Result<()> {
        self.check(Operation::Write)?;
        file.write_all_at(bytes, position)
    }

    /// Returns once everything written to the file is on the device.
    pub(super) fn sync(&self, file: &File) -> io::Result<()> {
        self.check(Operation::Sync)?;
        file.sync_all()
    }

    /// Opens a file for reading, and returns it with its size in bytes.
    pub(super) fn open(&self, name: &str) -> io::Result<(File, u64)> {
        self.check(Operation::Read)?;
        let file = File::open(self.directory.join(name))?;
        let bytes = file.metadata()?.len();
        Ok((file, bytes))
    }

    pub(super) fn read(&self, file: &File, bytes: &mut [u8], position: u64) -> io::Result<()> {
        self.check(Operation::Read)?;
        file.read_exact_at(bytes, position)
    }

    /// Replaces a file atomically and durably, and returns it open for writing.
    pub(super) fn replace(&self, name: &str, bytes: &[u8]) -> io::Result<File> {
        [Operation::Create, Operation::Write, Operation::Sync, Operation::Rename]
            .into_iter()
            .try_for_each(|step| self.check(step))?;
        flightcache_base::private_files::replace(&self.directory.join(name), bytes)
    }

    /// Renames a file durably: once this returns, the new name survives a crash.
    pub(super) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.check(Operation::Rename)?;
        std::fs::rename(self.directory.join(from), self.directory.join(to))?;
        self.sync_directory()
    }

    /// Syncs the directory, so that earlier renames and removals survive a crash.
    pub(super) fn sync_directory(&self) -> io::Result<()> {
        File::open(&self.directory)?.sync_all()
    }

    /// Removes a file. Succeeds if the file does not exist.
    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        self.check(Operation::Remove)?;
        match std::fs::remove_file(self.directory.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }
}
