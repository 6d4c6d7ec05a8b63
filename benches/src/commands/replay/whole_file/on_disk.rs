//! A cache of whole objects in a local directory, which the caller reads and decodes. The files outlive the process, and are
//! never evicted.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use bytes::Bytes;
use object_store::ObjectStoreExt as _;
use object_store::path::Path;

use super::add_file;
use super::cache::Cache;
use crate::commands::replay::side::{AskError, Read, Side, SideAnswer, StoreCounts};
use crate::harness::slow_store::SlowStore;

/// A baseline that caches whole objects from a store as files in a local directory.
#[derive(Debug)]
pub struct WholeFilesOnDisk {
    store: Arc<SlowStore>,
    directory: PathBuf,
    /// A cache of capacity zero. It only makes concurrent requests for the same file share one download.
    downloads: Cache,
}

impl WholeFilesOnDisk {
    /// Creates a cache in `directory`. Files that are already there count as cached.
    pub fn new(store: Arc<SlowStore>, directory: PathBuf) -> Self {
        Self { store, directory, downloads: Cache::new(0) }
    }

    async fn file(&self, name: &str) -> Result<(Bytes, bool), AskError> {
        let path = self.directory.join(name);
        if let Ok(file) = tokio::fs::read(&path).await {
            return Ok((file.into(), true));
        }
        let download = async || {
            let file = self.store.get(&Path::from(name)).await?.bytes().await?;
            // Write the file atomically, because the process may be killed.
            let partial = path.with_extension("partial");
            tokio::fs::write(&partial, &file).await?;
            tokio::fs::rename(&partial, &path).await?;
            Ok::<_, AskError>(file)
        };
        Ok((self.downloads.get(name, download).await?.0, false))
    }
}

#[async_trait]
impl Side for WholeFilesOnDisk {
    fn name(&self) -> &'static str {
        "whole files on disk"
    }

    async fn ask(&self, read: &Read) -> Result<SideAnswer, AskError> {
        let mut answer = SideAnswer::default();
        for object in &read.objects {
            let started = Instant::now();
            let (file, is_hit) = self.file(&object.name).await?;
            answer.fetch += started.elapsed();
            add_file(&mut answer, object, file, is_hit).await?;
        }
        Ok(answer)
    }

    async fn empty(&self, objects: &[String]) -> Result<(), AskError> {
        for object in objects {
            // The file may not exist.
            let _ = tokio::fs::remove_file(self.directory.join(object)).await;
        }
        Ok(())
    }

    async fn take_counts(&self) -> Result<StoreCounts, AskError> {
        Ok(self.store.take_counts().into())
    }

    async fn stop(&self) {}
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use object_store::memory::InMemory;

    use super::*;
    use crate::commands::replay::side::ObjectRead;
    use crate::data;

    #[tokio::test]
    async fn files_outlive_who_read_them() {
        let (inner, file) = (Arc::new(InMemory::new()), data::parquet(100).unwrap());
        let bytes = file.len() as u64;
        inner.put(&Path::from("1.parquet"), file.into()).await.unwrap();
        let store = Arc::new(SlowStore::new(inner, Duration::ZERO, None));
        let directory = tempfile::tempdir().unwrap();
        let read = Read { objects: vec![ObjectRead { name: "1.parquet".to_owned(), columns: None }] };
        for (hits, from_store) in [(0, bytes), (1, 0)] {
            let files = WholeFilesOnDisk::new(Arc::clone(&store), directory.path().to_owned());
            let answer = files.ask(&read).await.unwrap();
            assert_eq!((answer.rows, answer.hits, answer.misses), (100, hits, 1 - hits));
            assert_eq!(files.take_counts().await.unwrap().bytes, from_store);
        }
        let files = WholeFilesOnDisk::new(store, directory.path().to_owned());
        files.empty(&["1.parquet".to_owned(), "2.parquet".to_owned()]).await.unwrap();
        assert_eq!(files.ask(&read).await.unwrap().misses, 1);
    }
}
