//! Reads the footers of a directory's files.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flightcache_datafusion::schema::ICEBERG_SCHEMA;
use flightcache_object::MAX_OBJECTS;
use flightcache_proto::{ErrorKind, Result};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use parquet::arrow::PARQUET_FIELD_ID_META_KEY;

use super::extensions::{has_parquet_extension, is_named_by_iceberg, names_raw_files};
use super::foreign::{has_no_rows, is_other_format, refusal};
use super::keys;
use super::merge::OpenedFile;
use super::prefix::{ListedDirectory, too_many_files};
use super::tree::{ListedFile, Walk};
use crate::snapshot::{DataFile, FOOTERS_AT_A_TIME, FileHead, FooterReader};

/// Maximum number of files for which a scan keeps all footers in memory. A larger scan with a row limit reads at least this many
/// footers.
pub const FEW_FILES: usize = 64;
/// A listed file, with the result of reading its footer.
pub(crate) struct ReadFile {
    pub(super) file: DataFile,
    pub(super) head: Result<Arc<FileHead>>,
    pub(super) listing_id: u64,
}

/// Returns the files whose footers could be read, without duplicates and sorted by key.
pub(super) fn opened<'a>(read: impl IntoIterator<Item = &'a ReadFile>) -> Vec<OpenedFile> {
    let opened = read.into_iter().filter_map(|read| Some((read.file.clone(), Arc::clone(read.head.as_ref().ok()?))));
    let mut opened: Vec<OpenedFile> = opened.collect();
    opened.sort_by(|(a, _), (b, _)| a.object.url().cmp(b.object.url()));
    opened.dedup_by(|(a, _), (b, _)| a.object.url() == b.object.url());
    opened
}

/// Reads the footers of `files`. If `rows` is set, stops once it has read at least `least` footers and found `rows` rows.
pub(super) async fn read_files(
    files: BoxStream<'_, Result<ListedFile>>,
    is_of_many: bool,
    (rows, least): (Option<u64>, usize),
    footers: &dyn FooterReader,
) -> Result<Vec<ReadFile>> {
    let found_rows = &AtomicU64::new(0);
    // The stream is polled only if another file is needed, because polling may list a folder.
    let needed = futures::stream::unfold((files, 0), move |(mut files, count)| async move {
        let is_needed = count < least || rows.is_none_or(|rows| found_rows.load(Ordering::Relaxed) < rows);
        let file = if is_needed { files.next().await? } else { None? };
        let file =
            file.and_then(|file| if count < MAX_OBJECTS { Ok(file) } else { Err(too_many_files(file.0.target.table.url())) });
        Some((file, (files, count + 1)))
    });
    let mut reads = needed.map_ok(|file| read_file(file, is_of_many, footers)).try_buffered(FOOTERS_AT_A_TIME).boxed();
    let mut read = Vec::new();
    while let Some(file) = reads.try_next().await? {
        if let Some(ReadFile { head: Ok(head), .. }) = &file {
            found_rows.fetch_add(head.rows, Ordering::Relaxed);
        }
        read.extend(file);
    }
    Ok(read)
}

/// Reads the footers of the first and the last Parquet file of a directory.
pub(crate) async fn read_ends(listed: &ListedDirectory, footers: &dyn FooterReader) -> Result<Vec<ReadFile>> {
    let is_parquet = |read: &ReadFile| read.file.refusal.is_none();
    let (first, last) =
        futures::try_join!(read_end(listed, false, is_parquet, footers), read_end(listed, true, is_parquet, footers))?;
    Ok(first.into_iter().chain(last).collect())
}

/// Reads footers from the start of a directory, or from its end if `is_backward`. Returns the first Parquet file that satisfies
/// `will_do`.
pub(super) async fn read_end(
    listed: &ListedDirectory,
    is_backward: bool,
    will_do: fn(&ReadFile) -> bool,
    footers: &dyn FooterReader,
) -> Result<Option<ReadFile>> {
    let tree = listed.sampled_tree();
    let mut files =
        tree.files(tree.root(), Walk { is_backward, files: Some(1), ..Walk::default() }, footers.meter()).take(MAX_OBJECTS);
    while let Some(file) = files.try_next().await? {
        if let Some(read) = read_file(file, false, footers).await?.filter(will_do) {
            return Ok(Some(read));
        }
    }
    Ok(None)
}

/// Reads one footer. Returns `None` if the file is not Parquet and holds no rows. An error that concerns only this file is
/// stored in the result, and any other error is returned.
pub(crate) async fn read_file(
    (listed, at): ListedFile,
    is_of_many: bool,
    footers: &dyn FooterReader,
) -> Result<Option<ReadFile>> {
    let (object, version) = listed.listing.object(at);
    let size = listed.listing.listed()[at].size;
    let file =
        DataFile { listed: version.map(|version| (version, listed.listing.asked_at)), size: Some(size), ..DataFile::new(object) };
    let refused = |file: DataFile| {
        let error = refusal(file.object.url(), size == 0, listed.target.table.scope());
        let is_needed = !has_no_rows(file.object.url());
        Ok(is_needed.then(|| ReadFile {
            head: Err(error.clone()),
            file: DataFile { refusal: Some(error), ..file },
            listing_id: listed.id,
        }))
    };
    if size == 0 || !listed.facts.are_named && is_other_format(file.object.url()) || listed.entry.not_parquet.lock().contains(&at)
    {
        return refused(file);
    }
    let table = &listed.target.table;
    let head = footers.head(&file, is_of_many).await.and_then(|head| {
        // Iceberg's data folder may lie anywhere. Its Java library marks the files, and PyIceberg's files have field ids.
        let has_ids = || head.schema.fields().iter().all(|field| field.metadata().contains_key(PARQUET_FIELD_ID_META_KEY));
        let is_of_iceberg =
            head.schema.metadata().contains_key(ICEBERG_SCHEMA) || is_named_by_iceberg(file.object.url()) && has_ids();
        if is_of_iceberg && !listed.facts.are_named && !names_raw_files(table.url()) {
            let advice = "which has to be read through its catalog or its metadata file";
            return Err(keys::refusal(table.scope(), "the data folder of an Iceberg", advice));
        }
        Ok(head)
    });
    match head.as_ref().err().map(|error| error.kind) {
        // A file that begins with Parquet's magic bytes is a damaged Parquet file, and not one of another format.
        Some(ErrorKind::Corrupt)
            if !listed.facts.are_named
                && !has_parquet_extension(file.object.url())
                && !footers.begins_as_parquet(&file).await? =>
        {
            listed.entry.not_parquet.lock().insert(at);
            refused(file)
        }
        None | Some(ErrorKind::Corrupt | ErrorKind::Denied | ErrorKind::Unsupported) => {
            Ok(Some(ReadFile { file, head, listing_id: listed.id }))
        }
        Some(_) => head.map(|_| None),
    }
}
