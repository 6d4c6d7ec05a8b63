//! The objects of a scan, with their footers.
//!
//! A scan's URL names one object, or those of a listing. A share's ticket names its objects itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flightcache_proto::{Error, ErrorKind, ObjectShare, Result, ScanRequest, Share, Ticket, Version};
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;

use super::super::Catalog;
use super::super::schema::FileSchema;
use super::footer_ref::FooterRef;
use crate::access::Caller;
use crate::meter::ScanMeter;
use crate::object::{HiveColumns, ObjectRef, UrlTarget};

/// The plan of a scan holds the footers of its objects if there are no more than this. A scan of more objects with a limit reads at least
/// so many footers.
const FEW_OBJECTS: usize = 64;
pub(super) const FOOTERS_AT_A_TIME: usize = 32;

pub(super) struct ScannedObject {
    pub(super) footer: FooterRef,
    /// What a share's ticket says of it: which version, and which row groups. `None` if all of it is scanned.
    pub(super) share: Option<ObjectShare>,
}

/// An object that a URL or a ticket names, before its footer is known.
struct NamedObject {
    object: ObjectRef,
    /// The version that a listing told, and when the listing was asked for.
    listed: Option<(Version, Instant)>,
    share: Option<ObjectShare>,
}

/// Objects that are named one by one, as they are asked for: a listing may have very many.
type NamedObjects = Box<dyn ExactSizeIterator<Item = NamedObject> + Send>;

impl Catalog {
    /// The objects that a ticket is of. If it has a limit and there are many objects, only the first of them that have enough rows,
    /// and those whose directories decide the types of partition columns.
    pub(super) async fn scanned_objects(
        self: &Arc<Self>,
        ticket: &Ticket,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<Vec<ScannedObject>> {
        let named: NamedObjects = match ticket {
            Ticket::Share(share) => Box::new(self.named_by_share(share, caller)?.into_iter()),
            Ticket::Scan(request) => self.named_by_url(&request.url, caller, meter).await?,
        };
        let is_held = named.len() <= FEW_OBJECTS;
        let mut shortfall = LimitShortfall::new(ticket.request()).filter(|_| !is_held);
        let (takes_all, has_enough, mut partitions) = (shortfall.is_none(), AtomicBool::new(false), HiveColumns::default());
        let needed = named.enumerate().filter(|(at, named)| {
            takes_all || partitions.add(named.object.path_in_source()) || *at < FEW_OBJECTS || !has_enough.load(Ordering::Relaxed)
        });
        let mut reads = futures::stream::iter(needed)
            .map(|(_, NamedObject { object, listed, share })| async move {
                let listed = listed.as_ref().map(|(version, at)| (version, *at));
                let of_peers = self.footer_of_peers(&object, share.as_ref(), meter);
                let footer = match self.footers.get(&object, listed, of_peers, meter).await {
                    Err(error) if error.kind == ErrorKind::NotFound && listed.is_some() => {
                        self.listings.invalidate(&ticket.request().url);
                        return Err(Error::new(ErrorKind::Changed, format!("{}: deleted since it was listed", object.url())));
                    }
                    footer => footer?,
                };
                Ok::<_, Error>(ScannedObject { footer: FooterRef::new(&footer, is_held), share })
            })
            .buffered(FOOTERS_AT_A_TIME)
            .boxed();
        let mut objects = Vec::new();
        while let Some(object) = reads.try_next().await? {
            if shortfall.as_mut().is_some_and(|shortfall| shortfall.is_covered_with(&object.footer)) {
                has_enough.store(true, Ordering::Relaxed);
            }
            objects.push(object);
        }
        Ok(objects)
    }

    /// The objects of a share that another server asks for. It names their versions, which it has validated, so the store is not asked
    /// whether they are current.
    pub(super) async fn objects_for_peer(
        self: &Arc<Self>,
        share: &Share,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<Vec<ScannedObject>> {
        let mut objects = Vec::new();
        for NamedObject { object, share, .. } in self.named_by_share(share, caller)? {
            let version = share.as_ref().and_then(|share| share.version.clone());
            let version = version.ok_or_else(|| Error::invalid("servers ask each other for versions, which they name"))?;
            let of_peers = self.footer_of_peers(&object, share.as_ref(), meter);
            let footer = self.footers.of_version(&object, &version, of_peers, meter).await?;
            objects.push(ScannedObject { footer: FooterRef::new(&footer, true), share });
        }
        Ok(objects)
    }

    async fn named_by_url(&self, url: &str, caller: &Caller, meter: &ScanMeter) -> Result<NamedObjects> {
        Ok(match self.sources.resolve(url, caller)? {
            UrlTarget::Object(object) => Box::new(std::iter::once(NamedObject { object, listed: None, share: None })),
            UrlTarget::Many(pattern) => {
                let listing = self.listings.list(&pattern, meter).await?;
                Box::new((0..listing.object_count()).map(move |at| {
                    let (object, version) = listing.object(at);
                    NamedObject { object, listed: version.map(|version| (version, listing.asked_at)), share: None }
                }))
            }
        })
    }

    fn named_by_share(&self, share: &Share, caller: &Caller) -> Result<Vec<NamedObject>> {
        if share.objects.is_empty() {
            return Err(Error::invalid("ticket: a share of no objects"));
        }
        let named = |share: &ObjectShare| {
            Ok(NamedObject { object: self.sources.object(&share.url, caller)?, listed: None, share: Some(share.clone()) })
        };
        let objects: Vec<NamedObject> = share.objects.iter().map(named).collect::<Result<_>>()?;
        // The logs name the scan's URL, so it has to cover everything that is read.
        let scan = self.sources.resolve(&share.scan.url, caller)?;
        match objects.iter().find(|named| !scan.matches(named.object.url())) {
            Some(other) => Err(Error::invalid(format!("ticket: {} is no part of {}", other.object.url(), share.scan.url))),
            None => Ok(objects),
        }
    }
}

/// What a scan with a limit still lacks while the footers of its objects are read. Once it lacks nothing, the other objects need not be
/// looked at.
struct LimitShortfall<'a> {
    /// Rows up to the limit.
    rows: u64,
    /// Requested columns that no object had so far.
    columns: Vec<&'a String>,
    last_schema: Option<Arc<FileSchema>>,
}

impl<'a> LimitShortfall<'a> {
    /// `None` if the scan has no limit, or if it cannot be told which objects have the rows: it has a filter, row numbers or an aggregate.
    fn new(request: &'a ScanRequest) -> Option<Self> {
        let picks_rows = request.filter.is_some() || request.predicate.is_some() || request.rows.is_some();
        let rows = request.limit.filter(|_| !picks_rows && request.aggregation.is_none())?;
        Some(Self { rows, columns: request.columns.iter().flatten().collect(), last_schema: None })
    }

    /// Takes off what one more object has. Returns whether nothing is lacking any more.
    fn is_covered_with(&mut self, footer: &FooterRef) -> bool {
        self.rows = self.rows.saturating_sub(footer.rows);
        if self.last_schema.as_ref().is_none_or(|last| !Arc::ptr_eq(last, &footer.schema)) {
            let is_partition = |name: &str| footer.object.path_in_source().contains(&format!("{name}="));
            self.columns.retain(|name| footer.schema.arrow.index_of(name).is_err() && !is_partition(name));
            self.last_schema = Some(Arc::clone(&footer.schema));
        }
        self.rows == 0 && self.columns.is_empty()
    }
}
