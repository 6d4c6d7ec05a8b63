//! View definitions: the text of a query, and the tables and URLs that the query reads.
//!
//! A view's definition is stored and replicated like a table's, as JSON that begins with its format version:
//! `{"view":1,"query":"SELECT id FROM trips","names":{"trips":["s3://lake/trips/"]}}`. A release without views cannot parse this
//! text as a table's definition, so it stores and replicates the text but hides it from users. A release without [`Grants`] does
//! the same with a view that has grants.

use std::collections::{BTreeMap, BTreeSet};

use flightcache_base::caller::Caller;
use flightcache_proto::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use super::table::MAX_DEFINITION_BYTES;

const VERSION: u64 = 1;
/// The format version of a view whose query is in `PostgreSQL`'s dialect. The fields are the same, but a release without that
/// dialect must refuse the view, because it would compute different results.
const POSTGRES_VERSION: u64 = 2;
const GRANTS_VERSION: u64 = 1;
/// The prefix of a view definition's text, in every format version.
const PREFIX: &str = r#"{"view":"#;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ViewDefinition {
    #[serde(rename = "view")]
    version: u64,
    /// The query's text, as the user wrote it.
    pub query: String,
    /// One name for each of the query's columns. Empty if the view does not rename its columns.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<String>,
    /// The URLs in the query.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub urls: BTreeSet<String>,
    /// The tables and views that the query names, each with the URLs that it read when this view was created.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub names: BTreeMap<String, BTreeSet<String>>,
    /// The view's owner and readers. If `None`, the view gives no access beyond the reader's own rights.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grants: Option<Grants>,
}

/// The `readers` roles may read a view without rights to its tables. They read these tables with the rights of the `owner` role.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Grants {
    version: u64,
    pub owner: String,
    pub readers: BTreeSet<String>,
}

impl Grants {
    pub fn new(owner: String, readers: BTreeSet<String>) -> Self {
        Self { version: GRANTS_VERSION, owner, readers }
    }

    pub(crate) fn is_readable(&self) -> bool {
        self.version == GRANTS_VERSION
    }

    /// Returns whether the caller has the owner role or one of the reader roles.
    pub fn include(&self, caller: &Caller) -> bool {
        self.is_readable() && caller.role_names().any(|role| role == self.owner || self.readers.contains(role))
    }
}

impl ViewDefinition {
    /// Prefix that marks a table of an external catalog in [`Self::names`]. No other name can have this prefix.
    pub const OF_CATALOG: &str = "catalog://";

    /// Creates a definition whose `urls` and `names` are still empty.
    pub fn new(query: String, columns: Vec<String>) -> Result<Self> {
        check_length(&query)?;
        Ok(Self { version: VERSION, query, columns, urls: BTreeSet::new(), names: BTreeMap::new(), grants: None })
    }

    pub fn is_postgres(&self) -> bool {
        self.version == POSTGRES_VERSION
    }

    pub fn set_postgres(&mut self) {
        self.version = POSTGRES_VERSION;
    }

    /// Returns whether a definition's text defines a view, in any format version.
    pub fn is_view(text: &str) -> bool {
        text.starts_with(PREFIX)
    }

    pub fn parse(text: &str) -> Result<Self> {
        check_length(text)?;
        let view: Self = serde_json::from_str(text).map_err(|e| Error::invalid(format!("a view's definition: {e}")))?;
        if !(VERSION..=POSTGRES_VERSION).contains(&view.version) {
            let message =
                format!("a view's definition has version {}, and this server reads up to {POSTGRES_VERSION}", view.version);
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        Ok(view)
    }

    /// Reduces a view's serialized definition to its query and columns, for use in tickets that clients receive. The other
    /// fields could reveal tables that a nested view hides from the client.
    pub fn query_only(text: &str) -> Result<String> {
        Self { urls: BTreeSet::new(), names: BTreeMap::new(), grants: None, ..Self::parse(text)? }.to_text()
    }

    /// Returns the text to store when `text` replaces the definition `known`. A replaced view keeps its grants.
    pub(crate) fn replacing(known: Option<&str>, text: &str) -> Result<String> {
        match known.and_then(|known| Self::parse(known).ok()?.grants) {
            grants @ Some(_) if Self::is_view(text) => Self { grants, ..Self::parse(text)? }.to_text(),
            _ => Ok(text.to_owned()),
        }
    }

    pub fn to_text(&self) -> Result<String> {
        let text = serde_json::to_string(self).map_err(|e| Error::internal(format!("a view's definition: {e}")))?;
        check_length(&text)?;
        Ok(text)
    }
}

fn check_length(text: &str) -> Result<()> {
    if text.len() <= MAX_DEFINITION_BYTES {
        return Ok(());
    }
    Err(Error::invalid(format!("a view's definition of {} bytes; at most {MAX_DEFINITION_BYTES}", text.len())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definition::table::TableDefinition;

    #[test]
    fn a_view_is_never_read_as_a_table_or_as_another_version() {
        let view = ViewDefinition::new("SELECT 1".to_owned(), vec!["one".to_owned()]).unwrap();
        let text = view.to_text().unwrap();
        assert!(ViewDefinition::is_view(&text) && TableDefinition::parse(&text).is_err());
        assert_eq!(ViewDefinition::parse(&text).unwrap(), view);
        assert_eq!(ViewDefinition::parse(&text.replace(":1,", ":3,")).unwrap_err().kind, ErrorKind::Unsupported);
    }
}
