//! Deletes an object, a dataset, or everything below a prefix. All checks run before the first deletion.

use std::sync::Arc;

use flightcache_object::{Freshness, MAX_OBJECTS, unreadable_key};
use flightcache_proto::write::{DeleteRequest, Deleted, SCRATCH_ROOT};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_scratch::{DatasetName, Scratch};

use crate::as_directory;
use crate::fill::Change;
use crate::formats::check_not_metadata;
use crate::targets::Targets;

impl Targets {
    pub(super) async fn delete_in_store(&self, url: &str, is_recursive: bool, change: &mut Option<Change>) -> Result<Deleted> {
        let sources = self.engine.sources();
        let directory = as_directory(url);
        let around = sources.source_of_directory(url)?;
        let within = sources.iter().filter(|source| is_recursive && source.root().starts_with(&directory));
        if let Some(source) = within.chain([around]).find(|source| source.freshness() == Freshness::Immutable) {
            return Err(Error::new(
                ErrorKind::Denied,
                format!("{url}: nothing is deleted in the immutable source {}", source.root()),
            ));
        }
        self.check_outside_tables(url).await?;
        // An object takes precedence over a directory of the same name, as it does for reads. An empty object is an exception,
        // because it may just be the directory's marker.
        if url != directory
            && let Some(head) = self.object(url)?.head().await?
            && (head.size > 0 || !self.has_data(&directory).await?)
        {
            *change = Some(Change::new(url, None));
            sources.delete(url, &[url.to_owned()]).await?;
            return Ok(Deleted { objects: 1, bytes: head.size });
        }
        if !is_recursive {
            return Err(if url == directory || self.has_data(&directory).await? { needs_recursive(url) } else { not_found(url) });
        }
        let (urls, sizes): (Vec<_>, Vec<_>) = sources.objects_below(&directory, MAX_OBJECTS + 1).await?.into_iter().unzip();
        if urls.is_empty() {
            return Err(not_found(url));
        }
        if urls.len() > MAX_OBJECTS {
            let message = format!("{url}: more than {MAX_OBJECTS} objects; delete narrower prefixes");
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        for key in &urls {
            check_not_metadata(url, key)?;
            if let Some(key) = unreadable_key(key) {
                let message =
                    format!("{url}: {key:?} cannot be deleted: it has an empty or relative segment, or a control character");
                return Err(Error::new(ErrorKind::Unsupported, message));
            }
        }
        *change = Some(Change::new(&directory, None));
        sources.delete(&directory, &urls).await?;
        // Do not count empty objects, because a listing cannot distinguish them from directory markers.
        Ok(Deleted { objects: sizes.iter().filter(|size| **size > 0).count() as u64, bytes: sizes.iter().sum() })
    }
}

/// Deletes datasets. A recursive delete of `scratch://team` removes that dataset and all `scratch://team/…`.
pub(super) async fn in_scratch(scratch: &Arc<Scratch>, request: &DeleteRequest) -> Result<Deleted> {
    let url = request.url.as_str();
    let named = (url != SCRATCH_ROOT).then(|| DatasetName::from_url(url)).transpose()?;
    scratch.caught_up().await?;
    let mut names = scratch.names(&named.as_ref().map_or_default(|name| as_directory(name.as_str())));
    if !request.recursive {
        return match named.filter(|name| names.is_empty() || scratch.schema_tag(name).is_some()) {
            Some(name) => scratch.delete(&name).await,
            None => Err(needs_recursive(url)),
        };
    }
    names.extend(named);
    let mut total = Deleted::default();
    for name in names {
        match scratch.delete(&name).await {
            Ok(deleted) => total = Deleted { objects: total.objects + deleted.objects, bytes: total.bytes + deleted.bytes },
            Err(error) if error.kind == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    if total.objects == 0 { Err(not_found(url)) } else { Ok(total) }
}

fn needs_recursive(url: &str) -> Error {
    Error::invalid(format!("{url} is a prefix; say recursive to delete everything below it"))
}

fn not_found(url: &str) -> Error {
    Error::new(ErrorKind::NotFound, format!("{url}: there is nothing to delete"))
}
