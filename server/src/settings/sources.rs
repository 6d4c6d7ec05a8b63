//! A source as the configuration file has it: a URL, or a table. There, `discover`, `int96`, `stale_if_error` and `full_schema`
//! are keys of their own.

use std::collections::BTreeMap;
use std::fmt;

use flightcache_base::url::canonical;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, DeserializeSeed, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::file_error::{MISPLACED, is_setting};
use super::keys::{self, Scalar};
use super::masks::is_secret_option;
use super::{SourceSettings, values};
use crate::object::{FULL_SCHEMA_OPTION, Freshness, INT96_OPTION, STALE_IF_ERROR_OPTION};

/// This setting is kept among the options of each [`SourceSettings`].
pub(super) const DISCOVER: &str = "discover";
/// The fields of [`SourceEntry`].
const KEYS: &[&str] = &["url", "discover", "freshness", "stale_if_error", "int96", "full_schema", "options"];

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SourceEntry {
    url: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    discover: Option<bool>,
    #[serde(default, with = "keys::freshness")]
    freshness: Option<Freshness>,
    #[serde(default, deserialize_with = "stale_if_error", skip_serializing_if = "Option::is_none")]
    stale_if_error: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    int96: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    full_schema: Option<bool>,
    #[serde(default, deserialize_with = "options", skip_serializing_if = "BTreeMap::is_empty")]
    options: BTreeMap<String, String>,
}

impl SourceSettings {
    /// Whether its tables are discovered, if it says so.
    pub(crate) fn discover(&self) -> Option<bool> {
        self.options.get(DISCOVER)?.parse().ok()
    }

    /// Its options without that setting. Any other value stays, for the store to refuse.
    pub(crate) fn options_without_discover(&self) -> BTreeMap<String, String> {
        let mut options = self.options.clone();
        options.retain(|name, _| name != DISCOVER || self.discover().is_none());
        options
    }

    /// Its canonical URL, ending in `/`.
    pub(crate) fn root_url(&self) -> String {
        let url = canonical(&self.url);
        if url.ends_with('/') { url.into_owned() } else { format!("{url}/") }
    }

    /// What all spellings of its URL have in common.
    pub(super) fn root(&self) -> String {
        canonical(&self.url).trim_end_matches('/').to_owned()
    }
}

impl From<SourceEntry> for SourceSettings {
    fn from(SourceEntry { url, discover, freshness, stale_if_error, int96, full_schema, mut options }: SourceEntry) -> Self {
        options.extend(discover.map(|is_on| (DISCOVER.to_owned(), is_on.to_string())));
        options.extend(full_schema.map(|is_on| (FULL_SCHEMA_OPTION.to_owned(), is_on.to_string())));
        options.extend(int96.map(|unit| (INT96_OPTION.to_owned(), unit)));
        options.extend(stale_if_error.map(|window| (STALE_IF_ERROR_OPTION.to_owned(), window)));
        Self { url, freshness, options }
    }
}

impl From<SourceSettings> for SourceEntry {
    fn from(source: SourceSettings) -> Self {
        let discover = source.discover();
        let mut options = source.options_without_discover();
        let stale_if_error = options.remove(STALE_IF_ERROR_OPTION);
        // Any other value stays an option, for the source to refuse.
        let full_schema = options.get(FULL_SCHEMA_OPTION).and_then(|text| text.parse().ok());
        options.retain(|name, _| name != FULL_SCHEMA_OPTION || full_schema.is_none());
        let int96 = options.remove(INT96_OPTION);
        Self { url: source.url, discover, freshness: source.freshness, stale_if_error, int96, full_schema, options }
    }
}

impl<'de> Deserialize<'de> for SourceSettings {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_struct("SourceSettings", KEYS, SourceVisitor)
    }
}

struct SourceVisitor;

impl<'de> Visitor<'de> for SourceVisitor {
    type Value = SourceSettings;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a URL, or a table with a url")
    }

    fn visit_str<E: de::Error>(self, url: &str) -> Result<SourceSettings, E> {
        Ok(url.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, table: A) -> Result<SourceSettings, A::Error> {
        SourceEntry::deserialize(MapAccessDeserializer::new(table)).map(Into::into)
    }
}

fn stale_if_error<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    OptionValue(STALE_IF_ERROR_OPTION).deserialize(deserializer).map(Some)
}

fn options<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<String, String>, D::Error> {
    deserializer.deserialize_map(OptionsVisitor)
}

struct OptionsVisitor;

impl<'de> Visitor<'de> for OptionsVisitor {
    type Value = BTreeMap<String, String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a table of options")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut table: A) -> Result<Self::Value, A::Error> {
        let mut options = BTreeMap::new();
        while let Some(key) = table.next_key::<String>()? {
            let value = table.next_value_seed(OptionValue(&key))?;
            options.insert(key, value);
        }
        Ok(options)
    }
}

/// Reads the value of the option with this key, as text.
struct OptionValue<'a>(&'a str);

impl<'de> DeserializeSeed<'de> for OptionValue<'_> {
    type Value = String;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<String, D::Error> {
        match self.0 {
            STALE_IF_ERROR_OPTION => {
                let Scalar(text) = Scalar::deserialize(deserializer)?;
                values::duration_or_off(&text).map(keys::duration_text).map_err(de::Error::custom)
            }
            "url" | "freshness" | DISCOVER => {
                Err(de::Error::custom("this key belongs to the [[source]]: move it above [source.options]"))
            }
            key if is_setting(key) => Err(de::Error::custom(MISPLACED)),
            // As a number, a secret such as `0x1f` or `1e5` would lose its spelling.
            key if is_secret_option(key) => String::deserialize(deserializer),
            _ => Scalar::deserialize(deserializer).map(|Scalar(text)| text),
        }
    }
}
