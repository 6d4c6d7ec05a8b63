//! Reads the live files of one manifest into a compact form.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use arrow::datatypes::Field;
use datafusion::common::ScalarValue;
use flightcache_proto::Result;

use super::avro::{self, Record};
use super::manifest_list::{ListedManifest, PartitionBounds, bucket_hashes, lacks_buckets, last_field, partition_range};
use super::metadata::TableMetadata;
use super::paths::Paths;
use super::transform::PartitionField;
use super::{FORMAT, values};
use crate::formats::versioned::{Cached, Containers, MetadataReader, Nulls, ValueRange};

pub(super) const MANIFESTS_AT_A_TIME: usize = 16;
/// The field id of `file_path` in position delete files.
pub(super) const FILE_PATH_ID: i32 = 2_147_483_546;
const STATUS_DELETED: u64 = 2;
// Flags that summarise a column's statistics.
const NO_NULLS: u8 = 1;
const ALL_NULLS: u8 = 2;
const NO_NANS: u8 = 4;
const HAS_LOWER: u8 = 8;
const HAS_UPPER: u8 = 16;
const COUNTS_ALL_ROWS: u8 = 32;

pub(super) struct Manifest {
    pub(super) spec: i32,
    /// The distinct partition tuples of the manifest's files. Each value is stored as both the lower and the upper bound.
    pub(super) partitions: Vec<Vec<PartitionBounds>>,
    pub(super) files: Vec<ManifestEntry>,
    /// The indexes of `files`, sorted by URL, for finding the files that a ticket names.
    by_url: Vec<u32>,
}

pub(super) struct ManifestEntry {
    pub(super) url: Box<str>,
    pub(super) size: u64,
    pub(super) rows: u64,
    /// The data sequence number.
    pub(super) sequence: i64,
    /// An index into the manifest's partitions.
    pub(super) partition: usize,
    /// For each column: its id (4 bytes), flags (1), the lengths of its bounds (1 each), and the bounds.
    statistics: Box<[u8]>,
    /// How this delete file identifies rows, or `None` for a data file.
    pub(super) deletes: Option<Box<DeleteKind>>,
}

/// How a delete file identifies the deleted rows.
#[derive(Clone, Debug, Hash)]
pub(super) enum DeleteKind {
    /// By data file and row position. `data_file` is set if all positions are known to belong to that one file.
    Positions {
        data_file: Option<String>,
    },
    Vector {
        data_file: String,
        offset: u64,
        length: u64,
    },
    /// By the values of the fields with these ids.
    Equality {
        ids: Vec<i32>,
    },
}

/// Exposes the column ranges of a manifest's files for pruning.
pub(super) struct FileRanges<'a> {
    pub(super) manifest: &'a Manifest,
    pub(super) spec: &'a [PartitionField],
}

#[derive(Default)]
struct ColumnStatistics<'a> {
    flags: u8,
    lower: &'a [u8],
    upper: &'a [u8],
}

impl Manifest {
    pub(super) async fn get(
        reader: &MetadataReader,
        table: &Arc<TableMetadata>,
        listed: &ListedManifest,
    ) -> Result<Cached<Self>> {
        let object = reader.object(&listed.url)?;
        let load = |reader: MetadataReader| {
            let listed = listed.clone();
            let table = Arc::clone(table);
            async move {
                let file = reader.read(&object).await?;
                let limits = reader.clone();
                reader.parse(object.url(), move || Self::parse(&file.bytes, &listed, &table.paths, &limits)).await
            }
        };
        reader.cached(&listed.url, &listed.cached_as(table), load).await
    }

    pub(super) fn find(&self, url: &str) -> Option<&ManifestEntry> {
        let at = self.by_url.binary_search_by(|&at| (*self.files[at as usize].url).cmp(url)).ok()?;
        Some(&self.files[self.by_url[at] as usize])
    }

    fn parse(bytes: &[u8], listed: &ListedManifest, paths: &Paths, limits: &MetadataReader) -> Result<(Self, u64)> {
        let url = &listed.url;
        let mut files = Vec::new();
        let mut partitions = Vec::new();
        let mut places = HashMap::new();
        let mut weight_bytes = 0;
        let metadata = avro::for_each(url, bytes, |entry| {
            if entry.count("status")? == STATUS_DELETED {
                return Ok(());
            }
            let file = entry.record("data_file")?;
            let partition = *places.entry(file.partition_values()?).or_insert_with_key(|values| {
                let bounds = |value: &Option<Box<[u8]>>| {
                    let nulls = if value.is_some() { Nulls::None } else { Nulls::All };
                    PartitionBounds { lower: value.clone(), upper: value.clone(), nulls, may_omit_nan: false }
                };
                let tuple: Vec<_> = values.iter().map(bounds).collect();
                weight_bytes += size_of_val(&tuple) + tuple.iter().map(PartitionBounds::weight_bytes).sum::<usize>();
                partitions.push(tuple);
                partitions.len() - 1
            });
            let file = ManifestEntry::of(file, entry.long("sequence_number").unwrap_or(listed.sequence), partition, url, paths)?;
            if file.deletes.is_some() != listed.is_of_deletes {
                return Err(FORMAT.damaged(url, "it mixes data files and delete files"));
            }
            weight_bytes += file.weight_bytes();
            files.push(file);
            limits.check_size(url, weight_bytes as u64)
        })?;
        let is_whole =
            listed.length == bytes.len() as u64 || listed.files.map_or(listed.length == 0, |stated| stated == files.len() as u64);
        if !is_whole {
            return Err(FORMAT
                .damaged(url, format_args!("it has {} live files, which is not what its manifest list states", files.len())));
        }
        let own_spec = || std::str::from_utf8(metadata.get("partition-spec-id")?).ok()?.parse().ok();
        files.shrink_to_fit();
        let mut by_url: Vec<u32> = (0..files.len() as u32).collect();
        by_url.sort_unstable_by_key(|&at| &files[at as usize].url);
        weight_bytes += size_of_val(&by_url[..]);
        Ok((Self { spec: listed.spec.or_else(own_spec).unwrap_or_default(), partitions, files, by_url }, weight_bytes as u64))
    }
}

impl ManifestEntry {
    fn of(file: Record<'_>, sequence: i64, partition: usize, manifest: &str, paths: &Paths) -> Result<Self> {
        let url = paths.url(file.text("file_path").ok_or_else(|| file.invalid("file_path"))?);
        let format = file.text("file_format").ok_or_else(|| file.invalid("file_format"))?.to_uppercase();
        let rows = file.count("record_count");
        let data_file = file.text("referenced_data_file").map(|path| paths.url(path));
        let deletes = match (file.long("content").unwrap_or_default(), format.as_str()) {
            (0, "PARQUET") => None,
            (1, "PARQUET") => {
                Some(DeleteKind::Positions { data_file: data_file.or_else(|| only_data_file(file).map(|path| paths.url(path))) })
            }
            (1, "PUFFIN") => Some(DeleteKind::Vector {
                data_file: data_file.ok_or_else(|| file.invalid("referenced_data_file"))?,
                offset: file.count("content_offset")?,
                length: file.count("content_size_in_bytes")?,
            }),
            (2, "PARQUET") => {
                let ids: Vec<i32> = file.longs("equality_ids").map(|id| id as i32).collect();
                Some(DeleteKind::Equality {
                    ids: Some(ids).filter(|ids| !ids.is_empty()).ok_or_else(|| file.invalid("equality_ids"))?,
                })
            }
            (0..=2, _) => {
                return Err(FORMAT.unsupported(manifest, format_args!("it has {format} files, and only Parquet is read")));
            }
            _ => return Err(file.invalid("content")),
        };
        if file.bytes("key_metadata").is_some_and(|key| !key.is_empty()) {
            return Err(FORMAT.unsupported(manifest, "it uses encryption"));
        }
        let rows = rows?;
        Ok(Self {
            url: url.into(),
            size: file.count("file_size_in_bytes")?,
            rows,
            sequence,
            partition,
            statistics: if deletes.is_none() { pack_statistics(file, rows) } else { Box::default() },
            deletes: deletes.map(Box::new),
        })
    }

    pub(super) fn weight_bytes(&self) -> usize {
        let deletes = if self.deletes.is_some() { size_of::<DeleteKind>() + self.url.len() } else { 0 };
        size_of::<Self>() + self.url.len().next_multiple_of(16) + self.statistics.len().next_multiple_of(16) + deletes
    }

    fn statistics_of(&self, column: i32) -> Option<ColumnStatistics<'_>> {
        let mut rest = &self.statistics[..];
        loop {
            let (id, after) = rest.split_first_chunk()?;
            let (&[flags, lower, upper], after) = after.split_first_chunk()?;
            let (lower, after) = after.split_at(lower.into());
            let (upper, after) = after.split_at(upper.into());
            if i32::from_le_bytes(*id) == column {
                return Some(ColumnStatistics { flags, lower, upper });
            }
            rest = after;
        }
    }

    fn range(&self, id: i32, column: &Field, is_in_struct: bool) -> ValueRange {
        let ColumnStatistics { flags, lower, upper } = self.statistics_of(id).unwrap_or_default();
        let has = |flag: u8| flags & flag != 0;
        // Bounds ignore NaN, so the bounds of a float column are usable only if the column has no NaN.
        let covers_all = !column.data_type().is_floating() || has(NO_NANS);
        let bound = |bytes: &[u8], flag: u8| {
            values::bound(bytes, column.data_type(), flag == HAS_UPPER).filter(|_| has(flag) && covers_all)
        };
        // A writer may omit the rows whose struct is NULL from the counts of the struct's fields.
        let nulls = match (has(NO_NULLS) && (!is_in_struct || has(COUNTS_ALL_ROWS)), has(ALL_NULLS)) {
            (true, _) => Nulls::None,
            (_, true) => Nulls::All,
            _ => Nulls::Unknown,
        };
        ValueRange { least: bound(lower, HAS_LOWER), greatest: bound(upper, HAS_UPPER), nulls }
    }
}

/// Returns the data file that all positions of a delete file belong to, if the delete file's bounds prove that there is only one.
fn only_data_file(file: Record<'_>) -> Option<&str> {
    let bound = |name: &str| file.records(name).find(|pair| pair.long("key") == Some(FILE_PATH_ID.into()))?.bytes("value");
    let path = bound("lower_bounds").filter(|&lower| Some(lower) == bound("upper_bounds"))?;
    std::str::from_utf8(path).ok()
}

/// Packs a file's column statistics into bytes. Bounds of more than 255 bytes are omitted. By default, writers truncate bounds to
/// 16 characters.
fn pack_statistics(file: Record<'_>, rows: u64) -> Box<[u8]> {
    let mut columns: BTreeMap<i32, ColumnStatistics<'_>> = BTreeMap::new();
    for name in ["value_counts", "null_value_counts", "nan_value_counts", "lower_bounds", "upper_bounds"] {
        for pair in file.records(name) {
            let Some(id) = pair.long("key") else { continue };
            let column = columns.entry(id as i32).or_default();
            column.flags |= match (name, pair.long("value"), pair.bytes("value").filter(|bytes| bytes.len() <= u8::MAX.into())) {
                ("value_counts", Some(values), _) if values as u64 == rows => COUNTS_ALL_ROWS,
                ("null_value_counts", Some(0), _) => NO_NULLS,
                ("null_value_counts", Some(nulls), _) if nulls as u64 == rows => ALL_NULLS,
                ("nan_value_counts", Some(0), _) => NO_NANS,
                ("lower_bounds", _, Some(bytes)) => {
                    column.lower = bytes;
                    HAS_LOWER
                }
                ("upper_bounds", _, Some(bytes)) => {
                    column.upper = bytes;
                    HAS_UPPER
                }
                _ => 0,
            };
        }
    }
    let mut packed = Vec::new();
    for (id, ColumnStatistics { flags, lower, upper }) in columns {
        packed.extend([&id.to_le_bytes()[..], &[flags, lower.len() as u8, upper.len() as u8], lower, upper].concat());
    }
    packed.into()
}

impl Containers for FileRanges<'_> {
    fn count(&self) -> usize {
        self.manifest.files.len()
    }

    fn ranges(&self, path: &[&Field]) -> Vec<ValueRange> {
        let Manifest { partitions, files, .. } = self.manifest;
        let Some((id, column)) = last_field(path) else { return vec![ValueRange::default(); files.len()] };
        let of_partitions: Vec<_> = partitions.iter().map(|bounds| partition_range(self.spec, bounds, id, column)).collect();
        files.iter().map(|file| file.range(id, column, path.len() > 1).or(of_partitions[file.partition].clone())).collect()
    }

    fn lacks(&self, path: &[&Field], values: &HashSet<ScalarValue>) -> Option<Vec<bool>> {
        let Manifest { partitions, files, .. } = self.manifest;
        let (id, column) = last_field(path)?;
        let hashes = bucket_hashes(self.spec.iter(), (id, column), values)?;
        let lacks: Vec<bool> = partitions.iter().map(|bounds| lacks_buckets(self.spec, bounds, id, &hashes)).collect();
        Some(files.iter().map(|file| lacks[file.partition]).collect())
    }
}
