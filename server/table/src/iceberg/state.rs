//! One snapshot of an Iceberg table with one of its schemas.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arrow::datatypes::{DataType, Field, FieldRef, Schema};
use datafusion::common::ScalarValue;
use flightcache_datafusion::schema::conflict;
use flightcache_proto::Result;
use flightcache_proto::table::TableSummary;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use xxhash_rust::xxh3::xxh3_64;

use super::deletes::DeleteIndex;
use super::manifest::{FileRanges, MANIFESTS_AT_A_TIME, Manifest, ManifestEntry};
use super::manifest_list::{self, ListedManifest, ManifestRanges, last_field};
use super::metadata::TableMetadata;
use super::transform::{PartitionField, Transform};
use super::{FORMAT, values};
use crate::nested_partitions;
use crate::rules::field_id;
use crate::versioned::{
    Cached, Containers, MetadataReader, Nulls, PinnedAt, PinnedState, Pruner, Selection, StateHeader, StatedRows, TableState,
    ValueRange, path_hash,
};
use crate::{DataFile, FieldNames, MappingRules, PartitionValues};

/// Estimated bytes of a field of the schema, and of a file in the index.
const FIELD_BYTES: u64 = 512;
const INDEXED_FILE_BYTES: u64 = 40;
const MAX_INDEXED_FILES: u64 = 1 << 20;

pub(super) struct IcebergState {
    header: StateHeader,
    metadata: Arc<TableMetadata>,
    /// The sources of identity partitions by field id, each with the name under which files state its value.
    identities: HashMap<i32, (String, FieldRef)>,
    data: Vec<ListedManifest>,
    deletes: Arc<[ListedManifest]>,
    /// The manifests that lie outside the table's location.
    outside: Vec<String>,
    /// The lock guards map operations only.
    index: Mutex<FileIndex>,
}

/// Where the files of the manifests that were read so far are. Tickets name files by URL.
struct FileIndex {
    /// The place of a file's manifest, and its place there.
    places: HashMap<[u8; 16], (u32, u32)>,
    is_indexed: Vec<bool>,
}

/// Ranges of a table with a name mapping. A file that has no column of a mapped name yields the default or NULL, whatever its manifest states.
struct MaybeUnmapped<'a> {
    stated: &'a dyn Containers,
    rules: &'a MappingRules,
}

impl MaybeUnmapped<'_> {
    fn has_default(&self, path: &[&Field]) -> bool {
        path.iter().filter_map(|field| field_id(field)).any(|id| self.rules.defaults.contains_key(id))
    }
}

impl Containers for MaybeUnmapped<'_> {
    fn count(&self) -> usize {
        self.stated.count()
    }

    fn ranges(&self, path: &[&Field]) -> Vec<ValueRange> {
        if self.has_default(path) {
            return vec![ValueRange::default(); self.count()];
        }
        let mut ranges = self.stated.ranges(path);
        ranges.iter_mut().filter(|range| range.nulls == Nulls::None).for_each(|range| range.nulls = Nulls::Unknown);
        ranges
    }

    fn lacks(&self, path: &[&Field], values: &HashSet<ScalarValue>) -> Option<Vec<bool>> {
        self.stated.lacks(path, values).filter(|_| !self.has_default(path))
    }
}

impl IcebergState {
    pub(super) async fn get(
        reader: &MetadataReader,
        metadata: &Arc<TableMetadata>,
        snapshot: Option<i64>,
        schema: i32,
    ) -> Result<Cached<Self>> {
        let what = format!("state {} {snapshot:?} {schema}{}", metadata.hash, if reader.is_moved() { " moved" } else { "" });
        let id = xxh3_64(format!("{} {what}", metadata.url).as_bytes()).max(1);
        let entry = snapshot.map(|id| metadata.snapshot(id)).transpose()?;
        if let Some(list) = entry.and_then(|entry| entry.manifest_list.as_ref()) {
            reader.object(&metadata.paths.url(list))?;
        }
        let state =
            reader.cached(&metadata.url, &what, |reader| Self::load(reader, Arc::clone(metadata), id, snapshot, schema)).await?;
        reader.check_all(&state.outside)?;
        Ok(state)
    }

    async fn load(
        reader: MetadataReader,
        metadata: Arc<TableMetadata>,
        id: u64,
        snapshot: Option<i64>,
        schema_id: i32,
    ) -> Result<(Self, u64)> {
        let fields = &metadata.schema(schema_id)?.fields;
        let (schema, rules) = metadata.to_arrow(fields)?;
        let entry = snapshot.map(|id| metadata.snapshot(id)).transpose()?;
        let manifests = match entry {
            Some(entry) => manifest_list::read(&reader, &metadata, entry).await?,
            None => Vec::new(),
        };
        let source =
            |field: &PartitionField| fields.iter().find(|column| Some(column.id) == field.source_id).map(|column| &column.name);
        let identities = identity_sources(&metadata, &schema);
        let is_identity = |column: &&FieldRef| last_field(&[column]).is_some_and(|(id, _)| identities.contains_key(&id));
        let mut partitions: Vec<String> =
            schema.fields().iter().filter(is_identity).map(|column| column.name().clone()).collect();
        partitions.sort_unstable();
        let partitioning =
            metadata.specs.get(&metadata.default_spec).into_iter().flatten().filter(|field| field.transform != Transform::Void);
        let summary = TableSummary {
            format: "iceberg".to_owned(),
            location: metadata.paths.location.clone(),
            snapshot: snapshot.map(|id| id.to_string()),
            committed_at_ms: entry.map(|entry| entry.timestamp_ms),
            partitioning: partitioning.map(|field| field.transform.of_column(source(field).unwrap_or(&field.name))).collect(),
            ..TableSummary::default()
        };
        let files = manifests.iter().filter_map(|manifest| manifest.files).fold(0, u64::saturating_add).min(MAX_INDEXED_FILES);
        let bytes = manifests.iter().map(ListedManifest::weight_bytes).sum::<u64>()
            + schema.flattened_fields().len() as u64 * FIELD_BYTES
            + files * INDEXED_FILE_BYTES;
        let at =
            PinnedAt::Iceberg { metadata_url: metadata.url.clone(), metadata_hash: metadata.hash, snapshot, schema: schema_id };
        let pinned = PinnedState { id, location: metadata.paths.location.clone(), at };
        let header = StateHeader { pinned, identity: metadata.identity, schema: Arc::new(schema), rules, partitions, summary };
        let outside = reader.outside(manifests.iter().map(|manifest| manifest.url.as_str()));
        let (deletes, data): (Vec<_>, Vec<_>) = manifests.into_iter().partition(|manifest| manifest.is_of_deletes);
        let index = Mutex::new(FileIndex { places: HashMap::new(), is_indexed: vec![false; data.len()] });
        Ok((Self { header, metadata, identities, data, deletes: deletes.into(), outside, index }, bytes))
    }

    /// The data manifests at these places, in that order. Their files are indexed.
    fn manifests<'a>(&'a self, places: Vec<usize>, reader: &'a MetadataReader) -> BoxStream<'a, Result<Cached<Manifest>>> {
        let read = move |at: usize| async move {
            let manifest = Manifest::get(reader, &self.metadata, &self.data[at]).await?;
            let mut index = self.index();
            if !std::mem::replace(&mut index.is_indexed[at], true) {
                let places = manifest.files.iter().enumerate().map(|(row, file)| (path_hash(&file.url), (at as u32, row as u32)));
                index.places.extend(places);
            }
            drop(index);
            Ok(manifest)
        };
        futures::stream::iter(places).map(read).buffered(MANIFESTS_AT_A_TIME).boxed()
    }

    async fn delete_index(&self, reader: &MetadataReader) -> Result<Option<Cached<DeleteIndex>>> {
        if self.deletes.is_empty() {
            return Ok(None);
        }
        DeleteIndex::get(reader, &self.metadata, self.header.pinned.id, &self.deletes).await.map(Some)
    }

    fn spec(&self, manifest: &Manifest) -> Result<&[PartitionField]> {
        let fits = |spec: &&Vec<PartitionField>| {
            let is_void = spec.iter().all(|field| field.transform == Transform::Void);
            is_void || manifest.partitions.iter().all(|tuple| tuple.len() == spec.len())
        };
        let spec = self.metadata.specs.get(&manifest.spec).filter(fits);
        let invalid =
            || FORMAT.damaged(&self.metadata.url, format_args!("a manifest does not fit the partition spec {}", manifest.spec));
        spec.map(Vec::as_slice).ok_or_else(invalid)
    }

    /// A data file, and what the manifests say of its rows.
    fn data_file(
        &self,
        manifest: &Manifest,
        entry: &ManifestEntry,
        deletes: Option<&Cached<DeleteIndex>>,
        reader: &MetadataReader,
    ) -> Result<(DataFile, StatedRows)> {
        let mut stated = Vec::new();
        for (field, value) in self.spec(manifest)?.iter().zip(&manifest.partitions[entry.partition]) {
            let source = field.source_id.filter(|_| field.transform == Transform::Identity);
            let Some((name, column)) = source.and_then(|id| self.identities.get(&id)) else { continue };
            let value = match &value.lower {
                Some(bytes) => values::from_bytes(bytes, column.data_type()),
                None => ScalarValue::try_from(column.data_type()).ok(),
            };
            let invalid = || {
                FORMAT.damaged(&entry.url, format_args!("its partition value is not of the type of column {:?}", column.name()))
            };
            stated.push((name.clone(), value.ok_or_else(invalid)?));
        }
        let mut file = reader.data_file(self.header.identity, &entry.url, entry.size, PartitionValues::Stated(stated.into()))?;
        let stored = Some(entry.rows);
        let Some(deletes) = deletes.and_then(|index| index.of_file(manifest, entry, &file, reader)) else {
            return Ok((file, StatedRows { stored, max_deleted: 0, is_exact: true }));
        };
        let rows = StatedRows { stored, max_deleted: deletes.max_rows(), is_exact: deletes.is_one_vector() };
        file.deleted = Some(Arc::new(deletes));
        Ok((file, rows))
    }

    /// The places of the manifests or files that may have matching rows.
    fn kept(&self, pruner: Option<&Pruner>, stated: &dyn Containers) -> Vec<usize> {
        match &self.header.rules.by_name {
            FieldNames::Mapped(_) => Pruner::kept(pruner, &MaybeUnmapped { stated, rules: &self.header.rules }),
            _ => Pruner::kept(pruner, stated),
        }
    }

    fn index(&self) -> MutexGuard<'_, FileIndex> {
        self.index.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// See [`IcebergState::identities`]. Fields whose type is not supported are left out.
fn identity_sources(metadata: &TableMetadata, schema: &Schema) -> HashMap<i32, (String, FieldRef)> {
    let identities = metadata.specs.values().flatten().filter(|field| field.transform == Transform::Identity);
    let ids: HashSet<i32> = identities.filter_map(|field| field.source_id).collect();
    let mut sources = HashMap::new();
    let mut left: Vec<(&FieldRef, bool)> = schema.fields().iter().map(|column| (column, true)).collect();
    while let Some((field, is_column)) = left.pop() {
        match (field.data_type(), last_field(&[field])) {
            (DataType::Struct(fields), _) => left.extend(fields.iter().map(|field| (field, false))),
            (_, Some((id, _))) if ids.contains(&id) && conflict(field).is_none() => {
                let name = if is_column { field.name().clone() } else { nested_partitions::name_of(id) };
                sources.insert(id, (name, Arc::clone(field)));
            }
            _ => {}
        }
    }
    sources
}

impl TableState for IcebergState {
    fn header(&self) -> &StateHeader {
        &self.header
    }

    fn select<'a>(
        &'a self,
        pruner: Option<&'a Pruner>,
        selection: &'a mut dyn Selection,
        reader: &'a MetadataReader,
    ) -> BoxFuture<'a, Result<()>> {
        async move {
            let kept = self.kept(pruner, &ManifestRanges { manifests: &self.data, specs: &self.metadata.specs });
            let deletes = if kept.is_empty() { None } else { self.delete_index(reader).await? };
            let mut manifests = self.manifests(kept, reader);
            while !selection.is_full()
                && let Some(manifest) = manifests.try_next().await?
            {
                for at in self.kept(pruner, &FileRanges { manifest: &manifest, spec: self.spec(&manifest)? }) {
                    if selection.is_full() {
                        break;
                    }
                    let (file, rows) = self.data_file(&manifest, &manifest.files[at], deletes.as_ref(), reader)?;
                    selection.push(file, rows)?;
                }
                tokio::task::coop::consume_budget().await;
            }
            Ok(())
        }
        .boxed()
    }

    fn find<'a>(&'a self, url: &'a str, reader: &'a MetadataReader) -> BoxFuture<'a, Result<Option<DataFile>>> {
        async move {
            let hash = path_hash(url);
            let place = || self.index().places.get(&hash).copied();
            if place().is_none() {
                let unread: Vec<usize> =
                    self.index().is_indexed.iter().enumerate().filter(|(_, is)| !**is).map(|(at, _)| at).collect();
                let mut manifests = self.manifests(unread, reader);
                while place().is_none() && manifests.try_next().await?.is_some() {}
            }
            let Some((at, row)) = place() else { return Ok(None) };
            let manifest = Manifest::get(reader, &self.metadata, &self.data[at as usize]).await?;
            let Some(entry) = manifest.files.get(row as usize).filter(|entry| *entry.url == *url) else { return Ok(None) };
            let deletes = self.delete_index(reader).await?;
            Ok(Some(self.data_file(&manifest, entry, deletes.as_ref(), reader)?.0))
        }
        .boxed()
    }
}
