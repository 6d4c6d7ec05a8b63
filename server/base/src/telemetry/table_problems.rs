//! The table problems that this node's requests have encountered, for the status page. This module sends no request to a store.
//!
//! Tests: `ci/tests/test_table_problems.py`.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::log::excerpt;

/// The problem code for a table that could not be read. All other problems use the code of the corresponding warning.
pub const UNREADABLE: &str = "unreadable";
const MAX_TABLES: usize = 200;
const MAX_PROBLEMS_PER_TABLE: usize = 8;
const KEPT_FOR: Duration = Duration::from_hours(1);

#[derive(Clone, Debug)]
pub struct TableProblem {
    pub code: &'static str,
    /// The subject of the problem, which distinguishes a table's problems that have the same code.
    pub subject: String,
    pub message: String,
    /// When a request last encountered the problem.
    pub met_at: Instant,
}

/// The problems of each table, newest first, keyed by the table's URL without a trailing slash. The lock guards only the map.
#[derive(Debug, Default)]
pub struct TableProblems(Mutex<BTreeMap<String, Vec<TableProblem>>>);

impl TableProblems {
    /// Adds a problem, or replaces the problem with the same code and subject. The oldest problems and tables are evicted when
    /// a limit is reached.
    pub fn add(&self, table: &str, code: &'static str, subject: &str, message: &str) {
        let subject = excerpt(subject);
        self.with(|tables| {
            let problems = tables.entry(excerpt(table).trim_end_matches('/').to_owned()).or_default();
            problems.retain(|known| known.code != code || known.subject != subject);
            let message = excerpt(message).to_owned();
            problems.insert(0, TableProblem { code, subject: subject.to_owned(), message, met_at: Instant::now() });
            problems.truncate(MAX_PROBLEMS_PER_TABLE);
            if tables.len() > MAX_TABLES {
                let oldest = tables.iter().min_by_key(|(_, problems)| problems.first().map(|newest| newest.met_at));
                oldest.map(|(url, _)| url.clone()).and_then(|url| tables.remove(&url));
            }
        });
    }

    pub fn remove(&self, table: &str, is_fixed: impl Fn(&TableProblem) -> bool) {
        self.with(|tables| tables.get_mut(table.trim_end_matches('/')).map(|known| known.retain(|problem| !is_fixed(problem))));
    }

    /// Returns the problems of the last hour, each with its table's URL. The result is not filtered by any caller's rights.
    pub fn recent(&self) -> Vec<(String, TableProblem)> {
        let all = self.with(|tables| tables.clone()).into_iter();
        let all = all.flat_map(|(url, problems)| problems.into_iter().map(move |problem| (url.clone(), problem)));
        all.filter(|(_, problem)| problem.met_at.elapsed() < KEPT_FOR).collect()
    }

    fn with<T>(&self, visit: impl FnOnce(&mut BTreeMap<String, Vec<TableProblem>>) -> T) -> T {
        flightcache_guard::exempt(|| visit(&mut self.0.lock()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_newest_problems_are_kept_for_an_hour() {
        let problems = TableProblems::default();
        for table in (0..300).rev() {
            tokio::time::advance(Duration::from_secs(1)).await;
            (0..20).for_each(|at| problems.add(&format!("s3://lake/{table:03}/"), "code", &(at / 2).to_string(), ""));
        }
        let kept = problems.recent();
        assert_eq!(kept.len(), MAX_TABLES * MAX_PROBLEMS_PER_TABLE);
        assert_eq!(kept.last().map(|(url, oldest)| (&**url, &*oldest.subject)), Some(("s3://lake/199", "2")));
        tokio::time::advance(KEPT_FOR).await;
        assert!(problems.recent().is_empty());
    }
}
