//! The object store of a GCS bucket. It reads with a token that a catalog vends, or else with the source's own credentials.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::gcp::{GcpCredential, GoogleCloudStorage, GoogleCloudStorageBuilder};
use object_store::list::{PaginatedListOptions, PaginatedListResult, PaginatedListStore};
use object_store::path::Path;
use object_store::{
    CopyOptions, CredentialProvider, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use crate::aws::{ExpiringKeys, RenewedKeys, Renewer};
use crate::vended::{Vend, VendedClients, prefix_of};

#[derive(Clone)]
pub(crate) struct GcsStore {
    own: GoogleCloudStorage,
    template: Arc<GoogleCloudStorageBuilder>,
    vended: VendedClients<GoogleCloudStorage>,
}

/// A credential provider that supplies the `token` field of vended keys as a GCS bearer token.
#[derive(Debug)]
struct Token(RenewedKeys);

#[async_trait]
impl CredentialProvider for Token {
    type Credential = GcpCredential;

    async fn get_credential(&self) -> Result<Arc<GcpCredential>> {
        Ok(Arc::new(GcpCredential { bearer: self.0.get_credential().await?.token.clone().unwrap_or_default() }))
    }
}

impl GcsStore {
    pub(super) fn new(builder: GoogleCloudStorageBuilder) -> Result<Self> {
        Ok(Self { own: builder.clone().build()?, template: Arc::new(builder), vended: VendedClients::new() })
    }

    async fn client_for(&self, key: &str) -> Result<GoogleCloudStorage> {
        Ok(self.vended.client_for(key).await?.unwrap_or_else(|| self.own.clone()))
    }
}

impl Vend for GcsStore {
    fn vend(&self, prefix: &str, credentials: &ExpiringKeys, renewer: Renewer) {
        let keys = RenewedKeys::new(Some(credentials.clone()), renewer);
        match (*self.template).clone().with_skip_signature(false).with_credentials(Arc::new(Token(keys.clone()))).build() {
            Ok(client) => self.vended.put(prefix, keys, client),
            Err(error) => flightcache_base::log!(
                warn,
                cause = super::credentials_error(&error),
                "cannot use the token that the catalog vended"
            ),
        }
    }
}

impl fmt::Debug for GcsStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for GcsStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.own.fmt(f)
    }
}

#[async_trait]
impl PaginatedListStore for GcsStore {
    async fn list_paginated(&self, prefix: Option<&str>, options: PaginatedListOptions) -> Result<PaginatedListResult> {
        self.client_for(prefix.unwrap_or_default()).await?.list_paginated(prefix, options).await
    }
}

/// Reads may use a temporary token from a catalog. Writes always use the source's own credentials.
#[async_trait]
impl ObjectStore for GcsStore {
    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        self.client_for(location.as_ref()).await?.get_opts(location, options).await
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let this = self.clone();
        let prefix = prefix.cloned();
        let listing =
            async move { this.client_for(&prefix_of(prefix.as_ref())).await.map(|client| client.list(prefix.as_ref())) };
        futures::stream::once(listing).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.client_for(&prefix_of(prefix)).await?.list_with_delimiter(prefix).await
    }

    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.own.put_opts(location, payload, options).await
    }

    async fn put_multipart_opts(&self, location: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.own.put_multipart_opts(location, options).await
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        self.own.delete_stream(locations)
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.own.copy_opts(from, to, options).await
    }
}
