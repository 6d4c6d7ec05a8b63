//! Messages between servers: cached chunks, overwritten objects and table definitions.

use serde::{Deserialize, Serialize};

/// Input of [`CACHED`](super::CACHED).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedRequest {
    /// The chunks to look for, grouped by object.
    pub objects: Vec<ObjectChunks>,
}

/// The chunks of some columns in some row groups of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectChunks {
    /// The object's canonical URL.
    pub url: String,
    /// The hash of the object's footer. See [`crate::ObjectId::footer`].
    pub footer: u64,
    /// Row groups, by number.
    pub row_groups: Vec<u32>,
    /// The indexes of the top-level columns.
    pub columns: Vec<u32>,
}

/// Input of [`RENEWED`](super::RENEWED).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RenewedRequest {
    /// The overwritten objects, at most [`MAX_RENEWED`] in one request.
    pub objects: Vec<OverwrittenObject>,
}

/// Maximum number of objects in one [`RenewedRequest`].
pub const MAX_RENEWED: usize = 1_000;

/// An object that was overwritten.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OverwrittenObject {
    /// The object's canonical URL.
    pub url: String,
    /// The object's new version in display form, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
}

/// Input of [`TABLES`](super::TABLES).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TablesRequest {
    /// The latest definition of each table name, in any order.
    pub tables: Vec<NamedTable>,
}

/// The latest definition of a table name. Definitions replicate as a last-writer-wins map, and the greater URL wins a tie.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NamedTable {
    /// The table's name.
    pub name: String,
    /// The URL that the name refers to, or `None` if the table was dropped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// The time of the definition, in milliseconds since 1970. It is later than every definition that its server knew at the
    /// time.
    pub at: u64,
}
