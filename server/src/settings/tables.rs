//! `[tables]`: each name has a URL, or a table with `url`, `columns` and `partitioned_by`. Settings keep either as a definition's text.

use std::collections::BTreeMap;

use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::table::TableDefinition;

#[derive(Serialize)]
#[serde(untagged)]
enum Entry<'a> {
    Url(&'a str),
    Declared(TableDefinition),
}

pub(super) fn serialize<S: Serializer>(tables: &BTreeMap<String, String>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(tables.iter().map(|(name, text)| {
        let declared = TableDefinition::parse(text).ok().filter(TableDefinition::is_declared);
        (name, declared.map_or(Entry::Url(text), Entry::Declared))
    }))
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<String, String>, D::Error> {
    let text = |(name, entry): (String, Value)| {
        let text = match entry {
            Value::String(url) => Ok(url),
            Value::Object(_) => serde_json::from_value::<TableDefinition>(entry)
                .map_err(|e| e.to_string())
                .and_then(|table| Ok(table.checked().map_err(|e| e.message)?.to_string())),
            other => Err(format!("{other} is neither a URL nor a table with a url and columns")),
        };
        let text = text.map_err(|why| D::Error::custom(format!("table {name:?}: {why}")))?;
        Ok((name, text))
    };
    BTreeMap::<String, Value>::deserialize(deserializer)?.into_iter().map(text).collect()
}
