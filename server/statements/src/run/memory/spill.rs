//! Spill files without names. The system frees such a file when its last handle closes, so a server that is killed leaves none of
//! its users' values in the spill directory.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use bytesize::ByteSize;
use datafusion::common::Result;
use datafusion::execution::spill_file::{SpillFile, SpillWriter, TempFileFactory};
use futures::StreamExt as _;
use futures::stream::BoxStream;

/// Bytes of one read of a spill file.
const READ_BYTES: usize = 128 << 10;

/// Creates the spill files of all statements, and limits their total size.
pub(super) struct SpillDirectory {
    path: PathBuf,
    quota: Arc<Quota>,
}

struct Quota {
    limit_bytes: u64,
    used_bytes: AtomicU64,
}

/// The file of one operator. Its bytes count against the quota until it and all its writers and readers are dropped.
#[derive(Clone)]
struct UnnamedFile(Arc<OpenFile>);

struct OpenFile {
    file: File,
    size_bytes: AtomicU64,
    quota: Arc<Quota>,
}

impl SpillDirectory {
    /// Creates the spill directory at `configured`, or else uses the system's temporary directory.
    ///
    /// A configured directory is tested at once by creating a file.
    pub(super) fn new(configured: Option<&Path>, limit_bytes: u64) -> io::Result<Self> {
        if let Some(path) = configured {
            // Another server may be creating the same directory.
            std::fs::create_dir(path).or_else(|error| if path.is_dir() { Ok(()) } else { Err(error) })?;
            tempfile::tempfile_in(path)?;
        }
        let path = configured.map_or_else(std::env::temp_dir, Path::to_owned);
        Ok(Self { path, quota: Arc::new(Quota { limit_bytes, used_bytes: AtomicU64::new(0) }) })
    }
}

impl TempFileFactory for SpillDirectory {
    fn create_temp_file(&self, _: &str) -> Result<Arc<dyn SpillFile>> {
        let file = tempfile::tempfile_in(&self.path)?;
        Ok(Arc::new(UnnamedFile(Arc::new(OpenFile { file, size_bytes: AtomicU64::new(0), quota: Arc::clone(&self.quota) }))))
    }
}

impl SpillFile for UnnamedFile {
    fn size(&self) -> Option<u64> {
        Some(self.0.size_bytes.load(Ordering::Relaxed))
    }

    /// Reads on the statement's own thread, where `DataFusion` also writes. The stream also returns bytes that are
    /// appended later, unless it has reached the end by then.
    fn read_stream(&self) -> Result<BoxStream<'static, Result<Bytes>>> {
        let chunks = futures::stream::try_unfold((Arc::clone(&self.0), 0), |(open, offset)| async move {
            let mut chunk = vec![0; READ_BYTES];
            let count = open.file.read_at(&mut chunk, offset)?;
            chunk.truncate(count);
            Ok((count > 0).then(|| (Bytes::from(chunk), (open, offset + count as u64))))
        });
        Ok(chunks.boxed())
    }

    fn open_writer(&self) -> Result<Box<dyn SpillWriter>> {
        Ok(Box::new(self.clone()))
    }
}

impl Write for UnnamedFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let OpenFile { file, size_bytes, quota } = &*self.0;
        let count = bytes.len() as u64;
        let add = |used: u64| used.checked_add(count).filter(|used| *used <= quota.limit_bytes);
        if quota.used_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_err() {
            // Begin the message like DataFusion's own error for this limit. The error must be recognisable by its text, because
            // it loses its type when it is sent between nodes.
            let limit = ByteSize(quota.limit_bytes);
            return Err(io::Error::other(format!("The used disk space during the spilling process exceeds sql_spill, {limit}")));
        }
        file.write_all_at(bytes, size_bytes.fetch_add(count, Ordering::Relaxed))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SpillWriter for UnnamedFile {
    fn finish(&mut self) -> Result<()> {
        Ok(())
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        self.quota.used_bytes.fetch_sub(*self.size_bytes.get_mut(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use flightcache_proto::ErrorKind;
    use futures::TryStreamExt as _;

    use super::*;
    use crate::request::from_datafusion;

    #[tokio::test]
    async fn a_file_has_no_name_and_is_read_back_whole() {
        let parent = tempfile::tempdir().unwrap();
        let path = parent.path().join("spill");
        let file = SpillDirectory::new(Some(&path), 1 << 20).unwrap().create_temp_file("a sort").unwrap();
        let written: Vec<u8> = (0..3 * READ_BYTES).map(|at| (at % 251) as u8).collect();
        let early_reader = file.read_stream().unwrap();
        for part in written.chunks(100_000) {
            file.open_writer().unwrap().write_all(part).unwrap();
        }
        assert_eq!(std::fs::read_dir(&path).unwrap().count(), 0);
        assert_eq!(file.size(), Some(written.len() as u64));
        for reader in [early_reader, file.read_stream().unwrap()] {
            assert_eq!(reader.try_collect::<Vec<_>>().await.unwrap().concat(), written);
        }
    }

    #[test]
    fn all_files_share_the_quota_until_they_are_dropped() {
        let directory = SpillDirectory::new(None, 10).unwrap();
        let writer = || directory.create_temp_file("a sort").unwrap().open_writer().unwrap();
        let mut first = writer();
        first.write_all(&[0; 6]).unwrap();
        let refused = writer().write_all(&[0; 5]).unwrap_err();
        assert_eq!(from_datafusion(&refused.into()).kind, ErrorKind::ResourceExhausted);
        drop(first);
        writer().write_all(&[0; 10]).unwrap();
    }
}
