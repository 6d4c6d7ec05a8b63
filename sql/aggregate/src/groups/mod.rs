//! Group ids for the rows of a step, in the first of these ways that applies:
//!
//! 1. One integer key that has ascended so far: a new group begins wherever the value changes.
//! 2. Keys that all have codes (`codes.rs`): `slots.rs` caches the group of each combination. Only the first row of a combination has its keys
//!    built, and looked up in a hash table. A single integer key needs no such table for as long as its range stays the same.
//! 3. Each row is looked up in that hash table.
//!
//! Once many rows have shown that their keys hardly repeat, each row gets a group of its own, and the final aggregate does the grouping.

mod codes;
mod slots;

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

/// Rows after which it is judged whether grouping pays. As in `DataFusion`'s partial aggregate.
const PROBE_ROWS: usize = 100_000;
/// Rows after which it is judged whether the hash table of packed codes saves look-ups.
const PACKED_PROBE_ROWS: usize = 64 << 10;

/// The bytes of an array apart from its values, about.
const ARRAY_BYTES: usize = 256;

/// False if more than four of five rows, of many, have begun a group.
pub(crate) fn is_worth_grouping(rows: usize, groups: usize) -> bool {
    rows < PROBE_ROWS || groups <= rows / 5 * 4
}

/// The groups of a step's rows.
pub(crate) enum GroupIds {
    /// All rows are in this group.
    One(u32),
    Each(Vec<u32>),
}

pub(crate) struct Groups {
    /// The expressions of the keys.
    nodes: Vec<NodeId>,
    key_schema: SchemaRef,
    keys: Keys,
    domains: Vec<Domain>,
    slots: SlotTable,
    /// All rows so far, and the groups that were emitted.
    rows: usize,
    emitted: usize,
    /// The rows that went through the hash table of packed codes, and those that were not in it.
    packed_rows: usize,
    packed_misses: usize,
}

/// The keys of the groups, in the order of their ids.
enum Keys {
    /// There are no keys, and one group.
    None,
    /// The values of a single integer key. Empty at first, whatever the keys are.
    Ascending(Vec<i64>),
    /// Batches of a single integer key, and their rows. Each value has its slot in a direct table, so a new slot is a new group.
    Slotted(Vec<ArrayRef>, usize),
    Hashed(Box<dyn GroupValues>),
    /// Batches of keys that may repeat.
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
        if !is_listed && let Some(ids) = self.by_codes(step)? {
            return Ok(ids);
        }
        // Domains may have changed without the table.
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
        // For a single key, the table of groups is a hash table of integers already.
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
        let ids = self.slots.groups(&slots, |rows| {
            misses = rows.len();
            let rows = UInt32Array::from(rows);
            let keys = self.nodes.iter().map(|&key| step.vector(key)?.take(&rows, graph.data_type(key)));
            self.keys.look_up(keys.collect::<Result<_>>()?)
        })?;
        if self.slots.is_direct() {
            step.paths.insert(Path::DirectTable);
        } else {
            step.paths.insert(Path::PackedTable);
            self.packed_rows += step.rows;
            self.packed_misses += misses;
        }
        Ok(Some(if is_constant { GroupIds::One(ids[0]) } else { GroupIds::Each(ids) }))
    }

    fn stop_grouping_if_futile(&mut self) -> Result<()> {
        let Keys::Hashed(table) = &mut self.keys else { return Ok(()) };
        // Keys of a narrow range must repeat once there are more rows than values.
        let will_repeat = self.slots.is_direct() && self.rows < 2 * MAX_DIRECT_SLOTS as usize;
        // Joining batches of dictionaries may overflow their codes.
        let is_flat = |data_type: &DataType| !data_type.is_nested() && !matches!(data_type, DataType::Dictionary(..));
        if will_repeat
            || is_worth_grouping(self.rows, self.emitted + table.len())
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

    /// Takes the keys of all groups out.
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
    /// Moves keys that needed no hash table into one.
    fn hash(&mut self, schema: &SchemaRef) -> Result<()> {
        let known = match self {
            Self::Ascending(known) if known.is_empty() => Vec::new(),
            Self::Ascending(known) => vec![array_of(known.iter().copied(), None, schema.field(0).data_type())?],
            Self::Slotted(batches, _) => std::mem::take(batches),
            Self::None | Self::Hashed(_) | Self::Listed { .. } => return Ok(()),
        };
        let mut table = group_values(Arc::clone(schema))?;
        // Distinct values of one key are numbered in their order, so they keep their ids.
        known.into_iter().try_for_each(|keys| table.intern(&[keys], &mut Vec::new()))?;
        *self = Self::Hashed(table);
        Ok(())
    }

    /// The group of each row of keys. New groups are added.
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

/// The groups of rows whose key goes on ascending after `keys`, to which the new values are added. `None` if it does not.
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
    Some(GroupIds::Each(with_offsets!(&integers.offsets, offsets => number_runs(offsets, integers.base, keys))))
}

/// The first row is in the last group of `keys`. Runs are short, so the loop does not branch on their ends.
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
