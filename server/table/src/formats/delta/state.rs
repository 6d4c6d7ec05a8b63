//! One version of a Delta table, which is derived incrementally from the newest version that this node knows.
//!
//! A version is instead replayed in full if the end of the known log has changed, if a commit is missing or corrupt, if the
//! metadata or the protocol has changed, or if a checkpoint is cheaper to read.

use std::sync::Arc;

use delta_kernel::SnapshotRef;
use delta_kernel::actions::{Metadata, Protocol};
use flightcache_datafusion::schema::conflict;
use flightcache_proto::table::TableSummary;
use flightcache_proto::{Error, ErrorKind, Result};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::engine::LogEngine;
use super::layer::{Layer, LayerContents, unmerged};
use super::listing::LogListing;
use super::replay::{merge, replay};
use super::{FORMAT, schema, state_key};
use crate::definition::{PinnedAt, PinnedState};
use crate::formats::versioned::{MetadataReader, StateHeader};

/// Estimated memory size in bytes of one field of the schema. `LAYER_BYTES` is the same for a layer without its contents.
const FIELD_BYTES: usize = 512;
const LAYER_BYTES: usize = 192;
/// Estimated base cost of reading a checkpoint, as a number of commits. Every `FILES_PER_COMMIT` files add the cost of one more
/// commit.
const CHEAP_COMMITS: u64 = 32;
const FILES_PER_COMMIT: u64 = 1_000;
/// The cache key suffix for the newest known version of a table, from which other versions are derived incrementally.
const NEWEST: &str = "newest version";

#[derive(Clone)]
pub(super) struct DeltaState {
    pub(super) header: Arc<StateHeader>,
    pub(super) version: u64,
    /// When the log was requested from the store.
    pub(super) asked_at: Instant,
    /// The listing of the end of the log, up to this version.
    pub(super) listing: Arc<LogListing>,
    /// The version's data files, as layers that each cover a range of commits, oldest first. All layers have the same
    /// `definition`.
    pub(super) layers: Vec<Arc<Layer>>,
    definition: Arc<(Metadata, Protocol)>,
    /// The number and the file entries of the table version that was the newest before this one. They stay cached for scans that
    /// are still running.
    previous: Option<(u64, Vec<Arc<Layer>>)>,
}

impl DeltaState {
    /// Reads `version`, or the latest version if it is `None`.
    pub(super) fn read(engine: &LogEngine, version: Option<u64>) -> Result<Self> {
        let reader = &engine.reader;
        let known = reader.resident::<Self>(reader.location(), NEWEST);
        let mut continued = None;
        if let Some(known) = &known {
            continued = engine.list_after(&known.listing.after)?.continues(&known.listing).then_some(&**known);
        }
        let mut state = match continued.and_then(|known| known.derive(engine, version)) {
            Some(state) => state,
            None => engine.check().and_then(|()| Self::replay(engine, &engine.snapshot(version)?))?,
        };
        if continued.is_none_or(|known| state.version >= known.version) {
            if let Some(known) = &known {
                state.succeed(known, reader);
            }
            reader.put(reader.location(), NEWEST, state.clone(), state.weight_bytes());
        }
        Ok(state)
    }

    fn replay(engine: &LogEngine, snapshot: &SnapshotRef) -> Result<Self> {
        let configuration = snapshot.table_configuration();
        let definition = Arc::new((configuration.metadata().clone(), configuration.protocol().clone()));
        let state = Self::without_layers(engine, snapshot, definition)?;
        let contents = replay(engine, snapshot, &state.header, true)?;
        Ok(state.with_layers(&[], &contents, &engine.reader))
    }

    /// Builds `version` incrementally, by reusing this version's cached file entries and reading only the missing commits.
    /// Returns `None` if the log must be replayed in full.
    fn derive(&self, engine: &LogEngine, version: Option<u64>) -> Option<Self> {
        let version = version.or_else(|| engine.listing().latest_version())?;
        if version == self.version {
            return Some(Self { asked_at: engine.asked_at, listing: engine.listing().end(version), ..self.clone() });
        }
        let mut below = &self.layers[..self.layers.partition_point(|layer| layer.version < version)];
        // An incremental update is valid only if the log's existing files are unchanged. Reading the commits may produce a
        // newer listing of the log, so check that condition again afterwards.
        let commits_after = |below: &[Arc<Layer>]| {
            self.commits(engine, below.last()?.version, version).ok().filter(|_| engine.listing().continues(&self.listing))
        };
        let snapshot = commits_after(below)?;
        let state = Self::without_layers(engine, &snapshot, Arc::clone(&self.definition)).ok()?;
        let mut contents = replay(engine, &snapshot, &state.header, false).ok()?;
        let kept = unmerged(&below.iter().map(|layer| layer.size).collect::<Vec<_>>(), contents.size());
        if version > self.version && kept < below.len() {
            let absorbed: Option<Vec<_>> = below[kept..].iter().map(|layer| layer.cached(&engine.reader)).collect();
            below = &below[..kept];
            contents = if let Some(mut absorbed) = absorbed {
                absorbed.push((contents.index, contents.blocks));
                merge(absorbed, &state.header, below.is_empty(), &engine.reader).ok()?
            } else {
                replay(engine, &commits_after(below)?, &state.header, false).ok()?
            };
        }
        Some(state.with_layers(below, &contents, &engine.reader))
    }

    /// Returns a kernel snapshot of the commits after `after`, up to `version`. Fails with `NotFound` if a checkpoint would save
    /// reading many of these commits.
    fn commits(&self, engine: &LogEngine, after: u64, version: u64) -> Result<SnapshotRef> {
        let checkpoint = engine.list_after(&format!("{:020}", after + 1))?.last_checkpoint(version);
        let files: usize = self.layers.iter().map(|layer| layer.size).sum();
        if checkpoint.saturating_sub(after) > CHEAP_COMMITS + files as u64 / FILES_PER_COMMIT {
            return Err(Error::new(
                ErrorKind::NotFound,
                format!("{}: the Delta log has a newer checkpoint", engine.reader.location()),
            ));
        }
        engine.commits(&self.definition, after, version)
    }

    fn without_layers(engine: &LogEngine, snapshot: &SnapshotRef, definition: Arc<(Metadata, Protocol)>) -> Result<Self> {
        let header = Arc::new(header(engine, snapshot)?);
        let version = snapshot.version();
        let listing = engine.listing().end(version);
        Ok(Self { header, version, asked_at: engine.asked_at, listing, layers: Vec::new(), definition, previous: None })
    }

    fn with_layers(mut self, below: &[Arc<Layer>], top: &LayerContents, reader: &MetadataReader) -> Self {
        let layer = Layer::new(self.header.pinned.id, below.last().map(|layer| layer.version), self.version, top);
        layer.cache(top, None, reader);
        self.layers = [below, &[Arc::new(layer)]].concat();
        self
    }

    /// Makes this the newest table version in place of `known`. The cache entries of `known` are kept, but those that only its
    /// predecessor needs are evicted.
    fn succeed(&mut self, known: &Self, reader: &MetadataReader) {
        known.listing.evict_before(&self.listing, reader);
        if self.layers.last().map(|top| top.id) == known.layers.last().map(|top| top.id) {
            self.previous.clone_from(&known.previous);
            return;
        }
        if let Some((version, layers)) = &known.previous {
            // Evict the old table version, unless it is the base that later versions build on. Restoring the base would take a
            // full replay of the log.
            if self.layers.first().is_some_and(|lowest| lowest.version != *version) {
                reader.invalidate(reader.location(), &state_key(*version));
            }
            let is_needed = |layer: &Layer| self.layers.iter().chain(&known.layers).any(|needed| needed.id == layer.id);
            layers.iter().filter(|layer| !is_needed(layer)).for_each(|layer| layer.evict(reader));
        }
        self.previous = Some((known.version, known.layers.clone()));
    }

    /// Evicts the newest cached table version if it shares file entries with this version, so that the next read replays the
    /// Delta log in full.
    pub(super) fn invalidate_newest(&self, reader: &MetadataReader) {
        let shares = |newest: &Self| newest.layers.iter().zip(&self.layers).any(|(a, b)| a.id == b.id);
        if reader.resident::<Self>(reader.location(), NEWEST).is_some_and(|newest| shares(&newest)) {
            reader.invalidate(reader.location(), NEWEST);
        }
    }

    /// Rebuilds a partly evicted layer of file entries from the Delta log, and caches it. Fails with `Changed` if the log no
    /// longer yields the same entries.
    pub(super) async fn replay_again(
        &self,
        layer: &Arc<Layer>,
        block: Option<usize>,
        reader: &MetadataReader,
    ) -> Result<LayerContents> {
        let state = self.clone();
        let layer = Arc::clone(layer);
        let replayed = LogEngine::run(reader, move |engine| {
            let Layer { id, after, version, .. } = *layer;
            let snapshot = match after {
                Some(after) => state.commits(engine, after, version)?,
                None => engine.snapshot(Some(version))?,
            };
            let header = header(engine, &snapshot)?;
            let contents = replay(engine, &snapshot, &header, after.is_none())?;
            if Layer::new(header.pinned.id, after, version, &contents).id != id {
                return Err(Error::new(ErrorKind::Changed, format!("{}: the Delta log was rewritten", engine.reader.location())));
            }
            layer.cache(&contents, block, &engine.reader);
            Ok(contents)
        });
        replayed.await.map_err(|error| match error.kind {
            ErrorKind::NotFound | ErrorKind::Corrupt => Error::new(ErrorKind::Changed, error.message),
            _ => error,
        })
    }

    /// Returns the state's memory size in bytes, without the contents of its layers.
    pub(super) fn weight_bytes(&self) -> u64 {
        let schema_bytes = self.header.schema.flattened_fields().len() * FIELD_BYTES + self.definition.0.schema_string().len();
        (schema_bytes + self.layers.len() * LAYER_BYTES) as u64 + self.listing.weight_bytes()
    }
}

fn header(engine: &LogEngine, snapshot: &SnapshotRef) -> Result<StateHeader> {
    let location = engine.reader.location();
    let configuration = snapshot.table_configuration();
    let metadata = configuration.metadata();
    if metadata.format_provider() != "parquet" {
        return Err(
            FORMAT.unsupported(location, format_args!("it has {} files, and only Parquet is read", metadata.format_provider()))
        );
    }
    let (schema, rules) = schema::to_arrow(location, &snapshot.schema(), configuration.column_mapping_mode())?;
    let version = snapshot.version();
    // The id includes the commit's object version, because a rewritten log may have the same table id and version.
    let commit = engine.listing().find(&format!("{version:020}.json")).map(|commit| (commit.version.clone(), commit.size));
    let id = xxh3_64(format!("{location} {} {version} {commit:?}", metadata.id()).as_bytes()).max(1);
    let partitioning = configuration.logical_partition_columns().to_vec();
    let is_supported = |name: &&String| !schema.field_with_name(name).is_ok_and(|field| conflict(field).is_some());
    let partitions = partitioning.iter().filter(is_supported).cloned().collect();
    let summary = TableSummary {
        format: "delta".to_owned(),
        location: location.to_owned(),
        snapshot: Some(version.to_string()),
        committed_at_ms: snapshot.reader().get_timestamp(engine).ok(),
        partitioning,
        ..TableSummary::default()
    };
    let pinned = PinnedState { id, location: location.to_owned(), at: PinnedAt::Delta { version } };
    Ok(StateHeader { pinned, identity: xxh3_64(metadata.id().as_bytes()), schema: Arc::new(schema), rules, partitions, summary })
}
