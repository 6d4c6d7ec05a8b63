//! The warnings of a request. Every port sends them with its response.

use flightcache_guard::exempt;
use flightcache_proto::Warning;

use super::ScanMeter;

/// Further warnings of one request are dropped.
const MAX_WARNINGS: usize = 8;
/// The code of the warning about data files that are not Parquet.
pub const LEFT_OUT: &str = "left_out";
const CONCEALED: &str = "a table has data files that are not Parquet, and their rows are left out. The statement reads a granted \
                         view, so they are not named";

#[doc(hidden)]
impl ScanMeter {
    /// Adds a warning to the request's response. It replaces an earlier one with the same code and subject.
    /// A subject is, for example, a table's URL.
    pub fn warn(&self, code: &str, subject: &str, message: &str) {
        exempt(|| {
            let warnings = &mut self.of_request().charges().warnings;
            let warning = (subject.to_owned(), Warning::new(code, message));
            if let Some(known) = warnings.iter_mut().find(|(about, known)| about == subject && known.code == code) {
                *known = warning;
            } else if warnings.len() < MAX_WARNINGS {
                warnings.push(warning);
            }
        });
    }

    /// The request's warnings so far, as its caller may see them.
    pub fn warnings(&self) -> Vec<Warning> {
        let is_concealed = self.is_concealed();
        let shown = |(_, warning): &(String, Warning)| {
            if is_concealed && warning.code == LEFT_OUT { Warning::new(LEFT_OUT, CONCEALED) } else { warning.clone() }
        };
        let mut warnings: Vec<Warning> = exempt(|| self.of_request().charges().warnings.iter().map(shown).collect());
        warnings.dedup();
        warnings
    }
}
