//! The `[tables]` section, which maps each name to a URL or to a TOML table with `url`, `columns` and `partitioned_by`. Both
//! forms are stored as the text of a table definition.

use std::collections::BTreeMap;
use std::fmt;

use flightcache_proto::Error;
use flightcache_table::TableDefinition;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::document::{Node, Value, key_name};
use super::file_error::{FileError, MISPLACED, is_setting};
use super::paths::{BaseDirectory, as_url};
use super::values;

/// The settings whose values look like the path of a table.
const PATH_SETTINGS: [&str; 7] = ["source", "disk", "data_directory", "sql_spill_directory", "record", "listen_unix", "otlp_ca"];

#[derive(Serialize)]
#[serde(untagged)]
enum Entry<'a> {
    Url(&'a str),
    Declared(TableDefinition),
}

pub(super) fn serialize<S: Serializer>(tables: &BTreeMap<String, String>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(tables.iter().map(|(name, text)| {
        // Write a TOML table only if reading it back would give exactly the same text.
        let declared = TableDefinition::parse(text).ok().filter(|table| !table.is_plain() && table.to_string() == *text);
        (name, declared.map_or(Entry::Url(text), Entry::Declared))
    }))
}

pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<String, String>, D::Error> {
    let tables = BTreeMap::<String, DefinitionText>::deserialize(deserializer)?;
    Ok(tables.into_iter().map(|(name, DefinitionText(text))| (name, text)).collect())
}

struct DefinitionText(String);

impl<'de> Deserialize<'de> for DefinitionText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(DefinitionVisitor).map(Self)
    }
}

struct DefinitionVisitor;

impl<'de> Visitor<'de> for DefinitionVisitor {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a URL, or a table with a url and columns")
    }

    fn visit_str<E: de::Error>(self, url: &str) -> Result<String, E> {
        Ok(url.to_owned())
    }

    fn visit_map<A: MapAccess<'de>>(self, table: A) -> Result<String, A::Error> {
        let definition = TableDefinition::deserialize(MapAccessDeserializer::new(table))?;
        definition.checked().map(|checked| checked.to_string()).map_err(|error| de::Error::custom(error.message))
    }
}

pub(super) fn check(tables: &BTreeMap<String, String>) -> Result<(), Error> {
    match tables.iter().find(|(name, url)| name.is_empty() || name.contains("://") || url.is_empty()) {
        Some((name, url)) => Err(Error::invalid(format!("tables: {name:?} = {url:?} is not a name and a URL"))),
        None => Ok(()),
    }
}

/// Converts the paths in the config file's `[tables]` section to URLs. Fails if an entry does not define a table, such as a
/// top-level setting that was misplaced in the section.
pub(super) fn resolve_urls(root: &mut Node, base: &BaseDirectory) -> Result<(), FileError> {
    let catalogs = root.get("catalog").map_or_default(Node::items);
    let catalogs: Vec<String> = catalogs.iter().filter_map(|catalog| catalog.get("name")?.text()).collect();
    let Some(Node { value: Value::Table(tables), .. }) = root.get_mut("tables") else { return Ok(()) };
    for (name, table) in tables {
        let resolved = if is_misplaced_setting(name, table, base, &catalogs) {
            Err(FileError::new(format!("{} is no URL; {MISPLACED}", harmless(table))).at(table.line))
        } else {
            table.replace_urls(&|text| table_url(text.trim(), base, &catalogs))
        };
        resolved.map_err(|error| error.under(name).under("tables"))?;
    }
    Ok(())
}

/// Returns whether an entry of `[tables]` is really a misplaced top-level setting. An entry with the name of a setting, such as
/// `capacity`, still counts as a table if its value would be invalid for that setting.
fn is_misplaced_setting(name: &str, table: &Node, base: &BaseDirectory, catalogs: &[String]) -> bool {
    let is_table = match &table.value {
        Value::Table(_) => true,
        Value::Text(text) => match as_url(text.trim()) {
            Some(url) => !["http", "grpc", "unix"].iter().any(|scheme| url.starts_with(scheme)),
            None => !PATH_SETTINGS.contains(&key_name(name).as_str()) && table_url(text.trim(), base, catalogs).is_ok(),
        },
        _ => false,
    };
    !is_table && is_setting(name)
}

/// Formats a value for an error message. Only sizes and durations are shown, because other values may be secrets.
fn harmless(node: &Node) -> String {
    let is_harmless = |text: &String| values::size(text).is_ok() || values::duration(text).is_ok();
    node.text().filter(is_harmless).map_or_else(|| "the value".to_owned(), |text| format!("{text:?}"))
}

fn table_url(text: &str, base: &BaseDirectory, catalogs: &[String]) -> Result<String, String> {
    if text.starts_with('{') || is_in_catalog(text, catalogs) {
        return Ok(text.to_owned());
    }
    as_url(text).or_else(|| base.table_url(text)).ok_or_else(|| {
        "the value is no URL such as s3://bucket/table/, no existing path, and no table of a declared catalog".to_owned()
    })
}

/// Returns whether `text` names a table in one of `catalogs`, such as `prod.sales.orders`.
fn is_in_catalog(text: &str, catalogs: &[String]) -> bool {
    let catalog = text.split_once('.').map(|(catalog, _)| catalog.trim().trim_matches(['"', '`']));
    catalog.is_some_and(|catalog| catalogs.iter().any(|known| known.eq_ignore_ascii_case(catalog)))
}
