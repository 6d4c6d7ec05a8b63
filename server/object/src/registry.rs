//! The object-store roots that the operator declared. Nothing outside them can be read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::metrics::Metrics;
use flightcache_base::url::canonical;
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_scratch::Scratch;
use object_store::ObjectStore;
use object_store::path::Path;

use super::aws::{ExpiringKeys, Renewer};
use super::backend::{self, Backend, OpenStore, Remote};
use super::freshness::Freshness;
use super::options::{INT96_OPTION, STALE_IF_ERROR_OPTION, SourceConfig};
use super::pattern::Pattern;
use super::revalidation::Revalidation;
use super::source::{Int96Unit, ObjectRef, Source};
use super::status::Health;
use super::table_options::TableOptions;
use super::url::{Cloud, RequestUrl, UrlKind, scope_of};

/// Maximum number of sources that an error message lists.
const MAX_NAMED_SOURCES: usize = 8;

/// The object or set of objects that a request URL refers to.
pub enum UrlTarget {
    /// One object.
    Object(ObjectRef),
    /// All objects under a prefix, or that match a glob.
    Many(Pattern),
}

/// A shared predicate on URLs.
type UrlPredicate = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// The registry of all declared sources, which resolves URLs to objects.
#[derive(Clone, Default)]
pub struct SourceRegistry {
    sources: Vec<Arc<Source>>,
    /// A predicate that returns whether a URL is in a source of another server.
    is_elsewhere: Option<UrlPredicate>,
    scratch: Option<Arc<Scratch>>,
    defaults: Option<SourceDefaults>,
}

/// The settings with which the server opens a root that is not declared as a source.
#[derive(Clone)]
pub struct SourceDefaults {
    pub freshness: Freshness,
    pub timeout: Duration,
    pub retries: usize,
    pub metrics: Arc<Metrics>,
}

impl ObjectRef {
    /// Returns the pattern for the directory with the same name as this object. Permission to read an object's URL also covers
    /// everything below that URL.
    pub fn as_directory(&self) -> Pattern {
        Pattern::new(Arc::clone(&self.source), format!("{}/", self.url))
    }
}

impl UrlTarget {
    /// Returns whether an object at `url` belongs to this target. Does no I/O.
    pub fn matches(&self, url: &str) -> bool {
        match self {
            Self::Object(object) => object.url() == url,
            Self::Many(pattern) => pattern.matches(url),
        }
    }
}

impl SourceRegistry {
    /// Adds a root in an object store or on a local disk. Makes no request.
    pub fn with_source(self, source: &SourceConfig<'_>, metrics: &Metrics) -> Result<Self> {
        let int96 = match source.options.get(INT96_OPTION).map(String::as_str) {
            None | Some("us") => Int96Unit::Microseconds,
            Some("ns") => Int96Unit::Nanoseconds,
            Some(other) => {
                return Err(Error::invalid(format!("source {}: int96 is {other:?}; it has to be \"us\" or \"ns\"", source.url)));
            }
        };
        let failed = |cause: String| Error::invalid(format!("source {}: {cause}", source.url));
        let window = source.options.get(STALE_IF_ERROR_OPTION).map(|text| {
            humantime::parse_duration(text)
                .map_err(|_| failed(format!("stale_if_error is {text:?}, which is not a duration such as 1h")))
        });
        let window = window.transpose()?;
        let tables = TableOptions::read(source.options).map_err(failed)?;
        let root = root_of(source.url)?;
        let store = backend::open(&SourceConfig { url: &root, ..*source }, metrics).map_err(failed)?;
        Ok(self.with_root(Source { int96, tables, ..new_source(root, store, source.freshness, window) }))
    }

    /// Sets the settings for opening locations that are not configured as sources. [`SourceRegistry::with_undeclared`] needs
    /// these settings.
    #[must_use]
    pub fn with_defaults(self, defaults: SourceDefaults) -> Self {
        Self { defaults: Some(defaults), ..self }
    }

    /// Returns a copy of the registry with `url` as an additional root, for reading the one table there. The URL must be in a
    /// remote object store. Sends no request.
    pub fn with_undeclared(&self, url: &str, options: &BTreeMap<String, String>) -> Result<Self> {
        let is_remote = url.split_once("://").is_some_and(|(scheme, _)| Cloud::of_scheme(scheme).is_some());
        let Some(SourceDefaults { freshness, timeout, retries, metrics }) = self.defaults.as_ref().filter(|_| is_remote) else {
            return Err(Error::new(
                ErrorKind::Denied,
                format!("{url:?} is outside the declared sources, and in no object store"),
            ));
        };
        let source =
            SourceConfig { url, freshness: *freshness, options, timeout: *timeout, retries: *retries, follows_links: false };
        self.clone().with_source(&source, metrics)
    }

    /// Adds a root that is backed by `store`. The store's paths are the keys after `s3://bucket/` (or `file:///`).
    pub fn with_store(self, url: &str, store: Arc<dyn ObjectStore>, freshness: Freshness) -> Result<Self> {
        let store = OpenStore { store, backend: Backend::Other, health: Health::default() };
        Ok(self.with_root(new_source(root_of(url)?, store, freshness, None)))
    }

    /// Adds the root `scratch://`. Revalidation is only a lookup in memory, so every request revalidates.
    #[must_use]
    pub fn with_scratch(mut self, scratch: Arc<Scratch>) -> Self {
        let store = OpenStore { store: scratch.object_store(), backend: Backend::Other, health: Health::default() };
        self.scratch = Some(scratch);
        self.with_root(new_source(SCRATCH_ROOT.to_owned(), store, Freshness::Always, Some(Duration::ZERO)))
    }

    /// Returns the store behind `scratch://`, if this server has one.
    pub fn scratch(&self) -> Option<&Arc<Scratch>> {
        self.scratch.as_ref()
    }

    /// Lets the sources added so far be served from the cache for `window` beyond their freshness bound while their stores are
    /// down. A source's own `stale_if_error` takes precedence. A zero window changes nothing.
    #[must_use]
    pub fn with_stale_if_error(mut self, window: Duration) -> Self {
        for source in self.sources.iter_mut().filter(|source| !source.has_own_window && !window.is_zero()) {
            Arc::make_mut(source).revalidation = Arc::new(Revalidation::new(window));
        }
        self
    }

    fn with_root(mut self, mut source: Source) -> Self {
        for other in &mut self.sources {
            source.note_within(other);
            Arc::make_mut(other).note_within(&source);
        }
        self.sources.push(Arc::new(source));
        // Match the longest root first, so that a source nested in another source can have its own freshness setting.
        self.sources.sort_by_key(|source| std::cmp::Reverse(source.root.len()));
        self
    }

    /// Makes the registry aware of other servers. `is_elsewhere` returns whether a URL is in a source of another server.
    #[must_use]
    pub fn among(self, is_elsewhere: impl Fn(&str) -> bool + Send + Sync + 'static) -> Self {
        Self { is_elsewhere: Some(Arc::new(is_elsewhere)), ..self }
    }

    /// Returns an iterator over all sources, longest root first.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Source>> {
        self.sources.iter()
    }

    /// Resolves `url` to an object or a pattern, without any I/O.
    ///
    /// Fails with `Denied` if the caller may not read all of the target, or if the URL is outside every source. Fails with
    /// `Unavailable` if only other servers have its source. This method and [`SourceRegistry::object`] are the only ways to get
    /// an object from a URL.
    pub fn resolve(&self, url: &str, caller: &Caller) -> Result<UrlTarget> {
        let url = &*canonical(url);
        let kind = RequestUrl::parse(url)?.kind;
        let is_open = |url: &str| caller.may_read(url) && self.sources.iter().any(|source| url.starts_with(&source.root));
        // The user may have omitted a directory's trailing slash. For example, if `s3://lake/a` is not accessible but
        // `s3://lake/a/` is, resolve the latter.
        if kind == UrlKind::Object && !is_open(url) && is_open(&format!("{url}/")) {
            return self.resolve(&format!("{url}/"), caller);
        }
        Ok(match kind {
            UrlKind::Object => UrlTarget::Object(self.literal(url, caller)?),
            UrlKind::Prefix | UrlKind::Glob => {
                UrlTarget::Many(Pattern::new(Arc::clone(self.source_of(url, caller)?), url.to_owned()))
            }
        })
    }

    /// Returns the object at exactly `url`. The key is taken literally, including wildcard characters. A prefix is an error.
    pub fn object(&self, url: &str, caller: &Caller) -> Result<ObjectRef> {
        let url = &*canonical(url);
        RequestUrl::parse_literal(url)?;
        if url.ends_with('/') {
            self.source_of(url, caller)?;
            return Err(Error::invalid(format!("{url:?} is not one object")));
        }
        self.literal(url, caller)
    }

    /// Returns the innermost source that contains the directory `url`, which must be canonical, ends in `/`, and is taken
    /// literally. The caller must check permissions.
    pub fn source_of_directory(&self, url: &str) -> Result<&Arc<Source>> {
        RequestUrl::parse_literal(url)?;
        self.source_of(url, &Caller::everybody())
    }

    /// Makes all clones of this registry read the objects below `directory` with a catalog's credentials from now on. The
    /// directory must be in a source. Stores other than S3 and GCS keep their own credentials.
    pub fn vend(&self, directory: &str, credentials: &ExpiringKeys, renewer: &Renewer) -> Result<()> {
        let around = self.source_of_directory(directory)?;
        let within =
            self.sources.iter().filter(|source| source.root.len() > directory.len() && source.root.starts_with(directory));
        for source in within.chain([around]) {
            if let Backend::Remote(Remote { vended: Some(store), .. }) = &source.backend {
                store.vend(&directory[source.base.len()..], credentials, Arc::clone(renewer));
            }
        }
        Ok(())
    }

    fn literal(&self, url: &str, caller: &Caller) -> Result<ObjectRef> {
        let source = self.source_of(url, caller)?;
        if super::is_generated(url) {
            return Err(Error::new(
                ErrorKind::Denied,
                format!("{url:?} is no file, but rows in a catalog: read its table by name"),
            ));
        }
        let path = Path::parse(&url[source.base.len()..]);
        Ok(source.object(path.map_err(|e| Error::invalid(format!("{url:?} is not a valid object key: {e}")))?))
    }

    /// Returns the source of a validated URL, after checking that the caller may read the URL.
    ///
    /// Source roots and permissions never contain wildcards. For a URL with wildcard characters, it is therefore enough to
    /// check the directory before the first wildcard.
    fn source_of(&self, url: &str, caller: &Caller) -> Result<&Arc<Source>> {
        let scope = scope_of(url);
        caller.check_read(scope)?;
        self.sources.iter().find(|source| scope.starts_with(&source.root)).ok_or_else(|| {
            if self.is_elsewhere.as_ref().is_some_and(|is_elsewhere| is_elsewhere(scope)) {
                let message = format!("{url:?} lies in a source that this server lacks: ask another one of its cluster");
                return Error::new(ErrorKind::Unavailable, message);
            }
            if url.starts_with(SCRATCH_ROOT) {
                return Error::new(
                    ErrorKind::Denied,
                    format!("{url:?}: this server has no datasets; it needs --scratch-capacity"),
                );
            }
            Error::new(ErrorKind::Denied, format!("{url:?} is outside the declared sources{}", self.readable_by(caller)))
        })
    }

    /// Returns a suffix for an error message that lists the URLs which the caller may read.
    fn readable_by(&self, caller: &Caller) -> String {
        let mut readable: Vec<String> = self.sources.iter().flat_map(|source| caller.readable_within(&source.root)).collect();
        readable.sort_unstable();
        readable.dedup();
        let more = readable.len().saturating_sub(MAX_NAMED_SOURCES);
        readable.truncate(MAX_NAMED_SOURCES);
        match (readable.join(", "), more) {
            (named, _) if named.is_empty() => named,
            (named, 0) => format!("; you may read {named}"),
            (named, _) => format!("; you may read {named} and {more} more"),
        }
    }
}

/// Returns a source with the default options. `window` is the source's own `stale_if_error` window.
fn new_source(root: String, store: OpenStore, freshness: Freshness, window: Option<Duration>) -> Source {
    Source {
        // Keep the scheme and the bucket. The bucket is empty in a `file:///` URL.
        base: root.split_inclusive('/').take(3).collect(),
        root,
        store: store.store,
        freshness,
        backend: store.backend,
        health: Arc::new(store.health),
        revalidation: Arc::new(Revalidation::new(window.unwrap_or_default())),
        has_own_window: window.is_some(),
        int96: Int96Unit::default(),
        int96_within: Vec::new(),
        tables: TableOptions::default(),
    }
}

/// Validates the URL of a source, and returns its canonical form, ending in `/`.
fn root_of(url: &str) -> Result<String> {
    if url.starts_with(SCRATCH_ROOT) {
        return Err(Error::invalid(format!("source {url:?}: scratch:// is not declared as a source; set --scratch-capacity")));
    }
    let url = &*canonical(url);
    let root = if url.ends_with('/') { url.to_owned() } else { format!("{url}/") };
    if RequestUrl::parse(&root)?.kind != UrlKind::Prefix {
        return Err(Error::invalid(format!("source {url:?} is not a plain prefix")));
    }
    // The bucket name is inserted into request URLs without escaping.
    let authority = root.split('/').nth(2).unwrap_or_default();
    if !authority.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._@$:".contains(&byte)) {
        return Err(Error::invalid(format!("source {url:?}: {authority:?} is no name of a bucket or container")));
    }
    Ok(root)
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;

    fn sources() -> SourceRegistry {
        let store = || Arc::new(InMemory::new());
        SourceRegistry::default()
            .with_store("s3://lake/public/", store(), Freshness::Always)
            .unwrap()
            .with_store("s3://lake/public/frozen", store(), Freshness::Immutable)
            .unwrap()
    }

    #[test]
    fn only_what_lies_inside_resolves() {
        let sources = sources();
        let everybody = Caller::everybody();
        let object = sources.object("s3://lake/public/a/t.parquet", &everybody).unwrap();
        assert_eq!(object.url(), "s3://lake/public/a/t.parquet");
        assert_eq!(object.key(), "public/a/t.parquet");
        for url in [
            "s3://lake/private/t",
            "s3://lake/publicity/t",
            "s3://other/public/t",
            "file:///etc/passwd",
            "s3://lake/*/t",
            "s3://lake/publi",
            "s3://lake/public*",
            "s3a://lake/private/t",
            "s3://lake",
        ] {
            assert_eq!(sources.resolve(url, &everybody).map(|_| ()).unwrap_err().kind, ErrorKind::Denied, "{url}");
        }
        assert!(matches!(sources.resolve("s3://lake/public/**/*.parquet", &everybody), Ok(UrlTarget::Many(_))));
        assert!(sources.object("s3://lake/public/", &everybody).is_err());
        assert!(
            matches!(sources.resolve("s3a://lake/public", &everybody), Ok(UrlTarget::Many(all)) if all.url() == "s3://lake/public/")
        );
        assert_eq!(sources.object("s3://lake/public/a[1]*.parquet", &everybody).unwrap().key(), "public/a[1]*.parquet");
    }

    #[test]
    fn who_may_read_it_is_sent_to_servers_that_have_the_source() {
        let sources = sources().among(|url| url.starts_with("s3://sea/"));
        let kind = |url: &str, caller: &Caller| sources.resolve(url, caller).map(|_| ()).unwrap_err().kind;
        assert_eq!(kind("s3://sea/*.parquet", &Caller::everybody()), ErrorKind::Unavailable);
        assert_eq!(kind("s3://sea/*.parquet", &Caller::nobody()), ErrorKind::Denied);
        assert_eq!(kind("s3://other/t", &Caller::everybody()), ErrorKind::Denied);
    }

    #[test]
    fn a_url_outside_the_sources_is_told_those_inside() {
        let error = sources().resolve("s3://laek/public/t", &Caller::everybody()).map(|_| ()).unwrap_err();
        assert!(error.message.ends_with("you may read s3://lake/public/, s3://lake/public/frozen/"), "{error}");
    }

    #[test]
    fn the_longest_root_decides_freshness() {
        let object = sources().object("s3://lake/public/frozen/t.parquet", &Caller::everybody()).unwrap();
        assert_eq!(object.source().freshness(), Freshness::Immutable);
    }
}
