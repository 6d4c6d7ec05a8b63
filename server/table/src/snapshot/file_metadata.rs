//! Keeps those entries of the files' key-value metadata that are still true for a whole table, or for a part of a table.
//!
//! Only the `pandas` entry describes rows: its range index numbers the rows of one whole file in order. The rest of that entry
//! describes columns.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::Fields;
use flightcache_datafusion::schema::ICEBERG_SCHEMA;
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use super::FileHead;

type Metadata = HashMap<String, String>;

const PANDAS: &str = "pandas";

/// Returns the metadata entries that all non-empty files agree on.
pub(crate) fn common(heads: &[&Arc<FileHead>]) -> Metadata {
    let mut metadata = agreed(heads);
    metadata.remove(ICEBERG_SCHEMA);
    metadata
}

fn agreed(heads: &[&Arc<FileHead>]) -> Metadata {
    let with_rows: Vec<_> = heads.iter().filter(|head| head.rows > 0).collect();
    let Some((first, others)) = with_rows.split_first() else {
        return heads.first().map_or_default(|head| head.schema.metadata().clone());
    };
    let mut metadata = first.schema.metadata().clone();
    if others.is_empty() {
        return metadata;
    }
    metadata.retain(|key, value| {
        let agrees = |other: &FileHead| {
            other.schema.metadata().get(key) == Some(value) || key == PANDAS && pandas_hash(other) == pandas_hash(first)
        };
        others.iter().all(|other| agrees(other))
    });
    of_part(metadata, None, false)
}

/// Returns the metadata that is still true for a part of a table. `columns` are the columns that remain, or `None` for all.
/// `keeps_rows` says whether all rows remain, in their original order.
pub fn of_part(mut metadata: Metadata, columns: Option<&Fields>, keeps_rows: bool) -> Metadata {
    if columns.is_none() && keeps_rows {
        return metadata;
    }
    if let Some(pandas) = metadata.remove(PANDAS).and_then(|text| pandas_of_part(&text, columns, keeps_rows)) {
        metadata.insert(PANDAS.to_owned(), pandas.to_string());
    }
    metadata
}

fn pandas_of_part(text: &str, columns: Option<&Fields>, keeps_rows: bool) -> Option<Value> {
    let mut pandas: Value = serde_json::from_str(text).ok()?;
    let is_kept = |name: &str| columns.is_none_or(|columns| columns.find(name).is_some());
    // Each pandas index is either the name of a column or a range of row numbers.
    pandas.get_mut("index_columns")?.as_array_mut()?.retain(|index| index.as_str().map_or(keeps_rows, is_kept));
    let described = pandas.get_mut("columns")?.as_array_mut()?;
    described.retain(|column| column.get("field_name").or(column.get("name")).and_then(Value::as_str).is_none_or(is_kept));
    Some(pandas)
}

/// Returns a hash of the column descriptions in a file's `pandas` entry, or zero if the file has no such entry.
fn pandas_hash(head: &FileHead) -> u64 {
    *head.pandas_hash.get_or_init(|| {
        let pandas = head.schema.metadata().get(PANDAS).and_then(|text| pandas_of_part(text, None, false));
        pandas.map_or(0, |pandas| xxh3_64(format!("{} {}", pandas["index_columns"], pandas["columns"]).as_bytes()))
    })
}
