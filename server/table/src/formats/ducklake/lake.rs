//! The database of one `DuckLake`, the rows that it returns, and the paths in them.

use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use flightcache_database::{Database, Row, Transaction, Value};
use flightcache_object::Origin;
use flightcache_proto::{Error, ErrorKind, Result};

use super::values;
use crate::formats::versioned::absolute_url;

pub(crate) struct Lake {
    /// The catalog's name in the settings.
    pub(crate) name: String,
    pub(crate) database: Database,
    pub(crate) is_sqlite: bool,
    /// The URL that replaces the catalog's own data path.
    pub(crate) data_path: Option<String>,
    /// The directory of the `SQLite` file, against which relative paths are resolved.
    pub(crate) base: Option<PathBuf>,
    /// Tracks outages of the database, which may be down while the store is up.
    pub(crate) origin: Arc<Origin>,
}

/// One transaction, which sees a single state of the catalog. Dropping it ends the transaction.
pub(super) struct Reading {
    pub(super) lake: Arc<Lake>,
    pub(super) transaction: Transaction,
    /// Maximum memory size of one result, in bytes.
    pub(super) max_bytes: u64,
}

/// The values of a row that were not taken yet.
pub(super) struct Cells(std::vec::IntoIter<Value>);

impl Lake {
    pub(super) async fn begin(self: &Arc<Self>, max_bytes: u64) -> Result<Reading> {
        Ok(Reading { lake: Arc::clone(self), transaction: self.database.begin().await?, max_bytes })
    }

    /// Returns the SQL name of the catalog's table `ducklake_<name>`.
    pub(super) fn table(&self, name: &str) -> String {
        self.database.table(&format!("ducklake_{name}"))
    }

    /// Returns the expression for a snapshot's time. Its value does not depend on the session's time zone.
    pub(super) fn snapshot_time(&self) -> &'static str {
        if self.is_sqlite { "snapshot_time" } else { "CAST(EXTRACT(EPOCH FROM snapshot_time) * 1000000 AS BIGINT)" }
    }

    /// Returns the URL of `path`, which may be relative to the folder `parent`. Paths are never percent-decoded.
    pub(super) fn url(&self, parent: &str, path: &str, is_relative: bool) -> String {
        if is_relative { format!("{parent}{path}") } else { url_of(self.base.as_deref(), path) }
    }

    /// Like [`Lake::url`], for a folder. The URL ends in `/`.
    pub(super) fn folder(&self, parent: &str, path: &str, is_relative: bool) -> String {
        let url = self.url(parent, path, is_relative);
        if url.ends_with('/') { url } else { format!("{url}/") }
    }

    /// Adds the catalog's name to an error of its database.
    pub(crate) fn named_in(&self, error: &Error) -> Error {
        Error::new(error.kind, format!("catalog {}: {error}", self.name))
    }
}

/// Converts a URL or a local path to a canonical URL. A relative path stays as it is if there is no `base`.
fn url_of(base: Option<&Path>, path: &str) -> String {
    if path.contains("://") || path.starts_with("file:") {
        return absolute_url(path).into_owned();
    }
    let mut resolved = PathBuf::new();
    for component in base.unwrap_or(Path::new("")).join(path).components() {
        if component == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(component);
        }
    }
    absolute_url(&resolved.to_string_lossy()).into_owned()
}

impl Reading {
    /// Selects `columns` from the catalog's table `ducklake_<table>`. `rest` follows the table's name in the statement.
    pub(super) async fn select(&mut self, columns: &str, table: &str, rest: &str) -> Result<Vec<Cells>> {
        self.query(&format!("SELECT {columns} FROM {} {rest}", self.lake.table(table))).await
    }

    pub(super) async fn query(&mut self, sql: &str) -> Result<Vec<Cells>> {
        Ok(self.transaction.query(sql, self.max_bytes).await?.into_iter().map(Cells::new).collect())
    }
}

/// Returns the SQL condition for the rows that are visible at `snapshot`, and were added after the snapshot `after`.
pub(super) fn visible(after: i64, snapshot: i64) -> String {
    format!("begin_snapshot > {after} AND begin_snapshot <= {snapshot} AND (end_snapshot IS NULL OR end_snapshot > {snapshot})")
}

pub(super) fn damaged(why: &str) -> Error {
    Error::new(ErrorKind::Corrupt, format!("damaged DuckLake metadata: {why}"))
}

impl Cells {
    pub(super) fn new(row: Row) -> Self {
        Self(row.into_iter())
    }

    pub(super) fn values(&self) -> &[Value] {
        self.0.as_slice()
    }

    pub(super) fn value(&mut self) -> Value {
        self.0.next().unwrap_or(Value::Null)
    }

    pub(super) fn optional_integer(&mut self) -> Result<Option<i64>> {
        match self.value() {
            Value::Null => Ok(None),
            Value::Integer(number) => Ok(Some(number)),
            _ => Err(damaged("a number or a flag is stored as another type")),
        }
    }

    pub(super) fn integer(&mut self) -> Result<i64> {
        self.optional_integer()?.ok_or_else(|| damaged("a required number is NULL"))
    }

    pub(super) fn count(&mut self) -> Result<u64> {
        self.integer()?.try_into().map_err(|_| damaged("a size, a count or a position is negative"))
    }

    pub(super) fn flag(&mut self) -> Result<bool> {
        Ok(self.optional_integer()?.is_some_and(|flag| flag != 0))
    }

    /// Returns `None` for NULL, and for bytes that are not UTF-8.
    pub(super) fn optional_text(&mut self) -> Option<String> {
        values::text_of(self.value())
    }

    pub(super) fn text(&mut self) -> Result<String> {
        self.optional_text().ok_or_else(|| damaged("a required name or path is NULL"))
    }

    /// Takes the value of [`Lake::snapshot_time`], in microseconds since 1970.
    pub(super) fn time_us(&mut self) -> Option<i64> {
        match self.value() {
            Value::Integer(time_us) => Some(time_us),
            other => values::instant(&values::text_of(other)?, 1_000),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relative_path_lies_beside_the_sqlite_file() {
        let base = Some(Path::new("/srv/lake"));
        assert_eq!(url_of(base, "./data/"), "file:///srv/lake/data");
        assert_eq!(url_of(base, "../c=a%2Fb/f.parquet"), "file:///srv/c=a%2Fb/f.parquet");
        assert_eq!(url_of(base, "/data/f.parquet"), "file:///data/f.parquet");
        assert_eq!(url_of(base, "s3a://bucket/data/"), "s3://bucket/data/");
        assert_eq!(url_of(None, "data/"), "data");
    }
}
