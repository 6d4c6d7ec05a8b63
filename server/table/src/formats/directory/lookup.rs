//! Resolves a URL to an object, or to the files of a listing. During an outage of the store, the last known result is used.
//!
//! The first request that uses a listing in the second half of its time to live starts a new lookup in the background. Requests
//! for a frequently used table therefore never wait for its listing, and an idle table costs nothing.

use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{Freshness, ObjectRef, Pattern, Revalidation, Subject, UrlTarget, fixed_folder};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_tiers::memory::Pinned;
use tokio::time::Instant;

use super::entry::ListingEntry;
use super::extensions::{has_parquet_extension, names_raw_files};
use super::files::{Directory, versions_since};
use super::foreign::{explained, is_other_format};
use super::keys::{no_files, refusal};
use super::listed::{Bound, Extent, Listable};
use super::listings::{Directories, ListingCache, ListingKey};
use super::prefix::{ListedDirectory, ListedVersions};
use crate::formats::versioned::Format;
use crate::snapshot::{DataFile, FooterReader, LeftOut};

/// The result of opening a URL.
pub(crate) enum Found {
    Directory(Directory),
    /// The object store is unavailable, and the directory was last seen to hold a table of this format. Whether the table can be
    /// served stale depends on its cached metadata.
    StaleFormat(Format),
}

/// The result of looking up a URL in the store or the cache.
enum Answer {
    Object(ObjectRef),
    Listing(Pinned<ListingEntry>),
    StaleFormat(Format),
}

/// The way in which a URL is looked up in the store.
#[derive(Clone)]
enum Lookup {
    Listing(Pattern),
    /// Requests the object with exactly this key. If it does not exist, lists the glob, or else the directory of that name.
    Object(ObjectRef, Option<Pattern>),
}

impl Directory {
    /// Resolves a URL to its files. A cached result is used if it is within the source's maximum age. `location` is the URL with
    /// a trailing slash.
    pub(crate) async fn open(
        target: UrlTarget,
        location: &str,
        definition: &crate::definition::TableDefinition,
        directories: &Directories,
        caller: &Caller,
        footers: &dyn FooterReader,
    ) -> Result<Found> {
        let lookup = match target {
            UrlTarget::Object(object) => Lookup::Object(object, None),
            // A URL that ends in `/` or contains `*` rarely names a single object, so skip the object request and list
            // directly. If an object's key does contain a literal `*`, the listing finds that object too.
            UrlTarget::Many(pattern) if pattern.url().ends_with('/') || pattern.url().contains('*') => Lookup::Listing(pattern),
            UrlTarget::Many(pattern) => Lookup::Object(directories.sources.object(pattern.url(), caller)?, Some(pattern)),
        };
        let bound = Bound { arrived_at: footers.arrived_at(), ttl: lookup.source().1.listing_ttl() };
        Ok(match lookup.answer(bound, location, directories, footers).await? {
            Answer::Object(object) => Found::Directory(Self::Object(object)),
            Answer::Listing(whole) => {
                let directory =
                    Box::pin(ListedDirectory::open(whole, definition, &directories.listings, bound, footers.meter())).await?;
                let directory = Self::Listed(Arc::new(directory));
                if let (Self::Listed(listed), None) = (&directory, directory.format()) {
                    Box::pin(refuse_part_of_table(&listed.tree().table, &directories.listings, bound, footers.meter())).await?;
                }
                Found::Directory(directory)
            }
            Answer::StaleFormat(format) => Found::StaleFormat(format),
        })
    }
}

/// Fails if `pattern` names partitions or the data folder of an Iceberg, Delta or Hudi table, whose files include deleted rows.
async fn refuse_part_of_table(pattern: &Pattern, listings: &ListingCache, bound: Bound, meter: &Arc<ScanMeter>) -> Result<()> {
    let check = |root| async move {
        let table = pattern.folder(root);
        let target = Listable { table: table.clone(), part: table.clone(), extent: Extent::Format };
        let kind = match listings.list_part(target, bound, meter).await {
            Ok(listed) => listed.and_then(|listed| listed.facts.format),
            // The server's credentials may reach only the partition.
            Err(error) if error.kind == ErrorKind::Denied => None,
            Err(error) => return Err(error),
        };
        let advice = "which has to be read by its own URL, with a filter for the partitions";
        kind.map_or(Ok(()), |kind| {
            Err(refusal(table.url(), if kind == Format::Delta { "a Delta" } else { "an Iceberg" }, advice))
        })
    };
    futures::future::try_join_all(tables_around(pattern.path_in_source()).into_iter().map(check)).await.map(drop)
}

/// Returns the folders that would be tables if `path` named their partitions or their data folder. A table's own folder may
/// be named like a partition.
fn tables_around(path: &str) -> Vec<&str> {
    let mut root = path.trim_end_matches('/');
    let mut tables = Vec::new();
    while !root.is_empty() && !names_raw_files(path) {
        let name = root.rsplit('/').next().unwrap_or_default();
        if !(name.contains('=') || name.contains(['*', '?', '[', '{']) || name == "data") {
            break;
        }
        root = root[..root.len() - name.len()].trim_end_matches('/');
        tables.extend((fixed_folder(root) == root).then(|| &path[..root.len() + usize::from(!root.is_empty())]));
        if name == "data" {
            break;
        }
    }
    tables
}

impl Directories {
    /// Returns the URLs of a directory's subfolders, and the names of the files directly in it. Both meet the source's freshness
    /// bound.
    pub(crate) async fn level(&self, url: &str, caller: &Caller, footers: &dyn FooterReader) -> Result<[Vec<String>; 2]> {
        let UrlTarget::Many(table) = self.sources.resolve(url, caller)? else { return Ok(Default::default()) };
        let bound = Bound { arrived_at: footers.arrived_at(), ttl: table.freshness().listing_ttl() };
        let target = Listable { table: table.clone(), part: table.clone(), extent: Extent::Level };
        let Some(level) = self.listings.list_part(target, bound, footers.meter()).await? else { return Ok(Default::default()) };
        let folders = level.facts.folders.iter().map(|path| table.folder(path).url().to_owned());
        let files = level.listing.listed().iter().filter(|file| file.size > 0 && !is_other_format(file.key()));
        let files = files.filter_map(|file| file.key().rsplit('/').next()).map(str::to_owned);
        Ok([folders.collect(), files.collect()])
    }

    /// Returns the versions of a directory's objects, from a listing that was requested no earlier than `since`. Of a large
    /// directory, only the folders that contain `objects` are listed.
    pub async fn listed_versions(
        &self,
        url: &str,
        objects: Option<&[&ObjectRef]>,
        since: Instant,
        meter: &Arc<ScanMeter>,
    ) -> Result<Option<ListedVersions>> {
        // The URL comes from a plan, and the caller's rights were checked when that plan was made.
        let UrlTarget::Many(pattern) = self.sources.resolve(url, &Caller::everybody())? else { return Ok(None) };
        match Box::pin(versions_since(pattern, objects, since, &self.listings, meter)).await {
            Err(error) if error.kind == ErrorKind::NotFound => Err(Error::new(ErrorKind::Changed, error.message)),
            versions => versions.map(Some),
        }
    }
}

impl Lookup {
    async fn answer(self, bound: Bound, location: &str, directories: &Directories, footers: &dyn FooterReader) -> Result<Answer> {
        let key = self.key();
        let revalidation = Arc::clone(self.source().0);
        let listings = &directories.listings;
        if listings.claim_refresh(&key, bound.ttl) {
            // The refresh is never cancelled, and ends with the store's response or a timeout. Its only purpose is to fill the
            // cache.
            tokio::spawn(self.clone().revalidate(bound.ttl / 2, location, directories, footers));
        }
        let cached = || {
            let listing = || listings.stale(&key, &revalidation, bound, footers.meter()).map(Answer::Listing);
            directories.metadata.last_format_at(location).map(Answer::StaleFormat).or_else(listing)
        };
        if !revalidation.is_on() || listings.is_fresh(&key, bound) || cached().is_none() {
            return self.find(bound.ttl, listings, footers).await;
        }
        let revalidate = self.revalidate(bound.ttl, location, directories, footers);
        let subject = Subject::Listing(Arc::clone(&key.url));
        Box::pin(revalidation.serve(revalidation.store(), subject, revalidate, cached, footers.meter())).await
    }

    /// Returns the cache key for the listing of this URL. A URL that may name a single object has a cached listing only if no
    /// such object was found.
    fn key(&self) -> ListingKey {
        ListingKey::table(match self {
            Self::Listing(pattern) => pattern.url().into(),
            Self::Object(object, _) => object.shared_url(),
        })
    }

    fn source(&self) -> (&Arc<Revalidation>, Freshness) {
        match self {
            Self::Listing(pattern) => (pattern.revalidation(), pattern.freshness()),
            Self::Object(object, _) => (object.source().revalidation(), object.source().freshness()),
        }
    }

    /// Runs [`Lookup::find`] in a future that may outlive the request, and invalidates the cached listing and format if the store
    /// no longer has them.
    fn revalidate(
        self,
        ttl: Duration,
        location: &str,
        directories: &Directories,
        footers: &dyn FooterReader,
    ) -> impl Future<Output = Result<Answer>> + Send + use<> {
        let key = self.key();
        let location = location.to_owned();
        let listings = directories.listings.clone();
        let metadata = Arc::clone(&directories.metadata);
        let footers = footers.detached();
        async move {
            let found = self.find(ttl, &listings, &*footers).await;
            if !matches!(&found, Err(error) if error.kind == ErrorKind::Unavailable) {
                let listed = if let Ok(Answer::Listing(listed)) = &found { Some(listed) } else { None };
                metadata.invalidate_format_unless(&location, listed.and_then(|entry| entry.listing.files()?.facts.format));
                if listed.is_none() {
                    listings.invalidate(&key);
                }
            }
            found
        }
    }

    /// Looks up the URL in the store, unless a cached listing was requested less than `ttl` before the request arrived.
    async fn find(self, ttl: Duration, listings: &ListingCache, footers: &dyn FooterReader) -> Result<Answer> {
        let key = self.key();
        let bound = Bound { arrived_at: footers.arrived_at(), ttl };
        let (object, glob) = match self {
            Self::Listing(pattern) => {
                return listings.list(key, Listable::table(pattern), bound, footers.meter()).await.map(Answer::Listing);
            }
            Self::Object(object, glob) => (object, glob),
        };
        let mut not_found = None;
        if !listings.is_fresh(&key, bound) {
            let Err(error) = footers.head(&DataFile::new(object.clone()), false).await else {
                return Ok(Answer::Object(object));
            };
            // For the key of a directory, some stores deny access, and others return an empty marker object.
            let may_be_directory = error.kind == ErrorKind::NotFound
                || error.kind == ErrorKind::Denied && (glob.is_some() || !has_parquet_extension(&key.url))
                || error.kind == ErrorKind::Corrupt && footers.is_empty(&object).await;
            if !may_be_directory {
                return Err(explained(error, &DataFile::new(object), footers).await);
            }
            not_found = glob.is_none().then_some(error);
        }
        let pattern = glob.unwrap_or_else(|| object.as_directory());
        let nothing = no_files(pattern.url(), &LeftOut::new());
        match (listings.list(key, Listable::table(pattern), bound, footers.meter()).await, not_found) {
            // An error that describes the directory's other files is more helpful than "object not found".
            (Err(error), Some(not_found)) if error.kind == not_found.kind && error.kind == nothing.kind && error != nothing => {
                Err(error)
            }
            (Err(error), Some(not_found)) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Denied) => Err(not_found),
            (listed, _) => listed.map(Answer::Listing),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::tables_around;

    #[test]
    fn partitions_and_data_folders_may_belong_to_a_table() {
        for path in ["t/day=1/", "t/day=1/h=2", "t/day=*/", "t/data/", "t/data/day=1/", "t/*", "t/2026-*", "t/data/**"] {
            assert_eq!(tables_around(path).last(), Some(&"t/"), "{path}");
        }
        assert_eq!(tables_around("x=1/day=1/"), ["x=1/", ""]);
        assert!(["t/", "t/day=*/*.parquet", "t/**/*.parquet", "t*/a/day=1/"].iter().all(|it| tables_around(it).is_empty()));
    }
}
