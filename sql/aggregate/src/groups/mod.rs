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

use arrow::array::{ArrayRef, UInt32Array};
use arrow::datatypes::{DataType, SchemaRef};
use datafusion::common::Result;
use flightcache_grouping::GroupIds;
use flightcache_grouping::arrays::{Offset, array_of, gather, with_offsets};
use flightcache_grouping::keys::{GroupKeys, Runs};
use flightcache_piece::Integers;

pub(crate) use self::codes::Domain;
use self::slots::{MAX_DIRECT_SLOTS, SlotTable};
use crate::expression::{NodeId, Step};
use crate::path::Path;
use crate::vector::{Vector, nulls_of};

/// Number of rows after which the aggregator decides whether grouping is worthwhile, as in `DataFusion`'s partial aggregate.
const PROBE_ROWS: usize = 100_000;
/// Number of rows after which the aggregator decides whether it is worth caching group ids in a hash table keyed by the combined
/// integer codes of the keys.
const PACKED_PROBE_ROWS: usize = 64 << 10;

/// Returns false if at least `PROBE_ROWS` rows were seen and more than 80% of them started a new group.
pub(crate) fn is_worth_grouping(rows: usize, groups: usize) -> bool {
    rows < PROBE_ROWS || groups <= rows / 5 * 4
}

pub(crate) struct GroupFinder {
    /// The graph nodes of the group keys.
    nodes: Vec<NodeId>,
    keys: GroupKeys,
    method: Method,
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

/// The way in which a key that is not in the [`SlotTable`] gets its group.
#[derive(Clone, Copy, PartialEq)]
enum Method {
    /// A single integer key has ascended up to this value, so any greater value is new. Every grouping starts with this method.
    Ascending(Option<i64>),
    /// The slot table has all values of a single integer key, so any other value is new.
    Slotted,
    Hashed,
    /// Grouping has turned out not to reduce the rows. Each further row or dictionary code gets its own group.
    Listed,
}

impl Method {
    fn groups(self, known: &mut GroupKeys, keys: Vec<ArrayRef>) -> Result<Vec<u32>> {
        if self == Self::Hashed { known.add(&keys) } else { Ok(known.append(keys).collect()) }
    }
}

impl GroupFinder {
    pub(crate) fn new(nodes: Vec<NodeId>, key_schema: SchemaRef) -> Self {
        Self {
            keys: GroupKeys::new(key_schema),
            method: if nodes.is_empty() { Method::Hashed } else { Method::Ascending(None) },
            domains: nodes.iter().map(|_| Domain::default()).collect(),
            nodes,
            slots: SlotTable::default(),
            rows: 0,
            emitted: 0,
            packed_rows: 0,
            packed_misses: 0,
            known_rows: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.keys.count()
    }

    pub(crate) fn are_complete(&self) -> bool {
        matches!(self.method, Method::Ascending(_) | Method::Listed)
    }

    pub(crate) fn weight_bytes(&self) -> usize {
        self.keys.bytes() + self.slots.weight_bytes()
    }

    pub(crate) fn release_dictionaries(&mut self) {
        self.domains.iter_mut().for_each(Domain::release);
    }

    pub(crate) fn assign(&mut self, step: &mut Step<'_>) -> Result<GroupIds> {
        if self.nodes.is_empty() {
            return Ok(GroupIds::One(0));
        }
        let ids = self.look_up(step)?;
        if matches!(ids, GroupIds::Runs(..)) {
            step.paths.insert(Path::Runs);
        }
        self.rows += step.rows;
        self.stop_grouping_if_futile(step)?;
        Ok(ids)
    }

    fn look_up(&mut self, step: &mut Step<'_>) -> Result<GroupIds> {
        if let (Method::Ascending(last), &[key]) = (self.method, &self.nodes[..])
            && matches!(step.vector(key)?, Vector::Integers(_) | Vector::Array(_))
            && let Some(integers) = step.integers(key)?
            && let Some((ids, new)) = ascending_ids(&integers, last, self.len())
        {
            self.method = Method::Ascending(new.last().copied().or(last));
            if !new.is_empty() {
                self.keys.append(vec![array_of(new.into_iter(), None, step.graph.data_type(key))?]);
            }
            step.paths.insert(Path::AscendingKey);
            return Ok(ids);
        }
        let is_listed = self.method == Method::Listed;
        if (!is_listed || self.codes_reduce())
            && let Some(ids) = self.by_codes(step)?
        {
            return Ok(ids);
        }
        // `by_codes` may have changed which values the codes represent, so invalidate the cache from codes to group ids.
        self.slots.index.resize(0);
        step.paths.insert(if is_listed { Path::Ungrouped } else { Path::HashedKeys });
        let keys = self.nodes.iter().map(|&key| step.array(key)).collect::<Result<_>>()?;
        self.method = if is_listed { Method::Listed } else { Method::Hashed };
        self.method.groups(&mut self.keys, keys).map(GroupIds::Each)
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
        let is_slotted = is_direct_range && (self.len() == 0 || (keeps_slots && self.method == Method::Slotted));
        if is_slotted {
            step.paths.insert(Path::UnhashedKey);
            self.method = Method::Slotted;
        } else if self.method != Method::Listed {
            self.method = Method::Hashed;
        }
        let graph = step.graph;
        let mut misses = 0;
        let runs = Runs::of_values(&slots);
        let slots = if let Some(runs) = &runs { gather(&slots, runs.starts()) } else { slots };
        let ids = self.slots.index.groups(&slots, self.keys.count(), |rows| {
            misses = rows.len();
            let rows = UInt32Array::from(runs.as_ref().map_or_else(|| rows.to_vec(), |runs| gather(runs.starts(), rows)));
            let keys = self.nodes.iter().map(|&key| step.vector(key)?.take(&rows, graph.data_type(key)));
            self.method.groups(&mut self.keys, keys.collect::<Result<_>>()?)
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
            Some(runs) => GroupIds::Runs(runs, ids),
            None => GroupIds::Each(ids),
        }))
    }

    /// Returns whether at least half of the rows found their group by the keys' integer codes, without a look-up of the key
    /// values.
    fn codes_reduce(&self) -> bool {
        self.known_rows > self.rows / 2
    }

    fn stop_grouping_if_futile(&mut self, step: &Step<'_>) -> Result<()> {
        let has_dictionary = self.codes_reduce() && matches!(self.domains[..], [Domain::Dictionary(..)]);
        // Keys of a narrow range must repeat once there are more rows than values.
        let will_repeat = self.slots.is_direct() && self.rows < 2 * MAX_DIRECT_SLOTS as usize;
        // Concatenating dictionary arrays may overflow their key type.
        let is_flat = |data_type: &DataType| !data_type.is_nested() && !matches!(data_type, DataType::Dictionary(..));
        // Stop using the hash table if the key has a few frequent strings and very many rare ones. Dictionary codes already
        // group the frequent strings. The rare strings seldom repeat, so hashing them merges few rows.
        let has_long_tail = has_dictionary && self.len() > PROBE_ROWS.max((self.rows - self.known_rows) / 2);
        if self.method == Method::Hashed
            && (has_long_tail || !(will_repeat || is_worth_grouping(self.rows, self.emitted + self.len())))
            && self.nodes.iter().all(|&key| is_flat(step.graph.data_type(key)))
        {
            // Taking the keys out frees their hash table.
            let keys = self.keys.take()?;
            self.keys.append(keys);
            self.method = Method::Listed;
            self.slots = SlotTable::default();
        }
        Ok(())
    }

    /// Removes and returns the keys of all groups.
    pub(crate) fn emit(&mut self) -> Result<Vec<ArrayRef>> {
        self.emitted += self.len();
        self.slots = SlotTable::default();
        if self.method != Method::Listed && !self.nodes.is_empty() {
            self.method = Method::Ascending(None);
        }
        self.keys.take()
    }
}

/// Returns the groups of rows whose key ascends from `last`, which is the key of the last of the `groups` so far. Also returns
/// the keys of the new groups. Returns `None` if the key does not ascend or has NULLs.
fn ascending_ids(integers: &Integers, last: Option<i64>, groups: usize) -> Option<(GroupIds, Vec<i64>)> {
    let first = integers.value(0);
    if nulls_of(integers).is_some() || last > Some(first) || !with_offsets!(&integers.offsets, offsets => offsets.is_sorted()) {
        return None;
    }
    let known = usize::from(last == Some(first));
    let first_id = (groups - known) as u32;
    let (ids, mut keys) = if integers.value(integers.len() - 1) == first {
        (GroupIds::One(first_id), vec![first])
    } else if let Some(runs) = with_offsets!(&integers.offsets, offsets => Runs::of_values(offsets)) {
        let keys: Vec<i64> = runs.starts().iter().map(|&row| integers.value(row as usize)).collect();
        (GroupIds::Runs(runs, (first_id..first_id + keys.len() as u32).collect()), keys)
    } else {
        with_offsets!(&integers.offsets, offsets => number_rows(offsets, integers.base, first_id))
    };
    keys.drain(..known);
    Some((ids, keys))
}

/// Numbers the distinct values of ascending `offsets` from `first_id` on. Returns the group of each row, and the values.
///
/// The loop has no branches, because runs are short and the CPU would often mispredict their ends.
fn number_rows<T: Offset>(offsets: &[T], base: i64, first_id: u32) -> (GroupIds, Vec<i64>) {
    let mut keys = vec![0; offsets.len()];
    let mut ids = vec![0; offsets.len()];
    let mut previous = offsets[0].wide();
    let mut at = 0;
    for (id, offset) in ids.iter_mut().zip(offsets) {
        at += usize::from(offset.wide() != previous);
        previous = offset.wide();
        keys[at] = base.wrapping_add(previous as i64);
        *id = first_id.wrapping_add(at as u32);
    }
    keys.truncate(at + 1);
    (GroupIds::Each(ids), keys)
}
