//! The input and output of [`crate::action::LIST`].

use serde::{Deserialize, Serialize};

/// Maximum number of entries in one [`ListPage`]. A key has up to 1,024 bytes, so a page fits in a frame.
pub const MAX_PAGE_ENTRIES: usize = 500;

/// What to list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListRequest {
    /// A directory, an object, a glob, or a table's name. Without it, the sources and the tables are listed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
}

/// One page of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListPage {
    /// The page's entries, sorted by name.
    pub entries: Vec<ListEntry>,
}

/// A source, a prefix, an object, a table or a dataset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListEntry {
    /// The kind of the entry.
    pub kind: EntryKind,
    /// The entry's canonical URL, or a table's name. The URLs of sources and prefixes end in `/`.
    pub name: String,
    /// The size of an object.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// When an object was written, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub modified_ms: Option<i64>,
    /// The URL of a table's files. A view has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
    /// The owner, expiry and health of a scratch dataset.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dataset: Option<crate::write::DatasetInfo>,
}

/// What a [`ListEntry`] is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum EntryKind {
    /// A root URL that the server is configured to read from.
    Source,
    /// A directory.
    Prefix,
    /// A file, of any format.
    Object,
    /// A named table of the server, or of one of its catalogs.
    Table,
    /// A dataset in the cluster.
    Dataset,
    /// A kind of entry that a newer server sent, and that this version does not know.
    #[serde(other)]
    Other,
}

impl ListEntry {
    /// Creates an entry that has only a kind and a name.
    pub fn new(kind: EntryKind, name: impl Into<String>) -> Self {
        Self { kind, name: name.into(), size_bytes: None, modified_ms: None, location: None, dataset: None }
    }
}

impl EntryKind {
    /// Returns the kind's name in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Source => "source",
            Self::Prefix => "prefix",
            Self::Object => "object",
            Self::Table => "table",
            Self::Dataset => "dataset",
            Self::Other => "other",
        }
    }
}
