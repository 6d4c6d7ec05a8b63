//! Kernels over arrays, which the core shares with the operators.

mod integers;
mod rows;
mod texts;
mod words;

use arrow::array::ArrayRef;
use datafusion::common::{Result, ScalarValue};

pub use self::integers::{Offset, array_of, gather};
pub(crate) use self::rows::{BLOCK_ROWS, PREFETCH_ROWS, only_value};
pub use self::rows::{fill_nulls, indices, interleave, mask_of, slices, take};
pub use self::texts::{Texts, head, is_text};
pub use self::words::{bounds, first_word, has_distinct_words, has_words, lower_least, map_words, ordered_words, words};
pub use crate::with_offsets;

/// Replaces [`ScalarValue::iter_to_array`], which compiles a loop for every Arrow type again for each type of iterator.
pub fn scalars_to_array(values: impl IntoIterator<Item = ScalarValue>) -> Result<ArrayRef> {
    #[inline(never)]
    fn collect(values: &mut dyn Iterator<Item = ScalarValue>) -> Result<ArrayRef> {
        ScalarValue::iter_to_array(values)
    }
    collect(&mut values.into_iter())
}
