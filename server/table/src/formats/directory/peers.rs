//! Shares listings between nodes. Each listing has one owner node, and only the owner requests it from the store.
//!
//! A listing's age is measured from when the request to the store was sent. The owner reports the age at the time when the peer's
//! request arrived, and the peer subtracts it from the time when it sent that request. A listing therefore never seems newer than
//! it is, and the clocks of two nodes are never compared.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{ListedObject, Pattern, SourceRegistry, UrlTarget};
use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, Result};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::keys::KeyFacts;
use super::listed::{Bound, Extent, Listable, Listed};

/// The protocol version for sharing listings between nodes. It must be raised whenever the rules that select a table's files
/// change.
const VERSION: u32 = 2;

/// Sends requests for listings to the other nodes of a cluster.
pub trait ListingPeers: Send + Sync {
    /// Calls [`crate::Directories::listing_for_peer`] at the owner of `url`. Returns `None` if this node is the owner, or on failure.
    fn listing(self: Arc<Self>, url: String, request: Vec<u8>, meter: Arc<ScanMeter>) -> BoxFuture<'static, Option<Bytes>>;
}

#[derive(Serialize, Deserialize)]
struct ListingRequest {
    version: u32,
    table: String,
    /// The folder's path below the table.
    folder: String,
    extent: Extent,
    /// Maximum age of an acceptable listing.
    max_age: Duration,
    /// The time since the last change to the whole table that the requesting node knows of.
    invalidated: Option<Duration>,
}

#[derive(Serialize, Deserialize)]
struct ListingAnswer {
    age: Duration,
    facts: SentFacts,
    /// Each file's key, version, size in bytes and modification time in milliseconds since 1970.
    files: Vec<(String, Option<String>, u64, i64)>,
}

#[derive(Serialize, Deserialize)]
struct SentFacts {
    #[serde(flatten)]
    facts: KeyFacts,
    /// Whether the listing is [`Listed::Large`].
    is_cut_off: bool,
}

/// Returns whether a table is in a remote store. Listing local files and datasets is free, so their listings are not shared.
fn is_remote(table: &Pattern) -> bool {
    !table.url().starts_with("file://") && !table.url().starts_with(SCRATCH_ROOT)
}

/// Requests a directory listing from the node that is responsible for caching it. The listing must be within the maximum age in
/// `bound`, and newer than `changed_at`.
///
/// The node may instead respond that the table is too large to list at once. That response only has to be newer than
/// `table_changed_at`, the time of the last change to the whole table.
pub(super) async fn of_owner(
    peers: Arc<dyn ListingPeers>,
    target: &Listable,
    bound: Bound,
    [changed_at, table_changed_at]: [Option<Instant>; 2],
    meter: &Arc<ScanMeter>,
) -> Option<Listed> {
    // With a time to live of zero, asking another node saves nothing, because that node would have to list the store for every
    // request too.
    if bound.ttl.is_zero() || !is_remote(&target.table) {
        return None;
    }
    let sent_at = Instant::now();
    let request = ListingRequest {
        version: VERSION,
        table: target.table.url().to_owned(),
        folder: target.part.url().strip_prefix(target.table.url())?.to_owned(),
        extent: target.extent,
        max_age: bound.ttl.saturating_add(sent_at - bound.arrived_at).min(changed_at.map_or(Duration::MAX, |at| sent_at - at)),
        invalidated: table_changed_at.map(|at| sent_at - at),
    };
    let answer = peers.listing(target.part.url().to_owned(), serde_json::to_vec(&request).ok()?, Arc::clone(meter)).await?;
    let ListingAnswer { age, facts: SentFacts { facts, is_cut_off }, files } = serde_json::from_slice(&answer).ok()?;
    if is_cut_off {
        return Some(Listed::Large(Box::new(target.clone()), sent_at.checked_sub(age)?));
    }
    let own = target.part.path_in_source();
    let is_below = |folder: &String| folder.len() > own.len() && folder.starts_with(own) && folder.ends_with('/');
    let object = |(key, version, size, modified_ms): (String, Option<String>, u64, i64)| {
        target.part.listed_object(&key, version.map(|version| version.parse()).transpose().ok()?, size, modified_ms)
    };
    let objects = files.into_iter().map(object).collect::<Option<_>>().filter(|_| facts.folders.iter().all(is_below))?;
    Some(Listed::small(target.clone(), objects, facts, sent_at.checked_sub(age)?))
}

/// Decodes a peer's request into the target to list, the listing's maximum age, and the time since the last change to the whole
/// table.
pub(super) fn decode_request(request: &[u8], sources: &SourceRegistry) -> Result<(Listable, Duration, Option<Duration>)> {
    let invalid = |why: &dyn std::fmt::Display| Error::invalid(format!("a request for a listing: {why}"));
    let ListingRequest { version, table, folder, extent, max_age, invalidated } =
        serde_json::from_slice(request).map_err(|error| invalid(&error))?;
    let UrlTarget::Many(table) = sources.resolve(&table, &Caller::everybody())? else {
        return Err(invalid(&"it names no directory"));
    };
    let is_folder = folder.ends_with('/') && !folder.split_terminator('/').any(|name| matches!(name, "" | "." | ".."));
    let target = match extent {
        _ if version != VERSION => return Err(invalid(&format!("its version is {version}, not {VERSION}"))),
        Extent::Table => Listable::table(table),
        _ if table.is_prefix() && is_remote(&table) && (is_folder || folder.is_empty()) => {
            Listable { part: table.folder(&format!("{}{folder}", table.path_in_source())), table, extent }
        }
        _ => return Err(invalid(&"it names no folder of its table")),
    };
    Ok((target, max_age, invalidated))
}

pub(super) fn encode_response(listed: &Listed, arrived_at: Instant) -> Result<Vec<u8>> {
    let file = |object: &ListedObject| {
        (object.key().to_owned(), object.version.as_ref().map(ToString::to_string), object.size, object.modified_ms)
    };
    let (facts, files, is_cut_off) = match listed {
        Listed::Small(small) => (small.facts.clone(), small.listing.listed().iter().map(file).collect(), false),
        Listed::Large(..) => (KeyFacts::default(), Vec::new(), true),
    };
    let answer = ListingAnswer { age: arrived_at - listed.asked_at(), facts: SentFacts { facts, is_cut_off }, files };
    serde_json::to_vec(&answer).map_err(Error::internal_from)
}
