//! The snapshot of a listed directory for one scan: which footers are read, and which of those files the scan gets.

use arrow::datatypes::Field;
use flightcache_base::telemetry::meter::LEFT_OUT;
use flightcache_datafusion::schema::conflict;
use flightcache_proto::Result;
use futures::StreamExt as _;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::footers::{ReadFile, opened, read_end, read_ends, read_files};
use super::foreign::explained;
use super::keys::{NOT_PARQUET, no_files};
use super::partitions::{as_in_files, check_fit, directories};
use super::prefix::ListedDirectory;
use super::schema::{OpenedFile, declared_fields};
use super::tree::{FileRun, Walk};
use super::{FEW_FILES, assemble};
use crate::definition::{Declaration, TableDefinition};
use crate::field_names::position;
use crate::{FooterReader, PartitionFilter, Snapshot, Wanted};

/// What a table's first and last file are to a snapshot's schema.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ends {
    /// They count only if the scan needs them.
    Skipped,
    /// It has their columns, even if the scan needs neither.
    Read,
    /// It has their columns and no others, as a planner has been told so before it knew its filters.
    Alone,
}

impl ListedDirectory {
    /// Whether its columns come from its sample where those of a smaller table come from all files.
    pub(crate) async fn has_sampled_schema(&self, definition: &TableDefinition, footers: &dyn FooterReader) -> Result<bool> {
        let is_inferred = !definition.full_schema && !self.has_full_schema() && !definition.declaration()?.is_complete;
        Ok(is_inferred && self.is_above_limit(footers.meter()).await?)
    }

    /// Lists the folders that a filter keeps, as a snapshot would.
    pub(super) async fn list_for(
        &self,
        definition: &TableDefinition,
        filter: Option<&dyn PartitionFilter>,
        footers: &dyn FooterReader,
    ) -> Result<()> {
        if self.sample().is_some() {
            self.select(filter, &pruning_columns(self.partitions(definition), &definition.declaration()?), footers.meter())
                .await?;
            if filter.is_none() {
                self.correct_for_all_files(definition, None, footers).await?;
            }
            self.warn(footers.meter());
        }
        Ok(())
    }

    /// Corrects the sample for a request that opens all files, and reads the rows of those that `filter` keeps.
    async fn correct_for_all_files(
        &self,
        definition: &TableDefinition,
        filter: Option<&dyn PartitionFilter>,
        footers: &dyn FooterReader,
    ) -> Result<()> {
        self.list_all_keys(footers.meter()).await?;
        if definition.full_schema || self.has_full_schema() {
            self.type_all_keys(footers.meter()).await?;
        } else if !self.defers_key_types() {
            Box::pin(self.fit_key_types(definition, filter, footers)).await?;
        }
        Ok(())
    }

    /// Takes the types of the whole listing if a file that `filter` keeps does not fit the sample's. Returns whether it did.
    pub(super) async fn fit_key_types(
        &self,
        definition: &TableDefinition,
        filter: Option<&dyn PartitionFilter>,
        footers: &dyn FooterReader,
    ) -> Result<bool> {
        let Some(sample) = self.sample().filter(|_| self.has_misfit_keys()) else { return Ok(false) };
        let columns = pruning_columns(self.partitions(definition), &definition.declaration()?);
        let runs = self.select(filter, &columns, footers.meter()).await?;
        let mut paths = Vec::new();
        for run in &runs {
            let kept = directories(&run.listed.listing, run.range()).filter(|files| run.within(files.clone()).count() > 0);
            paths.extend(kept.map(|files| run.listed.listing.path_in_source(files.start)));
        }
        let fits = sample.misfits(paths.into_iter()).is_empty();
        Ok(!fits && self.type_all_keys(footers.meter()).await?)
    }

    /// Lists a large table whole if its declared columns leave the type of a partition column open. The schema of such a table is
    /// announced before any scan could correct it.
    pub(crate) async fn type_declared_keys(&self, definition: &TableDefinition, footers: &dyn FooterReader) -> Result<()> {
        let is_open = |field: &Field| field.data_type().is_null() && conflict(field).is_none();
        if self.sample().is_some() && definition.declaration().is_ok_and(|it| it.is_complete && it.fields.iter().any(is_open)) {
            self.type_all_keys(footers.meter()).await?;
        }
        Ok(())
    }

    /// Makes the snapshot of one scan. It starts over if the partition columns of a large table were corrected meanwhile.
    pub(super) async fn snapshot(
        &self,
        definition: &TableDefinition,
        wanted: Wanted<'_>,
        ends: Ends,
        footers: &dyn FooterReader,
    ) -> Result<Snapshot> {
        loop {
            let id = self.id();
            let snapshot = self.try_snapshot(definition, wanted, ends, footers).await;
            if self.id() == id {
                return snapshot;
            }
        }
    }

    async fn try_snapshot(
        &self,
        definition: &TableDefinition,
        mut wanted: Wanted<'_>,
        mut ends: Ends,
        footers: &dyn FooterReader,
    ) -> Result<Snapshot> {
        let declaration = definition.declaration()?;
        let filter = wanted.filter.filter(|_| !self.partitions(definition).is_empty());
        if (definition.full_schema || self.has_full_schema()) && !declaration.is_complete {
            wanted = Wanted { names_columns: false, rows: None, ..wanted };
        } else if !wanted.names_columns && filter.is_some() && self.has_sampled_schema(definition, footers).await? {
            (wanted.names_columns, ends) = (true, Ends::Read);
        }
        let first_filter = filter.filter(|_| declaration.is_complete || wanted.names_columns);
        let assumed = pruning_columns(self.partitions(definition), &declaration);
        // These files only tell columns. They may be of other listings than the scan's.
        let mut others = if ends == Ends::Skipped { Vec::new() } else { read_ends(self, footers).await? };
        // The last file counts among the few.
        let limit = (wanted.rows, FEW_FILES - usize::from(ends != Ends::Skipped));
        let mut scanned = match wanted.rows {
            Some(0) if ends != Ends::Skipped => Vec::new(),
            _ => self.read(first_filter, &assumed, limit, footers).await?,
        };
        // Without any file, nothing would tell the types of the scan's columns.
        if !declaration.is_complete && others.iter().chain(&scanned).all(|read| read.head.is_err()) {
            others.extend(read_end(self, false, |read| read.head.is_ok(), footers).await?);
        }
        let told_by_ends = opened(&others);
        if filter.is_some() && (first_filter.is_some() || others.iter().chain(&scanned).any(|read| read.head.is_err())) {
            let columns = as_in_files(&assumed, &opened(scanned.iter().chain(&others)), declaration.is_complete);
            if first_filter.is_none() || columns != assumed {
                others.append(&mut scanned);
                scanned = self.read(filter, &columns, limit, footers).await?;
            }
        }
        let mut opened = opened(scanned.iter().chain(&others));
        let (left_out, foreign) = self.left_out();
        self.warn(footers.meter());
        if opened.is_empty() && !declaration.is_complete {
            return Err(match others.into_iter().chain(scanned).find_map(|read| Some((read.head.err()?, read.file))) {
                Some((error, file)) => explained(error, &file, footers).await,
                None => no_files(self.url(), &left_out, &foreign),
            });
        }
        let mut id = self.id();
        let is_partial = if let Some(sample) = self.sample() {
            let is_typed = |column: &Field, declared: &Field| {
                declared.name().to_lowercase() == column.name().to_lowercase() && !declared.data_type().is_null()
            };
            let is_inferred = |column: &Field| !declaration.fields.iter().any(|declared| is_typed(column, declared));
            let is_partial = first_filter.is_some() || wanted.rows.is_some();
            if !declaration.is_complete && is_partial {
                let folders = scanned.chunk_by(|a, b| folder_of(a) == folder_of(b));
                let mut misfits = sample.misfits(folders.map(|same| same[0].file.object.path_in_source()));
                misfits.retain(is_inferred);
                if misfits.iter().any(|key| sample.key(key.name()).is_some()) {
                    self.type_all_keys(footers.meter()).await?;
                } else if !misfits.is_empty() {
                    self.list_all_keys(footers.meter()).await?;
                }
            } else if !declaration.is_complete {
                self.correct_for_all_files(definition, filter, footers).await?;
            }
            let mut inferred = assumed.clone();
            inferred.retain(is_inferred);
            for same in scanned.chunk_by(|a, b| folder_of(a) == folder_of(b)) {
                check_fit(&sample.columns, &inferred, &same[0].file, same[0].head.as_deref().ok())?;
                id = xxh3_64_with_seed(&same[0].listing_id.to_le_bytes(), id);
            }
            is_partial
        } else {
            let mut read: Vec<&str> = scanned.iter().chain(&others).map(|read| read.file.object.url()).collect();
            read.sort_unstable();
            read.dedup();
            read.len() + left_out.get(NOT_PARQUET).map_or(0, |&files| files as usize) < self.chosen.files
        };
        if ends == Ends::Alone {
            self.warn_of_lost_columns(&told_by_ends, &opened, self.partitions(definition), &declaration, footers);
            opened = told_by_ends;
        }
        let is_partial = is_partial && !declaration.is_complete;
        let files = scanned.into_iter().map(|read| read.file).collect();
        let mut snapshot = assemble(id, files, opened, self.partitions(definition).to_vec(), definition, declaration);
        snapshot.left_out = left_out;
        snapshot.is_partial = is_partial;
        Ok(snapshot)
    }

    /// Reads the footers of the files that may match a filter, up to a limit of [`read_files`].
    pub(super) async fn read(
        &self,
        filter: Option<&dyn PartitionFilter>,
        columns: &[Field],
        limit: (Option<u64>, usize),
        footers: &dyn FooterReader,
    ) -> Result<Vec<ReadFile>> {
        if filter.is_none() && limit.0.is_some() && self.sample().is_some() {
            let files = self.tree.files(self.tree.root(), Walk { files: Some(limit.1), ..Walk::default() }, footers.meter());
            return read_files(files, true, limit, footers).await;
        }
        let runs = self.select(filter, columns, footers.meter()).await?;
        let is_of_many = runs.iter().map(FileRun::count).sum::<usize>() > FEW_FILES;
        let files: Vec<_> = runs.into_iter().flat_map(|run| run.files(false)).map(Ok).collect();
        read_files(futures::stream::iter(files).boxed(), is_of_many, limit, footers).await
    }

    fn warn_of_lost_columns(
        &self,
        told: &[OpenedFile],
        read: &[OpenedFile],
        partitions: &[Field],
        declared: &Declaration,
        footers: &dyn FooterReader,
    ) {
        let is_known = |name: &String| {
            told.iter().any(|(_, head)| position(head.schema.fields(), name).is_some())
                || partitions.iter().chain(&declared.fields).any(|field| field.name().eq_ignore_ascii_case(name))
        };
        let schemas = read.chunk_by(|(_, a), (_, b)| a.schema.fields().as_ptr() == b.schema.fields().as_ptr());
        let lost = schemas.map(|same| &same[0]).find_map(|(file, head)| {
            head.schema.fields().iter().find(|field| !is_known(field.name())).map(|field| (file.object.url(), field.name()))
        });
        if let Some((file, column)) = lost {
            let message = format!(
                "column {column:?} of {file} is left out, as the first and the last file of {} lack it; declare the table's columns",
                self.url()
            );
            footers.meter().warn_of_table(self.url(), LEFT_OUT, file, &message);
        }
    }
}

fn folder_of(read: &ReadFile) -> &str {
    read.file.object.url().rsplit_once('/').map_or("", |(folder, _)| folder)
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
