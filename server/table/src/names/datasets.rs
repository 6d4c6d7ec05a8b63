//! Scratch datasets as tables. No record is kept of them here, so a table ends with its dataset.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_datafusion::time_travel;
use flightcache_guard::exempt;
use flightcache_scratch::{DatasetName, Scratch};

use super::super::catalogs::CatalogTableName;

/// Every statement waits for this, also one that reads no dataset. So a node that joins and stalls must not hold them for long.
const CATCH_UP_WAIT: Duration = Duration::from_secs(1);

/// Whether the dataset of this name is a table. Others are read by their URL: a name that could mean a catalog's table, or a table's
/// earlier state, must not hide that.
pub fn is_table_name(name: &str, caller: &Caller) -> bool {
    is_plain_name(caller.split_schema(name).map_or(name, |(_, table)| table))
}

fn is_plain_name(name: &str) -> bool {
    !name.contains('/') && !CatalogTableName::is_name(name) && time_travel::split_name(name).1.is_none()
}

/// Look-ups are exempt, as statements that may be stopped make them under the locks of the scratch store.
#[derive(Default)]
pub(super) struct Datasets(pub(super) Option<Arc<Scratch>>);

impl Datasets {
    pub(super) async fn catch_up(&self) {
        if let Some(scratch) = &self.0 {
            let _ = tokio::time::timeout(CATCH_UP_WAIT, scratch.catch_up()).await;
        }
    }

    /// The URL of the dataset of exactly this name, if that is a table, or would be one in a schema.
    pub(super) fn url(&self, name: &str) -> Option<String> {
        let scratch = self.0.as_ref().filter(|_| is_plain_name(name.split_once('/').map_or(name, |(_, table)| table)))?;
        let name = DatasetName::new(name).ok()?;
        exempt(|| scratch.schema_tag(&name)).map(|_| name.url())
    }

    /// The names and URLs of all that are tables.
    pub(super) fn tables(&self, caller: &Caller) -> Vec<(String, String)> {
        let names = self.0.as_ref().map(|scratch| exempt(|| scratch.names(""))).unwrap_or_default();
        names
            .iter()
            .filter(|name| is_table_name(name.as_str(), caller))
            .map(|name| (name.as_str().to_owned(), name.url()))
            .collect()
    }
}

impl fmt::Debug for Datasets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Datasets").field(&self.0.is_some()).finish()
    }
}
