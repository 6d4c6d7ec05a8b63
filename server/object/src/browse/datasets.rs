//! Listings of `scratch://`. They are flat, because every node has all names in memory, and grouping datasets under a prefix
//! would hide their health.

use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_proto::listing::{EntryKind, ListEntry};
use flightcache_proto::write::{DatasetInfo, SCRATCH_ROOT};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_scratch::Scratch;
use futures::StreamExt as _;

use super::EntryPages;
use crate::url::{RequestUrl, UrlKind};

/// Lists the datasets at or below `url` that the caller may read. Fails with `Denied`, before any lookup, if the caller may
/// read nothing there.
pub(super) fn browse(scratch: Arc<Scratch>, url: String, caller: Caller) -> Result<EntryPages> {
    if url != SCRATCH_ROOT && RequestUrl::parse(&url)?.kind == UrlKind::Glob {
        return Err(Error::invalid(format!("{url:?}: list datasets by a prefix such as scratch://team/, without wildcards")));
    }
    if caller.readable_within(&url).is_empty() {
        caller.check_read(&url)?;
    }
    let page = async move {
        scratch.caught_up().await?;
        let name = url.strip_prefix(SCRATCH_ROOT).unwrap_or_default().trim_end_matches('/');
        let within = Caller::within(&url);
        let mut datasets = scratch.datasets(name);
        datasets.retain(|dataset| within.may_read(&dataset.url) && caller.may_read(&dataset.url));
        if datasets.is_empty() && !name.is_empty() {
            return Err(Error::new(ErrorKind::NotFound, format!("{url}: no such dataset")));
        }
        Ok(datasets.into_iter().map(entry).collect::<Vec<_>>())
    };
    Ok(futures::stream::once(page).boxed())
}

fn entry(dataset: DatasetInfo) -> ListEntry {
    let named = ListEntry::new(EntryKind::Dataset, dataset.url.clone());
    ListEntry {
        size_bytes: Some(dataset.size_bytes),
        modified_ms: Some(dataset.modified_ms as i64),
        dataset: Some(dataset),
        ..named
    }
}
