//! Tracks the URLs that erasures cover, and refuses their data from nodes that may not have applied the erasures yet.

use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_object::{Pattern, SourceRegistry, UrlTarget, fixed_beginning};
use flightcache_proto::{Error, ErrorKind, Result};

use super::pool::PeerPool;

/// The set of objects that erasure requests cover. Objects are matched by URL alone, because a deleted table can no longer be
/// listed.
#[derive(Default)]
pub(crate) struct ErasedUrls {
    objects: Vec<String>,
    prefixes: Vec<String>,
    globs: Vec<Pattern>,
}

impl ErasedUrls {
    /// Builds the set from the URLs of erasures. The empty URL covers everything. A glob outside this node's sources covers every
    /// URL that starts with the glob's fixed prefix.
    pub(crate) fn new<'a>(urls: impl Iterator<Item = &'a str>, sources: &SourceRegistry) -> Self {
        let mut erased = Self::default();
        for url in urls {
            let beginning = fixed_beginning(url);
            if beginning != url
                && let Ok(UrlTarget::Many(glob)) = sources.resolve(url, &Caller::everybody())
            {
                erased.globs.push(glob);
            } else if beginning != url || url.is_empty() || url.ends_with('/') {
                erased.prefixes.push(beginning.to_owned());
            } else {
                erased.objects.push(url.to_owned());
            }
        }
        erased.objects.sort_unstable();
        erased
    }

    pub(crate) fn matches(&self, url: &str) -> bool {
        self.objects.binary_search_by(|object| object.as_str().cmp(url)).is_ok()
            || self.prefixes.iter().any(|prefix| url.starts_with(prefix))
            || self.globs.iter().any(|glob| glob.matches(url))
    }
}

impl PeerPool {
    pub(crate) fn set_erased(&self, urls: ErasedUrls, digest: u64) {
        *self.erased.lock() = (Arc::new(urls), digest);
    }

    /// Checks that data of `url` may be accepted from `node`. Fails if the object was erased, unless gossip shows that `node`
    /// has applied the same erasures as this node.
    pub(crate) fn check_erasures(&self, node: &str, url: &str) -> Result<()> {
        let (urls, digest) = self.erased.lock().clone();
        if self.cluster.erasures_of(node) != digest && urls.matches(url) {
            return Err(Error::new(ErrorKind::NotFound, format!("node {node} may not have applied an erasure of {url}")));
        }
        Ok(())
    }
}
