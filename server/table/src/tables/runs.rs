//! Opens a table that lies in the folder of one *run* of a job, such as `trips/<uuid>/`, or a Delta or Iceberg table in
//! `trips/2026-05-02/`.
//!
//! Two runs must not be read as one table, unless the table also has its own data files next to them. Table discovery would
//! notice a new run too late, because an upload does not trigger it. Each statement therefore looks up the run itself, from a
//! listing within the source's maximum age.

use flightcache_base::caller::Caller;
use flightcache_proto::{ErrorKind, Result};

use super::Tables;
use super::table::Table;
use crate::definition::TableDefinition;
use crate::discovery::{Evidence, Folder, Subfolder, ambiguous};
use crate::snapshot::FooterReader;

/// Opens a table whose data is in the output folder of a single job run, below the URL of `whole`. If the parent folder also
/// has its own data files or partitions, the whole parent is read instead. In that case several run folders are accepted
/// too, with a warning.
pub(super) async fn open_run(
    tables: &Tables,
    whole: TableDefinition,
    caller: &Caller,
    footers: &dyn FooterReader,
) -> Result<Table> {
    let mut pending = vec![whole.url().to_owned()];
    let mut run: Option<(String, Result<Table>)> = None;
    let mut has_own_rows = false;
    let mut has_parts = false;
    let mut ambiguity = None;
    while let Some(url) = pending.pop() {
        let [folders, files] = tables.directories.level(&url, caller, footers).await?;
        let mut own = Folder::default();
        for name in &files {
            own.add_file(&url, name);
        }
        has_own_rows |= !files.is_empty();
        has_parts |= own.evidence() >= Evidence::Parts;
        for folder in folders {
            let kind = Subfolder::of(folder.rsplit('/').nth(1).unwrap_or_default());
            if kind == Subfolder::Plain || kind.is_partition() && has_own_rows || kind == Subfolder::Run && ambiguity.is_some() {
                continue;
            }
            match tables.open_url(whole.clone().at(&folder), caller, footers).await {
                Err(error) if error.kind == ErrorKind::NotFound => {}
                // Opening a folder that contains a Delta or Iceberg table is refused, so search that folder's subfolders
                // instead.
                Err(error) if error.kind == ErrorKind::Unsupported && kind.is_partition() && !tables.is_versioned(&folder) => {
                    pending.push(folder);
                }
                Err(error) if error.kind == ErrorKind::Unavailable => return Err(error),
                Ok(table) if kind.is_partition() && !table.is_versioned() => {
                    has_own_rows = true;
                    has_parts = true;
                }
                opened => {
                    let is_plain = |table: &Result<Table>| table.as_ref().is_ok_and(|table| !table.is_versioned());
                    let may_be_part = is_plain(&opened);
                    if let Some((other, earlier)) = run.replace((folder.clone(), opened)) {
                        let error = ambiguous(whole.url(), &[other, folder]);
                        if !may_be_part || !is_plain(&earlier) {
                            return Err(error);
                        }
                        ambiguity = Some(error);
                    }
                }
            }
        }
    }
    if let Some(error) = ambiguity.filter(|_| !has_parts) {
        return Err(error);
    }
    match run {
        Some((_, table)) if !has_own_rows || table.as_ref().is_ok_and(Table::is_versioned) => table,
        _ => tables.open_url(whole, caller, footers).await,
    }
}
