//! A server's sources and named tables.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Input of [`SOURCES`](super::SOURCES). It may be left out. Servers without catalogs ignore it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SourcesRequest {
    /// How long the server waits for its catalogs to list their tables, which are left out after that. Zero asks no catalog. One second by
    /// default, and 30 at most.
    pub catalog_wait_ms: u64,
}

impl Default for SourcesRequest {
    fn default() -> Self {
        Self { catalog_wait_ms: 1_000 }
    }
}

/// Output of [`SOURCES`](super::SOURCES).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SourcesInfo {
    /// Canonical URLs of the roots, which end in `/`.
    pub sources: Vec<String>,
    /// Tables of SQL: names, and the URLs they stand for. A catalog's table stands for its own name, such as `prod.sales.orders`: only the
    /// catalog knows which files at its location are committed.
    pub tables: BTreeMap<String, String>,
    /// The newest [`crate::predicate::Predicate`] the server reads.
    pub predicate_version: u32,
    /// The newest [`crate::aggregation::Aggregation`] the server reads.
    pub aggregation_version: u32,
}
