//! Finds the delete files that apply to a data file, and combines them into one bitmap.
//!
//! | kind of delete file | applies to the data files in | if the data file's sequence number is |
//! |---|---|---|
//! | deletion vector | the path that it names, for which position deletes are then ignored | at most the delete file's |
//! | position deletes | its partition | at most the delete file's |
//! | equality deletes | its partition, or all partitions if it is unpartitioned | less than the delete file's |
//!
//! Each data file has one cached bitmap, with a hash of the delete files that it came from. If a snapshot only adds delete files, only
//! those are applied. An older snapshot gets a bitmap of its own.

mod equality;

use std::collections::HashMap;
use std::hash::Hash as _;
use std::sync::Arc;

use arrow::array::AsArray as _;
use arrow::datatypes::{DataType, Field, Int64Type, Schema};
use flightcache_proto::Result;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use roaring::RoaringTreemap;
use xxhash_rust::xxh3::Xxh3Default;

use super::manifest::{DeleteKind, FILE_PATH_ID, MANIFESTS_AT_A_TIME, Manifest, ManifestEntry};
use super::manifest_list::{ListedManifest, PartitionBounds};
use super::metadata::TableMetadata;
use super::transform::{PartitionField, Transform};
use super::{FORMAT, values};
use crate::formats::versioned::{Cached, MetadataReader, read_deletion_vector};
use crate::schema::{MappingRules, with_field_id};
use crate::snapshot::{ColumnMapper, DataFile, DeletedRows, DeletedRowsSource, FileRole, PartitionValues};

/// The field id of `pos` in position delete files.
const POSITION_ID: i32 = 2_147_483_545;
const FILES_AT_A_TIME: usize = 8;

#[derive(Clone, Debug)]
pub(super) struct DeleteFile {
    pub(super) url: Box<str>,
    pub(super) size: u64,
    rows: u64,
    pub(super) sequence: i64,
    pub(super) kind: DeleteKind,
    /// A hash of the other fields.
    hash: u128,
}

/// Identifies a set of delete files, by the sum of their hashes and by their greatest sequence number.
#[derive(Clone, Copy, PartialEq, Eq)]
struct DeleteSet {
    hash: u128,
    sequence: i64,
}

impl DeleteSet {
    fn of<'a>(files: impl Iterator<Item = &'a DeleteFile>) -> Self {
        let add = |set: Self, file: &DeleteFile| Self {
            hash: set.hash.wrapping_add(file.hash),
            sequence: set.sequence.max(file.sequence),
        };
        files.fold(Self { hash: 0, sequence: i64::MIN }, add)
    }
}

/// The rows that some delete files delete in a data file.
type Applied = (DeleteSet, Arc<DeletedRows>);

/// A partition spec's id, and the values of one partition under that spec.
type Partition = (i32, Vec<Option<Box<[u8]>>>);

/// The delete files of a snapshot, indexed by the data files or partitions that they apply to. Snapshots with the same delete
/// manifests share one index.
pub(super) struct DeleteIndex {
    by_data_file: HashMap<String, Arc<Vec<DeleteFile>>>,
    positions: HashMap<Partition, Arc<Vec<DeleteFile>>>,
    /// The equality deletes by partition, or under `None` if they are unpartitioned. Each group has the same key fields.
    equality: HashMap<Option<Partition>, Vec<Arc<equality::Group>>>,
    /// The URLs of the delete files that lie outside the table's location.
    outside: Vec<String>,
}

/// The deletes that apply to one data file.
#[derive(Clone)]
pub(super) struct FileDeletes {
    reader: MetadataReader,
    metadata: Arc<TableMetadata>,
    file: DataFile,
    sequence: i64,
    /// Lists that include the position deletes which apply.
    positions: Vec<Arc<Vec<DeleteFile>>>,
    has_vector: bool,
    equality: Vec<Arc<equality::Group>>,
}

fn partition(metadata: &TableMetadata, manifest: &Manifest, entry: &ManifestEntry) -> Partition {
    let spec = metadata.specs.get(&manifest.spec).into_iter().flatten();
    let value = |(field, value): (&PartitionField, &PartitionBounds)| match field.transform {
        // Some writers state a day as a date, and others as an `int`.
        Transform::Day => Some(values::integer(value.lower.as_deref()?)?.to_le_bytes().into()),
        _ => value.lower.clone(),
    };
    (manifest.spec, spec.zip(&manifest.partitions[entry.partition]).map(value).collect())
}

impl DeleteIndex {
    pub(super) async fn get(
        reader: &MetadataReader,
        metadata: &Arc<TableMetadata>,
        manifests_hash: u64,
        manifests: &Arc<[ListedManifest]>,
    ) -> Result<Cached<Self>> {
        let load = |reader| Self::load(reader, Arc::clone(metadata), Arc::clone(manifests));
        let index = reader.cached(reader.location(), &format!("deletes {manifests_hash}"), load).await?;
        reader.check_all(&index.outside)?;
        Ok(index)
    }

    async fn load(reader: MetadataReader, metadata: Arc<TableMetadata>, listed: Arc<[ListedManifest]>) -> Result<(Self, u64)> {
        let mut by_data_file: HashMap<String, Arc<Vec<_>>> = HashMap::new();
        let mut positions: HashMap<Partition, Arc<Vec<_>>> = HashMap::new();
        let mut by_key: HashMap<(Option<Partition>, Vec<i32>), Vec<_>> = HashMap::new();
        let mut outside = Vec::new();
        let mut bytes = 0;
        let reads = futures::stream::iter(0..listed.len()).map(|at| Manifest::get(&reader, &metadata, &listed[at]));
        let mut manifests = reads.buffered(MANIFESTS_AT_A_TIME).boxed();
        while let Some(manifest) = manifests.try_next().await? {
            let spec = metadata.specs.get(&manifest.spec);
            let spec =
                spec.ok_or_else(|| FORMAT.damaged(&metadata.url, format_args!("it lacks the partition spec {}", manifest.spec)))?;
            let is_partitioned = spec.iter().any(|field| field.transform != Transform::Void);
            outside.extend(reader.outside(manifest.files.iter().map(|entry| &*entry.url)));
            for entry in &manifest.files {
                let Some(kind) = entry.deletes.as_deref() else { continue };
                let ManifestEntry { size, rows, sequence, .. } = *entry;
                let mut hasher = Xxh3Default::new();
                (&entry.url, size, rows, sequence, kind).hash(&mut hasher);
                let file =
                    DeleteFile { url: entry.url.clone(), size, rows, sequence, kind: kind.clone(), hash: hasher.digest128() };
                match kind {
                    DeleteKind::Vector { data_file, .. } | DeleteKind::Positions { data_file: Some(data_file) } => {
                        Arc::make_mut(by_data_file.entry(data_file.clone()).or_default()).push(file);
                    }
                    DeleteKind::Positions { data_file: None } => {
                        Arc::make_mut(positions.entry(partition(&metadata, &manifest, entry)).or_default()).push(file);
                    }
                    DeleteKind::Equality { ids } => {
                        by_key
                            .entry((is_partitioned.then(|| partition(&metadata, &manifest, entry)), ids.clone()))
                            .or_default()
                            .push(file);
                    }
                }
                bytes += 2 * entry.weight_bytes() as u64;
            }
            reader.check_size(&metadata.url, bytes)?;
        }
        drop(manifests);
        let mut equality: HashMap<_, Vec<_>> = HashMap::new();
        for ((partition, ids), files) in by_key {
            equality.entry(partition).or_default().push(Arc::new(equality::Group::new(ids, files)));
        }
        for groups in equality.values_mut() {
            groups.sort_by(|a, b| a.ids.cmp(&b.ids));
        }
        Ok((Self { by_data_file, positions, equality, outside }, bytes))
    }

    /// Returns the deletes that apply to a data file, or `None` if there are none.
    pub(super) fn of_file(
        &self,
        metadata: &Arc<TableMetadata>,
        manifest: &Manifest,
        entry: &ManifestEntry,
        file: &DataFile,
        reader: &MetadataReader,
    ) -> Option<FileDeletes> {
        let partition = partition(metadata, manifest, entry);
        let named = self.by_data_file.get(&*entry.url);
        let has_vector =
            named.is_some_and(|named| named.iter().any(|delete| delete.is_vector() && delete.sequence >= entry.sequence));
        let positions = named.into_iter().chain(self.positions.get(&partition)).cloned().collect();
        let groups = self.equality.get(&None).into_iter().chain(self.equality.get(&Some(partition))).flatten();
        let equality = groups.filter(|group| !group.after(entry.sequence).is_empty()).cloned().collect();
        let (reader, metadata) = (reader.clone(), Arc::clone(metadata));
        let deletes =
            FileDeletes { reader, metadata, file: file.clone(), sequence: entry.sequence, positions, has_vector, equality };
        Some(deletes).filter(|deletes| deletes.files().next().is_some())
    }
}

impl DeleteFile {
    fn is_vector(&self) -> bool {
        matches!(self.kind, DeleteKind::Vector { .. })
    }
}

impl FileDeletes {
    fn positions(&self) -> impl Iterator<Item = &DeleteFile> {
        let listed = self.positions.iter().flat_map(|files| files.iter());
        listed.filter(|delete| delete.sequence >= self.sequence && delete.is_vector() == self.has_vector)
    }

    fn files(&self) -> impl Iterator<Item = &DeleteFile> {
        self.positions().chain(self.equality.iter().flat_map(|group| group.after(self.sequence)))
    }

    /// Returns an upper bound on the number of deleted rows.
    pub(super) fn max_rows(&self) -> u64 {
        if self.equality.is_empty() { self.positions().map(|delete| delete.rows).fold(0, u64::saturating_add) } else { u64::MAX }
    }

    /// Returns whether the deletes are a single deletion vector. Only then is [`Self::max_rows`] exact, because position deletes
    /// may repeat a row, or name rows of other files.
    pub(super) fn is_one_vector(&self) -> bool {
        self.equality.is_empty() && self.has_vector && self.positions().count() == 1
    }

    /// Applies all delete files, or only the new ones if those of `earlier` are exactly the older ones.
    async fn apply(self, set: DeleteSet, rows: u64, earlier: Option<Applied>) -> Result<(Applied, u64)> {
        let earlier = earlier.filter(|(old, _)| *old == DeleteSet::of(self.files().filter(|file| file.sequence <= old.sequence)));
        let applied = earlier.as_ref().map_or(i64::MIN, |(old, _)| old.sequence);
        let new: Vec<&DeleteFile> = self.positions().filter(|file| file.sequence > applied).collect();
        let mut deleted = RoaringTreemap::new();
        let mut reads =
            futures::stream::iter(0..new.len()).map(|at| self.positions_of(new[at])).buffer_unordered(FILES_AT_A_TIME).boxed();
        while let Some(positions) = reads.try_next().await? {
            deleted |= positions;
        }
        for group in &self.equality {
            deleted |= group.matches(&self.reader, &self.metadata, &self.file, self.sequence.max(applied)).await?;
        }
        let deleted = match earlier {
            Some((_, earlier)) if deleted.is_empty() => earlier,
            Some((_, earlier)) => Arc::new(earlier.and(deleted)),
            None => Arc::new(DeletedRows::at(deleted, rows)),
        };
        let bytes = deleted.weight_bytes() as u64;
        Ok(((set, deleted), bytes))
    }

    async fn positions_of(&self, delete: &DeleteFile) -> Result<RoaringTreemap> {
        let Self { reader, metadata, file, .. } = self;
        if let DeleteKind::Vector { offset, length, .. } = delete.kind {
            let bytes = reader.read_range(&reader.object(&delete.url)?, offset..offset + length).await?;
            return read_deletion_vector(&bytes, delete.rows).map_err(|why| FORMAT.damaged(&delete.url, why));
        }
        let delete_file =
            reader.data_file(metadata.identity, &delete.url, delete.size, PartitionValues::Stated(Arc::default()))?;
        let what = format!("positions {} {}", metadata.identity, delete.size);
        let positions =
            reader.cached(&delete.url, &what, |reader| read_positions(reader, Arc::clone(metadata), delete_file)).await?;
        Ok(positions.get(file.object.url()).cloned().unwrap_or_default())
    }
}

impl DeletedRowsSource for FileDeletes {
    fn load(&self, rows: u64) -> BoxFuture<'_, Result<Arc<DeletedRows>>> {
        async move {
            let url = self.file.object.url();
            DeletedRows::check_rows(url, rows)?;
            let set = DeleteSet::of(self.files());
            let mut what = format!("deleted rows {} {:?} {rows}", self.metadata.identity, self.file.size);
            if self.reader.resident::<Applied>(url, &what).is_some_and(|newest| newest.0.sequence > set.sequence) {
                what = format!("{what} {}", set.hash);
            }
            let apply = |_, earlier: Option<Cached<Applied>>| self.clone().apply(set, rows, earlier.as_deref().cloned());
            let applied = self.reader.cached_if(url, &what, |applied: &Applied| applied.0 == set, apply).await;
            Ok(Arc::clone(&applied.map_err(|error| self.reader.outdated(error))?.1))
        }
        .boxed()
    }
}

/// Reads a position delete file. Returns the deleted positions by the URL of their data file, and their memory size in bytes.
async fn read_positions(
    reader: MetadataReader,
    table: Arc<TableMetadata>,
    file: DataFile,
) -> Result<(HashMap<String, RoaringTreemap>, u64)> {
    let url = file.object.shared_url();
    let field = |name: &str, data_type: DataType, id: i32| with_field_id(Field::new(name, data_type, false), id.into());
    let schema = Schema::new(vec![field("file_path", DataType::Utf8, FILE_PATH_ID), field("pos", DataType::Int64, POSITION_ID)]);
    let rules = MappingRules { by_field_id: true, is_declared: true, ..MappingRules::default() };
    let mut batches = reader.files().rows(file, ColumnMapper::new(Arc::new(schema), rules), FileRole::Deletes);
    let mut by_data_file: HashMap<String, RoaringTreemap> = HashMap::new();
    let mut bytes = 0;
    while let Some(batch) = batches.try_next().await.map_err(|error| FORMAT.of_delete_file(error))? {
        let paths = batch.column(0).as_string::<i32>();
        let positions = batch.column(1).as_primitive::<Int64Type>().values();
        let mut start = 0;
        while start < positions.len() {
            let path = paths.value(start);
            let end = (start..positions.len()).find(|&row| paths.value(row) != path).unwrap_or(positions.len());
            if positions[start..end].iter().any(|&position| position < 0) {
                return Err(FORMAT.damaged(&url, "a deleted position is negative"));
            }
            let of_file = by_data_file.entry(table.paths.url(path)).or_insert_with_key(|path| {
                bytes += path.len() as u64 + 256;
                RoaringTreemap::new()
            });
            of_file.extend(positions[start..end].iter().map(|&position| position as u64));
            bytes += 2 * (end - start) as u64;
            start = end;
        }
        reader.check_size(&url, bytes)?;
    }
    Ok((by_data_file, bytes))
}
