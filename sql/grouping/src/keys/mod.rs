//! Turns keys into group numbers. NULL equals NULL.
//!
//! [`GroupKeys`] takes keys of any type. It keeps most of them in a [`KeyTable`], which looks up [`Runs`] of equal keys only once.
//! Integers in narrow [`KeyRanges`] are not hashed, but found in a [`DirectIndex`].

mod direct;
mod layout;
mod ranges;
mod runs;
mod slots;
mod table;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;

use arrow::array::ArrayRef;
use arrow::compute::{cast, concat};
use arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::common::{Result, internal_err};
use datafusion::logical_expr::EmitTo;
use datafusion::physical_plan::aggregates::group_values::{GroupValues, new_group_values};
use datafusion::physical_plan::aggregates::order::GroupOrdering;
use flightcache_piece::{compact, held_bytes};

pub use self::direct::DirectIndex;
pub use self::ranges::KeyRanges;
pub use self::runs::{Runs, changes};
pub use self::table::{KeyTable, MULTIPLIER};

/// The keys of groups, in the order of the groups' numbers. Without key columns, there is always exactly one group.
pub struct GroupKeys {
    schema: SchemaRef,
    /// The index of the first keys, once a key has been looked up.
    index: Option<Index>,
    /// The batches of keys that were appended after the last look-up.
    appended: Vec<Vec<ArrayRef>>,
    appended_bytes: usize,
    count: usize,
}

enum Index {
    Own(Box<KeyTable>),
    /// `DataFusion`'s table, for the types that [`KeyTable`] does not support.
    General(Box<dyn GroupValues>),
}

impl GroupKeys {
    pub fn new(schema: SchemaRef) -> Self {
        Self { count: usize::from(schema.fields().is_empty()), schema, index: None, appended: Vec::new(), appended_bytes: 0 }
    }

    pub fn of_types(types: &[DataType]) -> Self {
        Self::new(Arc::new(Schema::new(types.iter().map(|of| Field::new("", of.clone(), true)).collect::<Vec<_>>())))
    }

    /// Prepares for a single integer key, all of whose values are in `arrays`. `ranges` must cover these values.
    pub fn of_known(types: &[DataType], ranges: KeyRanges, arrays: &[ArrayRef]) -> Result<Self> {
        let table = KeyTable::with_ranges(types, ranges.ranked(arrays)?);
        Ok(Self { index: Some(Index::Own(Box::new(table))), ..Self::of_types(types) })
    }

    /// Returns the number of groups.
    pub fn count(&self) -> usize {
        self.count
    }

    /// Returns the number of key columns.
    pub fn width(&self) -> usize {
        self.schema.fields().len()
    }

    pub fn bytes(&self) -> usize {
        match &self.index {
            Some(Index::Own(table)) => self.appended_bytes + table.bytes(),
            Some(Index::General(table)) => self.appended_bytes + table.size(),
            None => self.appended_bytes,
        }
    }

    /// Returns whether keys are currently looked up without hashing.
    pub fn is_direct(&self) -> bool {
        matches!(&self.index, Some(Index::Own(table)) if table.is_direct())
    }

    /// Returns the group of each row, and adds a group for each new key. Returns no numbers if there are no key columns.
    pub fn add(&mut self, keys: &[ArrayRef]) -> Result<Vec<u32>> {
        // The index numbers distinct keys in their order, so the appended groups keep their numbers.
        std::mem::take(&mut self.appended).into_iter().try_for_each(|keys| self.add(&keys).map(drop))?;
        self.appended_bytes = 0;
        let types = || self.schema.fields().iter().map(|key| key.data_type().clone()).collect::<Vec<_>>();
        let index = match &mut self.index {
            Some(index) => index,
            None if keys.is_empty() => return Ok(Vec::new()),
            none if KeyTable::supports(&types()) => none.insert(Index::Own(Box::new(KeyTable::new(&types())))),
            none => none.insert(Index::General(new_group_values(Arc::clone(&self.schema), &GroupOrdering::None)?)),
        };
        match index {
            Index::Own(table) => table.add(keys).inspect(|_| self.count = table.len()),
            Index::General(table) => {
                let mut numbers = Vec::new();
                table.intern(keys, &mut numbers)?;
                self.count = table.len();
                Ok(numbers.into_iter().map(|number| number as u32).collect())
            }
        }
    }

    /// Adds a group for each row without a look-up, and returns their numbers. [`GroupKeys::add`] may follow only if there is a
    /// single key column, and all appended keys were new.
    pub fn append(&mut self, keys: Vec<ArrayRef>) -> Range<u32> {
        let keys: Vec<ArrayRef> = keys.into_iter().map(compact).collect();
        let first = self.count;
        self.count += keys[0].len();
        self.appended_bytes += held_bytes(&keys);
        self.appended.push(keys);
        first as u32..self.count as u32
    }

    /// Returns the keys of some groups, as [`KeyTable::columns`] does. All keys must be in a [`KeyTable`].
    pub fn columns(&self, numbers: Range<usize>) -> Result<Vec<ArrayRef>> {
        let Some(Index::Own(table)) = &self.index else { return internal_err!("these keys can only be taken all at once") };
        table.columns(numbers)
    }

    /// Removes all groups, and returns their keys. There must be at least one group.
    pub fn take(&mut self) -> Result<Vec<ArrayRef>> {
        let Self { index, mut appended, schema, .. } = std::mem::replace(self, Self::new(Arc::clone(&self.schema)));
        match index {
            Some(Index::Own(table)) => appended.insert(0, table.columns(0..table.len())?),
            Some(Index::General(mut table)) => appended.insert(0, table.emit(EmitTo::All)?),
            None => {}
        }
        let column = |at: usize| {
            appended[0][at] = cast(&appended[0][at], schema.field(at).data_type())?;
            Ok(concat(&appended.iter().map(|keys| keys[at].as_ref()).collect::<Vec<_>>())?)
        };
        (0..self.width()).map(column).collect()
    }
}
