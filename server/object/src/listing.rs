//! Lists the objects of a prefix or a glob in its store.

mod ranges;
mod splits;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use flightcache_proto::{Result, Version};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{ListResult, ObjectMeta, ObjectStore as _};
use tokio::time::Instant;

use super::backend::{Backend, Remote};
use super::fetch::store_error;
use super::pattern::Pattern;
use super::source::{ObjectRef, Source};
use super::url::Cloud;

/// Maximum number of objects of one table that a request may open.
pub const MAX_OBJECTS: usize = 100_000;
/// Approximate memory overhead of a string, in bytes, in addition to its contents.
const TEXT_OVERHEAD_BYTES: usize = 24;
/// Number of keys in a full listing page of S3 or GCS.
pub const PAGE_KEYS: usize = 1_000;

/// The objects of a prefix or a glob, and the time at which the listing was requested.
#[derive(Debug)]
pub struct Listing {
    source: Arc<Source>,
    /// The listed objects, sorted by URL.
    objects: Vec<ListedObject>,
    /// When the request was sent. The listing reflects the state of the store at that time or later.
    pub asked_at: Instant,
}

/// One object of a listing. Listings can be very large, so the URL is not stored but derived from the source.
#[derive(Debug)]
pub struct ListedObject {
    path: Path,
    /// The version that the listing reported for the object.
    pub version: Option<Version>,
    pub size: u64,
    /// When the object was last modified, in milliseconds since the Unix epoch.
    pub modified_ms: i64,
}

impl ListedObject {
    pub fn key(&self) -> &str {
        self.path.as_ref()
    }

    pub fn weight_bytes(&self) -> u64 {
        let version = match &self.version {
            Some(Version::ETag(text) | Version::Id(text)) => text.len() + TEXT_OVERHEAD_BYTES,
            None => 0,
        };
        (size_of::<Self>() + self.path.as_ref().len() + TEXT_OVERHEAD_BYTES + version) as u64
    }
}

impl Pattern {
    /// Rebuilds an object that another server has listed. Returns `None` if a listing of this pattern could not contain `key`.
    pub fn listed_object(&self, key: &str, version: Option<Version>, size: u64, modified_ms: i64) -> Option<ListedObject> {
        let path = Path::parse(key).ok().filter(|path| path.as_ref().starts_with(key_beginning(self)))?;
        Some(ListedObject { path, version, size, modified_ms })
    }

    /// Returns an entry for a listing that stands for something other than an object, such as a symbolic link. Its size is 0.
    pub fn unread_object(&self, url: &str) -> Option<ListedObject> {
        self.listed_object(url.strip_prefix(self.source.base.as_str())?, None, 0, 0)
    }

    pub fn url_of(&self, object: &ListedObject) -> String {
        [self.source.base.as_str(), object.key()].concat()
    }
}

impl Listing {
    pub fn new(pattern: &Pattern, mut objects: Vec<ListedObject>, asked_at: Instant) -> Self {
        objects.sort_by(|a, b| a.path.as_ref().cmp(b.path.as_ref()));
        objects.dedup_by(|a, b| a.path == b.path);
        objects.shrink_to_fit();
        Self { source: Arc::clone(&pattern.source), objects, asked_at }
    }

    pub fn object_count(&self) -> usize {
        self.objects.len()
    }

    /// Returns the object at index `at` in URL order, and the version that the store reported for it.
    pub fn object(&self, at: usize) -> (ObjectRef, Option<Version>) {
        let ListedObject { path, version, .. } = &self.objects[at];
        (self.source.object(path.clone()), version.clone())
    }

    pub fn find(&self, object: &ObjectRef) -> Option<&ListedObject> {
        self.objects.binary_search_by(|listed| listed.path.as_ref().cmp(object.key())).ok().map(|at| &self.objects[at])
    }

    pub fn listed(&self) -> &[ListedObject] {
        &self.objects
    }

    /// Returns [`ObjectRef::path_in_source`] of the object at index `at`, without constructing the object.
    pub fn path_in_source(&self, at: usize) -> &str {
        &self.objects[at].path.as_ref()[self.source.root().len() - self.source.base.len()..]
    }

    /// Returns the approximate memory size of the listing, in bytes.
    pub fn weight_bytes(&self) -> u64 {
        self.objects.iter().map(ListedObject::weight_bytes).sum()
    }
}

/// Lists all objects whose URLs start with the pattern's literal prefix. Yields each object with its URL, in any order.
pub fn list(pattern: &Pattern) -> impl Stream<Item = Result<(String, ListedObject)>> + Send {
    let metas = metas_beginning(&pattern.source, key_beginning(pattern), None, None);
    let metas = metas.map_err(|error| store_error(&pattern.url, "listing", &error));
    metas.try_filter_map(move |meta| std::future::ready(Ok(listed(pattern, meta))))
}

/// A batch of objects from a listing, each with its URL.
#[derive(Default)]
pub struct ListedBatch {
    pub objects: Vec<(String, ListedObject)>,
    /// The paths of the subdirectories, relative to the source's root. Only a listing of one level fills this.
    pub folders: Vec<String>,
    /// The URL up to which all objects have been returned. Empty if the store lists in no particular order.
    pub passed: String,
    /// Whether this is known to be the last batch. It may be false even for the last batch.
    pub is_last: bool,
}

/// Lists the same objects as [`list`], with concurrent requests where the store allows them. An object may be returned twice.
///
/// An `earlier` listing of the pattern is used to divide the key space. No range is split further during the first
/// `unsplit_pages` pages, because the reader may stop there.
pub fn list_in_parallel<'a>(
    pattern: &'a Pattern,
    earlier: Option<&Listing>,
    unsplit_pages: usize,
) -> BoxStream<'a, Result<ListedBatch>> {
    let source = &pattern.source;
    // Parallel listing must start after a given key, which directory buckets and some Azure services cannot do.
    let Backend::Remote(Remote { cloud: Cloud::S3 | Cloud::Gcs, is_directory_bucket: false, pages, .. }) = &source.backend else {
        let batch = |objects: Vec<_>| ListedBatch { is_last: objects.len() < PAGE_KEYS, objects, ..ListedBatch::default() };
        return list(pattern).try_chunks(PAGE_KEYS).map_ok(batch).map_err(|error| error.1).boxed();
    };
    let earlier = earlier.map_or_default(Listing::listed);
    let rounds =
        ranges::rounds(&**pages, key_beginning(pattern), even_starts(earlier.len(), |at| earlier[at].key()), unsplit_pages);
    let batches = rounds.map_ok(move |ranges::Round { objects, passed }| ListedBatch {
        objects: objects.into_iter().filter_map(|meta| listed(pattern, meta)).collect(),
        folders: Vec::new(),
        is_last: passed.is_none(),
        passed: source.base.clone() + &passed.unwrap_or_default(),
    });
    batches.map_err(|error| store_error(&pattern.url, "listing", &error)).boxed()
}

/// Lists the objects and directories that are direct children of `prefix`.
pub fn list_level(prefix: &Pattern) -> BoxStream<'_, Result<ListedBatch>> {
    let root = &prefix.source.root()[prefix.source.base.len()..];
    let batches = level_pages(&prefix.source, key_beginning(prefix)).map_ok(move |page| ListedBatch {
        objects: page.objects.into_iter().filter_map(|meta| listed(prefix, meta)).collect(),
        folders: page.common_prefixes.iter().filter_map(|path| Some(format!("{}/", path.as_ref().strip_prefix(root)?))).collect(),
        ..ListedBatch::default()
    });
    batches.map_err(|error| store_error(&prefix.url, "listing", &error)).boxed()
}

/// Lists the URLs of the symbolic links that [`list`] skips. The stream is empty unless the source is a local directory.
///
/// Each item holds the links of one directory. The first item is for the top directory, which is the directory that
/// [`list_level`] lists.
pub fn list_skipped_links(pattern: &Pattern) -> BoxStream<'_, Result<Vec<String>>> {
    let (directory, name) = key_beginning(pattern).rsplit_once('/').unwrap_or(("", key_beginning(pattern)));
    let (Backend::Files(files), Ok(directory)) = (&pattern.source.backend, Path::parse(directory)) else {
        return futures::stream::empty().boxed();
    };
    files.skipped_links(&directory, name).map_err(|error| store_error(&pattern.url, "listing", &error)).boxed()
}

/// Lists the direct children of the directory `key`, one page of the store at a time.
pub(super) fn level_pages<'a>(source: &'a Source, key: &'a str) -> impl Stream<Item = object_store::Result<ListResult>> + Send {
    async_stream::try_stream! {
        let Backend::Remote(remote) = &source.backend else {
            yield source.store.list_with_delimiter(Some(&Path::parse(key)?)).await?;
            return;
        };
        let mut page_token = None;
        loop {
            let options = PaginatedListOptions { delimiter: Some("/".into()), page_token, ..PaginatedListOptions::default() };
            let page = remote.pages.list_paginated((!key.is_empty()).then_some(key), options).await?;
            yield page.result;
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                break;
            }
        }
    }
}

/// Returns the boundary keys that divide `count` ascending keys into ranges of whole pages.
fn even_starts<'a>(count: usize, key: impl Fn(usize) -> &'a str) -> Vec<String> {
    let range_keys = PAGE_KEYS * count.div_ceil(PAGE_KEYS * ranges::MAX_RANGES).max(1);
    (range_keys..count).step_by(range_keys).map(|first| key(first - 1).to_owned()).collect()
}

fn key_beginning(pattern: &Pattern) -> &str {
    &pattern.fixed_beginning()[pattern.source.base.len()..]
}

/// Converts `meta` to a URL and a listed object. Returns `None` if the URL does not start with the pattern's literal prefix.
fn listed(pattern: &Pattern, meta: ObjectMeta) -> Option<(String, ListedObject)> {
    let url = [pattern.source.base.as_str(), meta.location.as_ref()].concat();
    let version = Version::new(meta.e_tag.as_deref(), meta.version.as_deref());
    let object =
        ListedObject { path: meta.location, version, size: meta.size, modified_ms: meta.last_modified.timestamp_millis() };
    url.starts_with(pattern.fixed_beginning()).then_some((url, object))
}

/// Lists the objects whose keys start with `beginning` and sort after the key `after`. The result may include other objects
/// too. `first_page_keys` shortens the first page of a store that lists in order.
pub(super) fn metas_beginning<'a>(
    source: &'a Source,
    beginning: &'a str,
    after: Option<String>,
    first_page_keys: Option<usize>,
) -> BoxStream<'a, object_store::Result<ObjectMeta>> {
    let (directory, name) = beginning.rsplit_once('/').unwrap_or(("", beginning));
    match (&source.backend, Path::parse(directory)) {
        (_, Err(error)) => futures::stream::iter([Err(error.into())]).boxed(),
        (Backend::Remote(remote), _) if remote.is_directory_bucket => {
            pages(&*remote.pages, &beginning[..beginning.len() - name.len()], None, None)
        }
        // `object_store` omits a blob whose name equals the prefix, so list with a prefix that is one character shorter.
        (Backend::Remote(Remote { cloud: Cloud::Azure, pages: store, .. }), _) => {
            let last_bytes = name.chars().next_back().map_or(0, char::len_utf8);
            let beginning = &beginning[..beginning.len() - last_bytes];
            let metas = async_stream::try_stream! {
                // OneLake responds to `startFrom` with an empty listing, so an empty listing is repeated without the offset.
                let mut is_in_doubt = after.is_some();
                for await meta in pages(&**store, beginning, after, first_page_keys) {
                    is_in_doubt = false;
                    yield meta?;
                }
                if is_in_doubt {
                    for await meta in pages(&**store, beginning, None, None) {
                        yield meta?;
                    }
                }
            };
            metas.boxed()
        }
        (Backend::Remote(remote), _) => pages(&*remote.pages, beginning, after, first_page_keys),
        (Backend::Files(files), Ok(directory)) => files.list_beginning(&directory, name),
        (Backend::Generated { .. } | Backend::Other, Ok(path)) => source.store.list((!directory.is_empty()).then_some(&path)),
    }
}

/// Lists the keys that start with `beginning`, using the paginated API. That API accepts any prefix, while the usual listing of
/// `object_store` accepts only whole directories.
fn pages<'a>(
    store: &'a dyn PaginatedListStore,
    beginning: &'a str,
    mut after: Option<String>,
    mut first_page_keys: Option<usize>,
) -> BoxStream<'a, object_store::Result<ObjectMeta>> {
    let metas = async_stream::try_stream! {
        let mut page_token = None;
        loop {
            let max_keys = first_page_keys.take();
            let options = PaginatedListOptions { page_token, offset: after.take(), max_keys, ..PaginatedListOptions::default() };
            let page = store.list_paginated((!beginning.is_empty()).then_some(beginning), options).await?;
            for meta in page.result.objects {
                yield meta;
            }
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                break;
            }
        }
    };
    metas.boxed()
}
