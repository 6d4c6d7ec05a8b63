//! Writes and deletes local files. No symbolic link below the source's root is followed, because it could lead out of the
//! writable prefix.
//!
//! A file is written under a hidden temporary name, and gets its final name when it is committed. Dropping a [`StagedFile`]
//! removes the temporary name.

use std::fs::{self, File};
use std::io::{self, ErrorKind as IoErrorKind, Write as _};
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use flightcache_proto::{Error, ErrorKind, Result, Version};
use object_store::ObjectStoreExt as _;
use object_store::path::Path;

use super::{LocalFiles, SourceDirectory, file_path, location_of};

pub(crate) const STAGED_PREFIX: &str = ".flightcache-put-";

pub(crate) struct StagedFile {
    files: LocalFiles,
    file: File,
    staged: PathBuf,
    target: PathBuf,
}

impl SourceDirectory {
    fn check_no_links(&self, path: &FilePath) -> io::Result<()> {
        if path.ancestors().take_while(|above| *above != self.path).any(FilePath::is_symlink) {
            return Err(io::Error::new(IoErrorKind::PermissionDenied, "nothing is written or deleted through a symbolic link"));
        }
        Ok(())
    }
}

impl LocalFiles {
    pub(crate) async fn stage(&self, location: &Path) -> Result<Arc<StagedFile>> {
        // Reject names such as `a#1`, which `object_store` could not read back.
        self.files.path_to_filesystem(location).map_err(|e| Error::invalid(format!("file:///{location}: {e}")))?;
        let files = self.clone();
        let target = file_path(location);
        on_file(&target.clone(), move || {
            files.root.check_no_links(&target)?;
            // Missing directories are made at the commit, so that a failed put leaves none.
            let mut within = target.ancestors().skip(1).take_while(|above| above.starts_with(&files.root.path));
            let directory = within.find(|above| above.exists()).ok_or(IoErrorKind::NotFound)?;
            let staged = directory.join(format!("{STAGED_PREFIX}{}", uuid::Uuid::new_v4().simple()));
            Ok(Arc::new(StagedFile { file: File::create_new(&staged)?, files, staged, target }))
        })
        .await
    }

    /// Deletes the files at `locations`, and any directories at or below `top` that become empty, except those in `kept`.
    pub(crate) async fn remove(&self, locations: &[Path], top: &Path, kept: Vec<PathBuf>) -> Result<()> {
        let root = Arc::clone(&self.root);
        let paths: Vec<PathBuf> = locations.iter().map(file_path).collect();
        let top = file_path(top);
        on_file(&top.clone(), move || {
            paths.iter().try_for_each(|path| root.check_no_links(path))?;
            for path in &paths {
                fs::remove_file(path).or_else(|error| if error.kind() == IoErrorKind::NotFound { Ok(()) } else { Err(error) })?;
                for directory in path.ancestors().skip(1).take_while(|above| above.starts_with(&top)) {
                    if kept.iter().any(|kept| kept == directory) || fs::remove_dir(directory).is_err() {
                        break;
                    }
                }
            }
            Ok(())
        })
        .await
    }
}

impl StagedFile {
    pub(crate) async fn write(self: &Arc<Self>, bytes: Bytes) -> Result<()> {
        let this = Arc::clone(self);
        on_file(&self.target, move || (&this.file).write_all(&bytes)).await
    }

    /// Syncs the file and gives it its final name. Fails with `Changed` if `must_be_new` is set and the name already exists.
    pub(crate) async fn commit(self: &Arc<Self>, must_be_new: bool) -> Result<Option<Version>> {
        let this = Arc::clone(self);
        on_file(&self.target, move || {
            // The modification time is part of the version, and the kernel's timestamp is coarse, so set a precise time. Errors
            // are ignored because not every file system allows this.
            let _ = this.file.set_modified(SystemTime::now());
            this.file.sync_all()
        })
        .await?;
        // Read the version before the rename, which preserves it. After the rename, another writer may already have replaced
        // the file.
        let meta = async { self.files.files.head(&location_of(self.staged.clone())?).await }.await;
        let this = Arc::clone(self);
        on_file(&self.target, move || {
            let Self { files, staged, target, .. } = &*this;
            files.root.check_no_links(target)?;
            let directory = target.parent().ok_or(IoErrorKind::IsADirectory)?;
            fs::create_dir_all(directory).map_err(|error| {
                if error.kind() == IoErrorKind::AlreadyExists { IoErrorKind::NotADirectory.into() } else { error }
            })?;
            if must_be_new { fs::hard_link(staged, target) } else { fs::rename(staged, target) }?;
            for changed in directory.ancestors().take_while(|above| staged.parent().is_some_and(|top| above.starts_with(top))) {
                // Errors are ignored because not every file system can sync a directory.
                let _ = File::open(changed).and_then(|changed| changed.sync_all());
            }
            Ok(())
        })
        .await?;
        Ok(meta.ok().and_then(|meta| Version::new(meta.e_tag.as_deref(), None)))
    }

    pub(crate) fn discard(&self) {
        // Errors are ignored because the temporary name no longer exists after a rename.
        let _ = fs::remove_file(&self.staged);
    }
}

impl Drop for StagedFile {
    fn drop(&mut self) {
        self.discard();
    }
}

async fn on_file<T: Send + 'static>(path: &FilePath, work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|panic| Err(io::Error::other(panic))).map_err(|error| {
        let kind = match error.kind() {
            IoErrorKind::AlreadyExists => ErrorKind::Changed,
            IoErrorKind::PermissionDenied | IoErrorKind::ReadOnlyFilesystem => ErrorKind::Denied,
            IoErrorKind::StorageFull | IoErrorKind::QuotaExceeded | IoErrorKind::FileTooLarge => ErrorKind::ResourceExhausted,
            IoErrorKind::IsADirectory | IoErrorKind::NotADirectory | IoErrorKind::InvalidFilename => ErrorKind::InvalidRequest,
            _ => ErrorKind::Unavailable,
        };
        Error::new(kind, format!("file://{}: {error}", path.display()))
    })
}
