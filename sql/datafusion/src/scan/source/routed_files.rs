//! Resolves the files of a native plan to objects of the cache.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use datafusion::common::Result;
use datafusion::datasource::listing::PartitionedFile;
use datafusion::datasource::physical_plan::ParquetSource;
use flightcache_frontend::to_datafusion;
use flightcache_proto::action::{TableInfo, TableObject};
use flightcache_proto::{Error, ErrorKind};
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;

use crate::metadata::snapshot::TableSnapshot;
use crate::scan::cache::Cache;

type ResolveFuture = Shared<BoxFuture<'static, Result<Arc<ResolvedFile>, Error>>>;

/// The files of a Parquet scan that was redirected to the cache. Each file is looked up once, when it is first opened, so that
/// all reads of it see one version.
#[derive(Debug)]
pub(crate) struct RoutedFiles {
    cache: Arc<dyn Cache>,
    /// URL of the plan's object store.
    store: String,
    /// The Parquet source of the original plan.
    pub(super) native: ParquetSource,
    resolved: Mutex<HashMap<String, ResolveFuture>>,
}

/// The cache object to which a file resolves.
#[derive(Debug)]
pub(super) struct ResolvedFile {
    pub(super) object: Arc<TableObject>,
    /// A snapshot with only the columns that the object itself stores.
    pub(super) table: Arc<TableSnapshot>,
}

/// Returns the URL by which the cache identifies a file.
pub(crate) fn file_url(store: &str, file: &PartitionedFile) -> String {
    // Strip only one slash, so that `file:///`, whose host is empty, keeps two.
    format!("{}/{}", store.strip_suffix('/').unwrap_or(store), file.path())
}

impl RoutedFiles {
    pub(super) fn new(cache: Arc<dyn Cache>, store: &str, native: ParquetSource) -> Self {
        Self { cache, store: store.to_owned(), native, resolved: Mutex::default() }
    }

    /// Looks up the cache object for a file. Fails if the object is not the version that the plan was made for.
    pub(super) async fn resolve(&self, file: &PartitionedFile) -> Result<Arc<ResolvedFile>> {
        let url = file_url(&self.store, file);
        let resolved = {
            let mut resolved = self.resolved.lock();
            let ask = || ask(Arc::clone(&self.cache), url.clone(), file.clone()).boxed().shared();
            resolved.entry(url.clone()).or_insert_with(ask).clone()
        };
        resolved.await.map_err(|error| {
            // Do not keep the error, so that another execution of the plan retries the lookup.
            self.resolved.lock().remove(&url);
            to_datafusion(error)
        })
    }
}

async fn ask(cache: Arc<dyn Cache>, url: String, file: PartitionedFile) -> Result<Arc<ResolvedFile>, Error> {
    let mut info = cache.table(&url).await?;
    if !is_of(&file, &info) {
        // The server's cached metadata may be stale.
        info = cache.table_now(&url).await?;
    }
    if !is_of(&file, &info) {
        return Err(Error::new(ErrorKind::Changed, format!("{url}: it is not the version that was planned with")));
    }
    let object = info.objects.first().cloned().map(Arc::new);
    let object = object.ok_or_else(|| Error::internal(format!("{url}: no object")))?;
    let table = TableSnapshot::read(&url, info).and_then(|table| table.first_columns(object.columns as usize));
    Ok(Arc::new(ResolvedFile { table: Arc::new(table.map_err(|e| Error::internal(e.strip_backtrace()))?), object }))
}

/// Returns whether `info` describes the version of a file that the plan was made for, as far as the size and the `ETag` show.
fn is_of(file: &PartitionedFile, info: &TableInfo) -> bool {
    let [object] = &info.objects[..] else { return false };
    let meta = &file.object_meta;
    let tags = (meta.e_tag.as_deref(), object.version.as_deref().and_then(|version| version.strip_prefix("etag:")));
    // A weak ETag does not identify a version.
    let is_tagged = |tag: &str| !tag.is_empty() && !tag.starts_with("W/");
    meta.size == object.bytes && !matches!(tags, (Some(planned), Some(now)) if is_tagged(planned) && planned != now)
}

/// Returns the row groups that begin in a byte range of a file, which is how native scans assign them.
pub(super) fn row_groups(object: &TableObject, range: Option<&Range<i64>>) -> Vec<u32> {
    let offsets = object.offsets.iter().enumerate();
    let within = |offset: &u64| range.is_none_or(|range| i64::try_from(*offset).is_ok_and(|at| range.contains(&at)));
    offsets.filter(|(_, offset)| within(offset)).map(|(group, _)| group as u32).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_agree_as_far_as_they_are_known() {
        let file = |size, tag: Option<&str>| {
            let mut file = PartitionedFile::new("t.parquet", size);
            file.object_meta.e_tag = tag.map(ToOwned::to_owned);
            file
        };
        let info = |bytes, version: Option<&str>| TableInfo {
            objects: vec![TableObject { bytes, version: version.map(ToOwned::to_owned), ..TableObject::default() }],
            ..TableInfo::default()
        };
        for (file, info, agrees) in [
            (file(7, Some("\"a\"")), info(7, Some("etag:\"a\"")), true),
            (file(7, Some("\"a\"")), info(7, Some("etag:\"b\"")), false),
            (file(8, Some("\"a\"")), info(7, Some("etag:\"a\"")), false),
            (file(7, None), info(7, Some("etag:\"b\"")), true),
            (file(7, Some("W/\"a\"")), info(7, Some("id:3")), true),
            (file(7, Some("\"a\"")), info(7, None), true),
            (file(7, None), TableInfo::default(), false),
        ] {
            assert_eq!(is_of(&file, &info), agrees, "{file:?} {info:?}");
        }
    }

    #[test]
    fn row_groups_belong_where_they_begin() {
        let object = TableObject { offsets: vec![4, 100, 220], ..TableObject::default() };
        assert_eq!(row_groups(&object, None), [0, 1, 2]);
        assert_eq!(row_groups(&object, Some(&(0..100))), [0]);
        assert_eq!(row_groups(&object, Some(&(100..221))), [1, 2]);
        assert_eq!(row_groups(&object, Some(&(221..900))), [0; 0]);
    }
}
