//! Parses `CREATE OR REPLACE WARM RULE`, which dumps use to restore a cache warming rule.

use flightcache_proto::Result;
use flightcache_proto::action::WarmRule;

use super::names::NameChange;
use super::words::{Words, expected};

const FORM: &str = "CREATE OR REPLACE WARM RULE name ON 'table' [(column, …)] [WHERE 'filter'] [EVERY 'duration'] [PINNED]";

/// Parses `CREATE OR REPLACE WARM RULE`. Returns `None` if the statement is of another kind.
pub(super) fn parse(mut words: Words<'_>) -> Option<Result<NameChange>> {
    if words.take("CREATE WARM RULE") {
        return Some(Err(expected(FORM)));
    }
    words.take("CREATE OR REPLACE WARM RULE").then(|| rule(words).map(NameChange::WarmRule))
}

fn rule(mut words: Words<'_>) -> Result<WarmRule> {
    let other_form = || expected(FORM);
    let name = words.name().filter(|_| words.take("ON")).ok_or_else(other_form)?;
    let mut rule = WarmRule { name, ..WarmRule::new(words.name().ok_or_else(other_form)?) };
    rule.columns = words.name_list();
    if words.take("WHERE") {
        rule.filter = Some(words.string().ok_or_else(other_form)?);
    }
    if words.take("EVERY") {
        rule.every = WarmRule::parse_every(&words.string().ok_or_else(other_form)?)?;
    }
    rule.pin = words.take("PINNED");
    if words.is_empty() { rule.checked() } else { Err(other_form()) }
}
