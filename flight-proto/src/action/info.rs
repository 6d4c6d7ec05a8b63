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
    /// Version, if it has one.
    pub version: Option<String>,
    /// Size of the object.
    pub size_bytes: u64,
    /// Rows.
    pub rows: u64,
    /// Columns, as the schema announces them.
    pub columns: Vec<ColumnInfo>,
    /// Row groups.
    pub row_groups: Vec<RowGroupInfo>,
    /// Bytes of its chunks that are resident, decoded.
    pub resident_bytes: u64,
    /// With the first object of a prefix or a glob: how many files there are no part of the table, by reason.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub left_out: BTreeMap<String, u64>,
    /// Rows of the object that its table has deleted. `rows` does not count them.
    #[serde(skip_serializing_if = "crate::scan::is_zero")]
    pub deleted_rows: u64,
    /// With the first object of an Iceberg or Delta table: its snapshot. A table without files has one result with nothing but this and `url`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub table: Option<Box<crate::table::TableSummary>>,
}

/// One row group of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowGroupInfo {
    /// Rows.
    pub rows: u64,
    /// Compressed bytes in the file.
    pub compressed_bytes: u64,
    /// Uncompressed bytes, as the file states them.
    pub uncompressed_bytes: u64,
    /// Hash slot.
    pub slot: u16,
    /// Column chunks resident.
    pub resident_chunks: u64,
}
