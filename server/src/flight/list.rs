//! The action `flightcache.list`, which lists the sources and tables, or the entries at a URL.

use std::time::Duration;

use flightcache_object::EntryPages;
use flightcache_proto::Result;
use flightcache_proto::listing::{EntryKind, ListEntry, ListPage, MAX_PAGE_ENTRIES};
use flightcache_statements::Sql;
use flightcache_table::TableDefinition;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};

use crate::access::Caller;

/// Maximum time to wait for external catalogs, which is the same as for `SHOW TABLES`.
const CATALOG_WAIT: Duration = Duration::from_secs(30);

/// Streams a listing as non-empty pages. Each page is requested from the store only after the previous one has been sent.
pub(super) async fn pages(sql: &Sql, url: Option<&str>, caller: &Caller) -> Result<BoxStream<'static, Result<ListPage>>> {
    let tables = sql.engine().tables();
    let pages = match url {
        None => {
            if let Some(scratch) = sql.engine().scratch() {
                scratch.catch_up().await;
            }
            tables.names().discover(caller).await;
            sources_and_tables(sql, caller)
        }
        Some(url) if url.contains("://") => tables.sources().browse(url, caller)?,
        Some(name) => {
            let (location, _) = tables.locate(name, caller).await?;
            tables.sources().browse(&location, caller)?
        }
    };
    Ok(pages.map_ok(bounded).try_flatten().boxed())
}

fn sources_and_tables(sql: &Sql, caller: &Caller) -> EntryPages {
    let sources = sql.engine().tables().sources().entries(caller);
    let texts = sql.table_urls(caller);
    let named = |name: String| {
        let definition = texts.get(&name).and_then(|text| TableDefinition::parse(text).ok());
        let location = definition.map(|definition| definition.url().to_owned()).filter(|url| url.contains("://"));
        let split = sql.engine().tables().names().split_schema(&name, caller);
        table_entry(split.map_or_else(|| name.clone(), |(schema, table)| format!("{schema}.{table}")), location)
    };
    // Omit the tables in a role's private schema. They are temporary datasets, and appear in the listing of `scratch://`
    // instead.
    let in_public = sql.table_names(caller).into_iter().filter(|name| caller.split_schema(name).is_none());
    let own: Vec<ListEntry> = in_public.map(named).collect();
    let catalogs = sql.external_catalogs(caller);
    let of_catalogs = async move {
        let tables = catalogs.list(CATALOG_WAIT).await.into_iter().flat_map(|listing| listing.tables);
        Ok(tables.map(|(name, location)| table_entry(name.to_string(), Some(location))).collect::<Vec<_>>())
    };
    futures::stream::iter([Ok(sources), Ok(own)]).chain(futures::stream::once(of_catalogs)).boxed()
}

fn table_entry(name: String, location: Option<String>) -> ListEntry {
    ListEntry { location, ..ListEntry::new(EntryKind::Table, name) }
}

/// Sorts entries, and cuts them into pages that fit a message.
fn bounded(mut entries: Vec<ListEntry>) -> BoxStream<'static, Result<ListPage>> {
    entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    futures::stream::iter(entries).chunks(MAX_PAGE_ENTRIES).map(|entries| Ok(ListPage { entries })).boxed()
}
