//! Lists the tables that an SQL name may refer to, for a statement that opens no table.

use datafusion::common::TableReference;
use flightcache_base::caller::Caller;
use flightcache_table::{CatalogTableName, name_in_schema};

use super::external_catalogs::namespaces;
use super::names::is_url;
use crate::{CATALOG, SCHEMA};

/// Returns the names under which the engine may know a table, in the order of the caller's search path.
pub(crate) fn candidates(name: &TableReference, caller: &Caller) -> Vec<String> {
    let table = name.table();
    if name.schema().is_none() && is_url(table) {
        return vec![table.to_owned()];
    }
    let session = caller.postgres();
    let catalog = name.catalog().or(session.map(|session| session.database.as_str())).unwrap_or(CATALOG);
    let schemas = match (name.schema(), session) {
        (None, Some(session)) => session.search_path.iter().map(String::as_str).collect(),
        (schema, _) => vec![schema.unwrap_or(SCHEMA)],
    };
    if catalog == CATALOG {
        let in_schema = |schema| if schema == SCHEMA { table.to_owned() } else { name_in_schema(schema, table) };
        return schemas.into_iter().map(in_schema).collect();
    }
    let in_namespace = |namespace| CatalogTableName { catalog: catalog.to_owned(), namespace, table: table.to_owned() };
    schemas.into_iter().flat_map(namespaces).map(|namespace| in_namespace(namespace).to_string()).collect()
}
