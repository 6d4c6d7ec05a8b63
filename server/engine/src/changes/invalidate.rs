//! Invalidates cached data on this node and on its peers, after an eviction request or after an object was overwritten.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_object::UrlTarget;
use flightcache_proto::action::{self, Evicted, MAX_RENEWED, OverwrittenObject, RenewedRequest, UrlRequest};
use flightcache_proto::{Error, ErrorKind, ObjectId, Result};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::catch_up::CatchUp;
use crate::peers::STALL;
use crate::read_path::ReadPath;
use crate::warm::Prefetcher;

/// Interval at which the files of removed scratch datasets are evicted from the cache. Evictions are batched, because each one
/// iterates over many cached chunks.
const PAUSE: Duration = Duration::from_secs(1);

/// Applies evictions, refreshes, writes and overwrites to all caches.
pub struct Changes {
    pub(crate) parts: Arc<ReadPath>,
    pub(crate) prefetcher: Arc<Prefetcher>,
    pub(crate) catch_up: Arc<CatchUp>,
    /// The objects that reads have found overwritten. [`Changes::follow_renewals`] takes the receiver.
    pub(crate) renewed: Mutex<Option<mpsc::Receiver<OverwrittenObject>>>,
}

impl Changes {
    /// Evicts an object, a prefix or a glob: its chunks, footers, listings and results, in memory and on disk.
    ///
    /// Loads in flight still serve their readers, but their data is not cached.
    pub async fn evict(&self, url: &str, caller: &Caller) -> Result<Evicted> {
        caller.check_manage()?;
        let found = match self.parts.opener.targets_of(url, false, caller).await {
            // The URL belongs to a source that is configured only on other servers, so this server has nothing to evict.
            Err(error) if error.kind == ErrorKind::Unavailable => None,
            found => Some(found?),
        };
        caller.audit("evict", url, 0, 0, "ok");
        let Some(targets) = found else { return Ok(Evicted::default()) };
        let urls = targets.iter().map(|target| match target {
            UrlTarget::Object(object) => object.url(),
            UrlTarget::Many(pattern) => pattern.url(),
        });
        let urls: Vec<&str> = urls.collect();
        for url in &urls {
            self.catch_up.share(url, None);
        }
        self.prefetcher.forget(&urls).await;
        let evicted = self.drop_urls(&urls, &|url| targets.iter().any(|target| target.matches(url))).await;
        // A node that is down must learn of the eviction even if all others crash before it returns.
        self.catch_up.store_refreshes(false).await;
        evicted
    }

    /// Records in the change log that `urls` are invalid, and removes the matching objects under those URLs from every cache.
    /// An error means that the objects may reappear from disk after a restart.
    pub(super) async fn drop_urls(&self, urls: &[&str], matches: &(dyn Fn(&str) -> bool + Sync)) -> Result<Evicted> {
        for url in urls {
            self.parts.tables.changes().record(url, flightcache_object::Demand::Drop);
            self.parts.tables.directories().evict_listings(url);
        }
        self.parts.tables.evict_metadata(matches);
        let is_affected = |url: &str| matches(url) || url.ends_with('/') && urls.iter().any(|dropped| dropped.starts_with(url));
        self.parts.planner.evict_if(is_affected);
        let footers = self.parts.footers.remove_if(matches);
        let ((chunks, bytes), stored) = self.drop_versions(None, |object| matches(&object.url), matches).await;
        stored.map(|()| Evicted { chunks, bytes, footers })
    }

    /// Removes object versions from the caches that are keyed by version. Cached statement results identify their objects by URL
    /// only, so they are matched with `matches_url`.
    async fn drop_versions(
        &self,
        urls: Option<&[&str]>,
        matches: impl Fn(&ObjectId) -> bool + Send + Sync,
        matches_url: impl Fn(&str) -> bool + Send + Sync,
    ) -> ((u64, u64), Result<()>) {
        self.parts.footers.indexes.invalidate_if(&matches);
        // Invalidate results first, in case this future is dropped while a disk is slow. Invalidate them again at the end,
        // because until then the old chunks could produce new results.
        self.parts.results.invalidate_if(&matches, &matches_url);
        let invalidated = self.parts.store.tiers.invalidate_if(urls, &matches).await;
        self.parts.results.invalidate_if(&matches, &matches_url);
        invalidated
    }

    /// Evicts a URL on this server and, unless another server forwarded the request, on all others. Returns the evicted totals.
    ///
    /// An error names the servers that could not be reached. The remaining servers have evicted the URL.
    pub async fn evict_everywhere(&self, request: &UrlRequest, caller: &Caller) -> Result<Evicted> {
        let was_moving = self.parts.peers.cluster().is_moving();
        let mut failed = Vec::new();
        let mut evicted = match self.evict(&request.url, caller).await {
            // A local disk failed. The other servers are still notified.
            Err(error) if error.kind == ErrorKind::Unavailable && !request.passed_on => {
                failed.push(format!("this server: {error}"));
                Evicted::default()
            }
            evicted => evicted?,
        };
        if request.passed_on {
            return Ok(evicted);
        }
        let passed_on = UrlRequest { passed_on: true, ..request.clone() };
        let body = serde_json::to_vec(&passed_on).map_err(Error::internal_from)?;
        let mut add = |more: Evicted| {
            evicted.chunks += more.chunks;
            evicted.bytes += more.bytes;
            evicted.footers += more.footers;
        };
        let mut responses = self.parts.peers.announce_change(action::EVICT, &body).await;
        // If chunks are moving between nodes, evict a second time. Node A may have finished evicting, and then received a chunk
        // from node B before B evicted it.
        if was_moving || self.parts.peers.cluster().is_moving() {
            let again = self.parts.peers.act_on_all(action::EVICT, &body, STALL).await;
            responses.extend(again.into_iter().filter(|(_, response)| response.is_ok()));
        }
        for (node, answer) in responses {
            let there = answer.and_then(|bodies| {
                let body = bodies.first().ok_or_else(|| Error::internal("it answered nothing"))?;
                serde_json::from_slice::<Evicted>(body).map_err(Error::internal_from)
            });
            match there {
                Ok(there) => add(there),
                Err(error) => failed.push(format!("{}: {error}", node.id)),
            }
        }
        // Evict again: in the meantime, chunks may have arrived from a node that had not evicted them yet.
        match self.evict(&request.url, caller).await {
            Ok(again) => add(again),
            Err(error) if failed.is_empty() => failed.push(format!("this server: {error}")),
            Err(_) => {}
        }
        if failed.is_empty() {
            return Ok(evicted);
        }
        let message = format!("{}: forgotten, but not on {}", request.url, failed.join("; "));
        Err(Error::new(ErrorKind::Unavailable, message))
    }

    /// Invalidates objects that another server found overwritten.
    pub async fn invalidate_overwritten(&self, renewed: &RenewedRequest, caller: &Caller) -> Result<()> {
        caller.check_server()?;
        if renewed.objects.len() > MAX_RENEWED {
            return Err(Error::invalid(format!("{} objects; at most {MAX_RENEWED} at a time", renewed.objects.len())));
        }
        self.parts.footers.invalidate_overwritten(&renewed.objects);
        self.forget_overwritten(renewed).await;
        Ok(())
    }

    /// Removes overwritten versions from memory and disk.
    pub(crate) async fn forget_overwritten(&self, renewed: &RenewedRequest) {
        let current: HashMap<&str, Option<&str>> =
            renewed.objects.iter().map(|object| (object.url.as_str(), object.version.as_deref())).collect();
        let is_old = |object: &ObjectId| {
            current.get(&*object.url).is_some_and(|version| *version != Some(object.version.to_string().as_str()))
        };
        let urls: Vec<&str> = current.keys().copied().collect();
        if let (_, Err(error)) = self.drop_versions(Some(&urls), is_old, |url| current.contains_key(url)).await {
            flightcache_base::log!(warn, %error, "overwritten versions are invalidated in memory only");
        }
    }

    /// Evicts versions that were found overwritten, and notifies all other servers. Runs for as long as it is polled.
    ///
    /// Each server revalidates on its own. The notice only lets it see the change sooner.
    pub async fn follow_renewals(self: Arc<Self>) {
        let Some(mut renewed) = self.renewed.lock().take() else { return };
        // Hold only a weak reference, so that dropping the changes ends this loop.
        let changes: Weak<Self> = Arc::downgrade(&self);
        drop(self);
        let mut objects = Vec::new();
        while renewed.recv_many(&mut objects, MAX_RENEWED).await > 0 {
            let Some(changes) = changes.upgrade() else { return };
            let seen = RenewedRequest { objects: std::mem::take(&mut objects) };
            changes.forget_overwritten(&seen).await;
            if changes.parts.peers.cluster().all_zones_map().nodes().len() < 2 {
                continue;
            }
            let Ok(body) = serde_json::to_vec(&seen) else { continue };
            for (node, answer) in changes.parts.peers.act_on_all(action::RENEWED, &body, STALL).await {
                if let Err(error) = answer {
                    flightcache_base::log!(debug, node = node.id, cause = %error, "a peer was not notified of overwritten \
                        objects");
                }
            }
        }
    }

    /// Evicts the files of scratch datasets from the cache as their URLs arrive on `removed`. Runs for as long as it is polled.
    ///
    /// This only frees space. It is not needed for correctness, because each read of a dataset revalidates its files.
    pub async fn evict_removed_parts(&self, mut removed: mpsc::Receiver<String>) {
        let mut urls = Vec::new();
        while removed.recv_many(&mut urls, MAX_RENEWED).await > 0 {
            let gone = RenewedRequest { objects: urls.drain(..).map(|url| OverwrittenObject { url, version: None }).collect() };
            self.parts.footers.invalidate_overwritten(&gone.objects);
            self.forget_overwritten(&gone).await;
            if removed.len() < MAX_RENEWED {
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
