//! Deletes objects, and lists a directory for a writer. Both bypass all caches.

use flightcache_proto::{Error, ErrorKind, Result};
use futures::{StreamExt as _, TryStreamExt as _};
use object_store::path::Path;

use super::backend::Backend;
use super::fetch::store_error;
use super::listing::list;
use super::local::STAGED_PREFIX;
use super::pattern::Pattern;
use super::registry::SourceRegistry;

impl SourceRegistry {
    /// Returns the URLs and sizes of at most `limit` objects in and below `directory`, including hidden objects. The caller
    /// must check permissions.
    pub async fn objects_below(&self, directory: &str, limit: usize) -> Result<Vec<(String, u64)>> {
        let pattern = Pattern::new(self.source_of_directory(directory)?.clone(), directory.to_owned());
        let mut listed = list(&pattern).boxed();
        let mut objects = Vec::new();
        while objects.len() < limit
            && let Some((url, object)) = listed.try_next().await?
        {
            if !url.rsplit('/').next().is_some_and(|name| name.starts_with(STAGED_PREFIX)) {
                objects.push((url, object.size));
            }
        }
        Ok(objects)
    }

    /// Deletes the objects `urls`, which are at or below the URL `top`. A missing object is not an error. The caller must check
    /// permissions.
    pub async fn delete(&self, top: &str, urls: &[String]) -> Result<()> {
        let source = self.source_of_directory(top)?;
        let path_of = |url: &str| Path::parse(&url[source.base.len()..]).map_err(|e| Error::invalid(format!("{url:?}: {e}")));
        let paths = urls.iter().map(|url| path_of(url)).collect::<Result<Vec<_>>>()?;
        if let Backend::Files(files) = &source.backend {
            let roots = self.iter().filter_map(|source| source.root.strip_prefix("file://")).map(Into::into).collect();
            return files.remove(&paths, &path_of(top)?, roots).await;
        }
        let paths: Vec<object_store::Result<Path>> = paths.into_iter().map(Ok).collect();
        let mut results = source.store.delete_stream(futures::stream::iter(paths).boxed());
        while let Some(result) = results.next().await {
            // `object_store` reports a rejected key of a batch only as text, which ends with the store's error code.
            let is_denied = |error: &object_store::Error| {
                ["(code: AccessDenied)", "(code: 403)"].iter().any(|end| error.to_string().ends_with(end))
            };
            match result.map_err(|error| (is_denied(&error), store_error(top, "delete", &error))) {
                Err((true, error)) => {
                    return Err(Error { kind: ErrorKind::Denied, ..error });
                }
                Err((_, error)) if error.kind != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }
}
