//! Codes: small integers that represent the values of a key. A code is a dictionary code, an offset from a base, or a boolean's
//! value.

use std::sync::Arc;

use arrow::array::{Array as _, ArrayRef, ArrowNativeTypeOp, AsArray as _};
use datafusion::common::Result;
use flightcache_grouping::arrays::{Offset as _, gather, with_offsets};
use flightcache_grouping::keys::GroupKeys;
use flightcache_piece::{Integers, Offsets, vectorized};

use crate::expression::{NodeId, Step};
use crate::vector::{Vector, nulls_of};

/// Number of values up to which a computed dictionary is not deduplicated. In a larger dictionary, equal values share one code.
const FEW_VALUES: usize = 8;

/// The mapping from a group key's integer codes to its values. It is reused across batches for as long as it covers the key's
/// values, so that tables indexed by the codes stay valid.
#[derive(Default)]
pub(crate) enum Domain {
    #[default]
    Unknown,
    Constant(ArrayRef),
    /// The values of a dictionary. The second field is set if duplicate values were merged. It holds the new code of each
    /// value, and the number of distinct codes.
    Dictionary(ArrayRef, Option<(Vec<u32>, u64)>),
    /// A range of integers, given by its inclusive minimum and maximum.
    Range(i64, i64),
}

/// The values of one group key in one batch, represented as small integer codes.
pub(crate) struct Codes {
    /// Number of possible codes. Every code is less than this number.
    pub(crate) cardinality: u64,
    /// Whether the mapping from integer codes to key values has changed since the previous batch.
    pub(crate) is_new_domain: bool,
    /// The integer from which each row's code is computed, by adding `shift`. A NULL row gets the highest code. `None` if the
    /// key is the same in all rows.
    rows: Option<Arc<Integers>>,
    shift: u64,
}

impl Domain {
    /// Evaluates the expression `node` for the current batch, and maps its values to small integer codes. Returns `None` if the
    /// values have no such mapping.
    pub(crate) fn encode(&mut self, step: &mut Step<'_>, node: NodeId) -> Result<Option<Codes>> {
        let vector = match step.vector(node)? {
            Vector::Array(array) if array.data_type().is_string() => {
                step.search_dictionary(node)?.map_or(Vector::Array(array), Vector::Dictionary)
            }
            vector => vector,
        };
        Ok(match vector {
            Vector::Constant(value) => {
                let is_new_domain = !matches!(self, Self::Constant(last) if **last == *value);
                *self = Self::Constant(value);
                Some(Codes { cardinality: 1, is_new_domain, rows: None, shift: 0 })
            }
            Vector::Dictionary(dictionary) => {
                let values = dictionary.values;
                let is_new_domain = !matches!(self, Self::Dictionary(last, _) if Arc::ptr_eq(last, &values));
                if is_new_domain {
                    let may_repeat = !step.graph.is_column(node) && values.len() > FEW_VALUES;
                    *self = Self::Dictionary(Arc::clone(&values), if may_repeat { distinct_codes(&values)? } else { None });
                }
                let (rows, cardinality) = if let Self::Dictionary(_, Some((codes, cardinality))) = self {
                    let offsets = Offsets::U32(with_offsets!(&dictionary.codes.offsets, rows => gather(codes, rows)));
                    (Arc::new(Integers { base: 0, max: *cardinality as i64 - 1, offsets, nulls: None }), *cardinality)
                } else {
                    (dictionary.codes, values.len() as u64)
                };
                Some(Codes { cardinality, is_new_domain, rows: Some(rows), shift: 0 })
            }
            Vector::Array(array) if array.as_boolean_opt().is_some() => {
                let offsets = Offsets::U8(array.as_boolean().values().iter().map(u8::from).collect());
                self.range(Arc::new(Integers { base: 0, max: 1, offsets, nulls: array.nulls().cloned() }))
            }
            _ => step.integers(node)?.and_then(|integers| self.range(integers)),
        })
    }

    fn range(&mut self, integers: Arc<Integers>) -> Option<Codes> {
        let span = Some(integers.span()).filter(|span| *span < 1 << 60)?;
        let fits = |base: i64, max: i64| base <= integers.base && integers.max <= max && max.abs_diff(base) <= 4 * span + 16;
        let (base, max, is_new_domain) = match *self {
            Self::Range(base, max) if fits(base, max) => (base, max, false),
            // Add a margin, because the next batches usually have slightly different bounds.
            _ => (integers.base.saturating_sub_unsigned(span / 16), integers.max.saturating_add_unsigned(span / 16), true),
        };
        *self = Self::Range(base, max);
        Some(Codes {
            cardinality: max.abs_diff(base) + 2,
            is_new_domain,
            shift: integers.base.abs_diff(base),
            rows: Some(integers),
        })
    }

    /// Drops the remembered dictionary or constant key value. Either may point into a cached column chunk, and so keep the
    /// whole chunk in memory.
    pub(crate) fn release(&mut self) {
        if !matches!(self, Self::Range(..)) {
            *self = Self::Unknown;
        }
    }
}

impl Codes {
    /// Adds `code * stride` to the slot of each row. The caller has checked that no sum overflows.
    pub(crate) fn add_to<S: ArrowNativeTypeOp>(&self, slots: &mut [S], stride: u64) {
        let Some(rows) = &self.rows else { return };
        let shift = S::usize_as(self.shift as usize);
        let stride = S::usize_as(stride as usize);
        let null = S::usize_as(self.cardinality as usize - 1);
        with_offsets!(&rows.offsets, offsets => {
            vectorized(
                #[inline(always)]
                || {
                    for (slot, offset) in slots.iter_mut().zip(offsets) {
                        *slot = slot.add_wrapping(S::usize_as(offset.index()).add_wrapping(shift).mul_wrapping(stride));
                    }
                },
            );
            if let Some(nulls) = nulls_of(rows) {
                for row in (!nulls.inner()).set_indices() {
                    let code = S::usize_as(offsets[row].index()).add_wrapping(shift);
                    slots[row] = slots[row].add_wrapping(null.sub_wrapping(code).mul_wrapping(stride));
                }
            }
        });
    }
}

/// Assigns a code to each value so that equal values share a code, and returns the codes and the number of distinct codes.
/// Returns `None` if all values differ, or for float and nested types.
fn distinct_codes(values: &ArrayRef) -> Result<Option<(Vec<u32>, u64)>> {
    // Do not merge floats, or nested values that may contain them. The table below would give 0.0 and -0.0 the same code, but a
    // `DISTINCT` aggregate may count them separately.
    if values.data_type().is_floating() || values.data_type().is_nested() {
        return Ok(None);
    }
    let mut table = GroupKeys::of_types(std::slice::from_ref(values.data_type()));
    let codes = table.add(std::slice::from_ref(values))?;
    Ok((table.count() < values.len()).then_some((codes, table.count() as u64)))
}
