//! A `[[source]]` as the configuration file has it. There, `int96` is a key of its own.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::SourceSettings;
use crate::object::{Freshness, INT96_OPTION};

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SourceEntry {
    url: String,
    freshness: Option<Freshness>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    int96: Option<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    options: BTreeMap<String, String>,
}

impl From<SourceEntry> for SourceSettings {
    fn from(SourceEntry { url, freshness, int96, mut options }: SourceEntry) -> Self {
        options.extend(int96.map(|unit| (INT96_OPTION.to_owned(), unit)));
        Self { url, freshness, options }
    }
}

impl From<SourceSettings> for SourceEntry {
    fn from(SourceSettings { url, freshness, mut options }: SourceSettings) -> Self {
        Self { url, freshness, int96: options.remove(INT96_OPTION), options }
    }
}
