//! Loads the deletion vector of a data file as a cached bitmap.

use std::sync::Arc;

use delta_kernel::Engine as _;
use delta_kernel::actions::deletion_vector::DeletionVectorDescriptor;
use flightcache_object::ObjectRef;
use flightcache_proto::Result;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use url::Url;
use xxhash_rust::xxh3::xxh3_128;

use super::engine::LogEngine;
use super::{FORMAT, paths};
use crate::formats::versioned::{MetadataReader, read_deletion_vector};
use crate::snapshot::{DeletedRows, DeletedRowsSource};

/// Number of bytes around a stored deletion vector: its length before it, and its checksum after it.
const FRAME_BYTES: u64 = 8;

#[derive(Clone)]
pub(super) struct DeletionVector {
    reader: MetadataReader,
    data_file: Arc<str>,
    descriptor: Arc<DeletionVectorDescriptor>,
    /// The file that stores the vector, or `None` if the vector is inline in the log.
    stored_in: Option<ObjectRef>,
    root: Url,
    identity: u64,
}

impl DeletionVector {
    /// Creates a loader for a deletion vector. Fails with `Denied` unless the caller may read the vector's file.
    pub(super) fn new(
        reader: &MetadataReader,
        identity: u64,
        data_file: Arc<str>,
        descriptor: &Arc<DeletionVectorDescriptor>,
    ) -> Result<Self> {
        let root = Url::parse(paths::ROOT).map_err(|e| FORMAT.damaged(&data_file, e))?;
        let url = descriptor.absolute_path(&root).map_err(|e| FORMAT.damaged(&data_file, e))?;
        let stored_in = url.map(|url| reader.object(&paths::of_url(reader.location(), &url))).transpose()?;
        Ok(Self { reader: reader.clone(), data_file, descriptor: Arc::clone(descriptor), stored_in, root, identity })
    }

    async fn bitmap(self, rows: u64) -> Result<(DeletedRows, u64)> {
        let Self { reader, data_file, descriptor, stored_in, root, .. } = self;
        let cardinality = descriptor.cardinality.cast_unsigned();
        let positions = if let Some(object) = stored_in {
            let start = u64::from(descriptor.offset.unwrap_or(1).cast_unsigned());
            let bytes = reader
                .read_range(&object, start..start + u64::from(descriptor.size_in_bytes.cast_unsigned()) + FRAME_BYTES)
                .await?;
            read_deletion_vector(&bytes, cardinality).map_err(|why| FORMAT.damaged(object.url(), why))?
        } else {
            LogEngine::run(&reader, move |engine| descriptor.read(engine.storage_handler(), &root).map_err(|e| engine.error(e)))
                .await?
        };
        if positions.len() != cardinality || positions.max().is_some_and(|last| last >= rows) {
            return Err(FORMAT.damaged(&data_file, "its deletion vector does not fit it"));
        }
        let deleted = DeletedRows::at(positions, rows);
        let bytes = deleted.weight_bytes() as u64;
        Ok((deleted, bytes))
    }
}

impl DeletedRowsSource for DeletionVector {
    fn load(&self, rows: u64) -> BoxFuture<'_, Result<Arc<DeletedRows>>> {
        async move {
            DeletedRows::check_rows(&self.data_file, rows)?;
            let DeletionVectorDescriptor { path_or_inline_dv, offset, .. } = &*self.descriptor;
            let what = format!("deleted rows {} {rows} {} {offset:?}", self.identity, xxh3_128(path_or_inline_dv.as_bytes()));
            let deleted = self.reader.cached(&self.data_file, &what, |_| self.clone().bitmap(rows)).await;
            Ok(deleted.map_err(|error| self.reader.outdated(error))?.shared())
        }
        .boxed()
    }
}
