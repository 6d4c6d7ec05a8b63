//! The names of datasets, and the keys of their parts.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use flightcache_proto::write::SCRATCH_ROOT;
use flightcache_proto::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use crate::id::Id;

const MAX_NAME_BYTES: usize = 255;
/// Characters that a dataset name must not contain. Readers would interpret them as a glob, an escape or a partition value.
const RESERVED: &str = r"*?[]{}\%=";
const PART_EXTENSION: &str = ".parquet";

/// A validated dataset name: the `NAME` of `scratch://NAME`. It consists of segments separated by `/`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct DatasetName(Arc<str>);

impl DatasetName {
    /// Validates `name`, and returns an error that gives the reason if it is not a valid dataset name.
    pub fn new(name: &str) -> Result<Self> {
        if name.len() > MAX_NAME_BYTES {
            return Err(Error::invalid(format!("a dataset's name has {} bytes; the limit is {MAX_NAME_BYTES}", name.len())));
        }
        let fault = if name.is_empty() {
            "it is empty; write scratch://NAME".to_owned()
        } else if let Some(found) = name.chars().find(|c| c.is_control() || RESERVED.contains(*c)) {
            format!("it contains {found:?}; control characters and {RESERVED} are not allowed")
        } else if name.split('/').any(|segment| matches!(segment, "" | "." | "..") || segment.trim() != segment) {
            "a segment is empty, is . or .., or begins or ends with a space".to_owned()
        } else if split_part_key(name).is_some() {
            "it names one part of a dataset".to_owned()
        } else if name.ends_with(".metadata.json") || name.ends_with(".metadata.json.gz") {
            "readers would take it for the metadata of an Iceberg table".to_owned()
        } else {
            return Ok(Self(name.into()));
        };
        Err(Error::invalid(format!("{name:?} is not a valid name for a dataset: {fault}")))
    }

    /// Parses a URL of the form `scratch://NAME`, with or without a trailing slash.
    pub fn from_url(url: &str) -> Result<Self> {
        let name = url.strip_prefix(SCRATCH_ROOT).ok_or_else(|| Error::invalid("a dataset's URL begins with scratch://"))?;
        Self::new(name.strip_suffix('/').unwrap_or(name))
    }

    /// Returns the name without the `scratch://` scheme.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the URL of the dataset, `scratch://NAME`.
    pub fn url(&self) -> String {
        format!("{SCRATCH_ROOT}{self}")
    }

    /// Returns a hash of the name. The manifest's file is named after this hash, so it must not change between releases.
    pub(crate) fn stable_hash(&self) -> u128 {
        xxh3_128(self.0.as_bytes())
    }

    pub(crate) fn part_key(&self, part: Id) -> String {
        format!("{self}/{part}{PART_EXTENSION}")
    }

    pub(crate) fn of_part_key(key: &str) -> Option<(Self, Id)> {
        let (name, part) = split_part_key(key)?;
        Some((Self::new(name).ok()?, part))
    }

    pub(crate) fn error(&self, kind: ErrorKind, cause: impl fmt::Display) -> Error {
        Error::new(kind, format!("{SCRATCH_ROOT}{self}: {cause}"))
    }
}

fn split_part_key(key: &str) -> Option<(&str, Id)> {
    let (name, file) = key.rsplit_once('/')?;
    Some((name, Id::parse(file.strip_suffix(PART_EXTENSION)?)?))
}

impl fmt::Display for DatasetName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Borrow<str> for DatasetName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for DatasetName {
    type Error = Error;

    fn try_from(name: String) -> Result<Self> {
        Self::new(&name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_one_meaning_as_a_url() {
        for name in ["t", "_t", "team/Größe 2026.parquet", "it's <b>"] {
            let name = DatasetName::from_url(&format!("scratch://{name}/")).unwrap();
            assert_eq!(DatasetName::of_part_key(&name.part_key(Id::default())), Some((name, Id::default())));
        }
        let part = DatasetName::new("t").unwrap().part_key(Id::default());
        for name in ["", "/t", "a//b", "a/../b", "t ", "t*", "k=v", "a%2Fb", "a\\b", "a\nb", &part, &"x".repeat(256)] {
            assert_eq!(DatasetName::new(name).unwrap_err().kind, ErrorKind::InvalidRequest, "{name}");
        }
    }
}
