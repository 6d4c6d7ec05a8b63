//! Where a table's column is in one file.

use std::sync::Arc;

use arrow::array::ArrayRef;
use datafusion::common::ScalarValue;
use flightcache_proto::{Error, Result};

use super::Conversion;

/// Where a table column's values come from in one file.
#[derive(Clone, Debug)]
pub enum ColumnSource {
    /// The index of a file column that already has the table's type. Nested fields are numbered after the file's root columns.
    File(usize),
    /// The index of a file column of another type, and the conversion to the table's type.
    Converted(usize, Arc<Conversion>),
    /// One value for all rows: a partition value, a default, or NULL.
    Constant(ScalarValue),
    /// Reading this column fails with the error, but other columns remain readable. The index is the file's root column, if any.
    Unreadable(Option<usize>, Error),
}

impl ColumnSource {
    /// Returns the index of the file column that the values come from, if any.
    pub fn file_column(&self) -> Option<usize> {
        match self {
            Self::File(column) | Self::Converted(column, _) => Some(*column),
            Self::Unreadable(column, _) => *column,
            Self::Constant(_) => None,
        }
    }

    /// Returns the column's values for `rows` rows. `read` is called to get the values of a file column, in the file's type.
    pub fn values(&self, rows: usize, read: impl FnOnce(usize) -> Result<ArrayRef>) -> Result<ArrayRef> {
        match self {
            Self::File(column) => read(*column),
            Self::Converted(column, conversion) => conversion.apply(&read(*column)?),
            Self::Constant(value) => value.to_array_of_size(rows).map_err(Error::internal_from),
            Self::Unreadable(_, error) => Err(error.clone()),
        }
    }
}
