//! One snapshot of an Iceberg table with one of its schemas.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Weak};

use arrow::datatypes::{DataType, FieldRef, Schema};
use datafusion::common::ScalarValue;
use flightcache_datafusion::schema::conflict;
use flightcache_macros::async_impl;
use flightcache_proto::Result;
use flightcache_proto::table::TableSummary;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_64};

use super::deletes::DeleteIndex;
use super::manifest::{FileRanges, MANIFESTS_AT_A_TIME, Manifest, ManifestEntry};
use super::manifest_list::{self, ListedManifest, ManifestRanges, last_field};
use super::metadata::TableMetadata;
use super::ranges::CachingPruner;
use super::transform::{PartitionField, Transform};
use super::{FORMAT, values};
use crate::definition::{PinnedAt, PinnedState};
use crate::formats::versioned::{Cached, MetadataReader, Pruner, Selection, StateHeader, StatedRows, TableState, TableVersion};
use crate::schema::file_rules;
use crate::snapshot::{DataFile, PartitionValues};

/// Estimated memory size of one field of the schema, in bytes.
const FIELD_BYTES: u64 = 512;

pub(super) struct IcebergState {
    header: StateHeader,
    metadata: Arc<TableMetadata>,
    /// The fields by which the table is partitioned with the identity transform, by field id. Each is paired with the name under
    /// which its value appears in a file's partition values.
    identities: HashMap<i32, (String, FieldRef)>,
    data: Vec<ListedManifest>,
    deletes: Arc<[ListedManifest]>,
    deletes_hash: u64,
    /// The URLs of the manifests that lie outside the table's location.
    outside: Vec<String>,
    /// The manifests read so far. The lock guards map operations only.
    read: Mutex<ReadManifests>,
}

/// Weak references to the data manifests that were read for this state, by index. The cache may evict the manifests.
#[derive(Default)]
struct ReadManifests {
    manifests: BTreeMap<usize, Weak<Manifest>>,
    /// The index of the manifest in which a file was last found. Searches start there, because tickets usually name their files
    /// in order.
    last_found: usize,
}

impl ReadManifests {
    /// Returns the index of a manifest that is still in memory and contains the file at `url`.
    fn find(&mut self, url: &str) -> Option<usize> {
        let mut manifests = self.manifests.range(self.last_found..).chain(self.manifests.range(..self.last_found));
        let (&at, _) = manifests.find(|(_, manifest)| manifest.upgrade().is_some_and(|manifest| manifest.find(url).is_some()))?;
        self.last_found = at;
        Some(at)
    }
}

impl IcebergState {
    pub(super) async fn get(
        reader: &MetadataReader,
        metadata: &Arc<TableMetadata>,
        snapshot: Option<i64>,
        schema: i32,
        is_newest: bool,
    ) -> Result<Cached<Self>> {
        let what = format!("state {} {snapshot:?} {schema}{}", metadata.hash, if reader.is_moved() { " moved" } else { "" });
        let id = xxh3_64(format!("{} {what}", metadata.url).as_bytes()).max(1);
        let entry = snapshot.map(|id| metadata.snapshot(id)).transpose()?;
        if let Some(list) = entry.and_then(|entry| entry.manifest_list.as_ref()) {
            reader.object(&metadata.paths.url(list))?;
        }
        let load = |reader: MetadataReader| {
            if is_newest {
                reader.supersede(&metadata.url, &what);
            }
            Self::load(reader, Arc::clone(metadata), id, snapshot, schema)
        };
        let state = reader.cached(&metadata.url, &what, load).await?;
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
        let bytes = manifests.iter().map(ListedManifest::weight_bytes).sum::<u64>()
            + schema.flattened_fields().len() as u64 * FIELD_BYTES;
        let at =
            PinnedAt::Iceberg { metadata_url: metadata.url.clone(), metadata_hash: metadata.hash, snapshot, schema: schema_id };
        let pinned = PinnedState { id, location: metadata.paths.location.clone(), at };
        let header = StateHeader { pinned, identity: metadata.identity, schema: Arc::new(schema), rules, partitions, summary };
        let outside = reader.outside(manifests.iter().map(|manifest| manifest.url.as_str()));
        let (deletes, data): (Vec<_>, Vec<_>) = manifests.into_iter().partition(|manifest| manifest.is_of_deletes);
        let mut deletes_hash = Xxh3Default::new();
        for manifest in &deletes {
            deletes_hash.update(format!("{} {};", manifest.url, manifest.cached_as(&metadata)).as_bytes());
        }
        let deletes_hash = deletes_hash.digest();
        Ok((
            Self { header, metadata, identities, data, deletes: deletes.into(), deletes_hash, outside, read: Mutex::default() },
            bytes,
        ))
    }

    /// Streams the data manifests at the indexes `places`, in that order.
    fn manifests<'a>(&'a self, places: Vec<usize>, reader: &'a MetadataReader) -> BoxStream<'a, Result<Cached<Manifest>>> {
        let read = move |at: usize| async move {
            let manifest = Manifest::get(reader, &self.metadata, &self.data[at]).await?;
            self.read.lock().manifests.insert(at, Arc::downgrade(&manifest.shared()));
            Ok(manifest)
        };
        futures::stream::iter(places).map(read).buffered(MANIFESTS_AT_A_TIME).boxed()
    }

    /// Returns the indexes of the data manifests that may have matching rows.
    fn kept_manifests(&self, pruner: CachingPruner<'_>) -> Vec<usize> {
        let listed = ManifestRanges { manifests: &self.data, specs: &self.metadata.specs };
        let kept = pruner.kept((&self.metadata.url, &format!("state {}", self.header.pinned.id)), &listed);
        if pruner.pruner.is_none() {
            return kept;
        }
        let contents: Vec<String> = kept.iter().map(|&at| self.data[at].cached_as(&self.metadata)).collect();
        let origins: Vec<_> = kept.iter().zip(&contents).map(|(&at, content)| (&*self.data[at].url, &**content)).collect();
        pruner.kept_manifests(&origins).into_iter().map(|at| kept[at]).collect()
    }

    /// Searches the manifests at the indexes `places` for the URLs in `missing`. Removes the URLs that it finds, and returns
    /// their files. Each manifest is read at most once, because the cache may be too small to hold them all.
    async fn find_in<'a>(
        &self,
        places: Vec<usize>,
        missing: &mut HashSet<&'a str>,
        reader: &MetadataReader,
    ) -> Result<Vec<(&'a str, DataFile)>> {
        let mut files = Vec::new();
        let mut manifests = self.manifests(places, reader);
        while !missing.is_empty()
            && let Some(manifest) = manifests.try_next().await?
        {
            let deletes = self.delete_index(reader).await?;
            let entries: Vec<&ManifestEntry> = if missing.len() < manifest.files.len() {
                missing.iter().filter_map(|url| manifest.find(url)).collect()
            } else {
                manifest.files.iter().collect()
            };
            for entry in entries {
                if let Some(url) = missing.take(&*entry.url) {
                    files.push((url, self.data_file(&manifest, self.spec(&manifest)?, entry, deletes.as_ref(), reader)?.0));
                }
            }
        }
        Ok(files)
    }

    async fn delete_index(&self, reader: &MetadataReader) -> Result<Option<Cached<DeleteIndex>>> {
        if self.deletes.is_empty() {
            return Ok(None);
        }
        DeleteIndex::get(reader, &self.metadata, self.deletes_hash, &self.deletes).await.map(Some)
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

    /// Returns the data file of a manifest entry, and the row counts that the manifests state for it.
    fn data_file(
        &self,
        manifest: &Manifest,
        spec: &[PartitionField],
        entry: &ManifestEntry,
        deletes: Option<&Cached<DeleteIndex>>,
        reader: &MetadataReader,
    ) -> Result<(DataFile, StatedRows)> {
        let mut stated = Vec::new();
        for (field, value) in spec.iter().zip(&manifest.partitions[entry.partition]) {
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
        let Some(deletes) = deletes.and_then(|index| index.of_file(&self.metadata, manifest, entry, &file, reader)) else {
            return Ok((file, StatedRows { stored, max_deleted: 0, is_exact: true }));
        };
        let rows = StatedRows { stored, max_deleted: deletes.max_rows(), is_exact: deletes.is_one_vector() };
        file.deleted = Some(Arc::new(deletes));
        Ok((file, rows))
    }
}

/// Computes [`IcebergState::identities`]. Fields of unsupported types are skipped.
fn identity_sources(metadata: &TableMetadata, schema: &Schema) -> HashMap<i32, (String, FieldRef)> {
    let identities = metadata.specs.values().flatten().filter(|field| field.transform == Transform::Identity);
    let ids: HashSet<i32> = identities.filter_map(|field| field.source_id).collect();
    let mut sources = HashMap::new();
    let mut left: Vec<(&FieldRef, bool)> = schema.fields().iter().map(|column| (column, true)).collect();
    while let Some((field, is_column)) = left.pop() {
        match (field.data_type(), last_field(&[field])) {
            (DataType::Struct(fields), _) => left.extend(fields.iter().map(|field| (field, false))),
            (_, Some((id, _))) if ids.contains(&id) && conflict(field).is_none() => {
                let name = if is_column { field.name().clone() } else { file_rules::name_of(id) };
                sources.insert(id, (name, Arc::clone(field)));
            }
            _ => {}
        }
    }
    sources
}

#[async_impl]
impl TableState for IcebergState {
    async fn versions(&self, _: &MetadataReader) -> Result<Vec<TableVersion>> {
        Ok(self.metadata.versions())
    }

    fn header(&self) -> &StateHeader {
        &self.header
    }

    async fn select(&self, pruner: Option<&Pruner>, selection: &mut dyn Selection, reader: &MetadataReader) -> Result<()> {
        let pruner = CachingPruner { pruner, rules: &self.header.rules, reader };
        let kept = self.kept_manifests(pruner);
        let deletes = if kept.is_empty() { None } else { self.delete_index(reader).await? };
        let mut manifests = self.manifests(kept.clone(), reader);
        let mut listed = kept.iter().map(|&at| &self.data[at]);
        while !selection.is_full()
            && let Some((manifest, listed)) = manifests.try_next().await?.zip(listed.next())
        {
            let spec = self.spec(&manifest)?;
            let files = FileRanges { manifest: &manifest, spec };
            for at in pruner.kept((&listed.url, &listed.cached_as(&self.metadata)), &files) {
                if selection.is_full() {
                    break;
                }
                let (file, rows) = self.data_file(&manifest, spec, &manifest.files[at], deletes.as_ref(), reader)?;
                selection.push(file, rows)?;
            }
            tokio::task::coop::consume_budget().await;
        }
        Ok(())
    }

    async fn find(
        &self,
        urls: &[&str],
        pruner: &(dyn Fn() -> Option<Arc<Pruner>> + Sync),
        reader: &MetadataReader,
    ) -> Result<Vec<DataFile>> {
        let mut missing: HashSet<&str> = urls.iter().copied().collect();
        let mut read: Vec<usize> = urls.iter().map_while(|url| self.read.lock().find(url)).collect();
        read.sort_unstable();
        read.dedup();
        let mut files: HashMap<_, _> = self.find_in(read, &mut missing, reader).await?.into_iter().collect();
        if !missing.is_empty() {
            let likely = self.kept_manifests(CachingPruner { pruner: pruner().as_deref(), rules: &self.header.rules, reader });
            let others: Vec<usize> = (0..self.data.len()).filter(|at| likely.binary_search(at).is_err()).collect();
            for places in [likely, others] {
                files.extend(self.find_in(places, &mut missing, reader).await?);
            }
        }
        Ok(urls.iter().map_while(|url| files.get(url).cloned()).collect())
    }
}
