//! The warnings of a request. Every protocol sends them to the client with the response.

use flightcache_guard::exempt;
use flightcache_proto::Warning;

use super::ScanMeter;
use crate::telemetry::table_problems::TableProblems;

/// Maximum number of warnings for one request. Further warnings are dropped.
const MAX_WARNINGS: usize = 8;
/// The code of the warning about files that are read even though their paths differ in form from the table's other paths.
pub const OFF_SHAPE: &str = "off_shape";

/// Returns a generic warning for a caller who may read a view but not its tables. The warning is built from `code` alone,
/// because the original message may name data that the view hides.
fn concealed(code: &str) -> Warning {
    Warning::new(
        code,
        &format!(
            "a table has the warning `{code}`. The statement reads a granted view, so nothing is named: the view's owner sees the details"
        ),
    )
}

impl ScanMeter {
    /// Adds a warning to the request's response. It replaces an earlier one with the same code and subject.
    /// A subject is, for example, a table's URL.
    pub fn warn(&self, code: &str, subject: &str, message: &str) {
        exempt(|| {
            let warnings = &mut self.of_request().charges.lock().warnings;
            let warning = (subject.to_owned(), Warning::new(code, message));
            if let Some(known) = warnings.iter_mut().find(|(about, known)| about == subject && known.code == code) {
                *known = warning;
            } else if warnings.len() < MAX_WARNINGS {
                warnings.push(warning);
            }
        });
    }

    /// Adds a warning about the table at a URL. The status page also shows it to all who may read that table.
    pub fn warn_of_table(&self, table: &str, code: &'static str, subject: &str, message: &str) {
        self.warn(code, subject, message);
        self.table_problems().inspect(|problems| problems.add(table, code, subject, message));
    }

    /// Returns this node's record of recent errors and warnings on tables, or `None` if the request is not charged to any user.
    pub fn table_problems(&self) -> Option<&TableProblems> {
        Some(self.own_or_inherited_bill()?.ledger.table_problems())
    }

    /// Returns the request's warnings so far, in the form that its caller may see.
    pub fn warnings(&self) -> Vec<Warning> {
        let is_concealed = self.is_concealed();
        exempt(|| {
            let mut shown = Vec::new();
            for (_, warning) in &self.of_request().charges.lock().warnings {
                let warning = if is_concealed { concealed(&warning.code) } else { warning.clone() };
                shown.extend((!shown.contains(&warning)).then_some(warning));
            }
            shown
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_concealed_request_shows_each_code_once_and_no_message() {
        let meter = ScanMeter::default();
        for (code, table) in [("new", "secret_a"), (OFF_SHAPE, "secret_a"), ("new", "secret_b")] {
            meter.warn(code, table, table);
        }
        assert_eq!(meter.warnings().len(), 3);
        meter.conceal();
        let shown = meter.warnings();
        assert_eq!(shown.iter().map(|warning| &*warning.code).collect::<Vec<_>>(), ["new", OFF_SHAPE]);
        assert!(!shown.iter().any(|warning| warning.message.contains("secret")));
    }
}
