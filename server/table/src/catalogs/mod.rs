//! Catalogs: the name `prod.sales.orders` in, a table's format and location out.
//!
//! ```text
//!  name.rs --> Catalogs: cache, rights --protocol.rs--+--> rest.rs, rest_table.rs, bearer.rs --+--> sigv4.rs, flightcache_object::api
//!                 walk.rs: listings, letter case      +--> glue.rs, glue_table.rs -------------+
//! ```
//!
//! The server asks a catalog under its own identity, and all callers share the responses (`latest.rs`). A caller learns of a table only if
//! they may read its location. A catalog never widens what may be read: a location has to lie in a declared source.

mod bearer;
mod glue;
mod glue_table;
mod hive_types;
mod latest;
mod name;
mod protocol;
mod rest;
mod rest_table;
mod secret;
mod settings;
mod sigv4;
#[cfg(test)]
mod tests;
mod walk;

use std::collections::HashSet;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{Freshness, Origin, Revalidation, SourceRegistry, Subject};
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use lru::LruCache;
use tokio::time::Instant;

use self::glue::GlueCatalog;
use self::latest::Latest;
pub use self::name::CatalogTableName;
pub use self::protocol::CatalogTable;
use self::protocol::{Entry, Protocol};
use self::rest::RestCatalog;
pub use self::settings::{CatalogKind, CatalogSettings};
use self::walk::Contents;

/// Names of one catalog whose tables are cached.
const MAX_CACHED_TABLES: NonZeroUsize = NonZeroUsize::new(4_096).unwrap();
/// All parts of a name together.
const MAX_NAME_BYTES: usize = 1 << 10;
const MAX_LISTING_TTL: Duration = Duration::from_mins(1);
/// Bounds all requests of one load or listing together.
const DEADLINE: Duration = Duration::from_mins(5);

/// The catalogs of a server. There are none until they are configured.
#[derive(Default)]
pub struct Catalogs(OnceLock<Vec<Arc<Catalog>>>);

/// What one caller may read of a catalog. Sorted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatalogListing {
    pub catalog: String,
    pub namespaces: Vec<Vec<String>>,
    /// Each with its location.
    pub tables: Vec<(CatalogTableName, String)>,
}

struct Catalog {
    name: String,
    protocol: Arc<dyn Protocol>,
    sources: SourceRegistry,
    listing_ttl: Duration,
    /// By the name as it was asked for. The lock guards map operations only.
    tables: Mutex<LruCache<CatalogTableName, Arc<Latest<Loaded>>>>,
    contents: Arc<Latest<Arc<Contents>>>,
    /// A catalog may be down while its tables' stores are up.
    origin: Arc<Origin>,
}

/// What the catalog said of a name. `None` is no such table, which is never cached: a new table is found at once.
type Loaded = Option<Arc<Found>>;

struct Found {
    location: Option<String>,
    table: Result<CatalogTable>,
    ttl: Duration,
    /// That of its location's source. `None` if it is never served stale.
    revalidation: Option<Arc<Revalidation>>,
}

impl Catalogs {
    /// Lists the top namespaces of a catalog, which tries its address and its credentials. The error does not name the catalog.
    pub async fn check(settings: &CatalogSettings, timeout: Duration) -> Result<()> {
        connect(settings, timeout)?.namespaces(&[]).await.map(drop)
    }

    /// Sets the catalogs, once. Makes no request. `freshness` is the server's default, and `timeout` bounds each request.
    pub fn configure(
        &self,
        settings: &[CatalogSettings],
        sources: &SourceRegistry,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<()> {
        CatalogSettings::check_names(settings)?;
        let open = |settings: &CatalogSettings| {
            let protocol = connect(settings, timeout).map_err(|e| Error::invalid(format!("catalog {:?}: {e}", settings.name)))?;
            Ok(Catalog::new(&settings.name, protocol, sources, freshness))
        };
        let catalogs = settings.iter().map(open).collect::<Result<_>>()?;
        self.0.set(catalogs).map_err(|_| Error::internal("the catalogs are configured already"))
    }

    fn all(&self) -> &[Arc<Catalog>] {
        self.0.get().map(Vec::as_slice).unwrap_or_default()
    }

    fn named(&self, name: &str) -> Option<&Arc<Catalog>> {
        self.all().iter().find(|catalog| catalog.name.eq_ignore_ascii_case(name))
    }

    /// The configured catalogs. No I/O.
    pub fn names(&self) -> Vec<String> {
        self.all().iter().map(|catalog| catalog.name.clone()).collect()
    }

    /// The name that a text is, if it has three or more parts and the first is a configured catalog in any letter case. No I/O.
    pub fn parse(&self, text: &str) -> Option<CatalogTableName> {
        let catalog = self.named(text.split_once('.')?.0.trim_matches('"'))?;
        let name = CatalogTableName::parse(text).filter(|name| name.catalog.eq_ignore_ascii_case(&catalog.name))?;
        Some(CatalogTableName { catalog: catalog.name.clone(), ..name })
    }

    /// A table, as fresh as the source of its location asks, and when the catalog was asked for it. From then on this server reads the
    /// location with the credentials that the catalog vends. A table that the caller may not read is as unknown as any other name.
    pub async fn load(&self, name: &CatalogTableName, caller: &Caller) -> Result<(CatalogTable, Instant)> {
        self.load_for(name, caller, &ScanMeter::preliminary()).await
    }

    /// [`Catalogs::load`] for the request of `meter`, which learns if the table is stale.
    pub(crate) async fn load_for(
        &self,
        name: &CatalogTableName,
        caller: &Caller,
        meter: &ScanMeter,
    ) -> Result<(CatalogTable, Instant)> {
        if name.parts().map(|part| part.len() + 1).sum::<usize>() > MAX_NAME_BYTES {
            return Err(Error::invalid(format!("the name of a catalog's table has more than {MAX_NAME_BYTES} bytes")));
        }
        let shown = || name.to_string().replace(char::is_control, "\u{fffd}");
        let unknown = || Error::new(ErrorKind::NotFound, format!("{}: no such table", shown()));
        let about_table = |error: Error| Error::new(error.kind, format!("{}: {error}", shown()));
        let catalog = self.named(&name.catalog).ok_or_else(unknown)?;
        let loaded = catalog.load(name, meter).await;
        let loaded = loaded.map_err(|error| about_table(Error::new(error.kind, format!("catalog {}: {error}", catalog.name))))?;
        let (Some(found), asked_at) = loaded else { return Err(unknown()) };
        if !found.location.as_ref().map_or_else(|| catalog.is_all_readable(caller), |location| caller.may_read(location)) {
            caller.audit("refused", &shown(), 0, 0, "may not read the table's location");
            return Err(unknown());
        }
        Ok((found.table.clone().map_err(about_table)?, asked_at))
    }

    /// Whether the catalog was asked for a table already. Credentials that it vended then renew themselves.
    pub(crate) fn was_loaded(&self, name: &CatalogTableName) -> bool {
        self.all().iter().any(|catalog| catalog.name == name.catalog && catalog.tables().contains(name))
    }

    /// What the caller may read of each catalog. A catalog that fails, or takes longer than `wait`, is logged and listed as empty.
    pub async fn list(&self, caller: &Caller, wait: Duration) -> Vec<CatalogListing> {
        let listings: Vec<_> = self.all().iter().map(|catalog| catalog.list(caller, wait)).collect();
        futures::future::join_all(listings).await
    }

    /// Invalidates the tables at outdated locations, and the listings that have one. The catalog is asked for them again.
    pub fn invalidate(&self, is_outdated: impl Fn(&str) -> bool) {
        for catalog in self.all() {
            let tables: Vec<_> = catalog.tables().iter().map(|(_, latest)| Arc::clone(latest)).collect();
            for latest in tables {
                latest.invalidate(|loaded| loaded.as_ref().and_then(|found| found.location.as_deref()).is_none_or(&is_outdated));
            }
            catalog.contents.invalidate(|contents| contents.tables.iter().any(|(_, location)| is_outdated(location)));
        }
    }
}

fn connect(settings: &CatalogSettings, timeout: Duration) -> Result<Arc<dyn Protocol>> {
    Ok(match settings.kind {
        CatalogKind::IcebergRest => Arc::new(RestCatalog::new(settings, timeout)?),
        CatalogKind::Glue => Arc::new(GlueCatalog::new(settings, timeout)?),
    })
}

impl Catalog {
    fn new(name: &str, protocol: Arc<dyn Protocol>, sources: &SourceRegistry, freshness: Freshness) -> Arc<Self> {
        Arc::new(Self {
            name: name.to_owned(),
            protocol,
            sources: sources.clone(),
            listing_ttl: freshness.listing_ttl().min(MAX_LISTING_TTL),
            tables: Mutex::new(LruCache::sparse(MAX_CACHED_TABLES)),
            contents: Arc::default(),
            origin: Arc::default(),
        })
    }

    fn tables(&self) -> MutexGuard<'_, LruCache<CatalogTableName, Arc<Latest<Loaded>>>> {
        self.tables.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_all_readable(&self, caller: &Caller) -> bool {
        self.sources.iter().all(|source| caller.may_read(source.root()))
    }

    async fn load(self: &Arc<Self>, name: &CatalogTableName, meter: &ScanMeter) -> Result<(Loaded, Instant)> {
        let latest = Arc::clone(self.tables().get_or_insert_ref(name, Arc::default));
        let is_fresh = |loaded: &Loaded, age: Duration| loaded.as_ref().is_some_and(|found| age < found.ttl);
        if let Some(loaded) = latest.peek(is_fresh) {
            return Ok(loaded);
        }
        let arrived_at = Instant::now();
        let revalidate = in_task(Arc::clone(&latest), is_fresh, Arc::clone(self).fetch(name.clone()).boxed()).boxed();
        let covered = || {
            let (found, asked_at) = latest.cached()?;
            let found = found?;
            let revalidation = found.revalidation.clone()?;
            revalidation.covers(found.ttl, arrived_at.duration_since(asked_at)).then_some((revalidation, (Some(found), asked_at)))
        };
        let Some((revalidation, _)) = covered() else { return revalidate.await };
        let cached = || covered().map(|(_, loaded)| loaded);
        revalidation.serve(&self.origin, Subject::Table(name.to_string().into()), revalidate, cached, meter).await
    }

    async fn fetch(self: Arc<Self>, name: CatalogTableName) -> Result<Loaded> {
        let mut entry = Arc::clone(&self.protocol).load(&name.namespace, &name.table, true).await;
        // Some catalogs refuse a name with capital letters as invalid.
        if entry.as_ref().map_or_else(|error| error.kind == ErrorKind::InvalidRequest, Option::is_none)
            && let Some((namespace, table)) = walk::in_any_case(&self.protocol, &name).await?
            && (namespace != name.namespace || table != name.table)
        {
            entry = Arc::clone(&self.protocol).load(&namespace, &table, true).await;
        }
        Ok(entry?.map(|entry| Arc::new(self.admit(entry))))
    }

    /// Checks an entry's location against the sources, and hands them its credentials.
    fn admit(&self, Entry { location, table, vended }: Entry) -> Found {
        let source = match location.as_deref().map(|location| self.sources.source_of_directory(location)) {
            Some(Ok(source)) => source,
            Some(Err(outside)) => return Found { location, table: Err(outside), ttl: Duration::ZERO, revalidation: None },
            None => return Found { location, table, ttl: Duration::ZERO, revalidation: None },
        };
        let vending = vended.iter().try_for_each(|vended| self.sources.vend(&vended.url, &vended.credentials, &vended.renewer));
        let table = vending.and(table);
        let is_lasting = table.as_ref().err().is_none_or(|error| error.kind == ErrorKind::Unsupported);
        let ttl = if is_lasting { source.freshness().listing_ttl() } else { Duration::ZERO };
        Found { location, table, ttl, revalidation: is_lasting.then(|| Arc::clone(source.revalidation())) }
    }

    async fn contents(self: &Arc<Self>) -> Result<Arc<Contents>> {
        let ttl = self.listing_ttl;
        let is_fresh = move |_: &Arc<Contents>, age: Duration| age < ttl;
        if let Some((contents, _)) = self.contents.peek(is_fresh) {
            return Ok(contents);
        }
        let catalog = Arc::clone(self);
        let fetch = async move { walk::contents(&catalog.name, &catalog.protocol).await.map(Arc::new) };
        Ok(in_task(Arc::clone(&self.contents), is_fresh, fetch.boxed()).await?.0)
    }

    async fn list(self: &Arc<Self>, caller: &Caller, wait: Duration) -> CatalogListing {
        let mut listing = CatalogListing { catalog: self.name.clone(), namespaces: Vec::new(), tables: Vec::new() };
        let late = |_| Err(Error::new(ErrorKind::Unavailable, format!("no listing within {wait:?}")));
        let contents = match tokio::time::timeout(wait, self.contents()).await.unwrap_or_else(late) {
            Ok(contents) => contents,
            Err(error) => {
                flightcache_base::log!(warn, catalog = self.name, %error, "the catalog cannot be listed");
                return listing;
            }
        };
        let is_readable = |location: &str| caller.may_read(location) && self.sources.source_of_directory(location).is_ok();
        listing.tables = contents.tables.iter().filter(|(_, location)| is_readable(location)).cloned().collect();
        let namespaces = listing.tables.iter().map(|(name, _)| name.namespace.as_slice());
        let around: HashSet<&[String]> = namespaces.flat_map(|levels| (1..=levels.len()).map(move |n| &levels[..n])).collect();
        let sees_all = self.is_all_readable(caller);
        listing.namespaces =
            contents.namespaces.iter().filter(|levels| sees_all || around.contains(levels.as_slice())).cloned().collect();
        listing
    }
}

/// Gets a value in a task of its own, so a caller that pauses or leaves disturbs no other.
async fn in_task<T: Clone + Send + Sync + 'static>(
    latest: Arc<Latest<T>>,
    is_fresh: impl Fn(&T, Duration) -> bool + Send + Sync + 'static,
    fetch: BoxFuture<'static, Result<T>>,
) -> Result<(T, Instant)> {
    let bounded = async move {
        let late = |_| Error::new(ErrorKind::Unavailable, format!("no result within {}", humantime::format_duration(DEADLINE)));
        tokio::time::timeout(DEADLINE, fetch).await.map_err(late)?
    };
    tokio::spawn(async move { latest.get(is_fresh, bounded).await }).await.map_err(|e| Error::internal(e.to_string()))?
}
