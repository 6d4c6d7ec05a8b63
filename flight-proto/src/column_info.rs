//! The description of a column, which objects and tables share.

use serde::{Deserialize, Serialize};

/// One column of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ColumnInfo {
    /// Name.
    pub name: String,
    /// Arrow type, in Arrow's notation.
    pub data_type: String,
    /// Whether it may hold NULL.
    pub nullable: bool,
    /// Compressed bytes in the file, all row groups.
    pub compressed_bytes: u64,
    /// Row groups whose chunk is resident.
    pub resident_chunks: u64,
    /// Decoded bytes resident.
    pub resident_bytes: u64,
}
