//! Runs a SQL dump of a server's definitions. Unlike an ordinary script, a dump continues after a failed statement, and the
//! definitions that were not restored are listed at the end.
//!
//! Tests: `ci/tests/test_restore.py`.

use std::ops::ControlFlow;

use flightcache::text::printable;
use flightcache::{Client, Error, ErrorKind, Result};
use flightcache_server::Settings;
use flightcache_statements::{Dependencies, Restored};

use crate::output::Target;
use crate::shell::take;
use crate::statements::ScriptItem;
use crate::terminal::print_note;

/// Maximum number of characters that are shown of each statement that was not restored.
const EXCERPT_CHARS: usize = 100;

pub(crate) async fn replay(client: &Client, steps: &[ScriptItem], target: &mut Target) -> Result<()> {
    let texts: Vec<&str> = steps.iter().map(|(ScriptItem::Statement(text) | ScriptItem::Command(text))| text.as_str()).collect();
    let dependencies = Dependencies::of_all(&Settings::default().sql(), &texts)?;
    let mut order: Vec<_> = steps.iter().zip(&texts).zip(&dependencies).collect();
    if dependencies.iter().all(Option::is_some) {
        // A table's location is either a URL or the name of another table, which must then exist already. The dump is in
        // alphabetical order, so move the tables that have a URL to the front.
        order.sort_by_key(|(_, dependencies)| dependencies.as_ref().is_some_and(|dependencies| !dependencies.is_at_url));
    }
    let mut restored = Restored::default();
    let mut left_out = Vec::new();
    let mut stop = None;
    for ((step, text), dependencies) in order {
        // A statement that a user added to the dump has unknown dependencies, so it runs only if all earlier ones succeeded.
        if stop.is_none() && dependencies.is_none() && !left_out.is_empty() {
            stop = Some(Error::invalid("the replay stopped at a statement that is not a definition"));
        }
        let problem = if stop.is_some() {
            Some(format!("not run: {}", excerpt(text)))
        } else if let Some(missing) = dependencies.as_ref().and_then(|dependencies| restored.missing(dependencies)) {
            Some(format!("skipped: {}\n  it needs {}", excerpt(text), printable(&missing)))
        } else {
            match take(client, step, target).await {
                Ok(ControlFlow::Continue(())) => None,
                Ok(ControlFlow::Break(())) => break,
                Err(error) => {
                    let problem = format!("failed: {}\n  {}", excerpt(text), printable(&error.message));
                    // Without a connection or a login, every later statement would fail too.
                    let is_final = !error.is_stated || error.kind == ErrorKind::Unauthenticated || dependencies.is_none();
                    stop = is_final.then_some(error);
                    Some(problem)
                }
            }
        };
        if let Some(dependencies) = dependencies {
            restored.record(dependencies, problem.is_none());
        }
        left_out.extend(problem);
    }
    if left_out.is_empty() {
        return Ok(());
    }
    print_note(&left_out.join("\n"));
    let summary =
        format!("{} of {} statements were not restored: fix the causes, and replay the dump again", left_out.len(), steps.len());
    Err(match stop {
        Some(error) => Error { message: format!("{}\n{summary}", error.message), ..error },
        None => Error::invalid(summary),
    })
}

/// Returns the beginning of a statement on one line, without its leading comments.
fn excerpt(statement: &str) -> String {
    let lines = statement.lines().map(str::trim).skip_while(|line| line.is_empty() || line.starts_with("--"));
    printable(&lines.collect::<Vec<_>>().join(" ")).chars().take(EXCERPT_CHARS).collect()
}
