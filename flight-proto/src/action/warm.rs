//! Warm rules, which make the cluster keep a table loaded in the cache as the table changes.

use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::error::{Error, Result};
use crate::write::parse_ttl;

/// Maximum number of cache warming rules. The limit applies separately to the configuration file and to rules created at run
/// time.
pub const MAX_WARM_RULES: usize = 256;
const MAX_NAME_BYTES: usize = 240;
/// Maximum combined length of a rule's table, columns and filter, in bytes.
const MAX_TEXT_BYTES: usize = 32 << 10;
const MIN_EVERY: Duration = Duration::from_millis(100);
const MAX_EVERY: Duration = Duration::from_hours(24);

/// A rule that keeps a table cached. The cluster loads new files, and releases files that have left the table or no longer match
/// the filter.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WarmRule {
    /// Names the rule in lists and metrics. If it is empty, the rule is named like its table.
    #[serde(default)]
    pub name: String,
    /// A table's name or URL.
    pub table: String,
    /// The columns to load, or `None` for all columns. The filter's columns are loaded too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub columns: Option<Vec<String>>,
    /// A SQL boolean expression, which is evaluated again each time the rule runs. Row groups that cannot match it are not
    /// loaded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// The time between two listings of the table. In JSON it is text such as `30s`, or a number of seconds.
    #[serde(default = "default_every", serialize_with = "serialize_every", deserialize_with = "deserialize_every")]
    pub every: Duration,
    /// Whether the table's chunks are pinned, so that other work cannot evict them.
    #[serde(default)]
    pub pin: bool,
}

impl WarmRule {
    /// Creates a rule that loads the whole table, lists it every 30 seconds, and pins nothing.
    pub fn new(table: impl Into<String>) -> Self {
        Self { name: String::new(), table: table.into(), columns: None, filter: None, every: default_every(), pin: false }
    }

    /// Reads a value for [`WarmRule::every`]: a duration such as `30s`, or a number of seconds.
    pub fn parse_every(text: &str) -> Result<Duration> {
        parse_ttl(text).ok().filter(|every| (MIN_EVERY..=MAX_EVERY).contains(every)).ok_or_else(invalid_every)
    }

    /// Validates the rule and returns it. An empty name is replaced by the table's name.
    pub fn checked(mut self) -> Result<Self> {
        if self.name.is_empty() {
            self.name.clone_from(&self.table);
        }
        let text_bytes: usize =
            self.columns.iter().flatten().chain(&self.filter).chain([&self.table]).map(|text| text.len() + 1).sum();
        let problem = if self.table.trim().is_empty() {
            "needs a table: a name or a URL".to_owned()
        } else if self.name.len() > MAX_NAME_BYTES || self.name.contains(char::is_control) {
            format!("needs a name of at most {MAX_NAME_BYTES} bytes, without control characters")
        } else if self.columns.as_ref().is_some_and(Vec::is_empty) {
            "needs at least one column: leave `columns` out for all".to_owned()
        } else if text_bytes > MAX_TEXT_BYTES {
            format!("has at most {MAX_TEXT_BYTES} bytes in its table, columns and filter")
        } else if (MIN_EVERY..=MAX_EVERY).contains(&self.every) {
            return Ok(self);
        } else {
            return Err(invalid_every());
        };
        Err(Error::invalid(format!("a warm rule {problem}")))
    }
}

fn default_every() -> Duration {
    Duration::from_secs(30)
}

fn invalid_every() -> Error {
    Error::invalid("`every` has to be a duration from 100ms to 24h, such as 30s")
}

fn serialize_every<S: Serializer>(every: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&humantime::format_duration(*every))
}

fn deserialize_every<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let value = serde_json::Value::deserialize(deserializer)?;
    value
        .as_str()
        .map_or_else(|| WarmRule::parse_every(&value.to_string()), WarmRule::parse_every)
        .map_err(serde::de::Error::custom)
}

/// Input of [`WARM_RULES`](super::WARM_RULES). If no field is set, the response lists all rules. Otherwise it has only the rule
/// that the request names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WarmRulesRequest {
    /// A rule to create. It replaces a created rule of the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follow: Option<WarmRule>,
    /// The name of a created rule to remove.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unfollow: Option<String>,
}

/// A warm rule, and the cluster's progress in loading its table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmRuleStatus {
    #[serde(flatten)]
    pub rule: WarmRule,
    /// Whether the rule comes from a configuration file.
    pub is_configured: bool,
    /// The rule's state, as returned by [`WarmFigures::state`].
    pub state: String,
    /// The node that polls the table for new files, or `None` before the rule has first run.
    pub leader: Option<String>,
    /// The rule's statistics, summed over all nodes.
    #[serde(flatten)]
    pub figures: WarmFigures,
}

/// Statistics on how much of a rule's table is cached. Chunks and footers count with their cached size, or with their Parquet
/// size until they are loaded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct WarmFigures {
    /// Total bytes that the rule should keep cached.
    pub wanted_bytes: u64,
    /// Bytes of the rule's data that are in memory.
    pub resident_bytes: u64,
    /// Bytes of the rule's data that are pinned in memory.
    pub pinned_bytes: u64,
    /// Bytes of the rule's data that are on local disks.
    pub disk_bytes: u64,
    /// Bytes of the rule's data that are still to be loaded.
    pub pending_bytes: u64,
    /// Bytes that are not cached because they fit neither in memory nor on disk. The table's oldest data is left out first.
    pub unfit_bytes: u64,
    /// How far the cache lags behind the table, in milliseconds. The server periodically lists the table's files, and then
    /// loads as much of them as fits. This is the time since the latest listing whose loading has finished, or `None` if none
    /// has finished.
    pub behind_ms: Option<u64>,
    /// The error of the rule's last run, if that run failed.
    pub error: Option<String>,
}

impl WarmFigures {
    /// Returns `failing`, `loading`, `partial` (some data does not fit) or `warm`.
    pub fn state(&self) -> &'static str {
        match self {
            Self { error: Some(_), .. } => "failing",
            Self { behind_ms: None, .. } | Self { pending_bytes: 1.., .. } => "loading",
            Self { unfit_bytes: 1.., .. } => "partial",
            _ => "warm",
        }
    }

    /// Adds the statistics of another node.
    pub fn merge(&mut self, other: Self) {
        self.wanted_bytes = self.wanted_bytes.saturating_add(other.wanted_bytes);
        self.resident_bytes = self.resident_bytes.saturating_add(other.resident_bytes);
        self.pinned_bytes = self.pinned_bytes.saturating_add(other.pinned_bytes);
        self.disk_bytes = self.disk_bytes.saturating_add(other.disk_bytes);
        self.pending_bytes = self.pending_bytes.saturating_add(other.pending_bytes);
        self.unfit_bytes = self.unfit_bytes.saturating_add(other.unfit_bytes);
        self.behind_ms = self.behind_ms.zip(other.behind_ms).map(|(own, other)| own.max(other));
        self.error = self.error.take().or(other.error);
    }
}
