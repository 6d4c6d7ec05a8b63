//! The object store of an S3 bucket. It reads a table's directory with the credentials that a catalog vends for that directory,
//! and everything else with the source's own credentials.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::aws::AmazonS3;
use object_store::list::{PaginatedListOptions, PaginatedListResult, PaginatedListStore};
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore, PutMultipartOptions, PutOptions,
    PutPayload, PutResult,
};

use super::bucket::{Bucket, Client};
use super::renewal::{ExpiringKeys, RenewedKeys, Renewer};
use crate::transport::describe;
use crate::vended::{Vend, VendedClients, prefix_of};

#[derive(Clone)]
pub(crate) struct S3Store {
    own: Arc<Client>,
    vended: VendedClients<Arc<Client>>,
}

impl S3Store {
    pub(super) fn new(bucket: Bucket, keys: RenewedKeys) -> Result<Self, String> {
        bucket.transport.sign_checksums_with(keys.clone());
        let own = Arc::new(Client::new(Arc::new(bucket), keys, false));
        own.in_region().map_err(|error| describe(&error))?;
        Ok(Self { own, vended: VendedClients::new() })
    }

    /// Returns whether the store supports conditional writes, which is assumed unless the source's options disable them.
    pub(crate) fn has_conditional_put(&self) -> bool {
        self.own.bucket.has_conditional_put()
    }

    /// Returns whether the store checks the condition of a multipart upload atomically. Only AWS is trusted to do so: with
    /// `SeaweedFS`, two racing completions may both succeed.
    pub(crate) fn has_atomic_completion(&self) -> bool {
        !self.own.bucket.has_endpoint
    }

    pub(crate) fn needs_equal_parts(&self) -> bool {
        self.own.bucket.needs_equal_parts
    }

    async fn client_for(&self, key: &str) -> object_store::Result<Arc<Client>> {
        Ok(self.vended.client_for(key).await?.unwrap_or_else(|| Arc::clone(&self.own)))
    }

    fn own(&self) -> object_store::Result<AmazonS3> {
        Ok(self.own.in_region()?.0)
    }
}

impl Vend for S3Store {
    fn vend(&self, prefix: &str, credentials: &ExpiringKeys, renewer: Renewer) {
        let keys = RenewedKeys::new(Some(credentials.clone()), renewer);
        self.vended.put(prefix, keys.clone(), Arc::new(Client::new(Arc::clone(&self.own.bucket), keys, true)));
    }
}

impl fmt::Debug for S3Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for S3Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("S3")
    }
}

#[async_trait]
impl PaginatedListStore for S3Store {
    async fn list_paginated(
        &self,
        prefix: Option<&str>,
        options: PaginatedListOptions,
    ) -> object_store::Result<PaginatedListResult> {
        let options = &options;
        let list = |client: AmazonS3| async move { client.list_paginated(prefix, options.clone()).await };
        self.client_for(prefix.unwrap_or_default()).await?.run(list).await
    }
}

/// Reads may use temporary credentials from a catalog. Writes always use the source's own credentials.
#[async_trait]
impl ObjectStore for S3Store {
    async fn get_opts(&self, location: &Path, options: GetOptions) -> object_store::Result<GetResult> {
        let options = &options;
        let get = |client: AmazonS3| async move { client.get_opts(location, options.clone()).await };
        self.client_for(location.as_ref()).await?.run(get).await
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
        let this = self.clone();
        let prefix = prefix.cloned();
        let listing = async move {
            let client = this.client_for(&prefix_of(prefix.as_ref())).await?;
            client.in_region().map(|(client, _)| client.list(prefix.as_ref()))
        };
        futures::stream::once(listing).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> object_store::Result<ListResult> {
        let list = |client: AmazonS3| async move { client.list_with_delimiter(prefix).await };
        self.client_for(&prefix_of(prefix)).await?.run(list).await
    }

    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> object_store::Result<PutResult> {
        let payload = &payload;
        let options = &options;
        self.own.run(|client: AmazonS3| async move { client.put_opts(location, payload.clone(), options.clone()).await }).await
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> object_store::Result<Box<dyn MultipartUpload>> {
        let options = &options;
        self.own.run(|client: AmazonS3| async move { client.put_multipart_opts(location, options.clone()).await }).await
    }

    fn delete_stream(
        &self,
        locations: BoxStream<'static, object_store::Result<Path>>,
    ) -> BoxStream<'static, object_store::Result<Path>> {
        futures::stream::iter([self.own().map(|own| own.delete_stream(locations))]).try_flatten().boxed()
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> object_store::Result<()> {
        self.own()?.copy_opts(from, to, options).await
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::time::{Duration, SystemTime};

    use flightcache_base::telemetry::metrics::Metrics;
    use flightcache_proto::{Error, ErrorKind, Result};
    use futures::FutureExt as _;
    use object_store::aws::AwsCredential;
    use parking_lot::Mutex;
    use tokio::task::yield_now;
    use tokio::time::advance;

    use super::super::credentials::find;
    use super::super::renewal::RENEWAL_PAUSE;
    use super::super::settings::tests::settings;
    use super::*;
    use crate::transport::Transport;
    use crate::url::Cloud;

    const HOUR: Duration = Duration::from_hours(1);

    type Script = Arc<Mutex<VecDeque<Result<Option<ExpiringKeys>>>>>;

    fn store() -> S3Store {
        let settings =
            settings(&[("endpoint", "https://127.0.0.1:9"), ("access_key_id", "own"), ("secret_access_key", "hush")], &[]);
        let transport = Transport::new(Cloud::S3, &settings.client, HOUR, 0, &Metrics::new().unwrap()).unwrap();
        S3Store::new(Bucket::new("lake", &settings, transport), find(&settings).unwrap()).unwrap()
    }

    fn credentials(key_id: &str, lifetime: Duration) -> ExpiringKeys {
        let keys = AwsCredential { key_id: key_id.to_owned(), secret_key: "hush".to_owned(), token: None };
        ExpiringKeys { keys: Arc::new(keys), expires_at: Some(SystemTime::now() + lifetime) }
    }

    /// Gives `store` the temporary access key `first` for `prefix`, valid for an hour. Returns a queue from which each renewal
    /// takes its result. The test must not let the queue run empty.
    fn vend(store: &S3Store, prefix: &str, first: &str) -> Script {
        let script = Script::default();
        let results = Arc::clone(&script);
        let renewer: Renewer = Arc::new(move || std::future::ready(results.lock().pop_front().unwrap()).boxed());
        store.vend(prefix, &credentials(first, HOUR), renewer);
        script
    }

    async fn key_id(store: &S3Store, key: &str) -> String {
        store.client_for(key).await.unwrap().keys.latest().unwrap().key_id.clone()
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
        script.lock().push_back(Ok(Some(credentials("second", HOUR))));
        advance(Duration::from_mins(54)).await;
        assert_eq!(key_id(&store, "t/a").await, "first");
        yield_now().await;
        assert_eq!(script.lock().len(), 1);
        advance(Duration::from_mins(2)).await;
        assert_eq!(key_id(&store, "t/a").await, "first");
        while !script.lock().is_empty() {
            yield_now().await;
        }
        assert_eq!(key_id(&store, "t/a").await, "second");
    }

    #[tokio::test(start_paused = true)]
    async fn expired_credentials_are_renewed_once_or_fail_or_are_withdrawn() {
        let store = store();
        let script = vend(&store, "t/", "first");
        let outage = Error::new(ErrorKind::Unavailable, "the catalog is down");
        script.lock().extend([Ok(Some(credentials("second", HOUR))), Err(outage), Ok(None)]);
        advance(HOUR).await;
        assert_eq!(futures::future::join_all((0..8).map(|_| key_id(&store, "t/a"))).await, ["second"; 8]);
        advance(HOUR).await;
        for _ in 0..2 {
            let error = store.client_for("t/a").await.err().unwrap().to_string();
            assert!(error.contains("expired") && error.contains("the catalog is down"), "{error}");
        }
        advance(RENEWAL_PAUSE).await;
        assert_eq!(key_id(&store, "t/a").await, "own");
        advance(HOUR).await;
        assert_eq!(key_id(&store, "t/a").await, "own");
    }
}
