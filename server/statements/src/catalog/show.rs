//! Rewrites `SHOW` to a query over `information_schema`, or to a query of constants.

use std::fmt::Write as _;

use datafusion::common::ResolvedTableReference;
use flightcache_postgres::quote_literal;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::{NameKind, TableDefinition, ViewDefinition};

use super::definition_text::{create_table, create_view, identifier, qualified};
use super::system::{SYSTEM_SCHEMA, SYSTEM_TABLES};
use crate::parse::{Listed, Show};
use crate::request::settings::{DEFAULT_READ_ONLY, DIALECT, TIME_ZONE, dialect_of};
use crate::resolve::{Names, Tables};
use crate::{CATALOG, SCHEMA};

/// Returns the text of the query that implements a `SHOW` statement.
pub(crate) async fn show_query(show: &Show, tables: &Tables) -> Result<String> {
    match show {
        Show::Setting(setting) => {
            let caller = &tables.names.caller;
            let zone = caller.time_zone()?;
            let of_postgres = caller.postgres().and_then(|session| session.settings.get(setting.name));
            let value = match (setting.name, &zone) {
                (DEFAULT_READ_ONLY, _) if caller.transaction().is_read_only() => "on",
                _ if of_postgres.is_some() => of_postgres.map_or("", String::as_str),
                (TIME_ZONE, Some(zone)) => zone,
                (DIALECT, _) => dialect_of(caller),
                _ => setting.value,
            };
            Ok(format!("SELECT {} AS {}", quote_literal(value), identifier(setting.name)))
        }
        Show::List { listed, catalog, schema, pattern } => {
            let catalog =
                catalog.as_deref().or(schema.as_ref().map(|_| CATALOG)).map(|name| catalog_name(name, tables)).transpose()?;
            Ok(listing(*listed, catalog.as_deref(), schema.as_deref(), pattern.as_deref()))
        }
        Show::Grants => grants(&tables.names),
        Show::Create(kind, name) => {
            let name = name.clone().resolve(CATALOG, SCHEMA);
            let (table, definition) = create_statement(*kind, &name, tables).await?;
            let [catalog, schema, table, definition] =
                [&*name.catalog, &*name.schema, table.as_str(), definition.as_str()].map(quote_literal);
            Ok(format!(
                "SELECT {catalog} AS table_catalog, {schema} AS table_schema, {table} AS table_name, {definition} AS definition"
            ))
        }
    }
}

/// Returns the query for `SHOW GRANTS`.
///
/// It has a row for each view and each role with a grant, including the owner.
/// Callers who are not managers see only their own roles.
fn grants(names: &Names) -> Result<String> {
    let caller = &names.caller;
    let mut rows = String::new();
    for view in names.owned_views() {
        let Some(grants) = ViewDefinition::parse(&view.text)?.grants else { continue };
        let (schema, name) = names.split(&view.name).unwrap_or((SCHEMA, &view.name));
        let roles = grants.readers.iter().filter(|role| **role != grants.owner).chain([&grants.owner]);
        for role in roles.filter(|role| caller.may_manage() || caller.role_names().any(|own| own == *role)) {
            let privilege = if *role == grants.owner { "OWNER" } else { "SELECT" };
            let _ = write!(rows, ", ({})", [schema, name, role.as_str(), privilege].map(quote_literal).join(", "));
        }
    }
    Ok(format!(
        "SELECT * FROM (VALUES ('', '', '', ''){rows}) AS grants (table_schema, table_name, grantee, privilege_type) \
         WHERE grantee <> '' ORDER BY 1, 2, 4, 3"
    ))
}

/// Returns the configured spelling of a catalog's name, which is matched in any letter case.
fn catalog_name(name: &str, tables: &Tables) -> Result<String> {
    let mut known = std::iter::once(CATALOG.to_owned()).chain(tables.catalogs.names());
    known
        .find(|known| known.eq_ignore_ascii_case(name))
        .ok_or_else(|| Error::new(ErrorKind::NotFound, format!("no catalog {name:?}")))
}

fn listing(listed: Listed, catalog: Option<&str>, schema: Option<&str>, pattern: Option<&str>) -> String {
    let filter = |conditions: &[(&str, Option<&str>)]| {
        let given = conditions.iter().filter_map(|&(condition, value)| Some(format!("{condition} {}", quote_literal(value?))));
        let given: Vec<String> = given.collect();
        if given.is_empty() { String::new() } else { format!(" WHERE {}", given.join(" AND ")) }
    };
    let of_tables = filter(&[("table_catalog =", catalog), ("table_schema =", schema), ("table_name LIKE", pattern)]);
    // Also collect schemas from the list of tables. `schemata` omits `information_schema`, so a catalog without any other schema
    // would be missing.
    let schemas = "(SELECT DISTINCT table_schema AS schema_name, table_catalog AS catalog_name FROM information_schema.tables \
                   UNION SELECT schema_name, catalog_name FROM information_schema.schemata) AS listed";
    match listed {
        Listed::Catalogs => {
            format!("SELECT DISTINCT catalog_name FROM {schemas}{} ORDER BY 1", filter(&[("catalog_name LIKE", pattern)]))
        }
        Listed::Schemas => {
            let filter = filter(&[("catalog_name =", catalog), ("schema_name LIKE", pattern)]);
            format!("SELECT schema_name, catalog_name FROM {schemas}{filter} ORDER BY 2, 1")
        }
        // Tools that list all tables would take these for the user's own, so only this statement shows them.
        Listed::Tables if schema == Some(SYSTEM_SCHEMA) => {
            let rows = SYSTEM_TABLES.map(|name| format!("('{CATALOG}', '{SYSTEM_SCHEMA}', '{name}', 'VIEW')")).join(", ");
            format!(
                "WITH own AS (SELECT * FROM information_schema.tables{of_tables}) SELECT * FROM own UNION ALL \
                 SELECT * FROM (SELECT * FROM (VALUES {rows}) AS listed (table_catalog, table_schema, table_name, table_type){of_tables}) AS built_in \
                 WHERE table_name NOT IN (SELECT table_name FROM own) ORDER BY table_name"
            )
        }
        Listed::Tables => format!("SELECT * FROM information_schema.tables{of_tables}"),
        Listed::Views => format!("SELECT table_catalog, table_schema, table_name FROM information_schema.views{of_tables}"),
        Listed::Functions => format!("{}{}", flightcache_functions::SHOW_FUNCTIONS, filter(&[("function_name LIKE", pattern)])),
    }
}

/// Returns the name of a table or view without its schema, and the statement that creates the table or view.
async fn create_statement(kind: NameKind, name: &ResolvedTableReference, tables: &Tables) -> Result<(String, String)> {
    let unknown = || Error::new(ErrorKind::NotFound, format!("no {kind} {:?}", name.table));
    let unknown = || flightcache_frontend::error::hint::suggesting(unknown(), tables.suggestions(&name.schema, &name.table));
    let no_view = || Error::invalid(format!("{:?} is a table, not a view: write SHOW CREATE TABLE", name.table));
    if &*name.catalog != CATALOG {
        let (found, _) = tables.catalogs.find(&name.catalog, &name.schema, &name.table, false).await?.ok_or_else(unknown)?;
        if kind == NameKind::View {
            return Err(no_view());
        }
        let open = tables.cache.open(&found.to_string()).await?;
        let (format, location) = open.table().format_and_location();
        // A DuckLake's table cannot be opened by its folder, so it is shown as an equivalent view.
        if format == "DUCKLAKE" {
            let [catalog, schema, table] =
                [&found.catalog, &found.namespace.join("."), &found.table].map(|part| identifier(part));
            return Ok((found.table.clone(), format!("CREATE VIEW {table} AS SELECT * FROM {catalog}.{schema}.{table}")));
        }
        let statement = create_table(&identifier(&found.table), &open.table().definition().clone().at(location), format)?;
        return Ok((found.table, statement));
    }
    let names = &tables.names;
    names.discover(&name.schema, &name.table).await;
    let unknown = || names.explain_missing(unknown());
    let registered = names.registered_name(&name.schema, &name.table).ok_or_else(unknown)?;
    let named = names.named(&registered)?.ok_or_else(unknown)?;
    let caller = &names.caller;
    let statement = match (NameKind::of(&named.text), kind) {
        (NameKind::View, _) if !names.may_read_tables_of(&named) => {
            let message = format!("the query of view {:?} needs the right `read` on all its tables", name.table);
            return Err(caller.denied(&named.name, &message));
        }
        (NameKind::View, _) => create_view(&named.name, &ViewDefinition::parse(&named.text)?, names),
        (NameKind::Table, NameKind::View) => return Err(no_view()),
        (NameKind::Table, NameKind::Table) if named.name.contains("://") => {
            return Err(Error::invalid("SHOW CREATE TABLE takes a table's name; DESCRIBE takes a URL too"));
        }
        (NameKind::Table, NameKind::Table) => {
            let format = match tables.cache.open(&named.text).await {
                Ok(open) => open.table().format_and_location().0,
                // Show the table's definition even if its files no longer exist. The format cannot be detected then, so assume
                // Parquet.
                Err(error) if error.kind == ErrorKind::NotFound => "PARQUET",
                Err(error) => return Err(error),
            };
            create_table(&qualified(&named.name, names.split(&named.name)), &TableDefinition::parse(&named.text)?, format)?
        }
    };
    Ok((names.split(&named.name).map_or(&*named.name, |(_, table)| table).to_owned(), statement))
}
