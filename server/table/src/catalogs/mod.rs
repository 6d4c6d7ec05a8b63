//! Resolves a name in an external catalog, such as `prod.sales.orders`, to a table's format and location.
//!
//! ```text
//!  name.rs --> Catalogs: cache, rights --protocol.rs--+--> rest.rs, rest_table.rs, bearer.rs --+--> sigv4.rs, flightcache_object::api
//!                 walk.rs: listings, letter case      +--> glue.rs, glue_table.rs -------------+
//!                                                     +--> sql.rs --> flightcache_database
//! ```
//!
//! A `DuckLake`'s catalog is a database that also holds its tables' metadata, so it has a cache of its own (`ducklake.rs`).
//!
//! The server calls a catalog under its own identity, and all callers share the responses (`latest.rs`). A caller learns of a
//! table only if they may read its location, or if the table is granted to them by name. The location must lie in a declared
//! source, unless the catalog has `any_location`. Neither a grant nor that setting makes a URL readable: they widen only the
//! [`Scope`] in which the table is opened.

mod bearer;
mod ducklake;
mod ducklake_settings;
mod glue;
mod glue_table;
mod hive_types;
mod latest;
mod protocol;
mod rest;
mod rest_table;
mod secret;
mod settings;
mod sigv4;
mod sql;
#[cfg(test)]
mod tests;
mod walk;

use std::collections::{BTreeMap, HashSet};
use std::num::NonZeroUsize;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flightcache_base::caller::{Caller, Need};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{ChangeLog, Demand, Freshness, Observed, Origin, Revalidation, SourceRegistry, Subject, Validity};
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use futures::future::{BoxFuture, join, join_all};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;

pub(crate) use self::ducklake::DuckLakeCatalog;
pub use self::ducklake_settings::DuckLakeSettings;
use self::glue::GlueCatalog;
use self::latest::Latest;
pub use self::protocol::CatalogTable;
use self::protocol::{Entry, Protocol};
use self::rest::RestCatalog;
pub use self::settings::{CatalogKind, CatalogSettings};
use self::walk::Contents;
use crate::definition::CatalogTableName;
use crate::formats::{LakeDirectory, When};

/// Maximum number of cached tables for each catalog.
const MAX_CACHED_TABLES: NonZeroUsize = NonZeroUsize::new(4_096).unwrap();
/// Maximum total length of all parts of a table's name, in bytes.
const MAX_NAME_BYTES: usize = 1 << 10;
/// The URL scheme under which catalogs and their tables are recorded in the log of cache invalidations.
const LOG_SCHEME: &str = "catalog://";
const MAX_LISTING_TTL: Duration = Duration::from_mins(1);
/// Maximum total time for all requests of one table load or catalog listing.
const DEADLINE: Duration = Duration::from_mins(5);

/// The catalogs of a server. There are none until they are configured.
#[derive(Default)]
pub struct Catalogs(OnceLock<Vec<Arc<Catalog>>>, Arc<ChangeLog>, OnceLock<Vec<DuckLakeCatalog>>);

/// The namespaces and tables of a catalog that one caller may read, sorted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CatalogListing {
    pub catalog: String,
    pub namespaces: Vec<Vec<String>>,
    /// The tables, each with its location.
    pub tables: Vec<(CatalogTableName, String)>,
    /// Why the listing is empty, if the catalog has never been listed.
    pub failure: Option<Error>,
}

/// The sources and the rights with which one table is read.
#[derive(Clone)]
pub(crate) struct Scope {
    pub(crate) sources: SourceRegistry,
    pub(crate) caller: Caller,
}

struct Catalog {
    name: String,
    protocol: Arc<dyn Protocol>,
    sources: SourceRegistry,
    /// The store options for tables outside all declared sources, or `None` if such tables are refused.
    store_options: Option<BTreeMap<String, String>>,
    /// The source registries for tables that lie outside all configured sources, by table location. Each has the configured
    /// sources plus that location. The lock guards map operations only.
    outside: Mutex<LruCache<String, SourceRegistry>>,
    listing_ttl: Duration,
    /// The cached tables, by the name in the spelling that was requested. The lock guards map operations only.
    tables: Mutex<LruCache<CatalogTableName, Arc<Latest<Loaded>>>>,
    contents: Arc<Latest<Arc<Contents>>>,
    last_listed: LastListed,
    /// Tracks outages of the catalog itself, which may be down while the stores of its tables are up.
    origin: Arc<Origin>,
    changes: Arc<ChangeLog>,
}

/// The contents that a catalog last returned. The lock guards one assignment.
type LastListed = Mutex<Option<Arc<Contents>>>;

/// The catalog's response for a name. `None` means that the table does not exist. That result is never reused, so a new table is
/// found at once.
type Loaded = Option<Arc<Found>>;

struct Found {
    /// The table's name, as the catalog spells it.
    name: CatalogTableName,
    sources: SourceRegistry,
    location: Option<String>,
    table: Result<CatalogTable>,
    ttl: Duration,
    /// The revalidation policy of the source that holds the table. `None` if the table is never served stale.
    revalidation: Option<Arc<Revalidation>>,
}

impl CatalogTableName {
    /// Returns the pseudo-URL that identifies this table in the log of cache invalidations. It does not depend on the name's
    /// letter case.
    pub(crate) fn url_in_log(&self) -> String {
        format!("{LOG_SCHEME}{}/{}/{}", self.catalog, self.namespace.join("."), self.table).to_lowercase()
    }
}

impl Catalogs {
    pub(crate) fn new(changes: &Arc<ChangeLog>) -> Self {
        Self(OnceLock::new(), Arc::clone(changes), OnceLock::new())
    }

    /// Checks a catalog's address and credentials by listing its top-level namespaces. The error does not name the catalog.
    pub async fn check(settings: &CatalogSettings, timeout: Duration) -> Result<()> {
        connect(settings, timeout)?.namespaces(&[]).await.map(drop)
    }

    /// Sets the catalogs, which can be done only once. Makes no request. `freshness` is the server's default, and `timeout`
    /// limits each request.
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
            Ok(Catalog::new(&settings.name, protocol, sources, settings.store_options(), freshness, &self.1))
        };
        let catalogs = settings.iter().map(open).collect::<Result<_>>()?;
        self.0.set(catalogs).map_err(|_| Error::internal("the catalogs are configured already"))
    }

    /// Fails if two catalogs have the same name, in any letter case.
    pub fn check_names(names: &[&str]) -> Result<()> {
        match (0..names.len()).find(|&at| names[..at].iter().any(|other| other.eq_ignore_ascii_case(names[at]))) {
            Some(at) => Err(Error::invalid(format!("catalog {:?} is declared twice", names[at]))),
            None => Ok(()),
        }
    }

    /// Like [`Catalogs::check`], for a `DuckLake`. Also fails if its data lies outside the sources.
    pub async fn check_ducklake(settings: &DuckLakeSettings, sources: &SourceRegistry, timeout: Duration) -> Result<()> {
        let directory = LakeDirectory::read(&settings.lake(timeout)?, None).await?;
        let data_url = directory.data_url();
        if sources.iter().any(|source| source.root().starts_with(data_url)) {
            return Ok(());
        }
        let outside =
            |error: Error| Error::new(error.kind, format!("its data path: {error}. Declare a source, or set data_path"));
        sources.source_of_directory(data_url).map(drop).map_err(outside)
    }

    /// Like [`Catalogs::configure`], for the `DuckLake` catalogs.
    pub fn configure_ducklakes(
        &self,
        settings: &[DuckLakeSettings],
        sources: &SourceRegistry,
        freshness: Freshness,
        timeout: Duration,
    ) -> Result<()> {
        let open = |settings: &DuckLakeSettings| {
            Ok(DuckLakeCatalog {
                lake: settings.lake(timeout).map_err(|e| Error::invalid(format!("catalog {:?}: {e}", settings.name())))?,
                sources: sources.clone(),
                changes: Arc::clone(&self.1),
                listing_ttl: freshness.listing_ttl().min(MAX_LISTING_TTL),
                directory: Arc::default(),
                last_listed: LastListed::default(),
            })
        };
        let catalogs = settings.iter().map(open).collect::<Result<_>>()?;
        self.2.set(catalogs).map_err(|_| Error::internal("the DuckLakes are configured already"))
    }

    fn ducklakes(&self) -> &[DuckLakeCatalog] {
        self.2.get().map_or_default(Vec::as_slice)
    }

    pub(crate) fn ducklake(&self, name: &str) -> Option<&DuckLakeCatalog> {
        self.ducklakes().iter().find(|catalog| catalog.lake.name.eq_ignore_ascii_case(name))
    }

    /// Returns the catalog and the name of a table, if `url` names a table of a `DuckLake`.
    pub(crate) fn in_ducklake(&self, url: &str) -> Option<(&DuckLakeCatalog, CatalogTableName)> {
        let name = self.parse(url)?;
        Some((self.ducklake(&name.catalog)?, name))
    }

    fn all_names(&self) -> impl Iterator<Item = &String> {
        self.all().iter().map(|catalog| &catalog.name).chain(self.ducklakes().iter().map(|catalog| &catalog.lake.name))
    }

    fn all(&self) -> &[Arc<Catalog>] {
        self.0.get().map_or_default(Vec::as_slice)
    }

    fn named(&self, name: &str) -> Option<&Arc<Catalog>> {
        self.all().iter().find(|catalog| catalog.name.eq_ignore_ascii_case(name))
    }

    /// Returns the names of the configured catalogs. Performs no I/O.
    pub fn names(&self) -> Vec<String> {
        self.all_names().cloned().collect()
    }

    /// Parses `text` as the name of a catalog's table. Returns `None` unless it has three or more parts, and the first is a
    /// configured catalog in any letter case. Performs no I/O.
    pub fn parse(&self, text: &str) -> Option<CatalogTableName> {
        let first = text.split_once('.')?.0.trim_matches('"');
        let catalog = self.all_names().find(|name| name.eq_ignore_ascii_case(first))?;
        let name = CatalogTableName::parse(text).filter(|name| name.catalog.eq_ignore_ascii_case(catalog))?;
        Some(CatalogTableName { catalog: catalog.clone(), ..name })
    }

    /// Returns the location of a table in any kind of catalog, for a request that arrived at `arrived_at`. With `is_past`, a
    /// `DuckLake`'s table is also found by a name that it no longer has.
    pub async fn location(&self, name: &CatalogTableName, is_past: bool, caller: &Caller, arrived_at: Instant) -> Result<String> {
        Ok(self.locate(name, is_past, caller, arrived_at).await?.0)
    }

    /// Like [`Catalogs::location`], but also returns the scope for reading the table.
    pub(crate) async fn locate(
        &self,
        name: &CatalogTableName,
        is_past: bool,
        caller: &Caller,
        arrived_at: Instant,
    ) -> Result<(String, Scope)> {
        if let Some(catalog) = self.ducklake(&name.catalog) {
            return catalog.locate(name, if is_past { When::Ever } else { When::Now }, caller, arrived_at).boxed().await;
        }
        Ok(match self.load_for(name, caller, Instant::now(), &ScanMeter::preliminary()).await? {
            (CatalogTable::Iceberg { location, .. } | CatalogTable::Delta { location }, _, scope) => (location, scope),
            (CatalogTable::Parquet(declared), _, scope) => (declared.url().to_owned(), scope),
        })
    }

    /// Looks up a table in its catalog, and returns it with the time of the catalog request. A cached response is used if it is
    /// within the maximum age of the source that holds the table. From then on, this server reads the location with the
    /// credentials that the catalog vends. A table that the caller may not read gives the same error as an unknown name. So
    /// does a table of a `DuckLake`, which a [`CatalogTable`] cannot describe.
    pub async fn load(&self, name: &CatalogTableName, caller: &Caller) -> Result<(CatalogTable, Instant)> {
        self.load_for(name, caller, Instant::now(), &ScanMeter::preliminary()).await.map(|(table, asked_at, _)| (table, asked_at))
    }

    /// Like [`Catalogs::load`], but also returns the scope for reading the table, and records in `meter` if the result is stale.
    pub(crate) async fn load_for(
        &self,
        name: &CatalogTableName,
        caller: &Caller,
        arrived_at: Instant,
        meter: &ScanMeter,
    ) -> Result<(CatalogTable, Instant, Scope)> {
        if name.parts().map(|part| part.len() + 1).sum::<usize>() > MAX_NAME_BYTES {
            return Err(Error::invalid(format!("the name of a catalog's table has more than {MAX_NAME_BYTES} bytes")));
        }
        let shown = || name.to_string().replace(char::is_control, "\u{fffd}");
        let unknown = || unknown_table(name);
        let about_table = |error: Error| error.about(shown());
        let catalog = self.named(&name.catalog).ok_or_else(unknown)?;
        let loaded = catalog.load(name, arrived_at, meter).await;
        let loaded = loaded.map_err(|error| about_table(Error::new(error.kind, format!("catalog {}: {error}", catalog.name))))?;
        let (Some(found), asked_at) = loaded else { return Err(unknown()) };
        // A role may be granted a catalog's table by its name. Ignore such a grant for a plain Parquet directory, because
        // access to its files is checked by URL.
        let is_granted = !matches!(found.table, Ok(CatalogTable::Parquet(_))) && found.name.is_granted_to(caller);
        let reader =
            found.location.as_ref().filter(|_| is_granted).map_or_else(|| caller.clone(), |location| caller.reading(location));
        if !found.location.as_ref().map_or_else(|| catalog.is_all_readable(caller), |location| reader.may_read(location)) {
            caller.audit_refusal(&shown(), "may not read the table's location");
            return Err(unknown());
        }
        if let Some(location) = found.location.as_ref().filter(|_| is_granted) {
            caller.needs(|| Need::CatalogTable { name: found.name.to_string(), location: location.clone() });
        }
        Ok((found.table.clone().map_err(about_table)?, asked_at, Scope { sources: found.sources.clone(), caller: reader }))
    }

    /// Returns whether a table was already requested from its catalog. If so, any vended credentials renew themselves.
    pub(crate) fn was_loaded(&self, name: &CatalogTableName) -> bool {
        self.all().iter().any(|catalog| catalog.name == name.catalog && catalog.tables.lock().contains(name))
    }

    /// Returns what the caller may read in each catalog. If a catalog fails, or takes longer than `wait`, its last listing
    /// is used.
    pub async fn list(&self, caller: &Caller, wait: Duration) -> Vec<CatalogListing> {
        let listings: Vec<_> = self.all().iter().map(|catalog| catalog.list(caller, wait)).collect();
        let of_ducklakes: Vec<_> = self.ducklakes().iter().map(|catalog| catalog.list(caller, wait)).collect();
        let (listings, of_ducklakes) = join(join_all(listings), join_all(of_ducklakes)).await;
        [listings, of_ducklakes].concat()
    }

    /// Invalidates the tables whose location satisfies `is_outdated`, and the listings that contain such a table. They are
    /// requested from the catalog again on their next use.
    pub fn invalidate(&self, is_outdated: impl Fn(&str) -> bool) {
        for catalog in self.all() {
            let loaded: Vec<_> =
                catalog.tables.lock().iter().filter_map(|(_, latest)| latest.cached()?.0?.location.clone()).collect();
            let contents = catalog.contents.cached();
            let listed = contents.iter().flat_map(|(contents, _)| &contents.tables).map(|(_, location)| location);
            loaded.iter().chain(listed).filter(|it| is_outdated(it)).for_each(|location| self.1.record(location, Demand::Relist));
        }
        for (directory, _) in self.ducklakes().iter().filter_map(|catalog| catalog.directory.cached()) {
            for table in directory.tables().filter(|table| is_outdated(&table.location)) {
                self.1.record(&table.location, Demand::Relist);
            }
        }
    }
}

fn connect(settings: &CatalogSettings, timeout: Duration) -> Result<Arc<dyn Protocol>> {
    Ok(match settings.kind {
        CatalogKind::IcebergRest => Arc::new(RestCatalog::new(settings, timeout)?),
        CatalogKind::IcebergSql => Arc::new(sql::SqlCatalog::new(settings, timeout)?),
        CatalogKind::Glue => Arc::new(GlueCatalog::new(settings, timeout)?),
    })
}

impl Catalog {
    fn new(
        name: &str,
        protocol: Arc<dyn Protocol>,
        sources: &SourceRegistry,
        store_options: Option<BTreeMap<String, String>>,
        freshness: Freshness,
        changes: &Arc<ChangeLog>,
    ) -> Arc<Self> {
        Arc::new(Self {
            name: name.to_owned(),
            protocol,
            sources: sources.clone(),
            store_options,
            outside: Mutex::new(LruCache::sparse(MAX_CACHED_TABLES)),
            listing_ttl: freshness.listing_ttl().min(MAX_LISTING_TTL),
            tables: Mutex::new(LruCache::sparse(MAX_CACHED_TABLES)),
            contents: Arc::default(),
            last_listed: LastListed::default(),
            origin: Arc::default(),
            changes: Arc::clone(changes),
        })
    }

    fn is_all_readable(&self, caller: &Caller) -> bool {
        let reads_anywhere = self.store_options.is_none() || caller.may_read("s3://");
        reads_anywhere && self.sources.iter().all(|source| caller.may_read(source.root()))
    }

    async fn load(
        self: &Arc<Self>,
        name: &CatalogTableName,
        arrived_at: Instant,
        meter: &ScanMeter,
    ) -> Result<(Loaded, Instant)> {
        let latest = Arc::clone(self.tables.lock().get_or_insert_ref(name, Arc::default));
        let changes = Arc::clone(&self.changes);
        let name_changed_at = changes.covering(&name.url_in_log(), Demand::ALL);
        let validity = move |found: &Found| {
            let location = found.location.as_deref().unwrap_or_default().into();
            Validity::new(&changes, location, Observed::Contents, arrived_at, found.ttl).after(name_changed_at)
        };
        let cached = || latest.cached().filter(|(loaded, _)| loaded.is_some()).map(|(loaded, at)| ((loaded, at), at));
        let known = latest.cached().and_then(|(loaded, _)| loaded).and_then(|it| Some((validity(&it), it.revalidation.clone()?)));
        let is_fresh = move |loaded: &Loaded, asked_at| loaded.as_ref().is_some_and(|found| validity(found).is_fresh(asked_at));
        let load = || in_task(Arc::clone(&latest), is_fresh, Arc::clone(self).fetch(name.clone()).boxed()).boxed();
        let Some((validity, source)) = known else { return load().await };
        validity.read(&source, (&self.origin, Subject::Table(name.to_string().into())), cached, load, meter).await
    }

    async fn fetch(self: Arc<Self>, mut name: CatalogTableName) -> Result<Loaded> {
        let mut entry = Arc::clone(&self.protocol).load(&name.namespace, &name.table, true).await;
        // Some catalogs refuse a name with capital letters as invalid.
        if entry.as_ref().map_or_else(|error| error.kind == ErrorKind::InvalidRequest, Option::is_none)
            && let Some((namespace, table)) = walk::in_any_case(&self.protocol, &name).await?
            && (namespace != name.namespace || table != name.table)
        {
            entry = Arc::clone(&self.protocol).load(&namespace, &table, true).await;
            name = CatalogTableName { namespace, table, ..name };
        }
        let Some(entry) = entry? else { return Ok(None) };
        if self.store_options.is_none() {
            return Ok(Some(Arc::new(self.admit(name, entry))));
        }
        // Use a blocking thread, because opening a store outside the sources reads local files.
        let found = tokio::task::spawn_blocking(move || self.admit(name, entry)).await;
        Ok(Some(Arc::new(found.map_err(Error::internal_from)?)))
    }

    /// Checks an entry's location against the sources, and passes the entry's vended credentials to the sources.
    fn admit(&self, name: CatalogTableName, Entry { location, table, vended }: Entry) -> Found {
        let found = Found { name, sources: self.sources.clone(), location, table, ttl: Duration::ZERO, revalidation: None };
        let Some(location) = &found.location else { return found };
        let admitted = self.sources_for(location, &found.table).and_then(|sources| {
            let source = Arc::clone(sources.source_of_directory(location)?);
            vended.iter().try_for_each(|vended| sources.vend(&vended.url, &vended.credentials, &vended.renewer))?;
            Ok((sources, source))
        });
        match admitted {
            Ok((sources, source)) if found.table.as_ref().err().is_none_or(|error| error.kind == ErrorKind::Unsupported) => {
                Found {
                    sources,
                    ttl: source.freshness().listing_ttl(),
                    revalidation: Some(Arc::clone(source.revalidation())),
                    ..found
                }
            }
            Ok(_) => found,
            Err(error) => Found { table: Err(error), ..found },
        }
    }

    /// Returns the sources with which the table at `location` is read. May block.
    fn sources_for(&self, location: &str, table: &Result<CatalogTable>) -> Result<SourceRegistry> {
        let Err(outside) = self.sources.source_of_directory(location) else { return Ok(self.sources.clone()) };
        let options = match (&self.store_options, table) {
            (_, Ok(CatalogTable::Parquet(_))) => return Err(outside),
            (None, _) => {
                return Err(Error::new(outside.kind, format!("{outside}. Declare a source, or set the catalog's any_location")));
            }
            (Some(options), _) => options,
        };
        let known = || self.outside.lock();
        if let Some(sources) = known().get(location) {
            return Ok(sources.clone());
        }
        let sources = self.sources.with_undeclared(location, options)?;
        known().put(location.to_owned(), sources.clone());
        Ok(sources)
    }

    async fn contents(self: &Arc<Self>) -> Result<Arc<Contents>> {
        let catalog = Arc::clone(self);
        // Ignore `Demand::Poll`. A cache warming rule polls its table constantly, and that must not cause the whole catalog to
        // be listed again.
        let is_fresh = move |contents: &Arc<Contents>, asked_at: Instant| {
            let own_url = format!("{LOG_SCHEME}{}", catalog.name.to_lowercase());
            let mut urls = contents.tables.iter().map(|(_, location)| location).chain([&own_url]);
            let demands = [Demand::Check, Demand::Relist, Demand::Drop];
            asked_at.elapsed() < catalog.listing_ttl
                && urls.all(|url| catalog.changes.overlapping(url, &demands) < Some(asked_at))
        };
        if let Some((contents, _)) = self.contents.cached().filter(|(contents, asked_at)| is_fresh(contents, *asked_at)) {
            return Ok(contents);
        }
        let catalog = Arc::clone(self);
        let fetch = async move { walk::contents(&catalog.name, &catalog.protocol).await.map(Arc::new) };
        Ok(in_task(Arc::clone(&self.contents), is_fresh, fetch.boxed()).await?.0)
    }

    async fn list(self: &Arc<Self>, caller: &Caller, wait: Duration) -> CatalogListing {
        let sources = self.store_options.is_none().then_some(&self.sources);
        listing(&self.name, self.contents().boxed(), &self.last_listed, sources, self.is_all_readable(caller), caller, wait).await
    }
}

fn unknown_table(name: &CatalogTableName) -> Error {
    Error::new(ErrorKind::NotFound, format!("{}: no such table", name.to_string().replace(char::is_control, "\u{fffd}")))
}

/// Returns the part of a catalog's contents that the caller may read. If `sources` is set, tables outside them are left out. A
/// namespace without such a table is listed only if the caller `sees_all`.
async fn listing(
    catalog: &str,
    contents: BoxFuture<'_, Result<Arc<Contents>>>,
    last: &LastListed,
    sources: Option<&SourceRegistry>,
    sees_all: bool,
    caller: &Caller,
    wait: Duration,
) -> CatalogListing {
    let mut listing = CatalogListing { catalog: catalog.to_owned(), namespaces: Vec::new(), tables: Vec::new(), failure: None };
    let late = |_| Err(Error::new(ErrorKind::Unavailable, format!("no listing within {wait:?}")));
    let contents = tokio::time::timeout(wait, contents).await.unwrap_or_else(late);
    let mut last = last.lock();
    let contents = match contents {
        Ok(contents) => Arc::clone(last.insert(contents)),
        Err(error) => {
            flightcache_base::log!(warn, catalog, %error, "the catalog cannot be listed");
            let cause = if sees_all { &error.message } else { "the server's log says why" };
            let failure = Some(Error::new(error.kind, format!("the tables of catalog {catalog} cannot be listed: {cause}")));
            let Some(contents) = last.clone() else { return CatalogListing { failure, ..listing } };
            contents
        }
    };
    drop(last);
    let is_readable = |(name, location): &&(CatalogTableName, String)| {
        (caller.may_read(location) || name.is_granted_to(caller))
            && sources.is_none_or(|sources| sources.source_of_directory(location).is_ok())
    };
    listing.tables = contents.tables.iter().filter(is_readable).cloned().collect();
    let namespaces = listing.tables.iter().map(|(name, _)| name.namespace.as_slice());
    let around: HashSet<&[String]> = namespaces.flat_map(|levels| (1..=levels.len()).map(move |n| &levels[..n])).collect();
    listing.namespaces =
        contents.namespaces.iter().filter(|levels| sees_all || around.contains(levels.as_slice())).cloned().collect();
    listing
}

/// Gets a value from `latest` in a separate task, so that a caller that pauses or is cancelled does not affect other callers.
async fn in_task<T: Clone + Send + Sync + 'static>(
    latest: Arc<Latest<T>>,
    is_fresh: impl Fn(&T, Instant) -> bool + Send + Sync + 'static,
    fetch: BoxFuture<'static, Result<T>>,
) -> Result<(T, Instant)> {
    let bounded = async move {
        let late = |_| Error::new(ErrorKind::Unavailable, format!("no result within {}", humantime::format_duration(DEADLINE)));
        tokio::time::timeout(DEADLINE, fetch).await.map_err(late)?
    };
    tokio::spawn(async move { latest.get(is_fresh, bounded).await }).await.map_err(Error::internal_from)?
}
