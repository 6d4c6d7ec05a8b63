//! Listing and cancelling SQL statements.

use serde::{Deserialize, Serialize};

/// Input of [`STATEMENTS`](super::STATEMENTS). It may be left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StatementsRequest {
    /// The id of a statement to cancel, or a prefix of the id. If it is set, the response lists only that statement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cancel: Option<String>,
    /// The original caller, if another server forwarded this request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passed_on: Option<PassedOn>,
}

/// The caller on whose behalf a server forwards a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassedOn {
    /// The caller's name, or `None` if the caller may see all statements.
    pub caller: Option<String>,
}

/// A running SQL statement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatementInfo {
    /// The id that identifies the statement in a [`STATEMENTS`](super::STATEMENTS) request.
    pub id: String,
    /// The node that runs the statement.
    pub node: String,
    /// The caller that submitted the statement.
    pub caller: String,
    /// The beginning of the statement's text.
    pub sql: String,
    /// Time since the statement was submitted, in milliseconds.
    pub running_ms: u64,
}
