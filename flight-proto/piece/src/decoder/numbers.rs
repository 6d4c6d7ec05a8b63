//! An encoded numeric column: its nested encodings, its validity bitmap, and its minimum and maximum.

use std::sync::OnceLock;

use arrow::buffer::NullBuffer;
use arrow::datatypes::DataType;
use flightcache_proto::Result;

use super::nulls::Nulls;
use super::tree::Tree;
use crate::assembly::{Assembly, Values};
use crate::form::Integers;
use crate::instructions::vectorized;
use crate::keys::bounds_of;
use crate::lane::each_lane;
use crate::offsets::Offsets;
use crate::rows::{Rows, STEP_ROWS};

pub(crate) struct Numbers {
    pub(crate) tree: Tree,
    nulls: Nulls,
    is_float: bool,
    is_unsigned: bool,
    /// The minimum and maximum stored integer, found in one pass on first use. A client that only decodes never computes them.
    bounds: OnceLock<Option<(i64, i64)>>,
}

impl Numbers {
    pub(super) fn new(tree: Tree, nulls: Nulls, data_type: &DataType) -> Self {
        let is_float = data_type.is_floating();
        Self { tree, nulls, is_float, is_unsigned: data_type.is_unsigned_integer(), bounds: OnceLock::new() }
    }

    pub(crate) fn rows(&self) -> usize {
        self.nulls.rows()
    }

    pub(super) fn weight_bytes(&self) -> usize {
        self.nulls.weight_bytes()
    }

    pub(crate) fn nulls(&self) -> Result<Option<&NullBuffer>> {
        self.nulls.get()
    }

    /// Returns the minimum and maximum stored integer, including the placeholders stored for NULL rows. Returns `None` for
    /// floats, and if a value does not fit in `i64`.
    pub(crate) fn bounds(&self) -> Option<(i64, i64)> {
        *self.bounds.get_or_init(|| {
            if self.is_float {
                return None;
            }
            let (tree, len) = self.tree.as_runs().map_or((&self.tree, self.rows()), |runs| (&runs.values, runs.len));
            let mut values = [0_u64; STEP_ROWS];
            let mut ends = Vec::new();
            let mut keys = Vec::with_capacity(STEP_ROWS);
            for step in Rows::Range(0..len).steps() {
                let values = &mut values[..step.len()];
                tree.fill(step, 0, values);
                keys.clear();
                keys.extend(values.iter().map(|&value| value as i64));
                ends.extend(<[i64; 2]>::from(bounds_of(&keys)?));
            }
            bounds_of(&ends).filter(|&(min, _)| min >= 0 || !self.is_unsigned)
        })
    }

    /// Returns the given rows as offsets from `base`. All stored integers must lie in `base..=max`.
    pub(crate) fn integers(&self, rows: &Rows, (base, max): (i64, i64)) -> Result<Integers> {
        Ok(Integers { nulls: rows.nulls(self.nulls()?), ..self.tree.integers(rows, base, max) })
    }

    /// Decodes `rows`, and appends them to the array builder `assembly`, which must have the same type as this column.
    pub(super) fn append(&self, rows: &Rows, assembly: &mut Assembly<'_>) -> Result<()> {
        match assembly.extend(rows.len(), rows.nulls(self.nulls()?).as_ref()) {
            Values::Narrow(values) => each_lane!(Offsets, values, values => self.tree.append(rows, 0, values)),
            Values::Wide(values) => {
                let mut narrow = vec![0_u64; rows.len().min(STEP_ROWS)];
                for step in rows.steps() {
                    let narrow = &mut narrow[..step.len()];
                    self.tree.fill(step, 0, narrow);
                    vectorized(
                        #[inline(always)]
                        || values.extend(narrow.iter().map(|&value| i128::from(value as i64))),
                    );
                }
            }
            Values::Texts(_) => return Err(crate::error::failed(&"numbers are read as text")),
        }
        Ok(())
    }
}

impl Tree {
    /// Returns the given rows as offsets from `base`, without a validity bitmap. All stored integers must lie in `base..=max`.
    pub(crate) fn integers(&self, rows: &Rows, base: i64, max: i64) -> Integers {
        let mut offsets = Offsets::for_span(max.abs_diff(base), rows.len());
        each_lane!(Offsets, &mut offsets, offsets => self.append(rows, base.wrapping_neg() as u64, offsets));
        Integers { base, max, offsets, nulls: None }
    }
}
