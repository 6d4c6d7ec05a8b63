//! Apache Iceberg, format versions 1 to 3.
//!
//! ```text
//!  directory --head.rs, newest.rs--> metadata file --metadata.rs--> a snapshot and its schema
//!                                             --manifest_list.rs--> manifests --manifest.rs--> data files --state.rs--> DataFiles
//!                                                                                 delete files --deletes.rs--> bitmaps
//! ```
//!
//! `values.rs` reads bounds and defaults, and `transform.rs` derives value ranges from partition values. `paths.rs` finds the
//! files of a table that was moved. Each manifest is cached separately, and so are its ranges (`ranges.rs`), so only the new
//! manifests are read after a commit.

mod avro;
mod deletes;
mod head;
mod manifest;
mod manifest_list;
mod metadata;
mod newest;
mod paths;
mod ranges;
mod state;
mod transform;
mod values;

use std::sync::Arc;

use flightcache_object::ObjectRef;
use flightcache_proto::{Error, ErrorKind, Result};
use tokio::time::Instant;

use self::metadata::MetadataFile;
use self::state::IcebergState;
use super::versioned::{Cached, Format, MetadataReader, ReadContext, TableState, VersionedTable};
use crate::definition::{PinnedAt, PinnedState, TimeTravel};

const FORMAT: Format = Format::Iceberg;

/// Opens the table in a directory. Returns `None` if the directory has no Iceberg metadata.
pub(crate) async fn open_directory(
    reader: MetadataReader,
    context: &Arc<ReadContext>,
    travel: &TimeTravel,
) -> Result<Option<VersionedTable>> {
    let head = head::get(&reader).await?;
    let Some(newest) = &head.newest else { return Ok(None) };
    let file = MetadataFile::get(&reader, &newest.object, |file| file.metadata.hash == newest.hash).await?;
    open(context, &file, Some(head.asked_at), travel).await.map(Some)
}

/// Opens the table of a given metadata file. `named_at` is the time at which a catalog named the file, or `None` if a user named
/// it.
pub(crate) async fn open_file(
    context: &Arc<ReadContext>,
    object: &ObjectRef,
    named_at: Option<Instant>,
    travel: &TimeTravel,
) -> Result<VersionedTable> {
    let reader = MetadataReader::of_file(context, FORMAT, object);
    let file = MetadataFile::fresh(&reader, object, named_at).await?;
    open(context, &file, named_at, travel).await
}

/// Opens the requested state of a metadata file. `newest_at` is the time at which the file was known to be the table's newest. It
/// is `None` for a file that a user named, which need not be the newest.
async fn open(
    context: &Arc<ReadContext>,
    file: &MetadataFile,
    newest_at: Option<Instant>,
    travel: &TimeTravel,
) -> Result<VersionedTable> {
    let metadata = &file.metadata;
    let location = &metadata.paths.location;
    let of_copy = |error: Error| {
        if metadata.url.starts_with(location) || !matches!(error.kind, ErrorKind::Denied | ErrorKind::NotFound) {
            return error;
        }
        Error::new(error.kind, format!("{error}. If the table was moved or copied, name it with the option allow_moved_paths"))
    };
    let reader = MetadataReader::new(context, FORMAT, location, false).map_err(|error| {
        of_copy(Error::new(ErrorKind::Denied, format!("{}: the Iceberg table's location cannot be read: {error}", metadata.url)))
    })?;
    let reader = reader.confirmed_at(newest_at.unwrap_or(context.arrived_at));
    let (snapshot, schema) = metadata.resolve(travel)?;
    let is_newest = newest_at.is_some() && *travel == TimeTravel::Latest;
    let state = IcebergState::get(&reader, metadata, snapshot, schema, is_newest).await.map_err(of_copy)?;
    Ok(VersionedTable { state: state.into_state(), reader })
}

/// Loads the table snapshot that a ticket names. The caller must check that the loaded state matches `pinned`.
pub(crate) async fn open_pinned(reader: &MetadataReader, pinned: &PinnedState) -> Result<Cached<dyn TableState>> {
    let PinnedAt::Iceberg { metadata_url, metadata_hash, snapshot, schema } = &pinned.at else {
        return Err(Error::internal("the state is not Iceberg's"));
    };
    let file = MetadataFile::get(reader, &reader.object(metadata_url)?, |file| file.metadata.hash == *metadata_hash).await?;
    if file.metadata.hash != *metadata_hash || file.metadata.paths.location != pinned.location {
        return Err(Error::new(ErrorKind::NotFound, format!("{metadata_url}: overwritten since the scan was planned")));
    }
    Ok(IcebergState::get(reader, &file.metadata, *snapshot, *schema, false).await?.into_state())
}
