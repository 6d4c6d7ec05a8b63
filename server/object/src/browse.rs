//! Directory listings for interactive use, limited to what the caller may read. They come from the store and are not cached.
//!
//! Directories above the prefixes that a caller may read are not listed in the store. Their entries are derived from the
//! caller's roles. For example, a caller who may read `s3://lake/a/b/` sees only `s3://lake/a/` in `s3://lake/`, whatever the
//! store contains.

mod datasets;

use std::collections::BTreeSet;
use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_base::url::canonical;
use flightcache_proto::listing::{EntryKind, ListEntry, MAX_PAGE_ENTRIES};
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{ListResult, ObjectMeta, ObjectStoreExt as _};

use super::backend::Backend;
use super::fetch::store_error;
use super::listing::{level_pages, metas_beginning};
use super::odd_keys::unreadable_key;
use super::pattern::Pattern;
use super::registry::{SourceRegistry, UrlTarget};
use super::source::{ObjectRef, Source};
use super::url::GLOB_CHARS;

/// A stream of pages of listing entries. The store determines the page sizes, and a page may be empty.
pub type EntryPages = BoxStream<'static, Result<Vec<ListEntry>>>;

impl SourceRegistry {
    /// Returns an entry for each source in which the caller may read something. Does no I/O.
    pub fn entries(&self, caller: &Caller) -> Vec<ListEntry> {
        let roots = self.iter().map(|source| source.root()).filter(|root| !caller.readable_within(root).is_empty());
        roots.collect::<BTreeSet<_>>().into_iter().map(|root| ListEntry::new(EntryKind::Source, root)).collect()
    }

    /// Lists the entries of a directory, the entry of a single object, or the objects that a glob matches.
    ///
    /// Fails with `Denied`, without any I/O, unless the caller may read the URL or something below it.
    pub fn browse(&self, url: &str, caller: &Caller) -> Result<EntryPages> {
        if let Some(scratch) = self.scratch().filter(|_| url.starts_with(SCRATCH_ROOT)) {
            return datasets::browse(Arc::clone(scratch), url.to_owned(), caller.clone());
        }
        let url = &*canonical(url);
        let directory = if url.ends_with('/') { url.to_owned() } else { format!("{url}/") };
        let readable: BTreeSet<String> = self.iter().flat_map(|source| caller.readable_within(source.root())).collect();
        let is_readable = caller.may_read(&directory) && self.iter().any(|source| directory.starts_with(source.root()));
        if !is_readable && readable.iter().any(|right| right.starts_with(&directory)) {
            return self.toward(&readable, &directory, caller);
        }
        let pages = match self.resolve(url, caller)? {
            UrlTarget::Object(object) => object_or_directory(object),
            UrlTarget::Many(pattern) if pattern.url.contains(GLOB_CHARS) => matches(pattern),
            UrlTarget::Many(pattern) => level(pattern.source, pattern.url),
        };
        let is_source = self.iter().any(|source| source.root() == directory);
        let url = url.to_owned();
        let checked = async_stream::try_stream! {
            let mut pages = pages;
            let mut exists = is_source;
            while let Some(mut page) = pages.try_next().await? {
                exists |= !page.is_empty();
                page.retain(|entry| entry.name != directory);
                yield page;
            }
            if !exists {
                Err(Error::new(ErrorKind::NotFound, format!("{url}: no such object or directory")))?;
            }
        };
        Ok(checked.boxed())
    }

    /// Lists only those children of `directory` that are on the path to a URL in `readable`. For example, if `s3://lake/a/b/`
    /// is readable, the listing of `s3://lake/` shows `s3://lake/a/`.
    fn toward(&self, readable: &BTreeSet<String>, directory: &str, caller: &Caller) -> Result<EntryPages> {
        let mut prefixes = BTreeSet::new();
        let mut objects = Vec::new();
        for right in readable {
            let Some(below) = right.strip_prefix(directory).filter(|below| !below.is_empty()) else { continue };
            match below.find('/') {
                Some(slash) => {
                    prefixes.insert(right[..=directory.len() + slash].to_owned());
                }
                // Only the store knows whether this is an object or a directory.
                None => objects.push(self.object(right, caller)?),
            }
        }
        let page = async move {
            let mut entries = Vec::new();
            for object in objects {
                entries.extend(head(&object).await?);
                let prefix = format!("{}/", object.url);
                if exists(level(Arc::clone(&object.source), prefix.clone())).await? {
                    prefixes.insert(prefix);
                }
            }
            entries.extend(prefixes.into_iter().map(|prefix| ListEntry::new(EntryKind::Prefix, prefix)));
            Ok(entries)
        };
        Ok(futures::stream::once(page).boxed())
    }
}

async fn exists(mut pages: EntryPages) -> Result<bool> {
    while let Some(page) = pages.try_next().await? {
        if !page.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn head(object: &ObjectRef) -> Result<Option<ListEntry>> {
    match object.source.store.head(&object.path).await {
        Ok(meta) => Ok(Some(object_entry(object.url.to_string(), &meta))),
        Err(error) => {
            let error = store_error(&object.url, "metadata", &error);
            if error.kind == ErrorKind::NotFound { Ok(None) } else { Err(error) }
        }
    }
}

/// Lists `object`, or the directory of the same name if there is no such object. A scan resolves a URL in the same way.
fn object_or_directory(object: ObjectRef) -> EntryPages {
    let pages = async move {
        Ok::<EntryPages, Error>(match head(&object).await? {
            Some(entry) => futures::stream::iter([Ok(vec![entry])]).boxed(),
            None => level(Arc::clone(&object.source), format!("{}/", object.url)),
        })
    };
    futures::stream::once(pages).try_flatten().boxed()
}

/// Lists the objects that a glob matches, and the objects in the directories that it matches.
fn matches(pattern: Pattern) -> EntryPages {
    let pages = async_stream::try_stream! {
        let source = Arc::clone(&pattern.source);
        let beginning = pattern.fixed_beginning()[source.base.len()..].to_owned();
        let mut metas = metas_beginning(&source, &beginning, None, None);
        let mut page = Vec::new();
        let mut has_matched = false;
        while let Some(meta) = metas.try_next().await.map_err(|error| store_error(&pattern.url, "listing", &error))? {
            let url = url_of(&source, &meta.location);
            if pattern.matches(&url) {
                has_matched = true;
                page.push(object_entry(url, &meta));
            }
            if page.len() == MAX_PAGE_ENTRIES {
                yield std::mem::take(&mut page);
            }
        }
        let invalid = pattern.glob_error().filter(|_| !has_matched).cloned();
        if let Some(error) = invalid {
            Err(error)?;
        }
        yield page;
    };
    pages.boxed()
}

/// Lists the direct children of `directory`, whose URL ends in `/`. The directory itself is included if the store has it, as a
/// marker object or on disk.
fn level(source: Arc<Source>, directory: String) -> EntryPages {
    let pages = async_stream::try_stream! {
        let key = &directory[source.base.len()..];
        let failed = |error| store_error(&directory, "listing", &error);
        if let Backend::Files(files) = &source.backend {
            yield files.level(&Path::parse(key).map_err(|error| failed(error.into()))?).await.map_err(failed)?;
            return;
        }
        for await page in level_pages(&source, key) {
            yield entries_of(&source, &directory, &page.map_err(failed)?);
        }
    };
    pages.boxed()
}

fn entries_of(source: &Source, directory: &str, listed: &ListResult) -> Vec<ListEntry> {
    let prefix = |path: &Path| ListEntry::new(EntryKind::Prefix, format!("{}/", url_of(source, path)));
    let object = |meta: &ObjectMeta| {
        let url = url_of(source, &meta.location);
        // `object_store` drops the trailing slash of a directory marker.
        if directory.strip_suffix('/') == Some(url.as_str()) { prefix(&meta.location) } else { object_entry(url, meta) }
    };
    listed.common_prefixes.iter().map(prefix).chain(listed.objects.iter().map(object)).collect()
}

fn url_of(source: &Source, path: &Path) -> String {
    let url = format!("{}{path}", source.base);
    unreadable_key(&url).unwrap_or(url)
}

fn object_entry(url: String, meta: &ObjectMeta) -> ListEntry {
    ListEntry {
        size_bytes: Some(meta.size),
        modified_ms: Some(meta.last_modified.timestamp_millis()),
        ..ListEntry::new(EntryKind::Object, url)
    }
}
