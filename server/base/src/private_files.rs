//! Files and directories that only the server's user may read. All functions block.

use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

pub const FILE_MODE: u32 = 0o600;

pub fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Replaces a file by way of `NAME.new`, and returns it open for writing. A crash leaves the old or the new content, and the new
/// one once this has returned.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let next = path.with_added_extension("new");
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(FILE_MODE).open(&next)?;
    // A partial file is removed, to free its disk space.
    file.write_all(bytes).and_then(|()| publish(&file, &next, path)).inspect_err(|_| drop(std::fs::remove_file(&next)))?;
    Ok(file)
}

/// Syncs `file`, which is at `temporary`, and renames it durably.
pub fn publish(file: &File, temporary: &Path, path: &Path) -> io::Result<()> {
    // A lack of file descriptors must show before the rename.
    let directory = File::open(path.parent().unwrap_or(path))?;
    file.sync_all()?;
    std::fs::rename(temporary, path)?;
    directory.sync_all()
}

/// Takes a file's rights from other users, if it exists and belongs to this one.
pub fn restrict(path: &Path) {
    let _ = std::fs::set_permissions(path, Permissions::from_mode(FILE_MODE));
}
