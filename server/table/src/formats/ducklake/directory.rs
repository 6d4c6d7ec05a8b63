//! The schemas and tables of a catalog, with their former names.

use std::collections::HashMap;
use std::sync::Arc;

use flightcache_proto::Result;
use xxhash_rust::xxh3::xxh3_64;

use super::head::{Head, Version};
use super::lake::{Cells, Lake, damaged};
use crate::definition::CatalogTableName;

/// Maximum memory size of the rows of all schemas, and of all tables, in bytes. That is about a million tables.
const MAX_BYTES: u64 = 512 << 20;
const MAX_LEVELS: usize = 16;

/// One state of a catalog: its head, and the names that it had then.
pub(crate) struct LakeDirectory {
    pub(super) head: Head,
    names: Arc<Names>,
}

#[derive(Default)]
struct Names {
    /// The schemas that exist now, each with all its levels.
    namespaces: Vec<Vec<String>>,
    /// The tables by [`key_of`] their name.
    by_name: HashMap<String, Vec<Arc<NamedTable>>>,
    /// Each table under the last name that it had, by its identity.
    by_identity: HashMap<u64, Arc<NamedTable>>,
}

/// A table under one of its names.
pub(crate) struct NamedTable {
    pub(super) id: i64,
    /// A hash of the table's id and UUID, which no table of another catalog has.
    pub(crate) identity: u64,
    pub(crate) name: CatalogTableName,
    /// The table's folder. Several tables may share it.
    pub(crate) location: String,
    /// The first snapshot at which the table has this name.
    pub(super) begin: i64,
    /// The snapshot that dropped or renamed the table.
    end: Option<i64>,
}

/// Chooses among the tables that have had one name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum When {
    Now,
    /// The table that has the name now, or else the last one that had it.
    Ever,
    At(i64),
    /// The table with this identity.
    Of(u64),
}

struct SchemaRow {
    name: String,
    location: String,
    parent: Option<i64>,
    is_dropped: bool,
}

impl LakeDirectory {
    /// Reads the catalog's current state. If nothing has changed since `before`, or only rows have, that takes one statement.
    pub(crate) async fn read(lake: &Arc<Lake>, before: Option<Arc<Self>>) -> Result<Arc<Self>> {
        let (head, has_names) = Head::check(lake, before.as_ref().map(|before| &before.head)).await?;
        match before {
            Some(before) if before.head == head => return Ok(before),
            Some(before) if has_names => {
                return Ok(Arc::new(Self { head, names: Arc::clone(&before.names) }));
            }
            _ => {}
        }
        let mut reading = lake.begin(MAX_BYTES).await?;
        let head = Head::read(&mut reading).await?;
        let parent = if head.lineage.version == Version::V1_0 { "CAST(NULL AS BIGINT)" } else { "parent_schema_id" };
        let columns = format!("schema_id, schema_name, path, path_is_relative, {parent}, end_snapshot");
        let schemas = reading.select(&columns, "schema", "ORDER BY begin_snapshot").await?;
        let columns =
            "table_id, CAST(table_uuid AS TEXT), schema_id, table_name, path, path_is_relative, begin_snapshot, end_snapshot";
        let tables = reading.select(columns, "table", "ORDER BY begin_snapshot").await?;
        reading.transaction.finish().await;
        let names = Arc::new(Names::parse(lake, &head.lineage.data_url, schemas, tables)?);
        Ok(Arc::new(Self { head, names }))
    }

    pub(crate) fn newest_snapshot(&self) -> i64 {
        self.head.snapshot
    }

    pub(crate) fn data_url(&self) -> &str {
        &self.head.lineage.data_url
    }

    /// Finds a table in any letter case, and prefers the exact spelling. The table is returned under its last name, by which
    /// rights are granted.
    pub(crate) fn find(&self, name: &CatalogTableName, when: When) -> Option<Arc<NamedTable>> {
        let candidates = self.names.by_name.get(&key_of(name))?.iter().filter(|table| match when {
            When::Now => table.end.is_none(),
            When::Ever => true,
            When::At(snapshot) => table.begin <= snapshot && table.end.is_none_or(|end| end > snapshot),
            When::Of(identity) => table.identity == identity,
        });
        let table = candidates.max_by_key(|table| (table.name.table == name.table, table.name.namespace == name.namespace))?;
        self.names.by_identity.get(&table.identity).cloned()
    }

    pub(crate) fn namespaces(&self) -> &[Vec<String>] {
        &self.names.namespaces
    }

    /// Returns the tables that exist now, in any order.
    pub(crate) fn tables(&self) -> impl Iterator<Item = &Arc<NamedTable>> {
        self.names.by_identity.values().filter(|table| table.end.is_none())
    }
}

/// Returns the key under which a name is looked up. A dot may separate nested schemas, or be part of one schema's name.
fn key_of(name: &CatalogTableName) -> String {
    format!("{}\0{}", name.namespace.join("."), name.table).to_lowercase()
}

impl Names {
    /// Both lists must be ordered by their first snapshot, so that later rows take precedence.
    fn parse(lake: &Lake, data_url: &str, schema_rows: Vec<Cells>, table_rows: Vec<Cells>) -> Result<Self> {
        let folder = |parent: &str, row: &mut Cells| -> Result<String> {
            let path = row.optional_text().unwrap_or_default();
            Ok(lake.folder(parent, &path, row.flag()? || path.is_empty()))
        };
        let mut schemas = HashMap::new();
        for mut row in schema_rows {
            let id = row.integer()?;
            // The path of a nested schema is relative to the data path too, and not to its parent's path.
            let schema = SchemaRow {
                name: row.text()?,
                location: folder(data_url, &mut row)?,
                parent: row.optional_integer()?,
                is_dropped: row.optional_integer()?.is_some(),
            };
            schemas.insert(id, schema);
        }
        let mut names = Self::default();
        for schema in schemas.values().filter(|schema| !schema.is_dropped) {
            names.namespaces.push(levels(&schemas, schema).ok_or_else(|| damaged("a schema's parents are missing or too many"))?);
        }
        names.namespaces.sort_unstable();
        for mut row in table_rows {
            let id = row.integer()?;
            let identity = xxh3_64(format!("{id} {}", row.optional_text().unwrap_or_default()).as_bytes());
            // An expiry may have removed the schema of a table's former name.
            let Some(schema) = schemas.get(&row.integer()?) else { continue };
            let Some(namespace) = levels(&schemas, schema) else { continue };
            let table = Arc::new(NamedTable {
                id,
                identity,
                name: CatalogTableName { catalog: lake.name.clone(), namespace, table: row.text()? },
                location: folder(&schema.location, &mut row)?,
                begin: row.integer()?,
                end: row.optional_integer()?,
            });
            // A name that was given and taken back in one transaction is visible at no snapshot.
            if table.end != Some(table.begin) {
                names.by_name.entry(key_of(&table.name)).or_default().push(Arc::clone(&table));
                names.by_identity.insert(identity, table);
            }
        }
        Ok(names)
    }
}

/// Returns the names of a schema's parents, outermost first, and its own name.
fn levels<'a>(schemas: &'a HashMap<i64, SchemaRow>, mut schema: &'a SchemaRow) -> Option<Vec<String>> {
    let mut levels = vec![schema.name.clone()];
    while let Some(parent) = schema.parent {
        schema = schemas.get(&parent).filter(|_| levels.len() < MAX_LEVELS)?;
        levels.insert(0, schema.name.clone());
    }
    Some(levels)
}
