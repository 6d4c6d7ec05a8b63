//! Listing and cancelling SQL statements.

use serde::{Deserialize, Serialize};

/// Input of [`STATEMENTS`](super::STATEMENTS). It may be left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StatementsRequest {
    /// The id of one that is to end, or the beginning of it. Then only that one is told.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancel: Option<String>,
    /// Another server passed it on, for this caller, or for one who may manage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passed_on: Option<PassedOn>,
}

/// Whom a server asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassedOn {
    /// Its name; none for who may see all.
    pub caller: Option<String>,
}

/// A SQL statement under way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatementInfo {
    /// Names it to [`STATEMENTS`](super::STATEMENTS).
    pub id: String,
    /// The node that answers it.
    pub node: String,
    /// Who asked.
    pub caller: String,
    /// The beginning of its text.
    pub sql: String,
    /// How long ago it was asked.
    pub running_ms: u64,
}
