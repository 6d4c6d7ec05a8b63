//! `CASE WHEN … THEN …` whose results are constants, dictionaries or narrow integers.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, new_null_array};
use arrow::buffer::{BooleanBuffer, NullBuffer};
use arrow::compute::concat;
use arrow::datatypes::DataType;
use datafusion::common::Result;
use flightcache_grouping::arrays::{Offset as _, with_offsets};
use flightcache_piece::{Integers, Offsets};

use super::{Graph, NodeId, Step};
use crate::path::Path;
use crate::vector::{Dictionary, Vector, nulls_of};

pub(super) struct Case {
    /// The condition and the result of each `WHEN` branch.
    branches: Vec<(NodeId, NodeId)>,
    otherwise: Option<NodeId>,
    /// A single NULL, which is the result if no branch matches and there is no `ELSE`.
    null: ArrayRef,
}

impl Case {
    pub(super) fn new(
        graph: &Graph,
        branches: Vec<(NodeId, NodeId)>,
        otherwise: Option<NodeId>,
        result: &DataType,
    ) -> Option<Self> {
        let is_result = |node| graph.data_type(node) == result;
        let are_typed = branches.iter().all(|&(when, then)| *graph.data_type(when) == DataType::Boolean && is_result(then));
        let is_supported = are_typed && otherwise.is_none_or(is_result) && u8::try_from(branches.len()).is_ok();
        is_supported.then(|| Self { branches, otherwise, null: new_null_array(result, 1) })
    }

    fn results(&self) -> impl Iterator<Item = NodeId> {
        self.branches.iter().map(|&(_, then)| then).chain(self.otherwise)
    }

    pub(super) fn evaluate(&self, step: &mut Step<'_>, id: NodeId) -> Result<Option<Vector>> {
        let constant = |node| Ok(if let Vector::Constant(value) = step.vector(node)? { Some(value) } else { None });
        let vector = match self.results().map(constant).collect::<Result<Option<Vec<_>>>>()? {
            Some(constants) => self.of_constants(step, id, constants)?,
            None if self.null.data_type().is_string() => self.of_dictionaries(step, id)?,
            None => self.of_integers(step)?,
        };
        if vector.is_some() {
            step.paths.insert(Path::NarrowCase);
        }
        Ok(vector)
    }

    /// Returns one bitmap per branch of the rows that take the branch, followed by a bitmap of the rows that take `ELSE`.
    fn taken(&self, step: &mut Step<'_>) -> Result<Vec<BooleanBuffer>> {
        let mut left = BooleanBuffer::new_set(step.rows);
        let mut taken = Vec::with_capacity(self.branches.len() + 1);
        for &(when, _) in &self.branches {
            let rows = &left & &step.is_true(when)?;
            left = &left ^ &rows;
            taken.push(rows);
        }
        taken.push(left);
        Ok(taken)
    }

    /// Evaluates a `CASE` whose results are all constants, as a dictionary whose codes are the branch indices.
    fn of_constants(&self, step: &mut Step<'_>, id: NodeId, mut constants: Vec<ArrayRef>) -> Result<Option<Vector>> {
        if self.otherwise.is_none() {
            constants.push(Arc::clone(&self.null));
        }
        let Some(values) = step.cached(id, constants, joined) else { return Ok(None) };
        let taken = self.taken(step)?;
        let most = (0..taken.len()).max_by_key(|&branch| taken[branch].count_set_bits()).unwrap_or(0);
        let mut codes = vec![most as u8; step.rows];
        for (branch, rows) in taken.iter().enumerate().filter(|(branch, _)| *branch != most) {
            rows.set_indices().for_each(|row| codes[row] = branch as u8);
        }
        let codes = Integers { base: 0, max: self.branches.len() as i64, offsets: Offsets::U8(codes), nulls: None };
        Ok(Some(Vector::Dictionary(Dictionary { codes: Arc::new(codes), values })))
    }

    /// Evaluates a `CASE` whose results are constants or dictionaries, as one dictionary that has the values of all of them.
    fn of_dictionaries(&self, step: &mut Step<'_>, id: NodeId) -> Result<Option<Vector>> {
        let mut parts = Vec::new();
        let mut own_codes = Vec::new();
        for node in self.results() {
            let (values, codes) = match step.vector(node)? {
                Vector::Constant(value) => (value, None),
                Vector::Dictionary(Dictionary { codes, values }) => (values, Some(codes)),
                _ => return Ok(None),
            };
            parts.push(values);
            own_codes.push(codes);
        }
        if self.otherwise.is_none() {
            parts.push(Arc::clone(&self.null));
            own_codes.push(None);
        }
        let Some(values) = step.cached(id, parts.clone(), joined) else { return Ok(None) };
        let mut codes = vec![0; step.rows];
        let mut first = 0;
        for ((rows, own), part) in self.taken(step)?.into_iter().zip(own_codes).zip(parts) {
            match own {
                Some(own) => {
                    with_offsets!(&own.offsets, own => rows.set_indices().for_each(|row| codes[row] = first + own[row].wide() as u32));
                }
                None => rows.set_indices().for_each(|row| codes[row] = first),
            }
            first += part.len() as u32;
        }
        Ok(Some(Vector::Dictionary(Dictionary::of_codes(codes, values))))
    }

    fn of_integers(&self, step: &mut Step<'_>) -> Result<Option<Vector>> {
        let Some(results) = self.results().map(|node| step.integers(node)).collect::<Result<Option<Vec<_>>>>()? else {
            return Ok(None);
        };
        let base = results.iter().map(|result| result.base).min().unwrap_or(0);
        let max = results.iter().map(|result| result.max).max().unwrap_or(0);
        let mut values = vec![0_u64; step.rows];
        let mut valid = BooleanBuffer::new_unset(step.rows);
        for (result, rows) in results.iter().zip(self.taken(step)?) {
            let shift = result.base.abs_diff(base);
            // `values` starts as zeros, so a branch that always equals `base` (typically `ELSE 0`) has nothing to write.
            if result.max > base {
                with_offsets!(&result.offsets, offsets => rows.set_indices().for_each(|row| values[row] = offsets[row].wide() + shift));
            }
            valid = &valid | &nulls_of(result).map_or_else(|| rows.clone(), |nulls| &rows & nulls.inner());
        }
        let nulls = Some(NullBuffer::new(valid)).filter(|nulls| nulls.null_count() > 0);
        Ok(Some(Vector::Integers(Arc::new(Integers { base, max, offsets: Offsets::U64(values), nulls }))))
    }
}

fn joined(arrays: &[ArrayRef]) -> Result<ArrayRef> {
    Ok(concat(&arrays.iter().map(AsRef::as_ref).collect::<Vec<_>>())?)
}
