//! `DROP TABLE` of a scratch dataset.

use flightcache_base::caller::Caller;
use flightcache_proto::write::{DeleteRequest, SCRATCH_ROOT};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_scratch::DatasetName;
use flightcache_table::{NameKind, is_table_name};

use super::Definitions;
use crate::parse::NameChange;

impl Definitions {
    /// Returns the URL of the dataset that `DROP TABLE name` refers to, whether or not the dataset exists.
    ///
    /// Returns `None` if the statement applies to the name registry instead.
    pub(super) fn dataset_to_drop(&self, change: &NameChange, caller: &Caller) -> Option<String> {
        let NameChange::Drop { kind: NameKind::Table, name, .. } = change else { return None };
        self.engine.scratch()?;
        if name.starts_with(SCRATCH_ROOT) {
            return Some(name.clone());
        }
        let url = DatasetName::new(name).ok().filter(|_| is_table_name(name, caller))?.url();
        let is_visible = !self.tables.spellings(name, caller).is_empty();
        if self.tables.is_defined(name) {
            // If the caller has no rights to this table, return the same dataset URL as for an unknown name. The drop then
            // fails with the same error, which does not reveal that the table exists.
            return (!is_visible && !caller.may_manage() && !caller.may_write(&url)).then_some(url);
        }
        let found = self.tables.find(name, &caller.unrestricted()).ok().flatten().map(|named| named.text);
        let found = found.filter(|url| url.starts_with(SCRATCH_ROOT) && (is_visible || caller.may_write(url)));
        found.or_else(|| (caller.may_write(&url) || !caller.may_manage()).then_some(url))
    }

    /// Deletes a dataset, and returns whether it existed.
    pub(super) async fn drop_dataset(&self, name: &str, url: String, if_exists: bool, caller: &Caller) -> Result<bool> {
        let dataset = DatasetName::from_url(&url)?;
        let scratch = self.engine.scratch().ok_or_else(|| Error::internal("there are no datasets"))?;
        scratch.catch_up().await;
        // Datasets whose names are nested below this name are not part of the table.
        if scratch.schema_tag(&dataset).is_some() {
            match self.table_writer.delete(DeleteRequest { url, recursive: false }, caller).await {
                Err(error) if error.kind == ErrorKind::NotFound => {}
                deleted => return deleted.map(|_| true),
            }
        }
        if if_exists { Ok(false) } else { Err(self.tables.unknown(name, NameKind::Table, caller)) }
    }
}
