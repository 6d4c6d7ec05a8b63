//! Messages between servers: cached chunks, overwritten objects and table definitions.

use serde::{Deserialize, Serialize};

/// Input of [`CACHED`](super::CACHED).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedRequest {
    /// The chunks that are asked about.
    pub objects: Vec<ObjectChunks>,
}

/// The chunks of some columns in some row groups of an object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectChunks {
    /// Its canonical URL.
    pub url: String,
    /// See [`crate::ObjectId::footer`].
    pub footer: u64,
    /// Row groups, by number.
    pub row_groups: Vec<u32>,
    /// Root columns, by number.
    pub columns: Vec<u32>,
}

/// Input of [`RENEWED`](super::RENEWED).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RenewedRequest {
    /// At most [`MAX_RENEWED`].
    pub objects: Vec<OverwrittenObject>,
}

/// Objects one [`RenewedRequest`] names at most.
pub const MAX_RENEWED: usize = 1_000;

/// An object that was overwritten.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OverwrittenObject {
    /// Its canonical URL.
    pub url: String,
    /// Display form of the version it has now, where that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
}

/// Input of [`TABLES`](super::TABLES).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TablesRequest {
    /// What was said of names, in any order.
    pub tables: Vec<NamedTable>,
}

/// What was said last of a table's name. Of two sayings the later one holds; of two at the same time, the greater URL.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NamedTable {
    /// The name.
    pub name: String,
    /// What it stands for; nothing once it is dropped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// When that was said: milliseconds since 1970, and later than all that was known there.
    pub at: u64,
}
