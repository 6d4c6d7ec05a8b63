//! The description of a column, as reported for both single objects and whole tables.

use serde::{Deserialize, Serialize};

/// One column of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColumnInfo {
    /// The column's name.
    pub name: String,
    /// Arrow type, in Arrow's notation.
    pub data_type: String,
    /// Whether the column may contain NULL.
    pub nullable: bool,
    /// Compressed size of the column in the file, in bytes, summed over all row groups.
    pub compressed_bytes: u64,
    /// Number of row groups whose chunk of this column is in memory.
    pub resident_chunks: u64,
    /// Bytes that the column's chunks take in the memory cache.
    pub resident_bytes: u64,
}
