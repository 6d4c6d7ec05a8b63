//! Parses the forms of `SHOW` that `DataFusion` lacks. `catalog/show.rs` turns them into queries.

use datafusion::common::TableReference;
use datafusion::sql::sqlparser::tokenizer::Token;
use flightcache_proto::Result;
use flightcache_table::NameKind;

use super::Grammar;
use super::session::setting_name;
use super::words::{Words, expected};
use crate::request::settings::{self, Setting};

#[derive(Debug)]
pub(crate) enum Show {
    Setting(&'static Setting),
    Create(NameKind, TableReference),
    Grants,
    /// Lists names, optionally restricted to one catalog or schema and to a `LIKE` pattern.
    List {
        listed: Listed,
        catalog: Option<String>,
        schema: Option<String>,
        pattern: Option<String>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listed {
    Catalogs,
    Schemas,
    Tables,
    Views,
    Functions,
}

/// Parses `SHOW`. Returns `None` if the statement is of another kind, or is a form that `DataFusion` plans.
pub(super) fn parse(mut words: Words<'_>) -> Option<Result<Show>> {
    if !words.take("SHOW") || words.take_any(&["COLUMNS", "FULL", "EXTENDED"]) {
        return None;
    }
    Some(if words.take("CREATE") {
        create(words).ok_or_else(|| expected("SHOW CREATE TABLE name or SHOW CREATE VIEW name"))
    } else if words.take_any(&["CATALOGS", "DATABASES"]) {
        list(words, Listed::Catalogs).ok_or_else(|| expected("SHOW CATALOGS [LIKE 'pattern']"))
    } else if words.take("SCHEMAS") {
        list(words, Listed::Schemas).ok_or_else(|| expected("SHOW SCHEMAS [FROM catalog] [LIKE 'pattern']"))
    } else if words.take("TABLES") {
        list(words, Listed::Tables).ok_or_else(|| expected("SHOW TABLES [FROM [catalog.]schema] [LIKE 'pattern']"))
    } else if words.take("VIEWS") {
        list(words, Listed::Views).ok_or_else(|| expected("SHOW VIEWS [FROM [catalog.]schema] [LIKE 'pattern']"))
    } else if words.take("GRANTS") {
        words.is_empty().then_some(Show::Grants).ok_or_else(|| expected("SHOW GRANTS"))
    } else if words.take("FUNCTIONS") {
        list(words, Listed::Functions).ok_or_else(|| expected("SHOW FUNCTIONS [LIKE 'pattern']"))
    } else {
        let name = words.whole(|words| setting_name(words, Grammar::Own)).ok_or_else(|| expected("SHOW setting"));
        name.and_then(|name| settings::find(&name)).map(Show::Setting)
    })
}

fn create(mut words: Words<'_>) -> Option<Show> {
    let kind = [NameKind::Table, NameKind::View].into_iter().find(|kind| words.take(kind.keyword()))?;
    Some(Show::Create(kind, words.whole(Words::table_reference)?))
}

fn list(mut words: Words<'_>, listed: Listed) -> Option<Show> {
    let within = if words.take_any(&["FROM", "IN"]) { words.names(&Token::Period)? } else { Vec::new() };
    let (catalog, schema) = match (listed, &within[..]) {
        (_, []) => (None, None),
        (Listed::Schemas, [catalog]) => (Some(catalog.clone()), None),
        (Listed::Tables | Listed::Views, [schema]) => (None, Some(schema.clone())),
        (Listed::Tables | Listed::Views, [catalog, schema]) => (Some(catalog.clone()), Some(schema.clone())),
        _ => return None,
    };
    let pattern = if words.take("LIKE") { Some(words.string()?) } else { None };
    words.is_empty().then_some(Show::List { listed, catalog, schema, pattern })
}
