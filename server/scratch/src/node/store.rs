//! Exposes the datasets as a read-only [`ObjectStore`]. A dataset is a directory, and each part is an object whose entity
//! tag is the part's id.
//!
//! Unlike other stores, this store lists no subdirectories: `a/b` is a dataset of its own, and does not belong to `a`. Each
//! error has a [`flightcache_proto::Error`] as its source.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use chrono::DateTime;
use flightcache_proto::{Error, ErrorKind};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{
    Attributes, CopyOptions, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use super::Scratch;
use super::put::missing;
use crate::manifest::Part;
use crate::name::DatasetName;

const STORE: &str = "scratch";
const WINDOWS_AT_A_TIME: usize = 2;

#[derive(Clone, Debug)]
struct ScratchStore(Arc<Scratch>);

impl Scratch {
    /// Returns a read-only object store over the datasets. An object's path is its URL without the `scratch://` prefix.
    pub fn object_store(self: &Arc<Self>) -> Arc<dyn ObjectStore> {
        Arc::new(ScratchStore(Arc::clone(self)))
    }
}

impl ScratchStore {
    /// Lists the visible parts of the dataset at `directory`. All parts come from one version of the manifest.
    async fn parts(self, directory: Path) -> Result<Vec<ObjectMeta>> {
        let failed = |error| store_error(&directory, error);
        if directory.as_ref().is_empty() {
            return Ok(Vec::new());
        }
        let name = DatasetName::new(directory.as_ref()).map_err(failed)?;
        self.0.caught_up().await.and_then(|()| self.0.check_undamaged(&name)).map_err(failed)?;
        let manifest = self.0.names.live(&name, self.0.host.now_ms()).ok_or_else(|| failed(missing(&name)))?;
        manifest.visible_parts().map(|part| meta(&name, part)).collect()
    }
}

fn meta(name: &DatasetName, part: &Part) -> Result<ObjectMeta> {
    Ok(ObjectMeta {
        location: Path::parse(name.part_key(part.id))?,
        last_modified: DateTime::from_timestamp_millis(part.id.time_ms() as i64).unwrap_or_default(),
        size: part.size_bytes,
        e_tag: Some(format!("\"{}\"", part.id)),
        version: None,
    })
}

fn store_error(path: &Path, error: Error) -> object_store::Error {
    match error.kind {
        ErrorKind::NotFound => object_store::Error::NotFound { path: path.to_string(), source: error.into() },
        _ => object_store::Error::Generic { store: STORE, source: error.into() },
    }
}

fn read_only<T>() -> Result<T> {
    let error = Error::new(ErrorKind::Unsupported, "scratch datasets are written and deleted whole, not as objects");
    Err(object_store::Error::NotSupported { source: error.into() })
}

#[async_trait]
impl ObjectStore for ScratchStore {
    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let failed = |error| store_error(location, error);
        let Some((name, id)) = DatasetName::of_part_key(location.as_ref()) else {
            return Err(failed(DatasetName::new(location.as_ref()).map_or_else(|error| error, |name| missing(&name))));
        };
        self.0.caught_up().await.map_err(failed)?;
        let part = self.0.find_part(&name, id).await.map_err(failed)?;
        let meta = meta(&name, &part)?;
        options.check_preconditions(&meta)?;
        let range = options.range.map_or(Ok(0..meta.size), |range| range.as_range(meta.size));
        let range = range.map_err(|e| failed(name.error(ErrorKind::InvalidRequest, e)))?;
        let scratch = Arc::clone(&self.0);
        let read = move |window| {
            let scratch = Arc::clone(&scratch);
            let name = name.clone();
            async move { scratch.read_part(&name, id, window).await.map(|bytes| stream::iter(bytes).map(Ok)) }
        };
        let windows = part.geometry().windows(if options.head { 0..0 } else { range.clone() });
        let location = location.clone();
        let bytes = stream::iter(windows).map(read).buffered(WINDOWS_AT_A_TIME).try_flatten();
        let payload = GetResultPayload::Stream(bytes.map_err(move |error| store_error(&location, error)).boxed());
        Ok(GetResult { payload, meta, range, attributes: Attributes::new() })
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let parts = self.clone().parts(prefix.cloned().unwrap_or_default());
        parts.map_ok(|parts| stream::iter(parts).map(Ok)).try_flatten_stream().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        Ok(ListResult { common_prefixes: Vec::new(), objects: self.list(prefix).try_collect().await? })
    }

    async fn put_opts(&self, _: &Path, _: PutPayload, _: PutOptions) -> Result<PutResult> {
        read_only()
    }

    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        read_only()
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        locations.map(|_| read_only()).boxed()
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        read_only()
    }
}

impl fmt::Display for ScratchStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(STORE)
    }
}
