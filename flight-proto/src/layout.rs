//! The layout of a scan: the row groups that it reads, with their sizes. With this list, a client can build Flight tickets for
//! any subset of the row groups.
//!
//! The action [`LAYOUT`](crate::action::LAYOUT) responds with a [`LayoutHeader`], and then with lists of [`LayoutObject`].

use serde::{Deserialize, Serialize};

/// The information that all row groups of a scan have in common.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutHeader {
    /// A ticket for one part of the scan, to which the client adds the objects to read.
    #[serde(with = "crate::base64_bytes")]
    pub ticket: Vec<u8>,
    /// The schema of the scan's rows, encoded as in a `FlightInfo`.
    #[serde(with = "crate::base64_bytes")]
    pub schema: Vec<u8>,
    /// For an Iceberg or Delta table, the table reference that opens exactly this snapshot.
    pub pinned: Option<String>,
}

/// One version of an object, and the row groups that a scan reads of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutObject {
    pub url: String,
    pub version: Option<String>,
    pub row_groups: Vec<LayoutRowGroup>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutRowGroup {
    pub number: u32,
    /// Number of rows in the row group, without deleted rows and before the filter is applied.
    pub rows: u64,
    /// The estimated size of the scan's columns as Arrow.
    pub bytes: u64,
}
