//! The keys of a prefix or a glob, as its store lists them.

use std::sync::Arc;

use flightcache_proto::{Result, Version};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStore as _};
use tokio::time::Instant;

use super::backend::{Backend, Remote};
use super::fetch::store_error;
use super::pattern::Pattern;
use super::source::{ObjectRef, Source};
use super::url::Cloud;

/// Objects one prefix or glob may stand for.
pub const MAX_OBJECTS: usize = 100_000;
/// Bytes that a text takes beside its own, about.
const TEXT_OVERHEAD_BYTES: usize = 24;

/// The objects of a prefix or a glob, and when the store was asked for them.
#[derive(Debug)]
pub struct Listing {
    source: Arc<Source>,
    /// Sorted by URL.
    objects: Vec<ListedObject>,
    /// When the request was sent: what the listing says held at that time or later.
    pub asked_at: Instant,
}

/// There may be very many, so none has its URL, which follows from the source.
#[derive(Debug)]
pub struct ListedObject {
    path: Path,
    /// The version the listing stated.
    pub version: Option<Version>,
    pub size: u64,
    /// When it was written, in milliseconds since 1970.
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

impl Listing {
    pub fn new(pattern: &Pattern, mut objects: Vec<ListedObject>, asked_at: Instant) -> Self {
        objects.sort_by(|a, b| a.path.as_ref().cmp(b.path.as_ref()));
        objects.shrink_to_fit();
        Self { source: Arc::clone(&pattern.source), objects, asked_at }
    }

    /// The number of objects.
    pub fn object_count(&self) -> usize {
        self.objects.len()
    }

    /// One of the objects, which are sorted by URL, and the version that the store stated.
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

    /// As [`ObjectRef::path_in_source`], without making the object.
    pub fn path_in_source(&self, at: usize) -> &str {
        &self.objects[at].path.as_ref()[self.source.root().len() - self.source.base.len()..]
    }

    /// Bytes of memory it takes.
    pub fn weight_bytes(&self) -> u64 {
        self.objects.iter().map(ListedObject::weight_bytes).sum()
    }
}

/// All objects whose URLs start with a pattern's fixed beginning, each with its URL, in any order.
pub fn list(pattern: &Pattern) -> impl Stream<Item = Result<(String, ListedObject)>> + Send {
    let source = &pattern.source;
    let beginning = &pattern.fixed_beginning()[source.base.len()..];
    let metas = metas_beginning(source, beginning, None);
    metas.map_err(|error| store_error(&pattern.url, "listing", &error)).try_filter_map(move |meta| {
        let listed = meta.location.as_ref().starts_with(beginning).then(|| {
            let url = [source.base.as_str(), meta.location.as_ref()].concat();
            let version = Version::new(meta.e_tag.as_deref(), meta.version.as_deref());
            (
                url,
                ListedObject {
                    path: meta.location,
                    version,
                    size: meta.size,
                    modified_ms: meta.last_modified.timestamp_millis(),
                },
            )
        });
        std::future::ready(Ok(listed))
    })
}

/// At least the objects whose keys have this beginning, and sort `after` a key.
pub(super) fn metas_beginning<'a>(
    source: &'a Source,
    beginning: &'a str,
    after: Option<String>,
) -> BoxStream<'a, object_store::Result<ObjectMeta>> {
    let (directory, name) = beginning.rsplit_once('/').unwrap_or(("", beginning));
    match (&source.backend, Path::parse(directory)) {
        (_, Err(error)) => futures::stream::iter([Err(error.into())]).boxed(),
        (Backend::Remote(remote), _) if remote.is_directory_bucket => {
            pages(&*remote.pages, &beginning[..beginning.len() - name.len()], None)
        }
        // The library drops a blob whose name is the whole prefix.
        (Backend::Remote(Remote { cloud: Cloud::Azure, pages: store, .. }), _) => {
            let last_bytes = name.chars().next_back().map_or(0, char::len_utf8);
            let beginning = &beginning[..beginning.len() - last_bytes];
            let metas = async_stream::try_stream! {
                // OneLake responds to `startFrom` with an empty listing.
                let mut is_in_doubt = after.is_some();
                for await meta in pages(&**store, beginning, after) {
                    is_in_doubt = false;
                    yield meta?;
                }
                if is_in_doubt {
                    for await meta in pages(&**store, beginning, None) {
                        yield meta?;
                    }
                }
            };
            metas.boxed()
        }
        (Backend::Remote(remote), _) => pages(&*remote.pages, beginning, after),
        (Backend::Files(files), Ok(directory)) => files.list_beginning(&directory, name),
        (Backend::Other, Ok(path)) => source.store.list((!directory.is_empty()).then_some(&path)),
    }
}

/// Remote stores list keys by any beginning. The library's usual listing takes whole directories only.
fn pages<'a>(
    store: &'a dyn PaginatedListStore,
    beginning: &'a str,
    mut after: Option<String>,
) -> BoxStream<'a, object_store::Result<ObjectMeta>> {
    let metas = async_stream::try_stream! {
        let mut page_token = None;
        loop {
            let options = PaginatedListOptions { page_token, offset: after.take(), ..PaginatedListOptions::default() };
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
