//! Lists the files and row groups that a warm rule selects from its table, newest first. Every node receives the same listing.

use std::collections::HashSet;
use std::hash::{Hash as _, Hasher as _};
use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_proto::action::WarmRule;
use flightcache_proto::{Error, ErrorKind, ObjectId, Result, ScanRequest, Ticket};
use flightcache_table::{NameKind, TableDefinition};
use futures::FutureExt as _;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3Default;

use super::caller;
use super::recency::newest_first;
use crate::chunks::ChunkKey;
use crate::describe::OpenTable;
use crate::plan::{ObjectPlan, Purpose, ScanPlan};
use crate::read_path::ReadPath;
use crate::restart::restart_on_change;

/// Maximum size of a listing, beyond which older files are left out. A listing is sent in one request, and servers accept at most
/// 16 MiB.
const MAX_LISTING_BYTES: usize = 12 << 20;
/// Maximum number of chunks in a listing, beyond which older files are left out. Every node walks all chunks each time that the
/// table is listed.
const MAX_CHUNKS: usize = 1 << 20;

/// The result of one periodic listing of a warm rule's table, which the rule's leader sends to all nodes.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Turn {
    pub(super) rule: WarmRule,
    pub(super) is_configured: bool,
    pub(super) leader: String,
    /// The table's listing. After an error, this is the last successful listing, unless the table is gone.
    pub(super) listing: Option<Arc<Listing>>,
    /// Time since the listing was requested from the store, in milliseconds.
    pub(super) age_ms: u64,
    pub(super) error: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Listing {
    /// A hash of the snapshot and of the selected columns and row groups.
    pub(super) id: u64,
    /// The URL of the table's files.
    pub(super) location: String,
    /// For an Iceberg or Delta table, a serialized ticket that lets other nodes open the same snapshot. The ticket lists no
    /// objects.
    pub(super) share: Option<Vec<u8>>,
    pub(super) files: Vec<ListedFile>,
    /// The files that the warm rule's filter excludes by their partition values. The rule does not load them, but SQL queries
    /// still read their footers to infer the table's schema.
    pub(super) unopened: Vec<Arc<str>>,
    /// Total Parquet size in bytes of the files that were omitted because the listing reached its size limit.
    pub(super) left_out_bytes: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ListedFile {
    pub(super) url: Arc<str>,
    pub(super) version: String,
    /// See [`ObjectId::footer`].
    footer: u64,
    pub(super) footer_bytes: u64,
    /// See `FooterCache::table_of`.
    pub(super) table: u64,
    /// The selected columns, encoded as in [`ChunkKey::column`].
    pub(super) columns: Arc<[u32]>,
    /// The selected row groups in ascending order, each with the Parquet bytes of the selected columns.
    ///
    /// A file that statistics rule out has no row groups, but is listed because readers still need its footer.
    pub(super) row_groups: Vec<(u32, u64)>,
}

impl ListedFile {
    pub(super) fn id(&self) -> Option<ObjectId> {
        Some(ObjectId { url: Arc::clone(&self.url), version: self.version.parse().ok()?, footer: self.footer })
    }

    /// Returns an approximate upper bound on the entry's size as JSON.
    fn message_bytes(&self) -> usize {
        160 + self.url.len() + self.version.len() + 11 * self.columns.len() + 24 * self.row_groups.len()
    }
}

/// Plans the scan of a rule on the newest state of its table. Also returns the table's URL.
pub(super) async fn plan(
    parts: &Arc<ReadPath>,
    rule: &WarmRule,
    caller: &Caller,
    meter: &Arc<ScanMeter>,
) -> Result<(OpenTable, Arc<ScanPlan>, String)> {
    let named = parts.tables.names().find(TableDefinition::parse(&rule.table)?.url(), caller)?;
    let is_unknown_name = named.is_none() && !rule.table.contains("://") && parts.tables.catalogs().parse(&rule.table).is_none();
    if let Some(view) = named.filter(|named| NameKind::of(&named.text) == NameKind::View) {
        return Err(Error::invalid(format!("{:?} is a view: write a warm rule for each table that it reads", view.name)));
    }
    let since = Instant::now();
    let location = parts.tables.expire(&rule.table, caller).await.map_err(|error| {
        if is_unknown_name && error.kind == ErrorKind::InvalidRequest {
            let message = format!("no table {:?}: write its bare name or its URL", rule.table);
            parts.tables.names().explain_missing(Error { message, ..error }, caller)
        } else {
            error
        }
    })?;
    meter.reads(&location);
    let scan = ScanRequest { columns: rule.columns.clone(), filter: rule.filter.clone(), ..ScanRequest::new(&rule.table) };
    let mut planning = (parts, &Ticket::Scan(scan), caller, meter);
    let planned = restart_on_change(
        &mut planning,
        |(parts, ticket, caller, meter)| {
            let ReadPath { opener, planner, .. } = &***parts;
            async move {
                let open = opener.open_table(&ticket.request().url, tokio::time::Instant::now(), caller, meter).await?;
                let plan = planner.of_table(&open, ticket, Purpose::Describe).await?;
                // A single object has no listing that reports its version, so confirm the version with the store.
                if plan.snapshot.is_one_object && planner.is_unconfirmed(&plan, since) {
                    planner.confirm(&plan, since, meter).await?;
                }
                Ok((open, plan))
            }
            .boxed()
        },
        |_| true,
    );
    let (open, plan) = planned.await?;
    Ok((open, plan, location))
}

/// Lists a rule's table. Returns the listing `before` if nothing has changed.
pub(super) async fn list(
    parts: &Arc<ReadPath>,
    rule: &WarmRule,
    before: Option<&Arc<Listing>>,
    meter: Arc<ScanMeter>,
) -> Result<Arc<Listing>> {
    let (open, plan, location) = plan(parts, rule, &caller(), &meter).await?;
    if meter.snapshot().stale {
        return Err(Error::new(ErrorKind::Unavailable, format!("{location}: its store or its catalog does not respond")));
    }
    let columns = plan.read_columns();
    let mut hasher = Xxh3Default::new();
    (&location, plan.snapshot.header.id, plan.versions, &columns).hash(&mut hasher);
    plan.units().for_each(|unit| (unit.object, unit.row_group).hash(&mut hasher));
    let id = hasher.finish();
    if let Some(before) = before.filter(|before| before.id == id) {
        return Ok(Arc::clone(before));
    }
    let share = open.table().is_versioned().then(|| {
        let mut share = plan.share_of(Vec::new());
        share.scan = ScanRequest { columns: Some(Vec::new()), ..ScanRequest::new(share.scan.url) };
        Ticket::Share(share).encode()
    });
    let mut message_bytes = share.as_ref().map_or(0, |share| 4 * share.len());
    let mut chunks = 0;
    let mut listing = Listing { id, location, share, files: Vec::new(), unopened: Vec::new(), left_out_bytes: 0 };
    for object in newest_first(&parts.footers, &open, &plan, &meter).await? {
        let file = listed(parts, object, &columns)?;
        message_bytes += file.message_bytes();
        chunks += file.columns.len() * file.row_groups.len();
        if message_bytes <= MAX_LISTING_BYTES && chunks <= MAX_CHUNKS {
            listing.files.push(file);
        } else {
            listing.left_out_bytes =
                file.row_groups.iter().map(|(_, bytes)| *bytes).fold(listing.left_out_bytes, u64::saturating_add);
        }
    }
    let planned: HashSet<&str> = plan.objects.iter().map(|object| object.footer.object.url()).collect();
    for url in open.table().listed_urls().into_iter().filter(|url| !planned.contains(&**url)) {
        message_bytes += url.len() + 3;
        listing.unopened.extend((message_bytes <= MAX_LISTING_BYTES).then_some(url));
    }
    Ok(Arc::new(listing))
}

fn listed(parts: &ReadPath, object: &ObjectPlan, columns: &[usize]) -> Result<ListedFile> {
    let footer = &object.footer;
    let uncachable =
        || Error::new(ErrorKind::Unsupported, format!("{}: it has no version, so it is never cached", footer.object.url()));
    let id = footer.id.as_ref().ok_or_else(uncachable)?;
    let key_column = |column: usize| Some(ChunkKey::new(id, 0, column, footer.reading(column)?).column);
    let columns: Arc<[u32]> = object.file_columns(columns).into_iter().filter_map(key_column).collect();
    let row_groups = object.row_groups.iter().filter(|_| !columns.is_empty());
    Ok(ListedFile {
        url: Arc::clone(&id.url),
        version: id.version.to_string(),
        footer: id.footer,
        footer_bytes: parts.footers.residency(id).map_or(0, |(bytes, _)| bytes),
        table: parts.footers.table_of(id),
        row_groups: row_groups.map(|group| (group.number, group.compressed_bytes)).collect(),
        columns,
    })
}
