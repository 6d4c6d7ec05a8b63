//! Lists a directory without showing the listing to requests, because a job may be half-way through writing it.

use std::hash::{Hash as _, Hasher as _};

use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{PAGE_KEYS, Pattern, list_in_parallel};
use flightcache_proto::{Error, ErrorKind, Result};
use futures::TryStreamExt as _;
use xxhash_rust::xxh3::Xxh3Default;

use super::listed::Listable;
use super::listings::Directories;

impl Directories {
    /// Returns a hash of a directory's current files. The listing is cached only if that hash equals `confirms`. The listing of a
    /// large directory is never cached, and fails after `max_pages` pages.
    pub async fn check_listing(&self, table: Pattern, confirms: Option<u64>, max_pages: usize, meter: &ScanMeter) -> Result<u64> {
        let target = Listable::table(table);
        let listed = meter.paying(Box::pin(target.read(None, self.listings.growing(), meter))).await?;
        let Some(id) = listed.files().map(|files| files.id) else {
            return meter.paying(hash_of_keys(&target.table, max_pages)).await;
        };
        if confirms == Some(id) {
            self.listings.offer(&target, listed, meter);
        }
        Ok(id)
    }
}

async fn hash_of_keys(table: &Pattern, max_pages: usize) -> Result<u64> {
    let mut batches = list_in_parallel(table, None, usize::MAX);
    let mut sum = 0_u64;
    let mut keys = 0;
    while let Some(batch) = batches.try_next().await? {
        keys += batch.objects.len();
        if keys / PAGE_KEYS > max_pages {
            return Err(Error::new(ErrorKind::ResourceExhausted, format!("{}: it has too many files to check", table.url())));
        }
        for (url, object) in batch.objects {
            let mut hasher = Xxh3Default::new();
            (url, object.size, object.version).hash(&mut hasher);
            sum = sum.wrapping_add(hasher.finish());
        }
    }
    Ok(sum)
}
