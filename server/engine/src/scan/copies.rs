//! Keeps local copies of the indexes and partial aggregates that other nodes have cached, so that a repeated statement needs no
//! requests to those nodes.
//!
//! 1. The second time that a node needs the same remote result, it adds the result's key to its request to the node that owns
//!    the data.
//! 2. The owner starts its response with the requested results that it has cached.
//! 3. The node caches the copies under their usual keys. Later scans find them like local results, and no longer request those
//!    row groups from the owner.
//!
//! A key holds an object's version, so a copy is never stale. Copies travel only between nodes of one program version, and are
//! never stored. `top/owners.rs` keeps copies of top rows.
//!
//! Tests: `server/tests/it/node_requests.rs`.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::buffer::Buffer;
use arrow::ipc::reader::StreamDecoder;
use arrow::ipc::writer::StreamWriter;
use flightcache_piece::ChunkIndex;
use flightcache_proto::Populate;
use flightcache_proto::relay::{ByteRange, RelayOptions, ResultCopy, WantedResults};

use super::Scanner;
use super::indexes::{Indexes, KeptIndex};
use super::owners::Owners;
use super::reuse_keys::PlannedUnit;
use super::reused_states::KeptStates;
use crate::chunks::Demand;
use crate::plan::{ScanPlan, Unit};
use crate::reuse::{CopyPermit, Digest, ResultCache, ResultKey, ResultKind, compacted};

/// The cached results (indexes and partial aggregates) that one request wants to copy from the node that owns the data.
pub(super) struct WantedCopies {
    plan: Arc<ScanPlan>,
    units: Vec<Unit>,
    wanted: Vec<WantedResults>,
    permit: CopyPermit,
}

impl WantedCopies {
    /// Decides which cached results to copy from the node that owns the data of `plan`, so that later scans can run locally. A
    /// result is copied only if an earlier scan needed it too. Returns `None` if there is nothing to copy.
    pub(super) fn of(scanner: &Scanner, plan: &Arc<ScanPlan>) -> Option<Self> {
        (scanner.copies.keeps_copies(plan) && plan.request.rows.is_none()).then_some(())?;
        let units: Vec<Unit> = plan.units().collect();
        let finer = if plan.aggregate.is_some() { scanner.states.layouts.usable_for(plan) } else { Vec::new() };
        let mut wanted: Vec<WantedResults> = Vec::new();
        let mut places: HashMap<Digest, usize> = HashMap::new();
        let mut position = 0;
        for of_object in units.chunk_by(|a, b| a.object == b.object) {
            let object = &plan.objects[of_object[0].object];
            let lookups = scanner.indexes.possible_lookups_in(plan, object);
            for &unit in of_object {
                let planned = PlannedUnit { plan, object, row_group: plan.row_group(unit) };
                let finer_keys = finer.iter().filter_map(|(published, rollup)| published.key(planned, rollup.applied(planned)));
                let mut states: Vec<ResultKey> = planned.states_key().into_iter().collect();
                for key in finer_keys {
                    states.extend((!states.contains(&key)).then_some(key));
                }
                let keys = lookups.keys(unit.row_group).map(|key| (true, key)).chain(states.into_iter().map(|key| (false, key)));
                for (is_index, key) in
                    keys.filter(|(_, key)| !scanner.results.contains(key) && scanner.copies.wants_copy(key, object))
                {
                    let place = *places.entry(*key.digest()).or_insert_with(|| {
                        wanted.push(WantedResults { is_index, digest: key.digest().to_vec(), positions: Vec::new() });
                        wanted.len() - 1
                    });
                    wanted[place].positions.push(position);
                }
                position += 1;
            }
        }
        let permit = (!wanted.is_empty()).then(|| scanner.results.copy_permit())??;
        Some(Self { plan: Arc::clone(plan), units, wanted, permit })
    }

    pub(super) fn add_to(&self, options: &mut RelayOptions) {
        options.wanted.clone_from(&self.wanted);
        options.max_copy_bytes = self.permit.max_bytes;
    }

    /// Caches a result that another node sent. Returns `None` if the result was not requested or cannot be decoded.
    pub(super) fn keep(&self, scanner: &Scanner, copy: ResultCopy) -> Option<()> {
        let wanted = self.wanted.get(copy.wanted as usize)?;
        let unit = *self.units.get(copy.position as usize)?;
        let key = key_of(wanted, &self.plan, unit)?;
        let demand = Demand::from_message(copy.demand?);
        if wanted.is_index {
            let index = ChunkIndex::from_parts(&copy.parts, self.plan.row_group(unit).file_rows as usize)?;
            let (kept, weight_bytes) = KeptIndex::new(index, demand, &scanner.metrics);
            scanner.results.keep_copy(self.permit, &key, kept, weight_bytes);
        } else {
            let states = copy.parts.into_iter().map(|bytes| compacted(&read_batch(bytes)?)).collect::<Option<_>>()?;
            let chunks = copy.chunks.into_iter().map(|chunk| (chunk.column as usize, chunk.start..chunk.end)).collect();
            let (kept, weight_bytes) = KeptStates::new(states, demand, chunks);
            scanner.results.keep_copy(self.permit, &key, kept, weight_bytes);
        }
        Some(())
    }
}

/// Decides which results to copy from other nodes, and makes the copies that they want.
pub(super) struct CopyExchange {
    pub(super) indexes: Arc<Indexes>,
    pub(super) owners: Arc<dyn Owners>,
    pub(super) results: Arc<ResultCache>,
}

impl CopyExchange {
    /// Returns whether a scan may copy cached results from other nodes.
    pub(super) fn keeps_copies(&self, plan: &ScanPlan) -> bool {
        self.results.is_on() && plan.request.populate == Populate::Auto && !self.owners.cluster().has_other_versions()
    }

    /// Records that the result `key` had to be requested from another node. Returns whether to keep a local copy, which
    /// requires that the result was needed before.
    pub(super) fn wants_copy(&self, key: &ResultKey, object: &crate::plan::ObjectPlan) -> bool {
        // The set of recently seen hashes also tracks this key for another purpose. Invert the hash to get a separate entry for
        // remote requests.
        self.results.sightings().note(!u64::from(key)) && self.owners.may_copy(object.footer.object.url())
    }

    /// Returns the cached results that another node wants. `positions` has each row group of `plan` with its position in the
    /// ticket.
    ///
    /// An index is sent only if it shows that its row group has no match, because otherwise the requesting node needs this
    /// node's data anyway. If several partial aggregates of a row group are cached, only the most preferred one is sent.
    pub(super) fn copies(
        &self,
        plan: &ScanPlan,
        options: &RelayOptions,
        positions: &[(u32, Unit)],
        request: u64,
    ) -> Vec<ResultCopy> {
        let mut copies = Vec::new();
        let mut left_bytes = options.max_copy_bytes.min(self.results.capacity_bytes());
        let mut served = HashSet::new();
        for (place, wanted) in (0..).zip(&options.wanted) {
            for &position in &wanted.positions {
                let found = positions.binary_search_by_key(&position, |(position, _)| *position);
                let Some(unit) = found.ok().map(|at| positions[at].1).filter(|_| !served.contains(&position)) else { continue };
                let Some(key) = key_of(wanted, plan, unit) else { continue };
                let copy = if wanted.is_index {
                    self.index_copy(plan, unit, &key, request, &mut left_bytes)
                } else {
                    self.states_copy(&key, request, &mut left_bytes)
                };
                if let Some(copy) = copy {
                    served.insert(position);
                    copies.push(ResultCopy { wanted: place, position, ..copy });
                }
            }
        }
        copies
    }

    fn index_copy(&self, plan: &ScanPlan, unit: Unit, key: &ResultKey, request: u64, left_bytes: &mut u64) -> Option<ResultCopy> {
        let kept = self.results.get::<KeptIndex>(key, request)?;
        let rest_bytes = left_bytes.checked_sub(kept.weight_bytes())?;
        self.indexes.possible_lookups_in(plan, &plan.objects[unit.object]).is_ruled_out_by(key, &kept.index).then_some(())?;
        *left_bytes = rest_bytes;
        Some(ResultCopy { demand: Some(kept.demand.to_message()), parts: kept.index.to_parts(), ..ResultCopy::default() })
    }

    fn states_copy(&self, key: &ResultKey, request: u64, left_bytes: &mut u64) -> Option<ResultCopy> {
        let kept = self.results.get::<KeptStates>(key, request)?;
        *left_bytes = left_bytes.checked_sub(kept.weight_bytes())?;
        let chunks =
            kept.chunks.iter().map(|(column, range)| ByteRange { start: range.start, end: range.end, column: *column as u32 });
        Some(ResultCopy {
            demand: Some(kept.demand.to_message()),
            parts: kept.states.iter().map(write_batch).collect::<Option<_>>()?,
            chunks: chunks.collect(),
            ..ResultCopy::default()
        })
    }
}

/// Returns the cache key of a result that another node requests. The key is built from an object of `plan`, so the requesting
/// node cannot obtain results for objects outside that plan.
fn key_of(wanted: &WantedResults, plan: &ScanPlan, unit: Unit) -> Option<ResultKey> {
    let kind = if wanted.is_index { ResultKind::Index } else { ResultKind::States };
    let object = plan.objects[unit.object].footer.id.as_ref()?;
    Some(ResultKey::of_digest(kind, object, unit.row_group, wanted.digest.as_slice().try_into().ok()?))
}

fn write_batch(batch: &RecordBatch) -> Option<Vec<u8>> {
    let mut writer = StreamWriter::try_new(Vec::new(), batch.schema_ref()).ok()?;
    writer.write(batch).ok()?;
    writer.into_inner().ok()
}

fn read_batch(bytes: Vec<u8>) -> Option<RecordBatch> {
    // Arrow's reader panics on some inconsistent lengths.
    std::panic::catch_unwind(|| StreamDecoder::new().decode(&mut Buffer::from(bytes)).ok()?).ok()?
}
