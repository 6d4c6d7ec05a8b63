//! Exposes scratch datasets as tables. The registry keeps no record of them, so such a table disappears with its dataset.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_datafusion::time_travel;
use flightcache_guard::exempt;
use flightcache_scratch::{DatasetName, Scratch};

use crate::definition::CatalogTableName;

/// Maximum time to wait for the datasets of other nodes. Every statement waits, even if it reads no dataset, so a node that
/// stalls while joining must not delay statements for long.
const CATCH_UP_WAIT: Duration = Duration::from_secs(1);

/// Returns whether a dataset with this name is exposed as a table. It is not exposed if the name could be mistaken for a table
/// in an external catalog or for a time travel reference, which it would shadow. Such a dataset can still be read by its URL.
pub fn is_table_name(name: &str, caller: &Caller) -> bool {
    is_plain_name(caller.split_schema(name).map_or(name, |(_, table)| table))
}

fn is_plain_name(name: &str) -> bool {
    !name.contains('/') && !CatalogTableName::is_name(name) && time_travel::split_name(name).1.is_none()
}

/// The datasets of the scratch store. Lookups are exempt from a statement's resource limits, so that a statement cannot be
/// stopped while it holds the locks of the scratch store.
#[derive(Default)]
pub(super) struct Datasets(pub(super) Option<Arc<Scratch>>);

impl Datasets {
    pub(super) async fn catch_up(&self) {
        if let Some(scratch) = &self.0 {
            let _ = tokio::time::timeout(CATCH_UP_WAIT, scratch.catch_up()).await;
        }
    }

    /// Returns the URL of the dataset with exactly this name, if the name is valid for a table, with or without a schema prefix.
    pub(super) fn url(&self, name: &str) -> Option<String> {
        let scratch = self.0.as_ref().filter(|_| is_plain_name(name.split_once('/').map_or(name, |(_, table)| table)))?;
        let name = DatasetName::new(name).ok()?;
        exempt(|| scratch.schema_tag(&name)).map(|_| name.url())
    }

    /// Returns the names and URLs of all datasets that are exposed as tables.
    pub(super) fn tables(&self, caller: &Caller) -> Vec<(String, String)> {
        let names = self.0.as_ref().map_or_default(|scratch| exempt(|| scratch.names("")));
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
