//! The catalog knows objects, their footers and their schemas. It makes a plan of a ticket: which row groups a scan reads.
//!
//! ```text
//!  URL --sources, listings--> objects --footers.rs--> Footer --prune.rs, bloom.rs--> row groups
//!  filter --predicate.rs--> Predicate                   |
//!                                                       +--plan/--> ScanPlan
//!                                                       +--table.rs--> schema and statistics, for query planners
//! ```
//!
//! Reading order: [`footer`](Footer), `footers`, `schema`, `predicate`, `plan`.

mod aggregate;
mod bloom;
mod footer;
mod footers;
mod growth;
mod listing_cache;
mod packed;
mod plan;
mod plan_cache;
mod predicate;
mod prune;
mod schema;
mod table;

use std::sync::{Arc, Mutex, PoisonError};

use flightcache_proto::action::OverwrittenObject;
use flightcache_proto::{Error, ErrorKind, ObjectId, ObjectShare, Result, SpanContext};
use tokio::sync::mpsc;

pub(crate) use self::aggregate::Aggregate;
use self::bloom::BloomFilterCache;
pub use self::footer::Footer;
pub(crate) use self::footer::{panicked, task_panicked};
pub use self::footers::{FooterCache, PeerFooter, PeerFooterFuture, PeerFooterQuery};
pub(crate) use self::growth::GrowthBound;
use self::listing_cache::ListingCache;
pub use self::packed::{FooterSummary, PackedFooter};
pub use self::plan::ScanPlan;
pub(crate) use self::plan::{ColumnSource, ObjectPlan, versions};
use self::plan_cache::PlanCache;
use self::predicate::Planner;
pub(crate) use self::predicate::{ColumnComparison, Predicate, on_deep_stack};
pub use self::schema::{FileSchema, announced_schema, check_widths, fixed_bytes, sql_schema};
use crate::access::Caller;
use crate::disk::DiskCache;
use crate::memory::Memory;
use crate::meter::ScanMeter;
use crate::metrics::Metrics;
use crate::object::{FetchLimits, ObjectRef, SourceRegistry, UrlTarget};

pub struct CatalogConfig {
    pub sources: SourceRegistry,
    /// Other servers that may have footers.
    pub peers: Arc<dyn PeerFooterSource>,
    /// Where footers are after a restart.
    pub disk: Arc<DiskCache>,
}

/// Other servers that may have a footer, to be asked before the store.
pub trait PeerFooterSource: Send + Sync {
    /// Asks them for the footer of an object, as a part of `span`. The owners of `row_group` are asked, the first one that is to be read. Does
    /// nothing until it is polled.
    fn footer(
        self: Arc<Self>,
        url: Arc<str>,
        row_group: u32,
        query: PeerFooterQuery,
        span: Option<SpanContext>,
    ) -> PeerFooterFuture;
}

/// Objects, footers and plans, cached in the server's memory.
pub struct Catalog {
    sources: SourceRegistry,
    listings: ListingCache,
    footers: Arc<FooterCache>,
    /// Receives objects that turn out overwritten, until [`Catalog::take_renewed`] hands it out.
    renewed: Mutex<Option<mpsc::Receiver<OverwrittenObject>>>,
    blooms: BloomFilterCache,
    plans: PlanCache,
    planner: Arc<Planner>,
    peers: Arc<dyn PeerFooterSource>,
    metrics: Arc<Metrics>,
}

impl Catalog {
    pub fn new(config: CatalogConfig, memory: &Arc<Memory>, limits: &FetchLimits, metrics: Arc<Metrics>) -> Arc<Self> {
        let CatalogConfig { sources, peers, disk } = config;
        let (footers, renewed) = FooterCache::new(memory, disk, limits.clone());
        Arc::new(Self {
            sources,
            listings: ListingCache::new(memory),
            footers,
            renewed: Mutex::new(Some(renewed)),
            blooms: BloomFilterCache::new(memory, limits.clone()),
            plans: PlanCache::new(memory),
            planner: Arc::default(),
            peers,
            metrics,
        })
    }

    pub fn sources(&self) -> &SourceRegistry {
        &self.sources
    }

    pub(crate) fn footers(&self) -> &Arc<FooterCache> {
        &self.footers
    }

    /// A receiver of objects that turn out overwritten. There is only one: later calls return `None`.
    pub(crate) fn take_renewed(&self) -> Option<mpsc::Receiver<OverwrittenObject>> {
        self.renewed.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    /// Refuses a URL that the caller may not read, or outside the sources. No I/O.
    pub(crate) fn check_url(&self, url: &str, caller: &Caller) -> Result<()> {
        self.sources.resolve(url, caller).map(drop)
    }

    /// Evicts all that is known of an object, a prefix or a glob. Returns what the URL names, and how many footers were resident.
    pub(crate) fn evict(&self, url: &str, caller: &Caller) -> Result<(UrlTarget, u64)> {
        let target = self.sources.resolve(url, caller)?;
        self.listings.clear();
        self.plans.clear();
        self.blooms.invalidate_if(|object| target.matches(&object.url));
        let footers = match &target {
            UrlTarget::Object(object) => self.footers.invalidate(object.url()),
            UrlTarget::Many(_) => self.footers.invalidate_if(|url| target.matches(url)),
        };
        Ok((target, footers))
    }

    /// Evicts the footers of objects of which another server saw another version.
    pub(crate) fn invalidate_overwritten(&self, objects: &[OverwrittenObject]) {
        if self.footers.invalidate_overwritten(objects) > 0 {
            self.listings.clear();
        }
    }

    /// Evicts the Bloom filters of objects whose version matches.
    pub(crate) fn invalidate_bloom_filters(&self, matches: impl Fn(&ObjectId) -> bool) {
        self.blooms.invalidate_if(matches);
    }

    /// Handles an error of reading an object's data, which may be the fault of the footer that the data was read by.
    ///
    /// - The object was overwritten or deleted: its footer is evicted, here and on other servers.
    /// - The data does not fit a footer that another server sent: the footer is evicted, and the error becomes `Changed`. Then the object is
    ///   read again by a footer from the store, which shows whether the object itself is corrupt.
    pub(crate) fn footer_error(&self, footer: &Footer, error: Error) -> Error {
        use ErrorKind::{Changed, Corrupt, NotFound, Unsupported};
        match error.kind {
            Changed | NotFound => self.footers.invalidate_everywhere(footer.object.url()),
            Corrupt | Unsupported if footer.is_of_peer => {
                self.footers.invalidate_footer(footer);
                return Error::new(Changed, format!("{} (by a footer that another server sent)", error.message));
            }
            _ => {}
        }
        error
    }

    /// Asks other servers for an object's footer. Of a share, it is asked for the version and the owners that the share names.
    fn footer_of_peers<'a>(
        &'a self,
        object: &'a ObjectRef,
        share: Option<&'a ObjectShare>,
        meter: &ScanMeter,
    ) -> impl Fn(PeerFooterQuery) -> PeerFooterFuture + use<'a> {
        let span = meter.span();
        move |mut query| {
            let row_groups = share.and_then(|share| share.row_groups.as_ref());
            let row_group = row_groups.and_then(|groups| groups.first()).copied().unwrap_or_default();
            query.version = query.version.or_else(|| share.and_then(|share| share.version.clone()));
            Arc::clone(&self.peers).footer(object.shared_url(), row_group, query, span)
        }
    }

    fn count_pruned(&self, row_groups: u64, meter: &ScanMeter) {
        self.metrics.row_groups_pruned.inc_by(row_groups);
        meter.row_groups_pruned.fetch_add(row_groups, std::sync::atomic::Ordering::Relaxed);
    }
}
