//! `GetTables`: the tables and views that a caller may read, with their columns on request.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arrow::array::{AsArray as _, RecordBatch};
use arrow::datatypes::Schema;
use arrow_flight::error::FlightError;
use arrow_flight::sql::CommandGetTables;
use flightcache_base::telemetry::log::excerpt;
use flightcache_datafusion::identifiers::table_spelling;
use flightcache_proto::{Error, Result};
use flightcache_statements::{CATALOG, SCHEMA, Sql, TableNames, name_in_schema};
use futures::StreamExt as _;

use super::super::driver_types::{Types, driver_schema};
use crate::access::Caller;

pub(super) const TABLE: &str = "TABLE";
pub(super) const VIEW: &str = "VIEW";
/// The type name of a table in `information_schema`. Some tools use it in place of `TABLE` when they filter by type.
const BASE_TABLE: &str = "BASE TABLE";
const TABLES_AT_A_TIME: usize = 8;

/// Returns the names of the tables that `caller` may read. External catalogs are listed only if `catalog` is `None` or names one
/// of them.
pub(super) async fn table_names(sql: &Sql, catalog: Option<&str>, caller: &Caller) -> Result<TableNames> {
    let wanted = |name: &str| catalog.is_none_or(|catalog| catalog == name);
    sql.catch_up().await;
    let registry = sql.engine().tables().names();
    registry.discover(caller).await;
    if wanted(CATALOG) {
        registry.check_searched(caller)?;
    }
    let mut names = sql.external_catalogs(caller).table_names(wanted).await?;
    names.insert(CATALOG.to_owned(), sql.tables_by_schema(caller));
    Ok(names)
}

/// Returns the tables that match a command. A table is opened only if the command requests its schema.
pub(super) async fn tables(sql: &Arc<Sql>, mut command: CommandGetTables, types: Types, caller: &Caller) -> Result<RecordBatch> {
    let failed = |e: FlightError| Error::internal(e.to_string());
    let include_schema = command.include_schema;
    let all = table_names(sql, command.catalog.as_deref(), caller).await?;
    let views = sql.view_names(caller);
    command.table_types = listed_types(&command.table_types);
    let mut wanted = matching(&all, &views, &command).map_err(failed)?;
    if wanted.num_rows() == 0
        && let Some(pattern) = &command.table_name_filter_pattern
    {
        // Retry regardless of letter case, because drivers convert an unquoted table name to lower case before they look it up.
        command.table_name_filter_pattern = Some(in_other_case(pattern, &all).unwrap_or_else(|| pattern.clone()));
        wanted = matching(&all, &views, &command).map_err(failed)?;
    }
    if !include_schema {
        return Ok(wanted);
    }
    let mut builder = command.into_builder();
    // The first columns are catalog, schema, name and type.
    let name_at = |row: usize| [0, 1, 2, 3].map(|column| wanted.column(column).as_string::<i32>().value(row).to_owned());
    let names: Vec<[String; 4]> = (0..wanted.num_rows()).map(name_at).collect();
    let mut schemas = futures::stream::iter(names)
        .map(|[catalog, schema, name, table_type]| async move {
            // An unreadable table is still listed, with an empty schema.
            let columns = sql.table_schema_in(&catalog, &schema, &name, caller).await.unwrap_or_else(|error| {
                tracing::warn!(catalog, schema, name, cause = excerpt(&error.message), "a table cannot be read");
                Arc::new(Schema::empty())
            });
            let columns = driver_schema(&columns, types, Some([&catalog, &schema, &name]));
            (catalog, schema, name, table_type, columns)
        })
        .buffered(TABLES_AT_A_TIME);
    while let Some((catalog, schema, name, table_type, columns)) = schemas.next().await {
        builder.append(catalog, schema, name, table_type, &columns).map_err(failed)?;
    }
    builder.build().map_err(failed)
}

/// Normalises the table types that a client filters by. An unknown type matches nothing.
fn listed_types(asked: &[String]) -> Vec<String> {
    let listed = |name: &String| match name.trim().to_ascii_uppercase().as_str() {
        TABLE | BASE_TABLE => TABLE,
        VIEW => VIEW,
        _ => "",
    };
    asked.iter().map(listed).collect::<BTreeSet<_>>().into_iter().map(str::to_owned).collect()
}

/// Returns the tables that pass a command's filters, without their columns.
fn matching(all: &TableNames, views: &BTreeSet<String>, command: &CommandGetTables) -> Result<RecordBatch, FlightError> {
    let mut builder = CommandGetTables { include_schema: false, ..command.clone() }.into_builder();
    for (catalog, schemas) in all {
        for (schema, names) in schemas {
            for name in names {
                let is_view = catalog == CATALOG
                    && views.contains(&if schema == SCHEMA { name.clone() } else { name_in_schema(schema, name) });
                builder.append(catalog, schema, name, if is_view { VIEW } else { TABLE }, &Schema::empty())?;
            }
        }
    }
    builder.build()
}

/// Looks for a table whose name equals `pattern` apart from letter case. Returns a `LIKE` pattern that matches exactly that
/// table's name.
fn in_other_case(pattern: &str, all: &TableNames) -> Option<String> {
    let name = pattern.replace("\\_", "_").replace("\\%", "%");
    let names = all.values().flat_map(BTreeMap::values).flatten();
    let spelling = table_spelling(names, &name).ok()??;
    Some(spelling.replace('\\', "\\\\").replace('_', "\\_").replace('%', "\\%"))
}
