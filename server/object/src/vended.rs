//! The clients that read with the credentials which a catalog vends for a table's directory.
//!
//! A store chooses the client for each request by the longest matching prefix of the key. So vended credentials also apply to
//! footers, listings and plans that were cached before the catalog was queried. A catalog supplies only credentials: the
//! endpoint, region and limits are those of the source.

use std::num::NonZeroUsize;
use std::sync::Arc;

use lru::LruCache;
use object_store::path::Path;
use parking_lot::Mutex;

use crate::aws::{ExpiringKeys, RenewedKeys, Renewer};
use crate::transport::Failure;

/// Maximum number of prefixes with vended credentials in one source. The least recently used prefix loses its credentials until
/// its table is loaded again.
const MAX_PREFIXES: NonZeroUsize = NonZeroUsize::new(16_384).unwrap();

/// An object store that can read with temporary credentials issued by a table catalog.
pub(crate) trait Vend: Send + Sync {
    /// Makes the store read the keys below `prefix` with these credentials from now on.
    fn vend(&self, prefix: &str, credentials: &ExpiringKeys, renewer: Renewer);
}

/// A map from key prefix to client. Each prefix is empty or ends in `/`. Clones share the map, whose lock is held only for map
/// operations.
#[derive(Clone)]
pub(crate) struct VendedClients<C>(Arc<Mutex<LruCache<String, (RenewedKeys, C)>>>);

impl<C: Clone> VendedClients<C> {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(LruCache::sparse(MAX_PREFIXES))))
    }

    pub(crate) fn put(&self, prefix: &str, keys: RenewedKeys, client: C) {
        self.0.lock().put(prefix.to_owned(), (keys, client));
    }

    /// Returns the client for `key`, renewing its credentials if needed. Returns `None` if the source's own credentials apply.
    pub(crate) async fn client_for(&self, key: &str) -> object_store::Result<Option<C>> {
        let Some((keys, client)) = self.longest_prefix(key) else { return Ok(None) };
        match keys.current().await {
            Ok(current) => Ok(current.map(|_| client)),
            Err(error) => {
                Err(Failure::new(error.kind, format!("the vended credentials expired, and could not be renewed: {error}")).into())
            }
        }
    }

    fn longest_prefix(&self, key: &str) -> Option<(RenewedKeys, C)> {
        let mut vended = self.0.lock();
        if vended.is_empty() {
            return None;
        }
        let mut prefixes = key.rmatch_indices('/').map(|(slash, _)| &key[..=slash]).chain([""]);
        prefixes.find_map(|prefix| vended.get(prefix).filter(|(keys, _)| keys.latest().is_some()).cloned())
    }
}

pub(crate) fn prefix_of(directory: Option<&Path>) -> String {
    directory.map_or_default(|directory| format!("{directory}/"))
}
