//! Reads Delta Lake tables, using `delta_kernel`.
//!
//! ```text
//!  _delta_log/ --engine.rs, replay.rs--> layers of blocks of files --state.rs--> DeltaState --lookup.rs, deletes.rs--> DataFiles
//! ```
//!
//! A version shares its layers (`layer.rs`) with the previous version, so a refresh reads only the new commits. `listing.rs`
//! decides whether that is safe. `files.rs`, `partition_values.rs` and `statistics.rs` read the log's information about each
//! file. `schema.rs`, `type_changes.rs` and `unsupported.rs` handle types.
//!
//! Tests: `ci/tests/test_delta_commits.py`, `ci/tests/test_warm_equals_fresh.py`.

mod deletes;
mod engine;
mod files;
mod layer;
mod listing;
mod lookup;
mod partition_values;
mod paths;
mod replay;
mod schema;
mod state;
mod statistics;
mod type_changes;
mod unsupported;

use std::sync::Arc;

use delta_kernel::history_manager::{HistoryCommitType, latest_version_as_of};
use flightcache_base::telemetry::log::excerpt;
use flightcache_proto::{Error, ErrorKind, Result};
use tokio::time::Instant;

use self::engine::LogEngine;
use self::listing::LogListing;
use self::state::DeltaState;
use super::versioned::{Cached, Format, MetadataReader, TableState, VersionedTable};
use crate::definition::{PinnedAt, PinnedState, TimeTravel};

const FORMAT: Format = Format::Delta;
struct Head {
    asked_at: Instant,
    /// The latest version, or `None` if the directory has no log.
    latest: Option<Latest>,
}

#[derive(Clone)]
struct Latest {
    version: u64,
    id: u64,
    identity: u64,
    /// The time since which the log has only been appended to. A version that was read after this time is still valid.
    continuous_since: Instant,
    /// The listing of the end of the log. While that listing is unchanged, so is the table.
    listing: Arc<LogListing>,
}

/// Opens the table in a directory. Returns `None` if the directory has no Delta log.
pub(crate) async fn open(reader: MetadataReader, travel: &TimeTravel) -> Result<Option<VersionedTable>> {
    let head = reader.head(|head: &Head| head.asked_at, load_head).await?;
    let Some(latest) = &head.latest else { return Ok(None) };
    let version = match travel {
        TimeTravel::Latest => latest.version,
        TimeTravel::Version(text) => text.parse().ok().filter(|&version| version <= latest.version).ok_or_else(|| {
            let message = format!(
                "{}: the Delta table has no version {:?}; the latest is {}",
                reader.location(),
                excerpt(text),
                latest.version
            );
            Error::new(ErrorKind::NotFound, message)
        })?,
        TimeTravel::Timestamp(time_us) => version_as_of(&reader, latest, time_us.div_euclid(1_000)).await?,
    };
    let is_wanted = |state: &DeltaState| {
        let header = state.header();
        let is_of_this_log = header.identity == latest.identity && state.asked_at >= latest.continuous_since;
        if version == latest.version { header.pinned.id == latest.id } else { is_of_this_log }
    };
    let state = state_at(&reader, version, is_wanted).await?.into_state();
    Ok(Some(VersionedTable { state, reader: reader.confirmed_at(head.asked_at) }))
}

/// Loads the table snapshot that a ticket names. The caller must check that the loaded state matches `pinned`.
pub(crate) async fn open_pinned(reader: &MetadataReader, pinned: &PinnedState) -> Result<Cached<dyn TableState>> {
    let PinnedAt::Delta { version } = pinned.at else { return Err(Error::internal("the state is not Delta's")) };
    Ok(state_at(reader, version, |state| state.header().pinned.id == pinned.id).await?.into_state())
}

fn state_key(version: u64) -> String {
    format!("version {version}")
}

async fn state_at(reader: &MetadataReader, version: u64, is_wanted: impl Fn(&DeltaState) -> bool) -> Result<Cached<DeltaState>> {
    let since = Instant::now();
    let is_usable = |state: &DeltaState| is_wanted(state) || state.asked_at > since;
    let load = |reader: MetadataReader, _| async move {
        let state = LogEngine::run(&reader, move |engine| DeltaState::read(engine, Some(version))).await?;
        let bytes = state.weight_bytes();
        Ok((state, bytes))
    };
    reader.cached_if(reader.location(), &state_key(version), is_usable, load).await
}

async fn load_head(reader: MetadataReader, before: Option<Cached<Head>>) -> Result<(Head, u64)> {
    let asked_at = Instant::now();
    let latest = match before.and_then(|before| before.latest.clone()) {
        Some(before) => {
            let listing = LogListing::of_store(&reader, before.listing.after.clone()).await?;
            let has_grown = listing.continues(&before.listing);
            if has_grown && listing.files.len() == before.listing.files.len() {
                Some(before)
            } else {
                read_latest(&reader, Some(listing), has_grown.then_some(before)).await?
            }
        }
        None => read_latest(&reader, None, None).await?,
    };
    let bytes = latest.as_ref().map_or(0, |latest| latest.listing.weight_bytes());
    Ok((Head { asked_at, latest }, bytes))
}

/// Reads and caches the latest version, or returns `None` if there is no log. `listing`, if set, is a new listing of the log.
/// `before` is the previously known latest version, which is given only if the log has merely been appended to since then.
async fn read_latest(
    reader: &MetadataReader,
    listing: Option<Arc<LogListing>>,
    before: Option<Latest>,
) -> Result<Option<Latest>> {
    let read = LogEngine::run(reader, |engine| {
        if let Some(listing) = listing {
            engine.use_listing(listing);
        }
        match DeltaState::read(engine, None) {
            Err(_) if engine.check().is_ok() && engine.listing().is_of_no_log() => Ok(None),
            state => Ok(Some((state?, engine.listing()))),
        }
    });
    let Some((state, listing)) = read.await? else { return Ok(None) };
    let continued = before.filter(|before| listing.continues(&before.listing));
    let latest = Latest {
        version: state.version,
        id: state.header.pinned.id,
        identity: state.header.identity,
        continuous_since: continued.map_or(state.asked_at, |before| before.continuous_since),
        listing: Arc::clone(&state.listing),
    };
    let bytes = state.weight_bytes();
    reader.put(reader.location(), &state_key(latest.version), state, bytes);
    Ok(Some(latest))
}

async fn version_as_of(reader: &MetadataReader, latest: &Latest, ms: i64) -> Result<u64> {
    let version = latest.version;
    let find = move |engine: &LogEngine| {
        let commit = latest_version_as_of(&*engine.snapshot(Some(version))?, engine, ms, HistoryCommitType::Recreatable);
        Ok((commit.map_err(|error| engine.error(error))?.version, 0))
    };
    let load = |reader: MetadataReader| async move { LogEngine::run(&reader, find).await };
    Ok(*reader.cached(reader.location(), &format!("{} as of {ms}", latest.id), load).await?)
}
