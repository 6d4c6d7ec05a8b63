//! The directory format: an object, a prefix or a glob, with `key=value` directories as partition columns.
//!
//! 1. A URL is an object if there is one at exactly that key. Otherwise the store lists it (`lookup.rs`, `listings.rs`), and `keys.rs` picks the files.
//! 2. If the columns are declared or named by the scan, its filter excludes files by their directories (`partitions.rs`).
//! 3. The footers of the other files are read. A file that cannot be read stays in the snapshot, and fails the scans that need its rows.
//! 4. The schema is the declared one, or else `schema.rs` merges it from the footers.
//!
//! SQL needs a schema before it knows its filters. `partial.rs` gives it one from the first and the last file.

mod foreign;
mod keys;
mod listings;
mod lookup;
mod mixed_types;
mod partial;
mod partitions;
mod schema;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arrow::buffer::BooleanBuffer;
use arrow::datatypes::{Field, Schema};
use flightcache_base::telemetry::meter::{LEFT_OUT, ScanMeter};
use flightcache_object::{HiveColumns, ObjectRef};
use flightcache_proto::{ErrorKind, Result};
use flightcache_tiers::memory::Pinned;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::Instant;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64_with_seed};

use self::foreign::{ForeignFiles, explained};
use self::keys::{NOT_PARQUET, no_files};
pub(crate) use self::keys::{has_no_extension, has_parquet_extension, is_ducklake_file, is_hidden};
use self::listings::ListedFiles;
pub(crate) use self::listings::ListedVersions;
pub(super) use self::listings::ListingCache;
pub(super) use self::lookup::Found;
pub use self::mixed_types::MixedTypes;
pub use self::partial::PartialDirectory;
pub(super) use self::schema::OpenedFile;
use self::schema::{declared_fields, merged};
use super::definition::{Declaration, TableDefinition};
use super::snapshot::{DataFile, FileHead, Snapshot};
use super::versioned::Format;
use super::{FooterReader, MappingRules, Wanted};

/// A scan of no more files than this keeps their footers in memory. A scan of more files with a limit reads at least so many footers.
pub const FEW_FILES: usize = 64;
pub const FOOTERS_AT_A_TIME: usize = 32;

/// The files that a URL stands for.
#[derive(Clone)]
pub(super) enum Directory {
    Object(ObjectRef),
    Listed(Pinned<ListedFiles>),
}

/// Whether a snapshot's schema has the columns of the listing's first and last file, even if the scan needs neither.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ends {
    Read,
    Skipped,
}

/// A file of a listing, with its place there, and what its footer says.
type ReadFile = (usize, DataFile, Result<Arc<FileHead>>);

impl Directory {
    /// The canonical URL. A directory's ends in `/`.
    pub(super) fn url(&self) -> &str {
        match self {
            Self::Object(object) => object.url(),
            Self::Listed(files) => &files.url,
        }
    }

    /// The format of the table that the directory has turned out to be.
    pub(super) fn format(&self) -> Option<Format> {
        if let Self::Listed(files) = self { files.format } else { None }
    }

    /// The id of its listing and when that was requested, if it states the version of every file.
    pub(super) fn versioned_listing(&self) -> Option<(u64, Instant)> {
        let Self::Listed(files) = self else { return None };
        files.listing.listed().iter().all(|object| object.version.is_some()).then_some((files.id, files.listing.asked_at))
    }

    pub(super) fn listed_urls(&self) -> Vec<Arc<str>> {
        let Self::Listed(files) = self else { return Vec::new() };
        (0..files.listing.object_count()).map(|at| files.listing.object(at).0.shared_url()).collect()
    }

    pub(super) fn modified_ms(&self, object: &ObjectRef) -> Option<i64> {
        let Self::Listed(files) = self else { return None };
        files.listing.find(object).map(|listed| listed.modified_ms)
    }

    /// Warns the request of the data files that are known not to be Parquet.
    pub(super) fn warn(&self, meter: &ScanMeter) {
        if let Self::Listed(listed) = self
            && let Some(files) = foreign_files(listed).describe(&listed.url)
        {
            meter.warn(LEFT_OUT, &listed.url, &format!("rows of {} are left out: {files}", listed.url));
        }
    }

    /// A snapshot without files, if the schema is declared completely.
    pub(super) fn declared(&self, definition: &TableDefinition) -> Result<Option<Snapshot>> {
        let declaration = definition.declaration()?;
        let id = if let Self::Listed(files) = self { files.id } else { 0 };
        Ok(declaration.is_complete.then(|| assemble(id, Vec::new(), Vec::new(), self.partitions(), definition, declaration)))
    }

    fn partitions(&self) -> Vec<Field> {
        match self {
            Self::Object(object) => HiveColumns::infer([object.path_in_source()]).fields(),
            Self::Listed(files) => files.partitions.clone(),
        }
    }

    pub(super) async fn snapshot(
        &self,
        definition: &TableDefinition,
        mut wanted: Wanted<'_>,
        ends: Ends,
        footers: &dyn FooterReader,
    ) -> Result<Snapshot> {
        let declaration = definition.declaration()?;
        let listed = match self {
            Self::Listed(listed) => listed,
            Self::Object(object) => return of_named(vec![DataFile::new(object.clone())], definition, declaration, footers).await,
        };
        if (definition.full_schema || listed.has_full_schema) && !declaration.is_complete {
            wanted = Wanted { names_columns: false, rows: None, ..wanted };
        }
        let all = || BooleanBuffer::new_set(listed.listing.object_count());
        let filter = wanted.filter.filter(|_| !listed.partitions.is_empty());
        let may_match =
            |columns: &[Field]| filter.map_or_else(all, |filter| listed.selections.may_match(&listed.listing, columns, filter));
        let assumed = pruning_columns(&listed.partitions, &declaration);
        let prunes_first = filter.is_some() && (declaration.is_complete || wanted.names_columns);
        let mut selected = match wanted.rows {
            Some(0) if ends == Ends::Read => !&all(),
            _ if prunes_first => may_match(&assumed),
            _ => all(),
        };
        let mut read = Vec::new();
        if ends == Ends::Read {
            read = partial::read_ends(listed, footers).await?;
        }
        // The last file counts among the few.
        let least = FEW_FILES - usize::from(ends == Ends::Read);
        add_files(&mut read, read_files(listed, &selected, wanted.rows, least, footers).await?);
        // Without any file, nothing would tell the types of the scan's columns.
        if !declaration.is_complete && read.iter().all(|(_, _, head)| head.is_err()) {
            add_files(&mut read, read_until_one_opens(listed, &!&selected, footers).await?);
        }
        if filter.is_some() && (prunes_first || read.iter().any(|(_, _, head)| head.is_err())) {
            let columns = partitions::as_in_files(&assumed, &opened(&read), declaration.is_complete);
            if !prunes_first || columns != assumed {
                selected = may_match(&columns);
            }
            if prunes_first && columns != assumed {
                add_files(&mut read, read_files(listed, &selected, wanted.rows, least, footers).await?);
            }
        }
        let opened = opened(&read);
        let mut left_out = listed.left_out.clone();
        let not_parquet = listed.is_not_parquet.iter().filter(|is_not| is_not.load(Ordering::Relaxed)).count();
        if not_parquet > 0 {
            left_out.insert(NOT_PARQUET.to_owned(), not_parquet as u64);
            self.warn(footers.meter());
        }
        if opened.is_empty() && !declaration.is_complete {
            return Err(match read.into_iter().find_map(|(_, file, head)| Some((head.err()?, file))) {
                Some((error, file)) => explained(error, &file, footers).await,
                None => no_files(&listed.url, &left_out, &foreign_files(listed)),
            });
        }
        let is_partial = read.len() + not_parquet < selected.len() && !declaration.is_complete;
        let files = read.into_iter().filter(|(at, ..)| selected.value(*at)).map(|(_, file, _)| file).collect();
        let mut snapshot = assemble(listed.id, files, opened, listed.partitions.clone(), definition, declaration);
        snapshot.left_out = left_out;
        snapshot.is_partial = is_partial;
        Ok(snapshot)
    }
}

/// The files that their names or their contents have shown not to be Parquet.
fn foreign_files(listed: &ListedFiles) -> ForeignFiles {
    let mut files = listed.foreign.clone();
    for (at, _) in listed.is_not_parquet.iter().enumerate().filter(|(_, is_not)| is_not.load(Ordering::Relaxed)) {
        files.add(listed.listing.object(at).0.url());
    }
    files
}

/// The snapshot of files that a ticket names without a schema.
pub(super) async fn of_files(files: Vec<DataFile>, footers: &dyn FooterReader) -> Result<Snapshot> {
    of_named(files, &TableDefinition::default(), Declaration::default(), footers).await
}

/// The snapshot of files that are named one by one. All of them have to be readable.
async fn of_named(
    files: Vec<DataFile>,
    definition: &TableDefinition,
    declaration: Declaration,
    footers: &dyn FooterReader,
) -> Result<Snapshot> {
    let mut opened = Vec::with_capacity(files.len());
    let mut id = Xxh3Default::new();
    for file in &files {
        let head = footers.head(file, files.len() > FEW_FILES).await?;
        id.update(file.object.url().as_bytes());
        id.update(&head.id.as_ref().map_or(0, |id| id.footer).to_le_bytes());
        id.update(head.id.as_ref().map(|id| id.version.to_string()).unwrap_or_default().as_bytes());
        opened.push((file.clone(), head));
    }
    let partitions = HiveColumns::infer(files.iter().map(|file| file.object.path_in_source())).fields();
    let is_one_object = files.len() == 1 && !definition.is_declared();
    let mut snapshot = assemble(id.digest(), files, opened, partitions, definition, declaration);
    snapshot.is_one_object = is_one_object;
    Ok(snapshot)
}

fn assemble(
    id: u64,
    files: Vec<DataFile>,
    opened: Vec<OpenedFile>,
    partitions: Vec<Field>,
    definition: &TableDefinition,
    declaration: Declaration,
) -> Snapshot {
    let is_declared = definition.is_declared();
    let id = if is_declared { xxh3_64_with_seed(definition.to_string().as_bytes(), id) } else { id };
    let names = partitions.iter().map(|field| field.name().clone()).collect();
    let opened: Arc<[OpenedFile]> = if declaration.is_complete { Arc::default() } else { opened.into() };
    let merged_from = Arc::clone(&opened);
    let mut snapshot = Snapshot::new(id, files, move || {
        if declaration.is_complete {
            Arc::new(Schema::new(declared_fields(&declaration, &partitions)))
        } else {
            merged(&opened, &partitions, &declaration)
        }
    });
    snapshot.partitions = names;
    snapshot.merged_from = merged_from;
    snapshot.rules = MappingRules { is_declared, ..MappingRules::default() };
    snapshot
}

/// The partition columns, with the declared names and types.
fn pruning_columns(partitions: &[Field], declaration: &Declaration) -> Vec<Field> {
    let declared = declared_fields(declaration, partitions);
    let column = |partition: &Field| {
        let declared = declared.iter().find(|field| field.name().to_lowercase() == partition.name().to_lowercase());
        declared.or((!declaration.is_complete).then_some(partition)).cloned()
    };
    partitions.iter().filter_map(column).collect()
}

fn opened(read: &[ReadFile]) -> Vec<OpenedFile> {
    read.iter().filter_map(|(_, file, head)| Some((file.clone(), Arc::clone(head.as_ref().ok()?)))).collect()
}

/// Keeps the files in the order of the listing, each once.
fn add_files(read: &mut Vec<ReadFile>, mut more: Vec<ReadFile>) {
    read.append(&mut more);
    read.sort_by_key(|(at, ..)| *at);
    read.dedup_by_key(|(at, ..)| *at);
}

/// Reads the footers of the selected files. If any `rows` will do, stops once at `least` so many files have as many.
async fn read_files(
    listed: &ListedFiles,
    selected: &BooleanBuffer,
    rows: Option<u64>,
    least: usize,
    footers: &dyn FooterReader,
) -> Result<Vec<ReadFile>> {
    let is_of_many = selected.count_set_bits() > FEW_FILES;
    let found_rows = AtomicU64::new(0);
    let is_needed =
        |(count, _): &(usize, usize)| *count < least || rows.is_none_or(|rows| found_rows.load(Ordering::Relaxed) < rows);
    let needed = selected.set_indices().enumerate().take_while(is_needed);
    let mut reads = futures::stream::iter(needed)
        .map(|(_, at)| read_file(listed, at, is_of_many, footers))
        .buffered(FOOTERS_AT_A_TIME)
        .boxed();
    let mut read = Vec::new();
    while let Some(file) = reads.try_next().await? {
        if let Some((_, _, Ok(head))) = &file {
            found_rows.fetch_add(head.rows, Ordering::Relaxed);
        }
        read.extend(file);
    }
    Ok(read)
}

async fn read_until_one_opens(
    listed: &ListedFiles,
    selected: &BooleanBuffer,
    footers: &dyn FooterReader,
) -> Result<Vec<ReadFile>> {
    for at in selected.set_indices() {
        if let Some(file @ (_, _, Ok(_))) = read_file(listed, at, false, footers).await? {
            return Ok(vec![file]);
        }
    }
    Ok(Vec::new())
}

/// Reads one footer; `None` if the file turns out not to be Parquet. Fails only for what is not the fault of this one file.
async fn read_file(listed: &ListedFiles, at: usize, is_of_many: bool, footers: &dyn FooterReader) -> Result<Option<ReadFile>> {
    if listed.is_not_parquet[at].load(Ordering::Relaxed) {
        return Ok(None);
    }
    let (object, version) = listed.listing.object(at);
    let file = DataFile {
        listed: version.map(|version| (version, listed.listing.asked_at)),
        size: Some(listed.listing.listed()[at].size),
        ..DataFile::new(object)
    };
    let head = footers.head(&file, is_of_many).await;
    match head.as_ref().err().map(|error| error.kind) {
        // Parquet that was cut off is damaged, not foreign.
        Some(ErrorKind::Corrupt)
            if !listed.are_named && !has_parquet_extension(file.object.url()) && !footers.begins_as_parquet(&file).await? =>
        {
            listed.is_not_parquet[at].store(true, Ordering::Relaxed);
            Ok(None)
        }
        None | Some(ErrorKind::Corrupt | ErrorKind::Denied | ErrorKind::Unsupported) => Ok(Some((at, file, head))),
        Some(_) => head.map(|_| None),
    }
}
