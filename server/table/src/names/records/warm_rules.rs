//! Stores the warm rules that were created at run time as records next to the tables, so that both are persisted and replicated
//! together.
//!
//! A rule's record is named `warm://NAME`, which is never a table's name. Its text is JSON that begins with its format version:
//! `{"warm":1,"rule":{"name":"orders","table":"orders","every":"30s","pin":true}}`. A release without warm rules cannot parse
//! this text as a table's definition, so it stores and replicates the text but hides it from users.

use std::sync::Arc;

use flightcache_proto::action::{MAX_WARM_RULES, WarmRule};
use flightcache_proto::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use super::{MAX_CREATED, Records, check_lengths};
use crate::names::{Origin, TableRegistry};

const PREFIX: &str = "warm://";
const VERSION: u64 = 1;

#[derive(Serialize, Deserialize)]
struct StoredRule {
    #[serde(rename = "warm")]
    version: u64,
    rule: WarmRule,
}

pub(super) fn is_rule(record: &str) -> bool {
    record.starts_with(PREFIX)
}

/// Parses a stored rule. Returns `None` if the rule is invalid or has another format version.
fn parse(text: &str) -> Option<WarmRule> {
    serde_json::from_str(text).ok().filter(|stored: &StoredRule| stored.version == VERSION)?.rule.checked().ok()
}

impl Records {
    fn rule_text(&self, name: &str) -> Option<&str> {
        self.by_name.get(&format!("{PREFIX}{name}"))?.text.as_deref()
    }

    fn rule_names(&self) -> impl Iterator<Item = &str> {
        self.live().filter_map(|(record, _)| record.strip_prefix(PREFIX))
    }
}

impl TableRegistry {
    pub fn warm_rule_names(&self) -> Vec<String> {
        self.created().rule_names().map(str::to_owned).collect()
    }

    pub fn warm_rule(&self, name: &str) -> Option<WarmRule> {
        parse(self.created().rule_text(name)?).filter(|rule| rule.name == name)
    }

    /// Creates a warm rule, or replaces the rule with the same name.
    pub async fn put_warm_rule(self: &Arc<Self>, rule: &WarmRule) -> Result<()> {
        let record = format!("{PREFIX}{}", rule.name);
        let stored = StoredRule { version: VERSION, rule: rule.clone() };
        let text = serde_json::to_string(&stored).map_err(|e| Error::internal(format!("a warm rule: {e}")))?;
        check_lengths(&record, Some(&text))?;
        let put = |records: &mut Records| {
            let is_full = records.rule_names().count() >= MAX_WARM_RULES || records.count() >= MAX_CREATED;
            if is_full && records.rule_text(&rule.name).is_none() {
                let message = format!(
                    "at most {MAX_WARM_RULES} warm rules can be created, and {MAX_CREATED} tables, views and rules; remove some"
                );
                return Err(Error::new(ErrorKind::ResourceExhausted, message));
            }
            records.write(&record, Some(&text));
            Ok(())
        };
        self.change(Origin::Statement, put).await
    }

    pub async fn remove_warm_rule(self: &Arc<Self>, name: &str) -> Result<()> {
        let remove = |records: &mut Records| {
            records.write(&format!("{PREFIX}{name}"), None);
            Ok(())
        };
        self.change(Origin::Statement, remove).await
    }
}
