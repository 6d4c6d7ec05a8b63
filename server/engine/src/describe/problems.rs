//! Records the tables that cannot be read, for the status page. A later success removes only the problems that it disproves:
//!
//! - Opening a table disproves a failure to open it.
//! - Planning all of its files disproves a failure of its footers, and each warning that the plan does not repeat.
//! - Nothing disproves a failure to decode rows, as another request may skip that page. It expires.
//!
//! Tests: `ci/tests/test_table_problems.py`.

use flightcache_base::telemetry::table_problems::{TableProblem, UNREADABLE};
use flightcache_proto::Error;
use flightcache_table::{FooterReader as _, TableDefinition};

use super::footer_reads::FooterReads;

/// Labels for the step at which reading a table failed: opening the table, reading its footers, or decoding its rows.
pub(crate) const OPENING: &str = "opening";
const FOOTERS: &str = "footers";
pub(crate) const ROWS: &str = "rows";

impl FooterReads {
    /// Records an error from the table's listing or footers.
    pub(super) fn note_failure(&self, error: &Error) {
        self.note_failure_of(FOOTERS, error);
    }

    pub(super) fn note_failure_of(&self, step: &str, error: &Error) {
        if let Some(((table, caller), problems)) = self.asked.as_ref().zip(self.meter().table_problems())
            && let Some(url) = self.opener.tables.unreadable_url(table, caller, error)
        {
            problems.add(&url, UNREADABLE, step, &error.message);
        }
    }

    /// After a successful read, clears the table's recorded problems for which `is_disproved` returns `true`. Problems that
    /// occurred during this request are kept.
    pub(super) fn note_success(&self, table: &TableDefinition, is_disproved: impl Fn(&TableProblem) -> bool) {
        if let Some(((text, caller), problems)) = self.asked.as_ref().zip(self.meter().table_problems())
            && let Some(asked) = self.opener.tables.url_of_latest(text, caller)
        {
            // Clear the problems under both the requested URL and the resolved URL. They differ if the table resolves to the
            // folder of its latest run, or to a location from a catalog.
            for url in [&asked, table.url()] {
                problems.remove(url, |problem| problem.met_at < self.arrived_at() && is_disproved(problem));
            }
        }
    }

    /// Clears a table's recorded problems after all its footers were read successfully. Errors in decoding rows are kept.
    pub(super) fn note_all_footers(&self, table: &TableDefinition) {
        self.note_success(table, |problem| problem.subject != ROWS);
    }
}
