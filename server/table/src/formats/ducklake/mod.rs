//! `DuckLake`, versions 1.0 and 1.1. Its metadata is in a SQL database, which `lake.rs` reads.
//!
//! ```text
//!  head.rs: the newest snapshot --> directory.rs: names and locations --> state.rs: one table at one snapshot --> DataFiles
//!                                                                          | columns.rs     the schema
//!                  snapshots.rs: times, and what later commits changed ----| files.rs       data files, with deletes.rs
//!                                                                          | inlined.rs     rows in the database
//!                                                                          | statistics.rs  bounds of a filter's columns
//! ```
//!
//! `values.rs` and `notation.rs` parse the values that the database holds as text.
//!
//! A snapshot's number does not determine its files, because merges, flushes and deletes rewrite the catalog's past. So each
//! state is read in one transaction, and its id is a hash of its contents.
//!
//! Tests: `ci/tests/test_ducklake.py`.

mod columns;
mod deletes;
mod directory;
mod files;
mod head;
mod inlined;
mod lake;
mod notation;
mod snapshots;
mod state;
mod statistics;
mod values;

use std::sync::Arc;

use flightcache_base::telemetry::log::excerpt;
use flightcache_object::Demand;
use flightcache_proto::{Error, ErrorKind, Result};
use tokio::time::Instant;

pub(crate) use self::directory::{LakeDirectory, NamedTable, When};
pub(crate) use self::lake::Lake;
use self::state::{LakeState, StateKey};
use super::versioned::{Cached, Format, MetadataReader, VersionedTable};
use crate::definition::{PinnedAt, PinnedState, TimeTravel};

const FORMAT: Format = Format::DuckLake;

/// A table, together with the state of its catalog in which it was found.
#[derive(Clone)]
pub(crate) struct FoundTable {
    pub(crate) lake: Arc<Lake>,
    pub(crate) directory: Arc<LakeDirectory>,
    /// When the database last confirmed the directory.
    pub(crate) asked_at: Instant,
    pub(crate) table: Arc<NamedTable>,
}

/// Returns the number of the snapshot that `travel` selects, or `None` for the newest one.
pub(crate) async fn snapshot_of(reader: &MetadataReader, found: &FoundTable, travel: &TimeTravel) -> Result<Option<i64>> {
    match travel {
        TimeTravel::Latest => Ok(None),
        TimeTravel::Version(text) => text.trim().parse().map(Some).map_err(|_| {
            let name = &found.table.name;
            Error::invalid(format!("{name}: the version of a DuckLake is a snapshot's number, not {:?}", excerpt(text)))
        }),
        TimeTravel::Timestamp(time_us) => snapshots::snapshot_at(reader, found, *time_us).await.map(Some),
    }
}

/// Opens a table at the snapshot `as_of`, or at the newest one. Fails with `Changed` if the catalog must be checked again.
pub(crate) async fn open(reader: MetadataReader, found: &FoundTable, as_of: Option<i64>) -> Result<VersionedTable> {
    let state = LakeState::get(&reader, found, as_of).await?;
    state.files.check_outside(&reader)?;
    let dropped_at = |url: &str| reader.context().changes.overlapping(url, &[Demand::Drop]);
    let outside_dropped_at = state.files.outside_folder.as_deref().and_then(dropped_at);
    if outside_dropped_at > Some(found.asked_at) && found.asked_at < reader.context().arrived_at {
        return Err(changed(found));
    }
    // A missing file normally means that maintenance has replaced it, and the request starts again. It is reported as missing
    // once the catalog has confirmed the same state after that failure.
    let was_missed = dropped_at(reader.location()).max(outside_dropped_at) > Some(state.loaded_at);
    let mut reader = if was_missed { reader.confirmed_at(found.asked_at) } else { reader };
    reader.checked_at = Some(found.asked_at);
    Ok(VersionedTable { state: state.into_state(), reader })
}

/// Opens the state that a ticket names, or a state with the same rows in the same files. Fails with `Changed` if maintenance has
/// moved the rows to other files since.
pub(crate) async fn open_pinned(reader: MetadataReader, found: &FoundTable, pinned: &PinnedState) -> Result<VersionedTable> {
    let state = pinned_state(&reader, found, pinned).await?;
    state.files.check_outside(&reader)?;
    Ok(VersionedTable { state: state.into_state(), reader })
}

/// Fails with `Changed` unless the files of a planned state are known to be still those of its snapshot.
pub(crate) async fn confirm(reader: &MetadataReader, found: &FoundTable, pinned: &PinnedState, is_past: bool) -> Result<()> {
    let PinnedAt::DuckLake { snapshot, .. } = pinned.at else { return Ok(()) };
    let state = LakeState::get(reader, found, is_past.then_some(snapshot)).await?;
    if state.id() == pinned.id || !is_past && state.appended_since <= snapshot { Ok(()) } else { Err(changed(found)) }
}

async fn pinned_state(reader: &MetadataReader, found: &FoundTable, pinned: &PinnedState) -> Result<Cached<LakeState>> {
    let PinnedAt::DuckLake { snapshot, layout, .. } = pinned.at else {
        return Err(Error::internal("the state is not DuckLake's"));
    };
    let is_it = |state: &Cached<LakeState>| state.id() == pinned.id || state.as_of == Some(snapshot) && state.layout == layout;
    let resident = |key: StateKey| reader.resident::<LakeState>(reader.location(), &key.label(found));
    if let Some(state) =
        [StateKey::Newest, StateKey::Previous, StateKey::At(snapshot)].into_iter().filter_map(resident).find(is_it)
    {
        return Ok(state);
    }
    // If another node is ahead of this one, bring the newest state up to date, which reads only the new rows of the catalog.
    let is_behind = resident(StateKey::Newest).is_none_or(|state| state.head.snapshot < snapshot);
    let arrived_at = reader.context().arrived_at;
    for as_of in [None, Some(snapshot)] {
        if as_of.is_none() && !is_behind {
            continue;
        }
        match LakeState::read_since(reader, found, as_of, arrived_at).await {
            Ok(state) if is_it(&state) => return Ok(state),
            Err(error) if !matches!(error.kind, ErrorKind::Changed | ErrorKind::NotFound) => return Err(error),
            _ => {}
        }
    }
    reader.files().invalidate_table(reader.location());
    Err(changed(found))
}

fn changed(found: &FoundTable) -> Error {
    Error::new(ErrorKind::Changed, format!("{}: the DuckLake table has changed while it was read", found.table.name))
}
