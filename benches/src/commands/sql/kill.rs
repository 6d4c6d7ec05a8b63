//! A benchmark round that kills one server of the cluster while a query is running.

use flightcache::{Error, ErrorKind};

use super::rounds::{Expected, QueryTurns};
use super::side::Side;

/// Runs all queries on `side` once more, and kills one of its servers during the middle query, after half of that query's
/// previous duration.
///
/// Only that query may fail, and only with `Unavailable`, because some of its rows may already have been sent. Returns
/// whether it failed. Other failures and wrong results are added to `differences`.
pub(super) async fn ask_and_kill(
    side: &mut Side,
    turns: &[QueryTurns],
    expected: &[Expected<'_>],
    differences: &mut Vec<String>,
) -> bool {
    let (middle, mut has_failed) = (expected.len() / 2, false);
    for (at, (expected, turns)) in expected.iter().zip(turns).enumerate() {
        let sql = &expected.query.sql;
        let answer = if at == middle {
            let last = turns.turns.last().copied().unwrap_or_default();
            side.answer_killing(sql, last.elapsed / 2).await
        } else {
            side.answer(sql).await
        };
        let checked = match answer {
            Ok(answer) => {
                answer.with_numbers_of(&expected.answer).check(&expected.answer, expected.all.as_ref(), &expected.sorted_by)
            }
            Err(error) if at == middle && is_unavailable(&*error) => {
                has_failed = true;
                Ok(())
            }
            Err(error) => Err(error.to_string()),
        };
        if let Err(difference) = checked {
            let when = if at < middle { "before" } else { "since" };
            differences.push(format!("query {}, {}, {when} a server was killed: {difference}", expected.query.number, side.name));
        }
    }
    has_failed
}

fn is_unavailable(error: &(dyn std::error::Error + 'static)) -> bool {
    error.downcast_ref::<Error>().is_some_and(|error| error.kind == ErrorKind::Unavailable)
}
