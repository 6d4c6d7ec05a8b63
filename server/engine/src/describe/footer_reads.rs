//! The footers that one request reads. Each footer is looked up once, so the request's plans all see the same version of each
//! object.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::ObjectRef;
use flightcache_proto::{Error, ErrorKind, ObjectShare, Result, Share};
use flightcache_table::{DataFile, DataFileReader, FileHead, FileOrigin, FooterReader, KeptTable};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::data_files::CachedDataFiles;
use super::open::Opener;
use crate::footers::{FooterRef, PackedFooter};

const PARQUET_MAGIC: &[u8] = b"PAR1";

pub(crate) struct FooterReads {
    pub(super) opener: Arc<Opener>,
    meter: Arc<ScanMeter>,
    /// The objects that the ticket of a partial scan names, keyed by URL.
    shares: HashMap<String, ObjectShare>,
    /// Whether the ticket comes from another server. That server has validated the versions, so they are not revalidated with the
    /// store.
    is_for_peer: bool,
    arrived_at: Instant,
    /// The state of the table that a transaction has pinned. Finding another version of one of its files is an error.
    pub(super) kept: Option<Arc<KeptTable>>,
    /// The name or URL by which the table was opened, and the caller who opened it. `None` if the table comes from the ticket
    /// of a partial scan, or from a transaction's snapshot.
    pub(super) asked: Option<(String, Caller)>,
    /// See [`FooterReads::are_as_listed`].
    are_as_listed: AtomicBool,
    /// The footers read so far, keyed by URL. The lock guards map operations only.
    read: Mutex<HashMap<Arc<str>, Result<FooterRef>>>,
}

impl FooterReads {
    pub(crate) fn new(opener: &Arc<Opener>, meter: &Arc<ScanMeter>) -> Self {
        Self {
            opener: Arc::clone(opener),
            meter: Arc::clone(meter),
            shares: HashMap::new(),
            is_for_peer: false,
            arrived_at: Instant::now(),
            kept: None,
            asked: None,
            are_as_listed: AtomicBool::new(true),
            read: Mutex::default(),
        }
    }

    /// Sets an earlier arrival time for the request, against which freshness is judged.
    pub(super) fn since(self, arrived_at: Instant) -> Self {
        Self { arrived_at, ..self }
    }

    /// Returns a reader for another table of the same request and transaction.
    pub(super) fn for_same_request(&self) -> Self {
        Self { kept: self.kept.clone(), ..Self::new(&self.opener, &self.meter).since(self.arrived_at) }
    }

    pub(super) fn of_share(opener: &Arc<Opener>, share: &Share, is_for_peer: bool, meter: &Arc<ScanMeter>) -> Self {
        let shares = share.objects.iter().map(|object| (object.url.clone(), object.clone())).collect();
        Self { shares, is_for_peer, ..Self::new(opener, meter) }
    }

    /// Returns a reference to a file's footer. The reference keeps the footer in memory unless `is_of_many` is set, which
    /// indicates a plan with many files.
    pub(super) async fn footer(&self, file: &DataFile, is_of_many: bool) -> Result<FooterRef> {
        if let Some(error) = &file.refusal {
            return Err(error.clone());
        }
        if let Some(known) = self.read.lock().get(file.object.url()) {
            return known.clone();
        }
        let footer = self.read(file, is_of_many).await;
        if !footer.as_ref().is_ok_and(|footer| footer.version() == file.listed.as_ref().map(|(version, _)| version)) {
            self.are_as_listed.store(false, Ordering::Relaxed);
        }
        self.read.lock().entry(file.object.shared_url()).or_insert(footer).clone()
    }

    /// Returns whether each footer so far could be read, and has the version that its listing names.
    pub(super) fn are_as_listed(&self) -> bool {
        self.are_as_listed.load(Ordering::Relaxed)
    }

    async fn read(&self, file: &DataFile, is_of_many: bool) -> Result<FooterRef> {
        let Self { opener, meter, .. } = self;
        let object = &file.object;
        let share = self.shares.get(object.url());
        let of_peers = opener.footers.of_peers(object, share, meter);
        let asked_at = Instant::now();
        let named = share.and_then(|share| share.version.as_deref());
        let footer = match (named, file.origin) {
            (Some(version), _) if self.is_for_peer => opener.footers.of_version(object, version, of_peers, meter).await,
            (None, _) if self.is_for_peer => Err(Error::invalid("a request from a peer must name the object's version")),
            (_, FileOrigin::Metadata { table, .. }) => {
                opener.footers.of_table_file(object, file.size, table, named, of_peers, meter).await
            }
            _ => {
                let listed = file.listed.as_ref().map(|(version, at)| (version, *at));
                match opener.footers.get_at(object, listed, file.size, self.arrived_at, of_peers, meter).await {
                    // Neither a listing nor the request specifies the object's version, so check whether a user has refreshed
                    // the object since its footer was cached. A specified version is used without this check.
                    Ok(footer) if listed.is_none() && named.is_none() => {
                        opener.footers.since_refresh(object, footer, self.arrived_at, meter).await
                    }
                    footer => footer,
                }
            }
        };
        let footer = match (footer, named) {
            // The request names a different version than the cached footer has. The cached footer may be outdated, so check
            // with the store.
            (Ok(known), Some(named))
                if !self.is_for_peer && known.version().is_some_and(|version| version.to_string() != named) =>
            {
                opener.footers.confirmed_since(object, None, asked_at, meter).await
            }
            (footer, _) => footer,
        };
        let footer = self.found(file, footer, is_of_many)?;
        if let Some(kept) = &self.kept {
            // On a mismatch, invalidate the cached listing, so that a restarted statement does not use it again.
            kept.check(file, footer.version()).inspect_err(|_| opener.tables.invalidate(object.url()))?;
        }
        Ok(footer)
    }

    /// Converts the result of a footer lookup into a reference. A `NotFound` error is refined to distinguish a vacuumed or
    /// deleted file from a file that never existed.
    fn found(&self, file: &DataFile, footer: Result<Arc<PackedFooter>>, is_of_many: bool) -> Result<FooterRef> {
        let object = &file.object;
        match footer {
            Err(error)
                if error.kind == ErrorKind::NotFound && matches!(file.origin, FileOrigin::Metadata { is_current: true, .. }) =>
            {
                let message =
                    format!("{}: the table's snapshot names this file, which does not exist; was it vacuumed?", object.url());
                Err(Error::new(ErrorKind::NotFound, message))
            }
            Err(error)
                if error.kind == ErrorKind::NotFound
                    && (file.size.is_some() || self.kept.is_some() || self.shares.contains_key(object.url())) =>
            {
                Err(self.opener.footers.deleted(object))
            }
            footer => Ok(FooterRef::new(&footer?, !is_of_many)),
        }
    }
}

impl FooterReader for FooterReads {
    fn head<'a>(&'a self, file: &'a DataFile, is_of_many: bool) -> BoxFuture<'a, Result<Arc<FileHead>>> {
        async move { Ok(Arc::clone(&self.footer(file, is_of_many).await?.head)) }.boxed()
    }

    fn resident_rows(&self, file: &DataFile) -> Option<u64> {
        let (footer, _) = self.opener.footers.resident_of(file.object.url())?;
        (Some(footer.size) == file.size).then_some(footer.rows)
    }

    fn begins_as_parquet<'a>(&'a self, file: &'a DataFile) -> BoxFuture<'a, Result<bool>> {
        let magic = 0..PARQUET_MAGIC.len() as u64;
        async move {
            if file.size.is_some_and(|size| size < magic.end) {
                return Ok(false);
            }
            let bytes = file.object.ranges(None, std::slice::from_ref(&magic), &self.opener.limits, &self.meter).await?;
            Ok(bytes.get(magic).is_some_and(|bytes| bytes == PARQUET_MAGIC))
        }
        .boxed()
    }

    fn is_empty<'a>(&'a self, object: &'a ObjectRef) -> BoxFuture<'a, bool> {
        object.is_empty().boxed()
    }

    fn meter(&self) -> &Arc<ScanMeter> {
        &self.meter
    }

    fn arrived_at(&self) -> Instant {
        self.arrived_at
    }

    fn detached(&self) -> Box<dyn FooterReader + Send> {
        Box::new(Self::new(&self.opener, &self.meter))
    }

    fn data_files(&self) -> Arc<dyn DataFileReader> {
        Arc::new(CachedDataFiles { opener: Arc::clone(&self.opener), meter: Arc::clone(&self.meter) })
    }
}
