//! The manifests of a snapshot, and the ranges of their partition values.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use arrow::datatypes::Field;
use datafusion::common::ScalarValue;
use flightcache_proto::Result;

use super::avro::{self, Record};
use super::metadata::{SnapshotEntry, TableMetadata};
use super::paths::Paths;
use super::transform::{PartitionField, Transform, bucket_hash};
use super::{FORMAT, values};
use crate::formats::versioned::{Containers, MetadataReader, Nulls, ValueRange};
use crate::schema::field_id;

/// A manifest's entry in a manifest list.
#[derive(Clone, Debug, Default)]
pub(super) struct ListedManifest {
    pub(super) url: String,
    pub(super) length: u64,
    /// The id of the manifest's partition spec, or `None` if only the manifest itself states it.
    pub(super) spec: Option<i32>,
    pub(super) is_of_deletes: bool,
    /// The manifest's sequence number, which its entries inherit if they have none.
    pub(super) sequence: i64,
    /// Number of live entries in the manifest, if the list states it.
    pub(super) files: Option<u64>,
    /// The bounds for each field of the manifest's partition spec. Empty if the list states no bounds.
    partitions: Vec<PartitionBounds>,
}

/// The range of a partition field's values in a manifest or a file.
#[derive(Clone, Debug)]
pub(super) struct PartitionBounds {
    pub(super) lower: Option<Box<[u8]>>,
    pub(super) upper: Option<Box<[u8]>>,
    pub(super) nulls: Nulls,
    /// Whether the field may also have NaN values, which the bounds do not cover.
    pub(super) may_omit_nan: bool,
}

/// Exposes the partition value ranges of manifests for pruning.
pub(super) struct ManifestRanges<'a> {
    pub(super) manifests: &'a [ListedManifest],
    pub(super) specs: &'a HashMap<i32, Vec<PartitionField>>,
}

/// Reads a snapshot's manifest list, and returns the manifests that have live entries, oldest first.
pub(super) async fn read(
    reader: &MetadataReader,
    metadata: &Arc<TableMetadata>,
    snapshot: &SnapshotEntry,
) -> Result<Vec<ListedManifest>> {
    if snapshot.key_id.is_some() {
        return Err(FORMAT.unsupported(reader.location(), "it uses encryption"));
    }
    let Some(list) = &snapshot.manifest_list else {
        let paths =
            snapshot.manifests.as_ref().ok_or_else(|| FORMAT.damaged(reader.location(), "a snapshot has no manifest list"))?;
        return Ok(paths
            .iter()
            .rev()
            .map(|path| ListedManifest { url: metadata.paths.url(path), ..ListedManifest::default() })
            .collect());
    };
    let object = reader.object(&metadata.paths.url(list))?;
    let file = reader.read(&object).await?;
    let url = object.shared_url();
    let limits = reader.clone();
    let metadata = Arc::clone(metadata);
    let parse = move || {
        let mut manifests = Vec::new();
        let mut bytes = 0;
        avro::for_each(&url, &file.bytes, |record| {
            let manifest = ListedManifest::of(record, &url, &metadata.paths)?;
            bytes += manifest.weight_bytes();
            manifests.push(manifest);
            limits.check_size(&url, bytes)
        })?;
        Ok(manifests)
    };
    let mut manifests = reader.parse(object.url(), parse).await?;
    let stated = snapshot.summary.as_ref().and_then(|summary| summary.total_data_files.as_ref()?.as_str()?.parse::<u64>().ok());
    if let Some(files) = stated.filter(|&files| files > 0 && manifests.is_empty()) {
        return Err(
            FORMAT.damaged(object.url(), format_args!("it lists no manifest, and its snapshot states {files} data files"))
        );
    }
    manifests.retain(|manifest| manifest.files != Some(0));
    manifests.reverse();
    Ok(manifests)
}

impl ListedManifest {
    fn of(record: Record<'_>, list: &str, paths: &Paths) -> Result<Self> {
        if record.bytes("key_metadata").is_some_and(|key| !key.is_empty()) {
            return Err(FORMAT.unsupported(list, "it uses encryption"));
        }
        let count = |kind: &str| {
            record.count(&format!("{kind}_files_count")).or_else(|_| record.count(&format!("{kind}_data_files_count")))
        };
        let bounds = |summary: Record<'_>| PartitionBounds {
            lower: summary.bytes("lower_bound").map(Into::into),
            upper: summary.bytes("upper_bound").map(Into::into),
            nulls: if summary.flag("contains_null") == Some(false) { Nulls::None } else { Nulls::Unknown },
            may_omit_nan: summary.flag("contains_nan") != Some(false),
        };
        Ok(Self {
            url: paths.url(record.text("manifest_path").ok_or_else(|| record.invalid("manifest_path"))?),
            length: record.count("manifest_length")?,
            spec: record.long("partition_spec_id").map(|id| id as i32),
            is_of_deletes: record.long("content").is_some_and(|content| content != 0),
            sequence: record.long("sequence_number").unwrap_or_default(),
            files: count("added").ok().zip(count("existing").ok()).map(|(added, existing)| added + existing),
            partitions: record.records("partitions").map(bounds).collect(),
        })
    }

    /// Returns the label that identifies the manifest's content in cache keys.
    pub(super) fn cached_as(&self, table: &TableMetadata) -> String {
        format!("manifest {} {} {} {:?}", table.identity, self.length, self.sequence, self.files)
    }

    pub(super) fn weight_bytes(&self) -> u64 {
        (size_of::<Self>() + self.url.len() + self.partitions.iter().map(PartitionBounds::weight_bytes).sum::<usize>()) as u64
    }
}

impl PartitionBounds {
    pub(super) fn weight_bytes(&self) -> usize {
        size_of::<Self>() + self.lower.iter().chain(&self.upper).map(|bytes| bytes.len() + 8).sum::<usize>()
    }
}

/// Returns the Iceberg id of the last field of `path`, and that field.
pub(super) fn last_field<'a>(path: &[&'a Field]) -> Option<(i32, &'a Field)> {
    let field = *path.last()?;
    Some((field_id(field)?.parse().ok()?, field))
}

/// Returns the range of the column with this `id` in rows whose partition values lie within `bounds`.
pub(super) fn partition_range(spec: &[PartitionField], bounds: &[PartitionBounds], id: i32, column: &Field) -> ValueRange {
    let of_column = spec.iter().zip(bounds).filter(|(field, _)| field.source_id == Some(id) && spec.len() == bounds.len());
    of_column.fold(ValueRange::default(), |range, (field, PartitionBounds { lower, upper, nulls, may_omit_nan })| {
        let [lower, upper] =
            [lower, upper].map(|bound| bound.as_deref().filter(|_| !(*may_omit_nan && column.data_type().is_floating())));
        range.or(field.transform.source_range(lower, upper, *nulls, column.data_type()))
    })
}

/// Returns the bucket hashes of the `values` that a filter searches for. Returns `None` if a value cannot be hashed, or if no
/// partition field buckets the column.
pub(super) fn bucket_hashes<'a>(
    mut fields: impl Iterator<Item = &'a PartitionField>,
    (id, column): (i32, &Field),
    values: &HashSet<ScalarValue>,
) -> Option<Vec<u32>> {
    fields.find(|field| field.source_id == Some(id) && matches!(field.transform, Transform::Bucket(_)))?;
    values.iter().map(|value| bucket_hash(value, column.data_type())).collect()
}

/// Returns whether bucket partitioning rules out all searched values of the column `id`. That is the case if none of the values'
/// `hashes` falls into a bucket within `bounds`.
pub(super) fn lacks_buckets(spec: &[PartitionField], bounds: &[PartitionBounds], id: i32, hashes: &[u32]) -> bool {
    spec.iter().zip(bounds).filter(|(field, _)| field.source_id == Some(id) && spec.len() == bounds.len()).any(
        |(field, bounds)| {
            let bucket = |bytes: &Option<Box<[u8]>>| values::integer(bytes.as_deref()?);
            let (Transform::Bucket(count), Some(lower), Some(upper)) =
                (&field.transform, bucket(&bounds.lower), bucket(&bounds.upper))
            else {
                return false;
            };
            !hashes.iter().any(|hash| (lower..=upper).contains(&i64::from(hash % count)))
        },
    )
}

impl ManifestRanges<'_> {
    fn each(&self) -> impl Iterator<Item = (&[PartitionField], &[PartitionBounds])> {
        self.manifests.iter().map(|manifest| {
            (manifest.spec.and_then(|spec| self.specs.get(&spec)).map_or(&[][..], Vec::as_slice), &manifest.partitions[..])
        })
    }
}

impl Containers for ManifestRanges<'_> {
    fn count(&self) -> usize {
        self.manifests.len()
    }

    fn ranges(&self, path: &[&Field]) -> Vec<ValueRange> {
        let Some((id, column)) = last_field(path) else { return vec![ValueRange::default(); self.count()] };
        self.each().map(|(spec, bounds)| partition_range(spec, bounds, id, column)).collect()
    }

    fn lacks(&self, path: &[&Field], values: &HashSet<ScalarValue>) -> Option<Vec<bool>> {
        let (id, column) = last_field(path)?;
        let hashes = bucket_hashes(self.specs.values().flatten(), (id, column), values)?;
        Some(self.each().map(|(spec, bounds)| lacks_buckets(spec, bounds, id, &hashes)).collect())
    }
}
