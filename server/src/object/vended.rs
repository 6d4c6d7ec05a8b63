//! Credentials that a catalog vends for one table's directory, and the S3 store that reads with them.
//!
//! The store chooses credentials for each request, by the longest prefix of the key. So they also serve the footers, listings and plans that
//! were cached before the catalog was asked. Nothing but credentials comes from a catalog: endpoint, region and limits are the source's.

use std::fmt;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use flightcache_proto::{Error, Result};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use lru::LruCache;
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential};
use object_store::list::{PaginatedListOptions, PaginatedListResult, PaginatedListStore};
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, PutMultipartOptions, PutOptions,
    PutPayload, PutResult, StaticCredentialProvider,
};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

/// Prefixes of one source that have credentials. The least recently used one loses them, until its table is loaded again.
const MAX_PREFIXES: NonZeroUsize = NonZeroUsize::new(16_384).unwrap();
/// The lifetime of credentials that state none: the shortest that AWS STS grants.
const ASSUMED_LIFETIME: Duration = Duration::from_mins(15);
const MAX_LIFETIME: Duration = Duration::from_hours(24);
/// Renewal begins this long before expiry, or at half of a short lifetime.
const RENEWAL_MARGIN: Duration = Duration::from_mins(5);
/// Requests wait for the renewal from this long before expiry, or in the last quarter of a short lifetime.
const EXPIRY_MARGIN: Duration = Duration::from_secs(30);
/// The least time between two renewals, if they fail or bring credentials that have expired by this host's clock.
const RENEWAL_PAUSE: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct VendedCredentials {
    pub(crate) keys: Arc<AwsCredential>,
    pub(crate) expires_at: Option<SystemTime>,
}

/// Asks the catalog for new credentials. `None` says that it has none any more, so the source's own apply again.
pub(crate) type Renewer = Arc<dyn Fn() -> BoxFuture<'static, Result<Option<VendedCredentials>>> + Send + Sync>;

/// A bucket that is read with vended credentials where there are any, and otherwise with the source's own.
#[derive(Clone)]
pub(super) struct S3Store {
    own: AmazonS3,
    /// The source's settings, with one connection pool for all stores that are built from them.
    template: Arc<AmazonS3Builder>,
    /// By key prefix, which is empty or ends in `/`. The lock guards map operations only.
    vended: Arc<Mutex<LruCache<String, Arc<VendedPrefix>>>>,
}

struct VendedPrefix {
    template: Arc<AmazonS3Builder>,
    renewer: Renewer,
    /// Never held across an await.
    state: Mutex<State>,
    /// Held by the task that renews. That task is spawned, so a paused reader holds up nobody.
    renewal: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Clone)]
struct State {
    /// `None` once the catalog has withdrawn the credentials.
    store: Option<AmazonS3>,
    renew_at: Instant,
    usable_until: Instant,
    /// Why the last renewal failed.
    failure: Option<Error>,
}

impl S3Store {
    pub(super) fn new(own: AmazonS3, template: AmazonS3Builder) -> Self {
        Self { own, template: Arc::new(template), vended: Arc::new(Mutex::new(LruCache::sparse(MAX_PREFIXES))) }
    }

    /// Reads the keys below a prefix with these credentials from now on.
    pub(super) fn vend(&self, prefix: &str, credentials: &VendedCredentials, renewer: Renewer) -> Result<()> {
        let state = Mutex::new(State::new(&self.template, credentials)?);
        let vended = VendedPrefix { template: Arc::clone(&self.template), renewer, state, renewal: Arc::default() };
        self.vended.lock().unwrap_or_else(PoisonError::into_inner).put(prefix.to_owned(), Arc::new(vended));
        Ok(())
    }

    fn longest_prefix(&self, key: &str) -> Option<Arc<VendedPrefix>> {
        let mut vended = self.vended.lock().unwrap_or_else(PoisonError::into_inner);
        if vended.is_empty() {
            return None;
        }
        let mut prefixes = key.rmatch_indices('/').map(|(slash, _)| &key[..=slash]).chain([""]);
        prefixes.find_map(|prefix| vended.get(prefix).filter(|found| found.state().store.is_some()).cloned())
    }

    async fn store_for(&self, key: &str) -> object_store::Result<AmazonS3> {
        let Some(vended) = self.longest_prefix(key) else { return Ok(self.own.clone()) };
        match vended.current().await {
            Ok(store) => Ok(store.unwrap_or_else(|| self.own.clone())),
            Err(error) => {
                let source = format!("the vended credentials expired, and could not be renewed: {error}").into();
                Err(object_store::Error::Generic { store: "S3", source })
            }
        }
    }

    /// A listing of a directory, by the store for that directory.
    fn listing(&self, directory: Option<&Path>, offset: Option<&Path>) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
        let this = self.clone();
        let directory = directory.cloned();
        let offset = offset.cloned();
        let listing = async move {
            this.store_for(&prefix_of(directory.as_ref())).await.map(|store| match &offset {
                Some(offset) => store.list_with_offset(directory.as_ref(), offset),
                None => store.list(directory.as_ref()),
            })
        };
        futures::stream::once(listing).try_flatten().boxed()
    }
}

fn prefix_of(directory: Option<&Path>) -> String {
    directory.map(|directory| format!("{directory}/")).unwrap_or_default()
}

impl State {
    fn new(template: &AmazonS3Builder, credentials: &VendedCredentials) -> Result<Self> {
        let AwsCredential { key_id, secret_key, token } = &*credentials.keys;
        let keys = AwsCredential { key_id: key_id.clone(), secret_key: secret_key.clone(), token: token.clone() };
        let builder = template.clone().with_credentials(Arc::new(StaticCredentialProvider::new(keys)));
        let store = builder.with_skip_signature(false).build();
        let store = store.map_err(|e| Error::internal(format!("a store with vended credentials: {e}")))?;
        let left = |at: SystemTime| at.duration_since(SystemTime::now()).unwrap_or_default().min(MAX_LIFETIME);
        let lifetime = credentials.expires_at.map_or(ASSUMED_LIFETIME, left);
        let expires_at = Instant::now() + lifetime;
        Ok(Self {
            store: Some(store),
            renew_at: expires_at - RENEWAL_MARGIN.min(lifetime / 2),
            usable_until: expires_at - EXPIRY_MARGIN.min(lifetime / 4),
            failure: None,
        })
    }
}

impl VendedPrefix {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The store with valid credentials. They are renewed in the background while they last, and waited for after that.
    async fn current(self: Arc<Self>) -> Result<Option<AmazonS3>> {
        let mut state = self.state().clone();
        let now = Instant::now();
        if now < state.usable_until {
            if now >= state.renew_at
                && let Ok(turn) = Arc::clone(&self.renewal).try_lock_owned()
            {
                tokio::spawn(self.renew(turn));
            }
            return Ok(state.store);
        }
        if now >= state.renew_at {
            let this = Arc::clone(&self);
            let renewal = tokio::spawn(async move {
                let turn = Arc::clone(&this.renewal).lock_owned().await;
                this.renew(turn).await;
            });
            renewal.await.map_err(|e| Error::internal(e.to_string()))?;
            state = self.state().clone();
        }
        // If the catalog's newest credentials look expired, the clocks may differ. The store decides.
        state.failure.map_or(Ok(state.store), Err)
    }

    async fn renew(self: Arc<Self>, _turn: OwnedMutexGuard<()>) {
        if Instant::now() < self.state().renew_at {
            return;
        }
        let renewed = (self.renewer)().await;
        let renewed = renewed.and_then(|credentials| credentials.map(|new| State::new(&self.template, &new)).transpose());
        let mut state = self.state();
        match renewed {
            Ok(Some(renewed)) => *state = renewed,
            Ok(None) => {
                state.store = None;
                state.failure = None;
            }
            Err(error) => {
                tracing::warn!(%error, "vended credentials were not renewed");
                state.failure = Some(error);
            }
        }
        state.renew_at = state.renew_at.max(Instant::now() + RENEWAL_PAUSE);
    }
}

impl fmt::Debug for S3Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for S3Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.own, f)
    }
}

#[async_trait]
impl PaginatedListStore for S3Store {
    async fn list_paginated(
        &self,
        prefix: Option<&str>,
        options: PaginatedListOptions,
    ) -> object_store::Result<PaginatedListResult> {
        self.store_for(prefix.unwrap_or_default()).await?.list_paginated(prefix, options).await
    }
}

/// Vended credentials are used for reads only.
#[async_trait]
impl ObjectStore for S3Store {
    async fn get_opts(&self, location: &Path, options: GetOptions) -> object_store::Result<GetResult> {
        self.store_for(location.as_ref()).await?.get_opts(location, options).await
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
        self.listing(prefix, None)
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
        self.listing(prefix, Some(offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> object_store::Result<ListResult> {
        self.store_for(&prefix_of(prefix)).await?.list_with_delimiter(prefix).await
    }

    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> object_store::Result<PutResult> {
        self.own.put_opts(location, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> object_store::Result<Box<dyn MultipartUpload>> {
        self.own.put_multipart_opts(location, options).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, object_store::Result<Path>>,
    ) -> BoxStream<'static, object_store::Result<Path>> {
        self.own.delete_stream(locations)
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> object_store::Result<()> {
        self.own.copy_opts(from, to, options).await
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use flightcache_proto::ErrorKind;
    use futures::FutureExt as _;
    use tokio::task::yield_now;
    use tokio::time::advance;

    use super::*;

    const HOUR: Duration = Duration::from_hours(1);

    type Script = Arc<Mutex<VecDeque<Result<Option<VendedCredentials>>>>>;

    fn store() -> S3Store {
        let builder = AmazonS3Builder::new().with_bucket_name("lake").with_endpoint("http://127.0.0.1:9");
        let builder = builder.with_access_key_id("own").with_secret_access_key("hush");
        S3Store::new(builder.clone().build().unwrap(), builder)
    }

    fn credentials(key_id: &str, lifetime: Duration) -> VendedCredentials {
        let keys = AwsCredential { key_id: key_id.to_owned(), secret_key: "hush".to_owned(), token: None };
        VendedCredentials { keys: Arc::new(keys), expires_at: Some(SystemTime::now() + lifetime) }
    }

    /// Vends `first` for an hour. Renewals take the results of the returned script, which must have one for each.
    fn vend(store: &S3Store, prefix: &str, first: &str) -> Script {
        let script = Script::default();
        let results = Arc::clone(&script);
        let renewer: Renewer = Arc::new(move || std::future::ready(results.lock().unwrap().pop_front().unwrap()).boxed());
        store.vend(prefix, &credentials(first, HOUR), renewer).unwrap();
        script
    }

    async fn key_id(store: &S3Store, key: &str) -> String {
        store.store_for(key).await.unwrap().credentials().get_credential().await.unwrap().key_id.clone()
    }

    #[tokio::test]
    async fn the_longest_prefix_of_whole_segments_decides() {
        let store = store();
        vend(&store, "t/", "table");
        vend(&store, "t/data/", "data");
        for (key, expected) in [("t/a", "table"), ("t/", "table"), ("t/data/k=1/a", "data"), ("t2/a", "own"), ("t", "own")] {
            assert_eq!(key_id(&store, key).await, expected, "{key}");
        }
        vend(&store, "", "bucket");
        assert_eq!(key_id(&store, "t2/a").await, "bucket");
    }

    #[tokio::test(start_paused = true)]
    async fn renewal_precedes_expiry_and_holds_up_no_read() {
        let store = store();
        let script = vend(&store, "t/", "first");
        script.lock().unwrap().push_back(Ok(Some(credentials("second", HOUR))));
        advance(Duration::from_mins(54)).await;
        assert_eq!(key_id(&store, "t/a").await, "first");
        yield_now().await;
        assert_eq!(script.lock().unwrap().len(), 1);
        advance(Duration::from_mins(2)).await;
        assert_eq!(key_id(&store, "t/a").await, "first");
        while !script.lock().unwrap().is_empty() {
            yield_now().await;
        }
        assert_eq!(key_id(&store, "t/a").await, "second");
    }

    #[tokio::test(start_paused = true)]
    async fn expired_credentials_are_renewed_once_or_fail_or_are_withdrawn() {
        let store = store();
        let script = vend(&store, "t/", "first");
        let outage = Error::new(ErrorKind::Unavailable, "the catalog is down");
        script.lock().unwrap().extend([Ok(Some(credentials("second", HOUR))), Err(outage), Ok(None)]);
        advance(HOUR).await;
        assert_eq!(futures::future::join_all((0..8).map(|_| key_id(&store, "t/a"))).await, ["second"; 8]);
        advance(HOUR).await;
        for _ in 0..2 {
            let error = store.store_for("t/a").await.unwrap_err().to_string();
            assert!(error.contains("expired") && error.contains("the catalog is down"), "{error}");
        }
        advance(RENEWAL_PAUSE).await;
        assert_eq!(key_id(&store, "t/a").await, "own");
        advance(HOUR).await;
        assert_eq!(key_id(&store, "t/a").await, "own");
    }
}
