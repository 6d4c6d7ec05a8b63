//! Arrays from scalars.

use arrow::array::ArrayRef;
use datafusion::common::{Result, ScalarValue};

/// Replaces [`ScalarValue::iter_to_array`], which compiles a loop for every Arrow type again for each type of iterator.
pub fn scalars_to_array(values: impl IntoIterator<Item = ScalarValue>) -> Result<ArrayRef> {
    #[inline(never)]
    fn collect(values: &mut dyn Iterator<Item = ScalarValue>) -> Result<ArrayRef> {
        ScalarValue::iter_to_array(values)
    }
    collect(&mut values.into_iter())
}
