//! The object-store roots that the operator declared. Nothing outside them can be read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::{Error, ErrorKind, Result};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::path::Path;
use object_store::{ClientConfigKey, ObjectStore, RetryConfig};

use super::connector::{CountingConnector, InstanceMetadata, SharedConnector};
use super::freshness::Freshness;
use super::local::LocalFiles;
use super::pattern::Pattern;
use super::source::{Backend, Int96Unit, ObjectRef, Source};
use super::url::{RequestUrl, UrlKind, canonical, scope_of};
use super::vended::{Renewer, S3Store, VendedCredentials};
use crate::access::Caller;
use crate::telemetry::metrics::Metrics;

/// The option of a source that chooses its [`Int96Unit`].
pub(crate) const INT96_OPTION: &str = "int96";

/// How a declared root is reached.
pub struct SourceConfig<'a> {
    /// `s3://bucket/prefix/` or `file:///directory/`.
    pub url: &'a str,
    /// Bound on staleness.
    pub freshness: Freshness,
    /// S3 options by `object_store`'s names, over the `AWS_*` variables; and `int96`, for any store.
    pub options: &'a BTreeMap<String, String>,
    /// Time that one request may take, its body included.
    pub timeout: Duration,
    /// Times that a failed request is sent again.
    pub retries: usize,
    /// Whether symbolic links are followed. They must not be where rights depend on paths.
    pub follows_links: bool,
}

/// What a request URL stands for.
pub enum UrlTarget {
    /// One object.
    Object(ObjectRef),
    /// All objects under a prefix, or that match a glob.
    Many(Pattern),
}

/// Tells whether something holds of a URL.
type UrlPredicate = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// All declared roots.
#[derive(Clone, Default)]
pub struct SourceRegistry {
    sources: Vec<Arc<Source>>,
    /// Tells whether a URL lies in a source of another server.
    is_elsewhere: Option<UrlPredicate>,
}

impl ObjectRef {
    /// The directory of the same name. Rights to an object's URL cover all below it.
    pub(crate) fn as_directory(&self) -> Pattern {
        Pattern::new(Arc::clone(&self.source), format!("{}/", self.url))
    }
}

impl UrlTarget {
    /// Whether an object with this URL belongs to it. No I/O.
    pub fn matches(&self, url: &str) -> bool {
        match self {
            Self::Object(object) => object.url() == url,
            Self::Many(pattern) => pattern.matches(url),
        }
    }
}

impl SourceRegistry {
    /// Adds a root in S3 or on a local disk. Makes no request.
    pub fn with_source(self, source: &SourceConfig<'_>, metrics: &Metrics) -> Result<Self> {
        let int96 = match source.options.get(INT96_OPTION).map(String::as_str) {
            None | Some("us") => Int96Unit::Microseconds,
            Some("ns") => Int96Unit::Nanoseconds,
            Some(other) => {
                return Err(Error::invalid(format!("source {}: int96 is {other:?}; it has to be \"us\" or \"ns\"", source.url)));
            }
        };
        let (store, backend) = open(&SourceConfig { url: &canonical(source.url), ..*source }, metrics)?;
        self.with_root(source.url, store, source.freshness, backend, int96)
    }

    /// Adds a root served by a store of the caller's, whose paths are the keys after `s3://bucket/` (or `file:///`).
    pub fn with_store(self, url: &str, store: Arc<dyn ObjectStore>, freshness: Freshness) -> Result<Self> {
        self.with_root(url, store, freshness, Backend::Other, Int96Unit::default())
    }

    fn with_root(
        mut self,
        url: &str,
        store: Arc<dyn ObjectStore>,
        freshness: Freshness,
        backend: Backend,
        int96: Int96Unit,
    ) -> Result<Self> {
        let url = &*canonical(url);
        let root = if url.ends_with('/') { url.to_owned() } else { format!("{url}/") };
        if RequestUrl::parse(&root)?.kind != UrlKind::Prefix {
            return Err(Error::invalid(format!("source {url:?} is not a plain prefix")));
        }
        let base = match root.strip_prefix("s3://") {
            // `parse` saw to it that there is a bucket and that the root ends in `/`.
            Some(rest) => format!("s3://{}/", rest.split('/').next().unwrap_or_default()),
            None => "file:///".to_owned(),
        };
        let mut source = Source { root, base, store, freshness, backend, int96, int96_within: Vec::new() };
        for other in &mut self.sources {
            source.note_within(other);
            Arc::make_mut(other).note_within(&source);
        }
        self.sources.push(Arc::new(source));
        // The longest root wins, so that a part of a bucket can have a freshness of its own.
        self.sources.sort_by_key(|source| std::cmp::Reverse(source.root.len()));
        Ok(self)
    }

    /// The same among other servers. `is_elsewhere` tells whether a URL lies in a source of one of them.
    pub(crate) fn among(self, is_elsewhere: impl Fn(&str) -> bool + Send + Sync + 'static) -> Self {
        Self { is_elsewhere: Some(Arc::new(is_elsewhere)), ..self }
    }

    /// All roots.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Source>> {
        self.sources.iter()
    }

    /// What a URL stands for; denied, without any I/O, when the caller may not read all of it, or when it is outside every source;
    /// unavailable when only other servers have its source. Only this and [`SourceRegistry::object`] lead from a URL to an object.
    pub fn resolve(&self, url: &str, caller: &Caller) -> Result<UrlTarget> {
        let url = &*canonical(url);
        let kind = RequestUrl::parse(url)?.kind;
        let is_open = |url: &str| caller.may_read(url) && self.sources.iter().any(|source| url.starts_with(&source.root));
        // A directory without its closing slash, where the source or the caller's rights begin with the slash.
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

    /// The object at exactly this URL, whose key is taken literally, wildcard characters too. Prefixes are refused.
    pub fn object(&self, url: &str, caller: &Caller) -> Result<ObjectRef> {
        let url = &*canonical(url);
        RequestUrl::parse_literal(url)?;
        if url.ends_with('/') {
            self.source_of(url, caller)?;
            return Err(Error::invalid(format!("{url:?} is not one object")));
        }
        self.literal(url, caller)
    }

    /// The innermost source of a canonical URL that ends in `/` and is taken literally. The caller of this checks rights.
    pub(crate) fn source_of_directory(&self, url: &str) -> Result<&Arc<Source>> {
        RequestUrl::parse_literal(url)?;
        self.source_of(url, &Caller::everybody())
    }

    /// Reads the objects below a directory with a catalog's credentials from now on, through all clones of this registry. The directory has
    /// to lie in a source. Stores other than S3 need no credentials.
    pub(crate) fn vend(&self, directory: &str, credentials: &VendedCredentials, renewer: &Renewer) -> Result<()> {
        let around = self.source_of_directory(directory)?;
        let within =
            self.sources.iter().filter(|source| source.root.len() > directory.len() && source.root.starts_with(directory));
        for source in within.chain([around]) {
            if let Backend::S3 { store, .. } = &source.backend {
                store.vend(&directory[source.base.len()..], credentials, Arc::clone(renewer))?;
            }
        }
        Ok(())
    }

    fn literal(&self, url: &str, caller: &Caller) -> Result<ObjectRef> {
        let source = self.source_of(url, caller)?;
        let path = Path::parse(&url[source.base.len()..]);
        Ok(source.object(path.map_err(|e| Error::invalid(format!("{url:?} is not a valid object key: {e}")))?))
    }

    /// The source of a checked URL that the caller may read. Sources and roles have no wildcard characters, so they cover a key with such
    /// characters exactly if they cover its scope.
    fn source_of(&self, url: &str, caller: &Caller) -> Result<&Arc<Source>> {
        let scope = scope_of(url);
        caller.check_read(scope)?;
        self.sources.iter().find(|source| scope.starts_with(&source.root)).ok_or_else(|| {
            if self.is_elsewhere.as_ref().is_some_and(|is_elsewhere| is_elsewhere(scope)) {
                let message = format!("{url:?} lies in a source that this server lacks: ask another one of its cluster");
                return Error::new(ErrorKind::Unavailable, message);
            }
            Error::new(ErrorKind::Denied, format!("{url:?} is outside the declared sources"))
        })
    }
}

fn open(source: &SourceConfig<'_>, metrics: &Metrics) -> Result<(Arc<dyn ObjectStore>, Backend)> {
    let failed = |e: String| Error::invalid(format!("source {}: {e}", source.url));
    if let Some(root) = source.url.strip_prefix("file://") {
        let files = Arc::new(LocalFiles::new(root.as_ref(), source.follows_links).map_err(|e| failed(e.to_string()))?);
        return Ok((Arc::clone(&files) as _, Backend::Files(files)));
    }
    let bucket = source.url.strip_prefix("s3://").and_then(|rest| rest.split('/').next()).unwrap_or_default();
    let retry = RetryConfig { max_retries: source.retries, ..RetryConfig::default() };
    let timeout = humantime::format_duration(source.timeout).to_string();
    let mut builder = AmazonS3Builder::from_env()
        .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), timeout)
        .with_retry(retry)
        .with_bucket_name(bucket);
    for (key, value) in source.options.iter().filter(|(key, _)| *key != INT96_OPTION) {
        let key: AmazonS3ConfigKey = key.parse().map_err(|_| failed(format!("unknown S3 option `{key}`")))?;
        builder = builder.with_config(key, value);
    }
    let metadata = InstanceMetadata::at(builder.get_config_value(&AmazonS3ConfigKey::MetadataEndpoint).as_deref());
    let connector = CountingConnector {
        requests: metrics.store_http_requests.clone(),
        retried: metrics.store_retries.clone(),
        metadata: metadata.clone(),
    };
    let template = builder.clone().with_http_connector(SharedConnector::new(connector.clone()));
    let own = builder.with_http_connector(connector).build().map_err(|e| failed(e.to_string()))?;
    let store = Arc::new(S3Store::new(own, template));
    Ok((Arc::clone(&store) as _, Backend::S3 { store, metadata }))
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
    fn the_longest_root_decides_freshness() {
        let object = sources().object("s3://lake/public/frozen/t.parquet", &Caller::everybody()).unwrap();
        assert_eq!(object.source().freshness(), Freshness::Immutable);
    }
}
