//! The description of an object for users: its row groups, its sizes and what is cached.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::column_info::ColumnInfo;

/// Output of [`INFO`](super::INFO): one object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ObjectInfo {
    /// Canonical URL.
    pub url: String,
    /// The object's version, if the store reports a version.
    pub version: Option<String>,
    /// Size of the object, in bytes.
    pub size_bytes: u64,
    /// Number of rows in the object.
    pub rows: u64,
    /// The columns of the object's schema.
    pub columns: Vec<ColumnInfo>,
    /// The object's row groups.
    pub row_groups: Vec<RowGroupInfo>,
    /// Bytes that the object's chunks take in the memory cache.
    pub resident_bytes: u64,
    /// Number of files that are excluded from the table, by reason. Set only on the first object of a prefix or a glob.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub left_out: BTreeMap<String, u64>,
    /// Number of the object's rows that its Iceberg or Delta table marks as deleted. `rows` excludes them.
    #[serde(skip_serializing_if = "crate::scan::is_zero")]
    pub deleted_rows: u64,
    /// The snapshot of an Iceberg or Delta table. Set only on the table's first object. A table without files returns one result
    /// that has only this field and `url`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<Box<crate::table::TableSummary>>,
}

/// One row group of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowGroupInfo {
    /// Number of rows in the row group.
    pub rows: u64,
    /// Compressed bytes in the file.
    pub compressed_bytes: u64,
    /// Uncompressed bytes, as the file states them.
    pub uncompressed_bytes: u64,
    /// The hash slot that the row group belongs to.
    pub slot: u16,
    /// Number of the row group's column chunks that are in memory.
    pub resident_chunks: u64,
}
