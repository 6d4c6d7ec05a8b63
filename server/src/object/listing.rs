//! What a prefix or a glob stands for, as its store lists it.

use std::sync::Arc;

use flightcache_proto::{Error, ErrorKind, Result, Version};
use futures::TryStreamExt as _;
use object_store::path::Path;
use tokio::time::Instant;

use super::fetch::store_error;
use super::source::{ObjectRef, Pattern, Source};

/// Objects one prefix or glob may stand for.
pub(crate) const MAX_OBJECTS: usize = 100_000;
/// Bytes that a text takes beside its own, about.
const TEXT_OVERHEAD_BYTES: usize = 24;

/// The objects of a prefix or a glob, and when the store was asked for them.
#[derive(Debug)]
pub struct Listing {
    source: Arc<Source>,
    /// Sorted by URL.
    objects: Vec<ListedObject>,
    /// When the request was sent: what the listing says held at that time or later.
    pub asked_at: Instant,
}

/// There may be very many, so none has its URL, which follows from the source.
#[derive(Debug)]
struct ListedObject {
    path: Path,
    /// The version the listing stated.
    version: Option<Version>,
}

impl ListedObject {
    fn weight_bytes(&self) -> u64 {
        let version = match &self.version {
            Some(Version::ETag(text) | Version::Id(text)) => text.len() + TEXT_OVERHEAD_BYTES,
            None => 0,
        };
        (size_of::<Self>() + self.path.as_ref().len() + TEXT_OVERHEAD_BYTES + version) as u64
    }
}

impl Listing {
    /// The number of objects.
    pub fn object_count(&self) -> usize {
        self.objects.len()
    }

    /// One of the objects, which are sorted by URL, and the version that the store stated.
    pub fn object(&self, at: usize) -> (ObjectRef, Option<Version>) {
        let ListedObject { path, version } = &self.objects[at];
        (self.source.object(path.clone()), version.clone())
    }

    /// Bytes of memory it takes.
    pub fn weight_bytes(&self) -> u64 {
        self.objects.iter().map(ListedObject::weight_bytes).sum()
    }
}

/// Asks the store for the objects of a pattern. `grow` is told how many bytes they take so far, and may refuse them.
pub(crate) async fn list(pattern: &Pattern, asked_at: Instant, mut grow: impl FnMut(u64) -> Result<()>) -> Result<Listing> {
    let (mut objects, mut bytes) = (Vec::new(), 0);
    let prefix = (!pattern.prefix.as_ref().is_empty()).then_some(&pattern.prefix);
    let mut metas = pattern.source.store.list(prefix);
    while let Some(meta) = metas.try_next().await.map_err(|e| store_error(&pattern.source, &pattern.url, "listing", &e))? {
        let object = pattern.source.object(meta.location);
        let wanted = match &pattern.glob {
            Some(glob) => glob.is_match(object.url()),
            None => is_data_file(&object.url()[pattern.url.len().min(object.url().len())..]),
        };
        if wanted && object.url().starts_with(pattern.source.root()) && meta.size > 0 {
            let version = Version::new(meta.e_tag.as_deref(), meta.version.as_deref());
            let listed = ListedObject { path: object.path, version };
            bytes += listed.weight_bytes();
            grow(bytes)?;
            objects.push(listed);
        }
        if objects.len() > MAX_OBJECTS {
            let message = format!("{}: more than {MAX_OBJECTS} objects; use a narrower prefix", pattern.url);
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
    }
    if objects.is_empty() {
        return Err(Error::new(ErrorKind::NotFound, format!("{}: no Parquet objects there", pattern.url)));
    }
    objects.sort_by(|a, b| a.path.as_ref().cmp(b.path.as_ref()));
    objects.shrink_to_fit();
    Ok(Listing { source: Arc::clone(&pattern.source), objects, asked_at })
}

/// Under a prefix, Parquet files count, except in hidden directories (`_delta_log`, `.tmp`) or with hidden names.
fn is_data_file(key: &str) -> bool {
    let hidden = |segment: &str| segment.starts_with('.') || segment.starts_with('_') && !segment.contains('=');
    key.ends_with(".parquet") && !key.split('/').any(hidden)
}

#[cfg(test)]
mod tests {
    use super::is_data_file;

    #[test]
    fn hidden_and_foreign_files_do_not_count() {
        assert!(is_data_file("y=1/part-0.snappy.parquet"));
        assert!(is_data_file("_k=1/a.parquet"));
        for key in ["_SUCCESS", "_delta_log/1.parquet", ".tmp/a.parquet", "a.csv", "y=1/_metadata.parquet"] {
            assert!(!is_data_file(key), "{key}");
        }
    }
}
