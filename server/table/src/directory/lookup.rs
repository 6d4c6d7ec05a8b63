//! What a URL stands for: an object, or the files of a listing. During an outage of the store, what it stood for last.
//!
//! The first request that uses a listing in the second half of its time to live looks the URL up again, in the background. So no
//! request waits for the listing of a table that is used more often than that time, and an idle table costs nothing.

use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_object::{Freshness, ObjectRef, Pattern, Revalidation, Subject, UrlTarget};
use flightcache_proto::{ErrorKind, Result};

use super::Directory;
use super::foreign::{ForeignFiles, explained};
use super::keys::{has_parquet_extension, no_files};
use super::listings::ListingCache;
use crate::versioned::Format;
use crate::{DataFile, FooterReader, LeftOut, Tables};

/// What is at a URL.
pub(crate) enum Found {
    Directory(Directory),
    /// The store is down, and the directory had a table of this format. Its head bounds how stale that table may be.
    StaleFormat(Format),
}

/// How the store is asked about a URL.
#[derive(Clone)]
enum Lookup {
    Listing(Pattern),
    /// For the object at exactly that key. If there is none, for the glob or else the directory of that name.
    Object(ObjectRef, Option<Pattern>),
}

impl Directory {
    /// Looks a URL up, as fresh as its source asks. `location` is the URL with a closing slash.
    pub(crate) async fn open(
        target: UrlTarget,
        location: &str,
        tables: &Tables,
        caller: &Caller,
        footers: &dyn FooterReader,
    ) -> Result<Found> {
        let lookup = match target {
            UrlTarget::Object(object) => Lookup::Object(object, None),
            // Keys with `*` are rare, so the listing finds those.
            UrlTarget::Many(pattern) if pattern.url().ends_with('/') || pattern.url().contains('*') => Lookup::Listing(pattern),
            UrlTarget::Many(pattern) => Lookup::Object(tables.sources.object(pattern.url(), caller)?, Some(pattern)),
        };
        let key = lookup.key();
        let (revalidation, freshness) = lookup.source();
        let ttl = freshness.listing_ttl();
        let arrived_at = footers.arrived_at();
        if tables.listings.claim_refresh(&key, ttl) {
            // Nobody cancels it: it ends with the store's response or timeout. Its result matters only as it is cached.
            tokio::spawn(lookup.clone().revalidate(Duration::ZERO, location, tables, footers));
        }
        if !revalidation.is_on() || tables.listings.is_fresh(&key, arrived_at, ttl) {
            return lookup.find(key, ttl, &tables.listings, footers).await.map(Found::Directory);
        }
        let revalidation = Arc::clone(revalidation);
        let cached = || {
            tables.metadata.last_format_at(location).map(Found::StaleFormat).or_else(|| {
                let files = tables.listings.cached(&key, footers.meter())?;
                let is_covered = revalidation.covers(ttl, arrived_at.duration_since(files.listing.asked_at));
                is_covered.then_some(Found::Directory(Self::Listed(files)))
            })
        };
        if cached().is_none() {
            return lookup.find(key, ttl, &tables.listings, footers).await.map(Found::Directory);
        }
        let revalidate = lookup.revalidate(ttl, location, tables, footers);
        let subject = Subject::Listing(Arc::clone(&key));
        Box::pin(revalidation.serve(revalidation.store(), subject, revalidate, cached, footers.meter())).await
    }
}

impl Lookup {
    /// The key of its listing. A listing is cached under an object's URL only after the object was not found.
    fn key(&self) -> Arc<str> {
        match self {
            Self::Listing(pattern) => pattern.url().into(),
            Self::Object(object, _) => object.shared_url(),
        }
    }

    fn source(&self) -> (&Arc<Revalidation>, Freshness) {
        match self {
            Self::Listing(pattern) => (pattern.revalidation(), pattern.freshness()),
            Self::Object(object, _) => (object.source().revalidation(), object.source().freshness()),
        }
    }

    /// [`Lookup::find`] as work that may outlast the request. It invalidates what the store no longer has.
    fn revalidate(
        self,
        ttl: Duration,
        location: &str,
        tables: &Tables,
        footers: &dyn FooterReader,
    ) -> impl Future<Output = Result<Found>> + Send + use<> {
        let key = self.key();
        let location = location.to_owned();
        let listings = tables.listings.clone();
        let metadata = Arc::clone(&tables.metadata);
        let footers = footers.detached();
        async move {
            let found = self.find(Arc::clone(&key), ttl, &listings, &*footers).await;
            if !matches!(&found, Err(error) if error.kind == ErrorKind::Unavailable) {
                metadata.invalidate_format_unless(&location, found.as_ref().ok().and_then(Directory::format));
                if !matches!(found, Ok(Directory::Listed(_))) {
                    listings.invalidate(&key);
                }
            }
            found.map(Found::Directory)
        }
    }

    /// Asks the store, unless a listing was requested less than `ttl` before the request arrived.
    async fn find(self, key: Arc<str>, ttl: Duration, listings: &ListingCache, footers: &dyn FooterReader) -> Result<Directory> {
        let arrived_at = footers.arrived_at();
        let (object, glob) = match self {
            Self::Listing(pattern) => {
                return listings.list(key, pattern, arrived_at, ttl, footers.meter()).await.map(Directory::Listed);
            }
            Self::Object(object, glob) => (object, glob),
        };
        let mut not_found = None;
        if !listings.is_fresh(&key, arrived_at, ttl) {
            let Err(error) = footers.head(&DataFile::new(object.clone()), false).await else {
                return Ok(Directory::Object(object));
            };
            // Some stores refuse the key of a directory, or answer with an empty marker.
            let may_be_directory = error.kind == ErrorKind::NotFound
                || error.kind == ErrorKind::Denied && (glob.is_some() || !has_parquet_extension(&key))
                || error.kind == ErrorKind::Corrupt && footers.is_empty(&object).await;
            if !may_be_directory {
                return Err(explained(error, &DataFile::new(object), footers).await);
            }
            not_found = glob.is_none().then_some(error);
        }
        let pattern = glob.unwrap_or_else(|| object.as_directory());
        let nothing = no_files(pattern.url(), &LeftOut::new(), &ForeignFiles::default());
        match (listings.list(key, pattern, arrived_at, ttl, footers.meter()).await, not_found) {
            // A directory with other files is more telling than the lack of an object.
            (Err(error), Some(not_found)) if error.kind == not_found.kind && error.kind == nothing.kind && error != nothing => {
                Err(error)
            }
            (Err(error), Some(not_found)) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Denied) => Err(not_found),
            (listed, _) => listed.map(Directory::Listed),
        }
    }
}
