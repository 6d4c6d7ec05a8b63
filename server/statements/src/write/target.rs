//! Resolves the destination of a write from a table's name to a URL that the caller may write.
//!
//! A caller learns whether a name is taken only if it may write `scratch://NAME`, or may read the table of that name.

use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_datafusion::schema::conflict;
use flightcache_engine::footers::announced_schema;
use flightcache_frontend::identifiers::table_spelling;
use flightcache_proto::cause::Cause;
use flightcache_proto::write::{PutMode, PutRequest, SCRATCH_ROOT};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_scratch::DatasetName;
use flightcache_table::{NameKind, TableDefinition, is_table_name};
use futures::{FutureExt as _, TryFutureExt as _};
use tokio::time::Instant;

use super::Writer;
use crate::definitions::no_schema;
use crate::parse::Destination;

/// A destination that the caller may write.
pub struct Target {
    pub(super) summary: String,
    pub request: PutRequest,
    /// The columns of the existing table, if the write requires the table to exist.
    pub(super) schema: Option<SchemaRef>,
    pub(super) if_not_exists: bool,
    pub(super) partition_by: Vec<String>,
    /// Whether the write is skipped, because the statement has `IF NOT EXISTS` and the table exists.
    pub(super) is_skipped: bool,
}

impl Writer {
    pub(crate) async fn target(&self, destination: Destination, caller: &Caller, meter: &Arc<ScanMeter>) -> Result<Target> {
        if let Some(scratch) = self.engine.scratch().filter(|_| !destination.request.url.contains("://")) {
            let caught_up = scratch.caught_up().await;
            if !self.tables.is_defined(&destination.request.url) {
                caught_up?;
            }
        }
        let mut schema = None;
        let mut url = destination.request.url.clone();
        let table = if url.contains("://") { Some(url.clone()) } else { self.table_to_write(&destination, caller)? };
        if let Some(table) = &table {
            let is_external = *table != url && !table.starts_with(SCRATCH_ROOT);
            let is_opened = destination.must_exist || is_external;
            let is_directory = is_opened && destination.request.mode == PutMode::Append;
            url = if is_directory { directory_of(table)? } else { table.clone() };
            self.files.targets.check(&url, caller)?;
            meter.describe("flightcache.url", &url);
            if is_opened {
                schema = Some(self.runner.until_opened(|| self.columns_to_write(table, meter).err_into().boxed()).await?);
            }
        }
        let Destination { summary, mut request, if_not_exists, partition_by, .. } = destination;
        request.url = url;
        Ok(Target { summary, request, schema, if_not_exists, partition_by, is_skipped: table.is_none() })
    }

    /// Returns the definition text of the existing or new table that the destination names.
    /// Returns `None` if `IF NOT EXISTS` skips the write.
    fn table_to_write(&self, destination: &Destination, caller: &Caller) -> Result<Option<String>> {
        let PutRequest { url: name, mode, .. } = &destination.request;
        let everybody = caller.unrestricted();
        let spellings = self.tables.spellings(name, &everybody);
        let is_known = |spelling: &&String| {
            let is_writable = |text: &str| directory_of(text).is_ok_and(|url| caller.may_write(&url));
            self.tables.get(spelling, caller).is_some()
                || self.tables.get(spelling, &everybody).is_some_and(|named| is_writable(&named.text))
        };
        let known: Vec<&String> = spellings.iter().filter(is_known).collect();
        let spelling = if known.contains(&name) { Some(name) } else { table_spelling(known, name)? };
        let existing = spelling.and_then(|spelling| self.tables.get(spelling, &everybody));
        if let (Some(named), PutMode::Append) = (&existing, mode) {
            if NameKind::of(&named.text) == NameKind::View {
                return Err(Error::invalid(format!("{:?} is a view: write to one of its tables", named.name)));
            }
            return Ok(Some(named.text.clone()));
        }
        let url = DatasetName::new(name)?.url();
        self.files.targets.check(&url, caller)?;
        if !is_table_name(name, caller) {
            let mut refused = match name.split_once('/').filter(|(schema, _)| !caller.has_schema(schema)) {
                Some((schema, _)) => no_schema(schema),
                None => Error::invalid(format!("{name:?} cannot be a table's name")),
            };
            refused.message = format!("{refused}. To write such a dataset, give its URL, '{url}'");
            return Err(refused);
        }
        let exists = |message: String| Err(Error::invalid(message).because(Cause::AlreadyExists));
        match existing {
            Some(_) if destination.if_not_exists => Ok(None),
            Some(named) if self.tables.is_defined(name) => {
                let kind = NameKind::of(&named.text);
                exists(format!("{kind} {:?} already exists, and a written table cannot replace it", named.name))
            }
            Some(named) if *mode == PutMode::Create => exists(format!("table {:?} already exists", named.name)),
            Some(named) if named.name != *name => exists(format!(
                "table {:?} already exists: to replace it, spell its name so, in SQL in double quotes",
                named.name
            )),
            None if !spellings.is_empty() => exists(format!("a table or view named {name:?} already exists")),
            None if destination.must_exist => {
                Err(self.tables.explain_missing(Error::new(ErrorKind::NotFound, format!("no table {name:?}")), caller))
            }
            _ => Ok(Some(url)),
        }
    }

    /// Returns the columns of a table that the caller may write. The caller needs no right to read the table.
    async fn columns_to_write(&self, table: &str, meter: &Arc<ScanMeter>) -> Result<SchemaRef> {
        let open = self.engine.opener.open_table(table, Instant::now(), &Caller::everybody(), meter).await?;
        let url = open.table().definition().url();
        let refused = |reason: &str| Error::new(ErrorKind::Unsupported, format!("{url}: rows cannot be added to {reason}"));
        if open.table().is_versioned() {
            return Err(refused("an Iceberg or Delta table"));
        }
        if !url.ends_with('/') && !url.starts_with(SCRATCH_ROOT) {
            return Err(refused("a table that is one object; its location has to be a prefix"));
        }
        let (header, schema) = open.schema().await?;
        if !header.partitions.is_empty() {
            return Err(refused("a partitioned table. Write COPY (query) TO 'URL' (PARTITION_BY (column, …), MODE append)"));
        }
        match schema.fields().iter().find_map(|field| conflict(field)) {
            Some(error) => Err(error),
            None => Ok(Arc::new(announced_schema(&schema))),
        }
    }
}

/// Returns the prefix to which a table's rows are appended. The table's location may lack the trailing slash.
fn directory_of(text: &str) -> Result<String> {
    Ok(format!("{}/", TableDefinition::parse(text)?.url().trim_end_matches('/')))
}
