//! Stores erasures (requests to wipe a table's cached data) as records next to the tables, so that both are persisted and
//! replicated together. `engine/src/changes/erase.rs` applies the erasures.
//!
//! A record is named `erase://ID`, and its text begins with its format version:
//! `{"erase":1,"id":7,"urls":["s3://lake/customers/"]}`. A release without erasures stores and replicates the text, but hides it
//! from users.

use std::sync::Arc;

use flightcache_proto::action::NamedTable;
use flightcache_proto::{Error, Result};
use serde::{Deserialize, Serialize};

use super::{Record, Records, check_lengths};
use crate::definition::MAX_DEFINITION_BYTES;
use crate::names::{Origin, TableRegistry};

pub(super) const PREFIX: &str = "erase://";
const VERSION: u64 = 1;
/// Maximum number of stored requests to erase cached data. Beyond it, the oldest are dropped. Nodes of earlier releases count
/// these records toward their limit of 1,000 tables.
pub const MAX_ERASURES: usize = 200;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Erasure {
    #[serde(rename = "erase")]
    version: u64,
    pub id: u64,
    /// The URLs of the erased objects, prefixes and globs.
    pub urls: Vec<String>,
    /// The time of the erasure's record, in milliseconds since 1970.
    #[serde(skip)]
    pub at_ms: u64,
}

impl Records {
    pub(super) fn erasures(&self) -> impl Iterator<Item = (&String, &Record)> {
        let records = self.by_name.range(PREFIX.to_owned()..).take_while(|(name, _)| name.starts_with(PREFIX));
        records.filter(|(_, record)| record.text.is_some())
    }
}

impl TableRegistry {
    /// Returns the stored requests to erase cached data, oldest first. Skips records in a format version that this release
    /// cannot read.
    pub fn erasures(&self) -> Vec<Erasure> {
        let parse = |record: &Record| Some(Erasure { at_ms: record.at, ..serde_json::from_str(record.text.as_ref()?).ok()? });
        let mut erasures: Vec<Erasure> = self.created().erasures().filter_map(|(_, record)| parse(record)).collect();
        erasures.retain(|erasure| erasure.version == VERSION);
        erasures.sort_by_key(|erasure| erasure.at_ms);
        erasures
    }

    /// Stores a request to erase the cached data of `urls`, and returns its record. If the URLs do not fit one record, they are
    /// replaced by their parent directories.
    pub async fn add_erasure(self: &Arc<Self>, id: u64, mut urls: Vec<String>) -> Result<NamedTable> {
        for _ in 0..urls.iter().map(|url| url.matches('/').count()).max().unwrap_or(0) {
            urls.sort_unstable();
            urls.dedup();
            if urls.iter().map(String::len).sum::<usize>() > MAX_DEFINITION_BYTES / 2 {
                for url in &mut urls {
                    url.truncate(parent_length(url));
                }
            }
        }
        let name = format!("{PREFIX}{id}");
        let text = serde_json::to_string(&Erasure { version: VERSION, id, urls, at_ms: 0 });
        let text = text.map_err(|e| Error::internal(format!("an erasure: {e}")))?;
        check_lengths(&name, Some(&text))?;
        let mut at = 0;
        let add = |records: &mut Records| {
            let mut older: Vec<(u64, String)> = records.erasures().map(|(name, record)| (record.at, name.clone())).collect();
            older.sort_unstable();
            older.iter().rev().skip(MAX_ERASURES - 1).for_each(|(_, name)| records.write(name, None));
            records.write(&name, Some(&text));
            at = records.latest;
            Ok(())
        };
        self.change(Origin::Statement, add).await?;
        Ok(NamedTable { name, url: Some(text), at })
    }
}

/// Returns the length of the prefix of `url` that is its parent directory. A bucket is its own parent.
fn parent_length(url: &str) -> usize {
    url.trim_end_matches('/').match_indices('/').skip(2).last().map_or(url.len(), |(at, _)| at + 1)
}
