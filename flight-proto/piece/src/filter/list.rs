//! `IN` lists on decoded arrays.

use arrow::array::{Array as _, ArrayRef, Scalar, make_comparator};
use arrow::buffer::BooleanBuffer;
use arrow::compute::kernels::cmp;
use arrow::compute::{SortOptions, sort};
use flightcache_proto::Result;

use crate::error::failed;

/// Maximum length of a list whose values are compared with all rows one by one. A longer list is binary-searched for each row.
pub(super) const MAX_COMPARED_VALUES: usize = 8;

/// The values of an `IN` list in ascending order, without NULLs.
pub(super) struct SortedList(pub(super) ArrayRef);

impl SortedList {
    pub(super) fn of(list: &ArrayRef) -> Result<Self> {
        let sorted = sort(list, Some(SortOptions { descending: false, nulls_first: false })).map_err(|e| failed(&e))?;
        Ok(Self(sorted.slice(0, list.len() - list.logical_null_count())))
    }

    /// Returns a mask of the rows whose value is in the list. The bits of NULL rows are arbitrary.
    pub(super) fn matching(&self, array: &ArrayRef) -> Result<BooleanBuffer> {
        let Self(list) = self;
        if list.len() <= MAX_COMPARED_VALUES {
            return (0..list.len()).try_fold(BooleanBuffer::new_unset(array.len()), |found, at| {
                Ok(&found | cmp::eq(array, &Scalar::new(list.slice(at, 1))).map_err(|e| failed(&e))?.values())
            });
        }
        let compare = make_comparator(list, array, SortOptions::default()).map_err(|e| failed(&e))?;
        let places: Vec<usize> = (0..list.len()).collect();
        Ok(BooleanBuffer::collect_bool(array.len(), |row| places.binary_search_by(|&at| compare(at, row)).is_ok()))
    }
}
