//! Assigns group ids to the rows of a step, in the first of these ways that applies:
//!
//! 1. If there is a single integer key that has been ascending so far, a new group begins wherever the value changes.
//! 2. If all keys have codes (`codes.rs`), `slots.rs` caches the group of each combination of codes. Only the first row of a
//!    combination has its keys materialized and looked up in a hash table. A single integer key needs no hash table for as long
//!    as its range stays the same.
//! 3. Otherwise, the keys of every row are looked up in the hash table.
//!
//! In the first two ways, a long run of rows with the same keys is looked up once, and is then aggregated as a whole.
//! If the keys rarely repeat over many rows, each further row gets its own group, and the final aggregate does the grouping.
//! If they repeat within dictionaries but rarely across them, each code gets its own group.

mod codes;
mod slots;

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{ArrayRef, UInt32Array};
use arrow::compute::concat;
use arrow::datatypes::{DataType, SchemaRef};
use datafusion::common::Result;
use datafusion::logical_expr::EmitTo;
use datafusion::physical_plan::aggregates::group_values::GroupValues;
use flightcache_operators::group_values;
use flightcache_piece::{Integers, compact, held_bytes};

pub(crate) use self::codes::Domain;
use self::slots::{MAX_DIRECT_SLOTS, SlotTable};
use crate::expression::{NodeId, Step};
use crate::path::Path;
use crate::vector::{Offset, Vector, array_of, nulls_of, with_offsets};

/// Number of rows after which the aggregator decides whether grouping is worthwhile, as in `DataFusion`'s partial aggregate.
const PROBE_ROWS: usize = 100_000;
/// Number of rows after which the aggregator decides whether it is worth caching group ids in a hash table keyed by the combined
/// integer codes of the keys.
const PACKED_PROBE_ROWS: usize = 64 << 10;

/// Minimum mean length of the runs of adjacent rows with equal keys at which each run is aggregated as a whole.
const MIN_RUN_ROWS: usize = 12;
/// Number of short runs of equal keys that are tolerated before the search for long runs gives up. A batch may begin in the
/// middle of a run.
const SHORT_RUNS: usize = 16;

/// Approximate size of an Arrow array without its values, in bytes.
const ARRAY_BYTES: usize = 256;

/// Returns false if at least `PROBE_ROWS` rows were seen and more than 80% of them started a new group.
pub(crate) fn is_worth_grouping(rows: usize, groups: usize) -> bool {
    rows < PROBE_ROWS || groups <= rows / 5 * 4
}

/// The groups of a batch's rows.
pub(crate) enum GroupIds {
    /// All rows are in this group.
    One(u32),
    /// Runs of adjacent rows, each with its group.
    Runs(Vec<(u32, Range<usize>)>),
    Each(Vec<u32>),
}

pub(crate) struct Groups {
    /// The graph nodes of the group keys.
    nodes: Vec<NodeId>,
    key_schema: SchemaRef,
    keys: Keys,
    domains: Vec<Domain>,
    slots: SlotTable,
    /// Number of rows seen so far. `emitted` is the number of groups emitted so far.
    rows: usize,
    emitted: usize,
    /// Number of look-ups in the hash table that maps combined key codes to groups. `packed_misses` counts the look-ups that
    /// found no entry.
    packed_rows: usize,
    packed_misses: usize,
    /// Number of rows whose group id was found in the cache of key codes, so that their key values needed no look-up.
    known_rows: usize,
}

/// The keys of the groups, in the order of their ids.
enum Keys {
    /// There are no keys, and one group.
    None,
    /// The values of a single ascending integer key. Every grouping with keys starts in this variant, with an empty vector.
    Ascending(Vec<i64>),
    /// The distinct values of a single integer key, as a list of arrays and their total length. No hash table is needed,
    /// because groups are found in an array that is indexed by the key.
    Slotted(Vec<ArrayRef>, usize),
    Hashed(Box<dyn GroupValues>),
    /// A plain list of keys, which may contain duplicates. It is used once grouping has turned out not to reduce the rows. Each
    /// further row or dictionary code then gets its own group.
    Listed {
        batches: Vec<Vec<ArrayRef>>,
        len: usize,
        bytes: usize,
    },
}

impl Groups {
    pub(crate) fn new(nodes: Vec<NodeId>, key_schema: SchemaRef) -> Self {
        Self {
            keys: if nodes.is_empty() { Keys::None } else { Keys::Ascending(Vec::new()) },
            domains: nodes.iter().map(|_| Domain::default()).collect(),
            nodes,
            key_schema,
            slots: SlotTable::default(),
            rows: 0,
            emitted: 0,
            packed_rows: 0,
            packed_misses: 0,
            known_rows: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        match &self.keys {
            Keys::None => 1,
            Keys::Ascending(keys) => keys.len(),
            Keys::Hashed(table) => table.len(),
            Keys::Slotted(_, len) | Keys::Listed { len, .. } => *len,
        }
    }

    pub(crate) fn are_complete(&self) -> bool {
        matches!(self.keys, Keys::Ascending(_) | Keys::Listed { .. })
    }

    pub(crate) fn weight_bytes(&self) -> usize {
        let keys = match &self.keys {
            Keys::None => 0,
            Keys::Ascending(keys) => keys.capacity() * size_of::<i64>(),
            Keys::Slotted(batches, len) => len * size_of::<i128>() + batches.capacity() * ARRAY_BYTES,
            Keys::Hashed(table) => table.size(),
            Keys::Listed { bytes, .. } => *bytes,
        };
        keys + self.slots.weight_bytes()
    }

    pub(crate) fn release_dictionaries(&mut self) {
        self.domains.iter_mut().for_each(Domain::release);
    }

    pub(crate) fn assign(&mut self, step: &mut Step<'_>) -> Result<GroupIds> {
        if self.nodes.is_empty() {
            return Ok(GroupIds::One(0));
        }
        let ids = self.look_up(step)?;
        if matches!(ids, GroupIds::Runs(_)) {
            step.paths.insert(Path::Runs);
        }
        self.rows += step.rows;
        self.stop_grouping_if_futile()?;
        Ok(ids)
    }

    fn look_up(&mut self, step: &mut Step<'_>) -> Result<GroupIds> {
        if let (Keys::Ascending(keys), &[key]) = (&mut self.keys, &self.nodes[..])
            && matches!(step.vector(key)?, Vector::Integers(_) | Vector::Array(_))
            && let Some(integers) = step.integers(key)?
            && let Some(ids) = ascending_ids(&integers, keys)
        {
            step.paths.insert(Path::AscendingKey);
            return Ok(ids);
        }
        let is_listed = matches!(self.keys, Keys::Listed { .. });
        if (!is_listed || self.codes_reduce())
            && let Some(ids) = self.by_codes(step)?
        {
            return Ok(ids);
        }
        // `by_codes` may have changed which values the codes represent, so invalidate the cache from codes to group ids.
        self.slots.clear();
        step.paths.insert(if is_listed { Path::Ungrouped } else { Path::HashedKeys });
        let keys = self.nodes.iter().map(|&key| step.array(key)).collect::<Result<_>>()?;
        self.keys.hash(&self.key_schema)?;
        self.keys.look_up(keys).map(GroupIds::Each)
    }

    fn by_codes(&mut self, step: &mut Step<'_>) -> Result<Option<GroupIds>> {
        let codes = self.domains.iter_mut().zip(&self.nodes).map(|(domain, &key)| domain.encode(step, key));
        let Some(codes) = codes.collect::<Result<Option<Vec<_>>>>()? else { return Ok(None) };
        let is_constant = codes.iter().all(|codes| codes.cardinality == 1);
        // Cache group ids in a hash table of combined key codes only if there are several keys. With one key, a look-up in this
        // cache would cost as much as a look-up in the main table of groups.
        let may_pack = codes.len() > 1 && (self.packed_rows < PACKED_PROBE_ROWS || self.packed_misses < self.packed_rows / 2);
        let keeps_slots = self.slots.is_direct() && !codes[0].is_new_domain;
        let Some(slots) = self.slots.slots(&codes, if is_constant { 1 } else { step.rows }, may_pack) else { return Ok(None) };
        let is_direct_range = self.slots.is_direct() && matches!(self.domains[..], [Domain::Range(..)]);
        let is_slotted = is_direct_range && (self.len() == 0 || (keeps_slots && matches!(self.keys, Keys::Slotted(..))));
        if is_slotted {
            step.paths.insert(Path::UnhashedKey);
        } else {
            self.keys.hash(&self.key_schema)?;
        }
        if is_slotted && self.len() == 0 {
            self.keys = Keys::Slotted(Vec::new(), 0);
        }
        let graph = step.graph;
        let mut misses = 0;
        let runs = long_runs(&slots);
        let slots = match &runs {
            Some(runs) => runs.iter().map(|run| slots[run.start]).collect(),
            None => slots,
        };
        let ids = self.slots.groups(&slots, |rows| {
            misses = rows.len();
            let rows = match &runs {
                Some(runs) => UInt32Array::from_iter_values(rows.into_iter().map(|run| runs[run as usize].start as u32)),
                None => UInt32Array::from(rows),
            };
            let keys = self.nodes.iter().map(|&key| step.vector(key)?.take(&rows, graph.data_type(key)));
            self.keys.look_up(keys.collect::<Result<_>>()?)
        })?;
        self.known_rows += step.rows - misses;
        if self.slots.is_direct() {
            step.paths.insert(Path::DirectTable);
        } else {
            step.paths.insert(Path::PackedTable);
            self.packed_rows += step.rows;
            self.packed_misses += misses;
        }
        Ok(Some(match runs {
            _ if ids.len() == 1 => GroupIds::One(ids[0]),
            Some(runs) => GroupIds::Runs(ids.into_iter().zip(runs).collect()),
            None => GroupIds::Each(ids),
        }))
    }

    /// Returns whether at least half of the rows found their group by the keys' integer codes, without a look-up of the key
    /// values.
    fn codes_reduce(&self) -> bool {
        self.known_rows > self.rows / 2
    }

    fn stop_grouping_if_futile(&mut self) -> Result<()> {
        let has_dictionary = self.codes_reduce() && matches!(self.domains[..], [Domain::Dictionary(..)]);
        let Keys::Hashed(table) = &mut self.keys else { return Ok(()) };
        // Keys of a narrow range must repeat once there are more rows than values.
        let will_repeat = self.slots.is_direct() && self.rows < 2 * MAX_DIRECT_SLOTS as usize;
        // Concatenating dictionary arrays may overflow their key type.
        let is_flat = |data_type: &DataType| !data_type.is_nested() && !matches!(data_type, DataType::Dictionary(..));
        // Stop using the hash table if the key has a few frequent strings and very many rare ones. Dictionary codes already
        // group the frequent strings. The rare strings seldom repeat, so hashing them merges few rows.
        let has_long_tail = has_dictionary && table.len() > PROBE_ROWS.max((self.rows - self.known_rows) / 2);
        if (!has_long_tail && (will_repeat || is_worth_grouping(self.rows, self.emitted + table.len())))
            || !self.key_schema.fields().iter().all(|key| is_flat(key.data_type()))
        {
            return Ok(());
        }
        let len = table.len();
        let keys = table.emit(EmitTo::All)?;
        self.keys = Keys::Listed { len, bytes: held_bytes(&keys), batches: vec![keys] };
        self.slots = SlotTable::default();
        Ok(())
    }

    /// Removes and returns the keys of all groups.
    pub(crate) fn emit(&mut self) -> Result<Vec<ArrayRef>> {
        self.emitted += self.len();
        self.slots = SlotTable::default();
        match std::mem::replace(&mut self.keys, Keys::None) {
            Keys::None => Ok(Vec::new()),
            Keys::Ascending(keys) => {
                self.keys = Keys::Ascending(Vec::new());
                Ok(vec![array_of(keys.into_iter(), None, self.key_schema.field(0).data_type())?])
            }
            Keys::Slotted(batches, _) => {
                self.keys = Keys::Ascending(Vec::new());
                Ok(vec![concat(&batches.iter().map(AsRef::as_ref).collect::<Vec<_>>())?])
            }
            Keys::Hashed(mut table) => {
                self.keys = Keys::Ascending(Vec::new());
                table.emit(EmitTo::All)
            }
            Keys::Listed { batches, .. } => {
                self.keys = Keys::Listed { batches: Vec::new(), len: 0, bytes: 0 };
                let column = |key: usize| Ok(concat(&batches.iter().map(|batch| batch[key].as_ref()).collect::<Vec<_>>())?);
                (0..self.nodes.len()).map(column).collect()
            }
        }
    }
}

impl Keys {
    /// Moves `Ascending` or `Slotted` keys into a hash table. Leaves the other variants unchanged.
    fn hash(&mut self, schema: &SchemaRef) -> Result<()> {
        let known = match self {
            Self::Ascending(known) if known.is_empty() => Vec::new(),
            Self::Ascending(known) => vec![array_of(known.iter().copied(), None, schema.field(0).data_type())?],
            Self::Slotted(batches, _) => std::mem::take(batches),
            Self::None | Self::Hashed(_) | Self::Listed { .. } => return Ok(()),
        };
        let mut table = group_values(Arc::clone(schema))?;
        // The hash table numbers distinct values in insertion order, so the groups keep their ids.
        known.into_iter().try_for_each(|keys| table.intern(&[keys], &mut Vec::new()))?;
        *self = Self::Hashed(table);
        Ok(())
    }

    /// Returns the group id of each row of `keys`, and adds a group for each new key.
    fn look_up(&mut self, keys: Vec<ArrayRef>) -> Result<Vec<u32>> {
        let mut ids = Vec::new();
        match self {
            Self::Hashed(table) => table.intern(&keys, &mut ids)?,
            Self::Slotted(batches, len) => {
                let first = *len;
                *len += keys[0].len();
                batches.extend(keys);
                return Ok((first as u32..*len as u32).collect());
            }
            Self::Listed { batches, len, bytes } => {
                let keys: Vec<ArrayRef> = keys.into_iter().map(compact).collect();
                let first = *len;
                *len += keys[0].len();
                *bytes += held_bytes(&keys);
                batches.push(keys);
                return Ok((first as u32..*len as u32).collect());
            }
            Self::None | Self::Ascending(_) => {}
        }
        Ok(ids.into_iter().map(|id| id as u32).collect())
    }
}

/// Returns the runs of equal values, or `None` as soon as they turn out to be short.
fn long_runs<T: PartialEq>(values: &[T]) -> Option<Vec<Range<usize>>> {
    let mut runs = Vec::new();
    let mut start = 0;
    while let Some(first) = values.get(start) {
        if runs.len() > SHORT_RUNS + start / MIN_RUN_ROWS {
            return None;
        }
        let end = values[start..].iter().position(|value| value != first).map_or(values.len(), |length| start + length);
        runs.push(start..end);
        start = end;
    }
    Some(runs)
}

/// Returns the group ids of rows whose key continues the ascending sequence in `keys`, and appends the new values to `keys`.
/// Returns `None` if the key does not ascend or has NULLs.
fn ascending_ids(integers: &Integers, keys: &mut Vec<i64>) -> Option<GroupIds> {
    let first = integers.value(0);
    let follows = nulls_of(integers).is_none() && keys.last().is_none_or(|&last| last <= first);
    if !follows || !with_offsets!(&integers.offsets, offsets => offsets.is_sorted()) {
        return None;
    }
    if keys.last() != Some(&first) {
        keys.push(first);
    }
    if integers.value(integers.len() - 1) == first {
        return Some(GroupIds::One(keys.len() as u32 - 1));
    }
    if let Some(runs) = with_offsets!(&integers.offsets, offsets => long_runs(offsets)) {
        let first_id = keys.len() as u32 - 1;
        keys.extend(runs[1..].iter().map(|run| integers.value(run.start)));
        return Some(GroupIds::Runs((first_id..).zip(runs).collect()));
    }
    Some(GroupIds::Each(with_offsets!(&integers.offsets, offsets => number_runs(offsets, integers.base, keys))))
}

/// Assigns one group to each run of equal values, and returns the group id of each row. The key of each new group is appended
/// to `keys`. The first row must belong to the last existing group.
///
/// The loop has no branches, because runs are short and the CPU would often mispredict their ends.
fn number_runs<T: Offset>(offsets: &[T], base: i64, keys: &mut Vec<i64>) -> Vec<u32> {
    let mut id = keys.len() - 1;
    keys.resize(id + offsets.len(), 0);
    let mut previous = offsets[0].wide();
    let mut ids = vec![0; offsets.len()];
    for (row_id, offset) in ids.iter_mut().zip(offsets) {
        id += usize::from(offset.wide() != previous);
        previous = offset.wide();
        keys[id] = base.wrapping_add(previous as i64);
        *row_id = id as u32;
    }
    keys.truncate(id + 1);
    ids
}
