//! A table's metadata file: its schemas, partition specs and snapshots.

mod schema;

use std::collections::{HashMap, HashSet};
use std::io::Read as _;
use std::sync::Arc;

use flightcache_base::telemetry::log::excerpt;
use flightcache_object::ObjectRef;
use flightcache_proto::{Error, ErrorKind, Result, Version};
use serde::Deserialize;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use self::schema::TableSchema;
use super::FORMAT;
use super::paths::{Paths, normalized};
use super::transform::PartitionField;
use crate::definition::TimeTravel;
use crate::formats::versioned::{Cached, MetadataReader, TableVersion};

const GZIP_MAGIC: [u8; 2] = [0x1F, 0x8B];
/// Upper bound on the memory size of parsed metadata, in bytes per byte of JSON.
const BYTES_PER_JSON_BYTE: u64 = 4;

/// A parsed metadata file, and the time at which it was requested from the store. The time matters because a recreated table may
/// reuse the file's name.
pub(super) struct MetadataFile {
    pub(super) metadata: Arc<TableMetadata>,
    pub(super) version: Option<Version>,
    pub(super) asked_at: Instant,
    bytes: u64,
}

pub(super) struct TableMetadata {
    pub(super) url: String,
    /// A hash of the file's bytes.
    pub(super) hash: u64,
    /// A hash of the table's UUID, and of how its paths are resolved.
    pub(super) identity: u64,
    pub(super) uuid: String,
    pub(super) paths: Paths,
    pub(super) last_updated_ms: i64,
    /// The names of the preceding metadata files, from the metadata log.
    pub(super) earlier_files: HashSet<String>,
    /// The table's schemas, oldest first.
    pub(super) schemas: Vec<TableSchema>,
    current_schema: i32,
    pub(super) specs: HashMap<i32, Vec<PartitionField>>,
    pub(super) default_spec: i32,
    pub(super) name_mapping: Option<String>,
    current_snapshot: Option<i64>,
    snapshots: Vec<SnapshotEntry>,
    snapshot_log: Vec<LoggedSnapshot>,
    refs: HashMap<String, Reference>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct SnapshotEntry {
    pub(super) snapshot_id: i64,
    pub(super) timestamp_ms: i64,
    pub(super) manifest_list: Option<String>,
    /// The paths of the manifests, which format version 1 may list here instead of in a manifest list.
    pub(super) manifests: Option<Vec<String>>,
    schema_id: Option<i32>,
    pub(super) key_id: Option<String>,
    pub(super) summary: Option<Summary>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) struct Summary {
    pub(super) total_data_files: Option<serde_json::Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct LoggedSnapshot {
    snapshot_id: i64,
    timestamp_ms: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Reference {
    snapshot_id: i64,
    #[serde(rename = "type")]
    kind: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct LoggedFile {
    metadata_file: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Spec {
    spec_id: i32,
    fields: Vec<PartitionField>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct FormatVersion {
    format_version: i64,
}

/// The JSON of a metadata file. Format version 1 may have only `schema` and `partition-spec`, instead of their plural forms.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Json {
    format_version: i64,
    table_uuid: Option<String>,
    location: String,
    last_updated_ms: Option<i64>,
    schema: Option<TableSchema>,
    schemas: Option<Vec<TableSchema>>,
    current_schema_id: Option<i32>,
    partition_spec: Option<Vec<PartitionField>>,
    partition_specs: Option<Vec<Spec>>,
    default_spec_id: Option<i32>,
    properties: Option<HashMap<String, serde_json::Value>>,
    current_snapshot_id: Option<i64>,
    snapshots: Option<Vec<SnapshotEntry>>,
    snapshot_log: Option<Vec<LoggedSnapshot>>,
    metadata_log: Option<Vec<LoggedFile>>,
    refs: Option<HashMap<String, Reference>>,
}

impl MetadataFile {
    /// Returns the cached file if `is_wanted` accepts it, and otherwise reads the file's current content from the store.
    pub(super) async fn get(
        reader: &MetadataReader,
        object: &ObjectRef,
        is_wanted: impl Fn(&Self) -> bool,
    ) -> Result<Cached<Self>> {
        let since = Instant::now();
        let is_usable = |file: &Self| is_wanted(file) || file.asked_at > since;
        reader
            .cached_if(object.url(), cached_as(reader), is_usable, |reader, stale| Self::load(reader, object.clone(), stale))
            .await
    }

    /// Returns the parsed metadata file. A cached copy is used only if it was requested from the store at or after `since`. If
    /// `since` is `None`, the source's maximum age applies.
    pub(super) async fn fresh(reader: &MetadataReader, object: &ObjectRef, since: Option<Instant>) -> Result<Cached<Self>> {
        let file = object.clone();
        let load = move |reader: MetadataReader, stale: Option<Cached<Self>>| Self::load(reader, file, stale);
        reader.fresh(object.url(), cached_as(reader), since, |file: &Self| file.asked_at, load).await
    }

    /// Reads and parses the file. The read is not conditional, because `SeaweedFS`'s catalog overwrites metadata files without
    /// changing their entity tags.
    async fn load(reader: MetadataReader, object: ObjectRef, stale: Option<Cached<Self>>) -> Result<(Self, u64)> {
        let asked_at = Instant::now();
        let read = reader.read(&object).await?;
        let version = read.version.clone();
        let (metadata, bytes) = if let Some(same) = stale.filter(|stale| stale.metadata.hash == xxh3_64(&read.bytes)) {
            (Arc::clone(&same.metadata), same.bytes)
        } else {
            let url = object.url().to_owned();
            let max_bytes = reader.max_bytes() / BYTES_PER_JSON_BYTE;
            let is_moved = reader.is_moved();
            let (metadata, bytes) = reader.parse(object.url(), move || parse(url, &read.bytes, max_bytes, is_moved)).await?;
            (Arc::new(metadata), bytes)
        };
        Ok((Self { metadata, version, asked_at, bytes }, bytes))
    }
}

/// Returns the label for a metadata file in cache keys.
fn cached_as(reader: &MetadataReader) -> &'static str {
    if reader.is_moved() { "moved metadata" } else { "metadata" }
}

/// Parses a metadata file, which may be compressed. Returns the metadata and its estimated memory size in bytes.
fn parse(url: String, bytes: &[u8], max_bytes: u64, is_moved: bool) -> Result<(TableMetadata, u64)> {
    let mut unzipped = Vec::new();
    let text = if bytes.starts_with(&GZIP_MAGIC) {
        flate2::read::MultiGzDecoder::new(bytes)
            .take(max_bytes + 1)
            .read_to_end(&mut unzipped)
            .map_err(|e| FORMAT.damaged(&url, e))?;
        &unzipped[..]
    } else {
        bytes
    };
    if text.len() as u64 > max_bytes {
        return Err(FORMAT.too_large(&url, format_args!("it has more than {max_bytes} bytes of JSON")));
    }
    let text = text.strip_prefix("\u{FEFF}".as_bytes()).unwrap_or(text);
    let json = serde_json::from_slice::<Json>(text);
    // A newer format version may not parse at all, so the version is read separately in order to report it as unsupported.
    let format_version = match &json {
        Ok(json) => json.format_version,
        Err(_) => serde_json::from_slice::<FormatVersion>(text).map_err(|e| FORMAT.damaged(&url, e))?.format_version,
    };
    if !(1..=3).contains(&format_version) {
        return Err(FORMAT.unsupported(&url, format_args!("format version {format_version}; format-version 1 to 3 are read")));
    }
    let json = json.map_err(|e| FORMAT.damaged(&url, e))?;
    let properties = json.properties.unwrap_or_default();
    if properties.contains_key("encryption.key-id") {
        return Err(FORMAT.unsupported(&url, "it uses encryption"));
    }
    let current_schema = json.current_schema_id.or(json.schema.as_ref().map(|schema| schema.schema_id));
    let mut schemas = json.schemas.unwrap_or_else(|| json.schema.into_iter().collect());
    schemas.sort_by_key(|schema| schema.schema_id);
    let specs =
        json.partition_specs.unwrap_or_else(|| vec![Spec { spec_id: 0, fields: json.partition_spec.unwrap_or_default() }]);
    let name_of = |file: LoggedFile| file.metadata_file.rsplit('/').next().unwrap_or_default().to_owned();
    let refs = json.refs.unwrap_or_default();
    let snapshots = json.snapshots.unwrap_or_default();
    let paths = Paths::new(&url, &json.location, is_moved, |location| {
        let mut named = snapshots.iter().flat_map(|entry| entry.manifest_list.iter().chain(entry.manifests.iter().flatten()));
        properties.contains_key("write.metadata.path") || named.any(|path| normalized(path).starts_with(location))
    });
    let uuid = json.table_uuid.unwrap_or_default();
    let metadata = TableMetadata {
        hash: xxh3_64(bytes),
        identity: xxh3_64(format!("{uuid} {}", paths.key()).as_bytes()),
        uuid,
        paths,
        last_updated_ms: json.last_updated_ms.unwrap_or_default(),
        earlier_files: json.metadata_log.into_iter().flatten().map(name_of).collect(),
        schemas,
        current_schema: current_schema.ok_or_else(|| FORMAT.damaged(&url, "it has no current schema"))?,
        specs: specs.into_iter().map(|spec| (spec.spec_id, spec.fields)).collect(),
        default_spec: json.default_spec_id.unwrap_or_default(),
        name_mapping: properties.get("schema.name-mapping.default").and_then(|mapping| Some(mapping.as_str()?.to_owned())),
        current_snapshot: json.current_snapshot_id.filter(|&id| id != -1).or(refs.get("main").map(|main| main.snapshot_id)),
        snapshots,
        snapshot_log: json.snapshot_log.unwrap_or_default(),
        refs,
        url,
    };
    Ok((metadata, text.len() as u64 * BYTES_PER_JSON_BYTE))
}

impl TableMetadata {
    pub(super) fn versions(&self) -> Vec<TableVersion> {
        let version = |entry: &SnapshotEntry| TableVersion {
            version: entry.snapshot_id,
            committed_at_ms: Some(entry.timestamp_ms),
            is_current: self.current_snapshot == Some(entry.snapshot_id),
        };
        let mut versions: Vec<_> = self.snapshots.iter().map(version).collect();
        versions.sort_by_key(|version| version.committed_at_ms);
        versions
    }

    /// Returns the ids of the snapshot and the schema that `travel` selects. The latest state and all branches use the current
    /// schema. Any other snapshot uses its own schema.
    pub(super) fn resolve(&self, travel: &TimeTravel) -> Result<(Option<i64>, i32)> {
        let not_found =
            |what: String| Error::new(ErrorKind::NotFound, format!("{}: the Iceberg table has no {what}", self.paths.location));
        let id = match travel {
            TimeTravel::Latest => return Ok((self.current_snapshot, self.current_schema)),
            TimeTravel::Version(version) => {
                match (version.parse().ok().filter(|&id| self.snapshot(id).is_ok()), self.refs.get(version)) {
                    (Some(id), _) => id,
                    (None, Some(branch)) if branch.kind == "branch" => {
                        return Ok((Some(branch.snapshot_id), self.current_schema));
                    }
                    (None, Some(tag)) => tag.snapshot_id,
                    (None, None) if version == "main" => return self.resolve(&TimeTravel::Latest),
                    (None, None) => return Err(not_found(format!("snapshot, tag or branch {:?}", excerpt(version)))),
                }
            }
            TimeTravel::Timestamp(time_us) => {
                let ms = time_us.div_euclid(1_000);
                let logged = self.snapshot_log.iter().rev().find(|logged| logged.timestamp_ms <= ms);
                let time = chrono::DateTime::from_timestamp_millis(ms).unwrap_or_default();
                let id = logged.map(|logged| logged.snapshot_id).filter(|&id| self.snapshot(id).is_ok());
                id.ok_or_else(|| not_found(format!("snapshot as of {time}")))?
            }
        };
        Ok((Some(id), self.snapshot(id)?.schema_id.unwrap_or(self.current_schema)))
    }

    pub(super) fn has_snapshots(&self) -> bool {
        !self.snapshots.is_empty()
    }

    pub(super) fn snapshot(&self, id: i64) -> Result<&SnapshotEntry> {
        let found = self.snapshots.iter().rev().find(|snapshot| snapshot.snapshot_id == id);
        found.ok_or_else(|| FORMAT.damaged(&self.url, format_args!("it lacks the snapshot {id}")))
    }

    pub(super) fn schema(&self, id: i32) -> Result<&TableSchema> {
        let found = self.schemas.iter().find(|schema| schema.schema_id == id);
        found.ok_or_else(|| FORMAT.damaged(&self.url, format_args!("it lacks the schema {id}")))
    }
}
