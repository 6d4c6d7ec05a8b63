//! Builds the snapshot of a listed directory for one scan: decides which footers are read, and which files the scan gets.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use arrow::datatypes::{Field, Schema};
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::schema::conflict;
use flightcache_proto::Result;
use futures::StreamExt as _;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::footers::{FEW_FILES, ReadFile, opened, read_end, read_ends, read_files};
use super::foreign::explained;
use super::keys::{NOT_PARQUET, no_files};
use super::merge::{OpenedFile, declared_fields, merged, named};
use super::partitions::{as_in_files, check_fit, directories};
use super::prefix::ListedDirectory;
use super::tree::{FileRun, Walk};
use crate::definition::{Declaration, TableDefinition};
use crate::schema::{FOLDER_TIME, MappingRules, TimeLevels, position};
use crate::snapshot::{DataFile, FooterReader, PartitionFilter, Snapshot, Wanted};

/// How a table's first and last file contribute to a snapshot's schema.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ends {
    /// The table's first and last file contribute to the schema only if the scan reads them.
    Skipped,
    /// The schema includes the columns of the table's first and last file, even if the scan reads neither file.
    Read,
    /// The schema comes only from the table's first and last file, whichever files the scan reads. This is used if the query
    /// has already been planned with that schema.
    Alone,
}

/// A listed directory, with the definition and the request that it is read for.
pub(crate) struct DirectoryScan<'a> {
    listed: &'a ListedDirectory,
    definition: &'a TableDefinition,
    footers: &'a dyn FooterReader,
    meter: &'a Arc<ScanMeter>,
}

impl ListedDirectory {
    pub(crate) fn scan<'a>(&'a self, definition: &'a TableDefinition, footers: &'a dyn FooterReader) -> DirectoryScan<'a> {
        DirectoryScan { listed: self, definition, footers, meter: footers.meter() }
    }

    /// Lists all files of a large table to infer the type of any partition column that was declared without one. A sample is not
    /// enough, because a declared schema is sent to the client before any scan could correct it.
    pub(crate) async fn type_declared_keys(&self, definition: &TableDefinition, footers: &dyn FooterReader) -> Result<()> {
        let Self::Large(large) = self else { return Ok(()) };
        let is_open = |field: &Field| field.data_type().is_null() && conflict(field).is_none();
        if definition.declaration().is_ok_and(|it| it.is_complete && it.fields.iter().any(is_open)) {
            large.list_all_keys(true, footers.meter()).await?;
        }
        Ok(())
    }
}

impl DirectoryScan<'_> {
    fn partitions(&self) -> &[Field] {
        self.listed.partitions(self.definition)
    }

    /// Returns whether the columns come from the sample of the table's files, because the table has more files than a request
    /// may open.
    pub(super) async fn has_sampled_schema(&self) -> Result<bool> {
        let is_inferred = !self.listed.has_full_schema(self.definition) && !self.definition.declaration()?.is_complete;
        let ListedDirectory::Large(large) = self.listed else { return Ok(false) };
        Ok(is_inferred && large.is_above_limit(self.meter).await?)
    }

    /// Lists the folders that may match `filter`, as building a snapshot would.
    pub(crate) async fn list_for(&self, filter: Option<&dyn PartitionFilter>) -> Result<()> {
        if matches!(self.listed, ListedDirectory::Large(_)) {
            self.listed.select(filter, &pruning_columns(self.partitions(), &self.definition.declaration()?), self.meter).await?;
            if filter.is_none() {
                self.correct_for_all_files(None).await?;
            }
            self.listed.warn(self.meter);
        }
        Ok(())
    }

    /// Corrects the partition columns that were inferred from a sample of paths. This is for a request that opens all files for
    /// their schemas, but reads rows only from the files that may match `filter`.
    async fn correct_for_all_files(&self, filter: Option<&dyn PartitionFilter>) -> Result<()> {
        let ListedDirectory::Large(large) = self.listed else { return Ok(()) };
        large.list_all_keys(self.listed.has_full_schema(self.definition), self.meter).await?;
        if !large.defers_types.load(Ordering::Relaxed) {
            Box::pin(self.fit_key_types(filter)).await?;
        }
        Ok(())
    }

    /// Infers the partition column types from all paths instead of a sample, if a file that may match `filter` has values that
    /// do not fit the sampled types. Returns whether the types changed.
    pub(super) async fn fit_key_types(&self, filter: Option<&dyn PartitionFilter>) -> Result<bool> {
        let ListedDirectory::Large(large) = self.listed else { return Ok(false) };
        let Some(sample) = large.has_misfit_keys().then(|| large.sample()) else { return Ok(false) };
        let columns = pruning_columns(self.partitions(), &self.definition.declaration()?);
        let runs = self.listed.select(filter, &columns, self.meter).await?;
        let mut paths = Vec::new();
        for run in &runs {
            let kept = directories(&run.listed.listing, run.range()).filter(|files| run.within(files.clone()).count() > 0);
            paths.extend(kept.map(|files| run.listed.listing.path_in_source(files.start)));
        }
        let fits = sample.misfits(paths.into_iter()).is_empty();
        Ok(!fits && large.list_all_keys(true, self.meter).await?)
    }

    /// Builds the snapshot for one scan. Starts over if the partition columns of a large table were corrected in the meantime.
    pub(super) async fn snapshot(&self, wanted: Wanted<'_>, ends: Ends) -> Result<Snapshot> {
        loop {
            let id = self.listed.id();
            let snapshot = self.try_snapshot(wanted, ends).await;
            if self.listed.id() == id {
                return snapshot;
            }
        }
    }

    async fn try_snapshot(&self, mut wanted: Wanted<'_>, mut ends: Ends) -> Result<Snapshot> {
        let declaration = self.definition.declaration()?;
        let filter = wanted.filter.filter(|_| !self.partitions().is_empty());
        if self.listed.has_full_schema(self.definition) && !declaration.is_complete {
            wanted = Wanted { names_columns: false, rows: None, ..wanted };
        } else if !wanted.names_columns && filter.is_some() && self.has_sampled_schema().await? {
            (wanted.names_columns, ends) = (true, Ends::Read);
        }
        let first_filter = filter.filter(|_| declaration.is_complete || wanted.names_columns);
        let assumed = pruning_columns(self.partitions(), &declaration);
        // These files only contribute columns to the schema. They may come from other listings than the scan's files.
        let mut others = if ends == Ends::Skipped { Vec::new() } else { read_ends(self.listed, self.footers).await? };
        // If the footer of the table's last file was already read for the schema, subtract it from the budget of `FEW_FILES`
        // footers.
        let limit = (wanted.rows, FEW_FILES - usize::from(ends != Ends::Skipped));
        let mut scanned = match wanted.rows {
            Some(0) if ends != Ends::Skipped => Vec::new(),
            _ => self.read(first_filter, &assumed, limit).await?,
        };
        // At least one readable file is needed to determine the types of the scan's columns.
        if !declaration.is_complete && others.iter().chain(&scanned).all(|read| read.head.is_err()) {
            others.extend(read_end(self.listed, false, |read| read.head.is_ok(), self.footers).await?);
        }
        let told_by_ends = opened(&others);
        if filter.is_some() && (first_filter.is_some() || others.iter().chain(&scanned).any(|read| read.head.is_err())) {
            let columns = as_in_files(&assumed, &opened(scanned.iter().chain(&others)), declaration.is_complete);
            if first_filter.is_none() || columns != assumed {
                others.append(&mut scanned);
                scanned = self.read(filter, &columns, limit).await?;
            }
        }
        let mut opened = opened(scanned.iter().chain(&others));
        let left_out = self.listed.left_out();
        self.listed.warn(self.meter);
        if opened.is_empty() && !declaration.is_complete {
            return Err(match others.into_iter().chain(scanned).find_map(|read| Some((read.head.err()?, read.file))) {
                Some((error, file)) => explained(error, &file, self.footers).await,
                None => no_files(self.listed.url(), &left_out),
            });
        }
        let mut id = self.listed.id();
        let is_partial = match self.listed {
            ListedDirectory::Large(large) => {
                let sample = large.sample();
                let is_inferred = |key: &Field| named(&declaration.fields, key.name()).all(|it| it.data_type().is_null());
                let is_partial = first_filter.is_some() || wanted.rows.is_some();
                if !declaration.is_complete && is_partial {
                    let folders = scanned.chunk_by(|a, b| folder_of(a) == folder_of(b));
                    let mut misfits = sample.misfits(folders.map(|same| same[0].file.object.path_in_source()));
                    misfits.retain(is_inferred);
                    if !misfits.is_empty() {
                        large.list_all_keys(misfits.iter().any(|key| sample.key(key.name()).is_some()), self.meter).await?;
                    }
                } else if !declaration.is_complete {
                    self.correct_for_all_files(filter).await?;
                }
                let inferred: Vec<Field> = assumed.into_iter().filter(is_inferred).collect();
                for same in scanned.chunk_by(|a, b| folder_of(a) == folder_of(b)) {
                    check_fit(&sample.columns, &inferred, &same[0].file, same[0].head.as_deref().ok())?;
                    id = xxh3_64_with_seed(&same[0].listing_id.to_le_bytes(), id);
                }
                is_partial
            }
            ListedDirectory::Small { chosen, .. } => {
                let mut read: Vec<&str> = scanned.iter().chain(&others).map(|read| read.file.object.url()).collect();
                read.sort_unstable();
                read.dedup();
                read.len() + left_out.get(NOT_PARQUET).map_or(0, |&files| files as usize) < chosen.files
            }
        };
        if ends == Ends::Alone {
            opened = told_by_ends;
        }
        let is_partial = is_partial && !declaration.is_complete;
        let doubted = |file: DataFile| DataFile { refusal: self.listed.doubt_of(file.object.url()).or(file.refusal), ..file };
        let files = scanned.into_iter().map(|read| doubted(read.file)).collect();
        let mut snapshot = assemble(id, files, opened, self.partitions().to_vec(), self.definition, declaration);
        snapshot.left_out = left_out;
        snapshot.is_partial = is_partial;
        Ok(snapshot)
    }

    /// Reads the footers of the files that may match `filter`. `limit` stops the reading early, as described at [`read_files`].
    pub(super) async fn read(
        &self,
        filter: Option<&dyn PartitionFilter>,
        columns: &[Field],
        limit: (Option<u64>, usize),
    ) -> Result<Vec<ReadFile>> {
        if filter.is_none() && limit.0.is_some() && matches!(self.listed, ListedDirectory::Large(_)) {
            let tree = self.listed.tree();
            let files = tree.files(tree.root(), Walk { files: Some(limit.1), ..Walk::default() }, self.meter);
            return read_files(files, true, limit, self.footers).await;
        }
        let runs = self.listed.select(filter, columns, self.meter).await?;
        let is_of_many = runs.iter().map(FileRun::count).sum::<usize>() > FEW_FILES;
        let files: Vec<_> = runs.into_iter().flat_map(|run| run.files(false)).map(Ok).collect();
        read_files(futures::stream::iter(files).boxed(), is_of_many, limit, self.footers).await
    }
}

fn folder_of(read: &ReadFile) -> &str {
    read.file.object.url().rsplit_once('/').map_or("", |(folder, _)| folder)
}

/// Returns the partition columns, with the declared names and types.
fn pruning_columns(partitions: &[Field], declaration: &Declaration) -> Vec<Field> {
    let declared = declared_fields(declaration, partitions);
    let column = |key: &Field| named(&declared, key.name()).next().or((!declaration.is_complete).then_some(key)).cloned();
    partitions.iter().filter_map(column).collect()
}

/// Returns the snapshot of `files`. Its schema is the declared one, or else is merged from the `opened` files.
pub(super) fn assemble(
    id: u64,
    files: Vec<DataFile>,
    opened: Vec<OpenedFile>,
    mut partitions: Vec<Field>,
    definition: &TableDefinition,
    declaration: Declaration,
) -> Snapshot {
    let is_declared = definition.is_declared();
    let id = if is_declared { xxh3_64_with_seed(definition.to_string().as_bytes(), id) } else { id };
    // A column named `folder_time` in the files takes precedence over the column derived from folders.
    let is_in_files = || opened.iter().any(|(_, head)| position(head.schema.fields(), FOLDER_TIME).is_some());
    partitions.pop_if(|last| TimeLevels::of(last).is_some() && !declaration.is_complete && is_in_files());
    let id = partitions.last().and_then(TimeLevels::of).map_or(id, |_| xxh3_64_with_seed(FOLDER_TIME.as_bytes(), id));
    let names = partitions.iter().map(|field| field.name().clone()).collect();
    let mut snapshot = Snapshot::new(id, files, move || {
        if declaration.is_complete {
            Arc::new(Schema::new(declared_fields(&declaration, &partitions)))
        } else {
            merged(&opened, &partitions, &declaration)
        }
    });
    snapshot.partitions = names;
    snapshot.rules = MappingRules { is_declared, ..MappingRules::default() };
    snapshot
}
