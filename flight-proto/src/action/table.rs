//! The description of a table for query planners: schema, objects, statistics and bounds.

use serde::{Deserialize, Serialize};

use crate::table::{deserialize_version, table_text};

/// Input of [`TABLE`](super::TABLE) that may ask for a part of the table. Servers that state no snapshot in a table's schema refuse the parts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "TableJson")]
pub struct TableRequest {
    /// As [`UrlRequest::url`](super::UrlRequest::url).
    pub url: String,
    /// As [`UrlRequest::now`](super::UrlRequest::now).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub now: bool,
    /// Without effect, as in a [`UrlRequest`](super::UrlRequest) for this action.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub passed_on: bool,
    /// Without it, all objects are described.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<TablePart>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with a url")]
struct TableJson {
    url: String,
    #[serde(default)]
    now: bool,
    #[serde(default)]
    passed_on: bool,
    part: Option<TablePart>,
    #[serde(default, deserialize_with = "deserialize_version")]
    version: Option<String>,
    timestamp: Option<String>,
}

impl From<TableJson> for TableRequest {
    fn from(TableJson { url, now, passed_on, part, version, timestamp }: TableJson) -> Self {
        Self { url: table_text(url, version, timestamp), now, passed_on, part }
    }
}

/// A part of a table that a planner asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TablePart {
    /// Its schema, and no objects. Files that cannot be read are no error.
    Schema,
    /// What a planner opens it with: the schema alone of an Iceberg or Delta table, and all objects of any other.
    Open,
    /// At least the objects that a scan reads. If the scan will have to read from the store, the store confirms their versions first.
    Scan {
        /// The columns that it reads.
        columns: Vec<String>,
        /// A `flightcache.v1.Predicate` that its rows match.
        #[serde(default, with = "crate::base64_bytes::optional", skip_serializing_if = "Option::is_none")]
        predicate: Option<Vec<u8>>,
    },
}

/// Output of [`TABLE`](super::TABLE): an object, a prefix or a glob as one table, as its objects are now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableInfo {
    /// The newest [`crate::predicate::Predicate`] the server reads.
    pub predicate_version: u32,
    /// The newest [`crate::aggregation::Aggregation`] the server reads; zero: none.
    #[serde(default)]
    pub aggregation_version: u32,
    /// The columns, as an Arrow IPC message's metadata.
    #[serde(with = "crate::base64_bytes")]
    pub schema: Vec<u8>,
    /// The columns are not those of one object: shares of it have to name them.
    pub spans_objects: bool,
    /// In the order of their rows.
    pub objects: Vec<TableObject>,
    /// How many there are, of which [`TableInfoPart`] may follow.
    #[serde(default)]
    pub objects_total: u64,
    /// Arrow IPC streams, one after the other, with a row for each object and, for each column of the table, five columns: its least
    /// and its greatest value (NULL: not known), how many values are NULL (NULL: not known), whether the least (1) and the
    /// greatest (2) are values of the column and not mere bounds, and about how many bytes its values take (NULL: not known).
    #[serde(with = "crate::base64_bytes")]
    pub statistics: Vec<u8>,
}

/// Objects of a [`TableInfo`] that are too many for one message: those after the ones that were told.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableInfoPart {
    /// As [`TableInfo::objects`].
    pub objects: Vec<TableObject>,
    /// Of them, as [`TableInfo::statistics`].
    #[serde(with = "crate::base64_bytes")]
    pub statistics: Vec<u8>,
}

impl TableInfo {
    /// Takes further objects up.
    pub fn extend(&mut self, more: TableInfoPart) {
        self.objects.extend(more.objects);
        self.statistics.extend(more.statistics);
    }
}

/// One object of a [`TableInfo`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableObject {
    /// Canonical URL.
    pub url: String,
    /// Display form of its version; absent where the store gives none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Size of the object.
    pub bytes: u64,
    /// Rows and estimated bytes as Arrow of each row group.
    pub row_groups: Vec<(u64, u64)>,
    /// Where in the object each row group begins: with the first page of its first column.
    #[serde(default)]
    pub offsets: Vec<u64>,
    /// Columns of its own. Where it is alone, they are the table's first ones.
    #[serde(default)]
    pub columns: u64,
    /// What its rows are sorted by, as it says itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sorted_by: Vec<SortedBy>,
}

/// One column that rows are sorted by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SortedBy {
    /// Its number among the table's.
    pub column: u32,
    /// From the greatest to the least.
    pub descending: bool,
    /// NULLs come before all values.
    pub nulls_first: bool,
}

/// Input of [`BOUNDS`](super::BOUNDS).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BoundsRequest {
    /// One object.
    pub url: String,
    /// One of its columns.
    pub column: String,
}

/// Output of [`BOUNDS`](super::BOUNDS).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bounds {
    /// Display form of the object's version; absent where the store gives none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// An Arrow IPC stream with a row for each row group: its least and its greatest value, or what bounds them, as its statistics
    /// have it. NULL: not known.
    #[serde(with = "crate::base64_bytes")]
    pub bounds: Vec<u8>,
}
