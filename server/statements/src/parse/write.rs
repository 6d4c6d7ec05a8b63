//! The statements that write rows: `CREATE TABLE`, `INSERT` and `COPY`.
//!
//! Only the clauses around the query are parsed here, word by word, so any unknown clause is refused.
//! The inner query stays text, and runs as a statement of its own.

use std::collections::HashSet;

use arrow::datatypes::Field;
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::parser::{Parser, ParserError};
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};
use flightcache_dialect::{Text, tokenize};
use flightcache_proto::text::quote_identifier;
use flightcache_proto::write::{PutMode, SCRATCH_ROOT};
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::declared_column;
use flightcache_write::OTHER_EXTENSIONS;

use super::destination::Destination;
use super::insert_values::ValueRows;
use super::names::own_name;
use super::words::{Words, expected};
use super::{EXECUTABLE_COMMENT, checked_tokens};

const CREATE_FORM: &str = "CREATE [OR REPLACE] TABLE [IF NOT EXISTS] name [WITH (ttl = '…', redundancy = '…')] AS query, or CREATE TABLE name \
                           (column type [NOT NULL], …) [WITH (…)], without keys, defaults or other constraints";
const INSERT_FORM: &str = "INSERT INTO name [(column, …)] followed by VALUES or a query";
const COPY_FORM: &str = "COPY table or COPY (query), then TO 'URL' [(FORMAT parquet, MODE replace | create | append, \
                         PARTITION_BY (column, …), TTL '…', REDUNDANCY '…')]";

pub(crate) struct WriteStatement {
    pub(crate) destination: Destination,
    pub(crate) input: Input,
}

pub(crate) enum Input {
    /// The columns of a new, empty table.
    Columns(Vec<Field>),
    /// The text of a query that supplies both the columns and the rows.
    Query(String),
    /// Rows for `columns` of the table, or for all columns if the list is empty.
    /// If `values` is set, `query` computes only the expressions among the values.
    Insert { columns: Vec<String>, values: Option<ValueRows>, query: Option<String> },
}

pub(super) fn is_write(mut words: Words<'_>) -> bool {
    words.take_any(&["CREATE TABLE", "CREATE OR REPLACE TABLE", "INSERT", "COPY"])
}

impl WriteStatement {
    pub(crate) fn parse(sql: &str) -> Result<Self> {
        let text = Text::new(sql);
        let tokens = checked_tokens(&text)?;
        let mut words = Words::of_one_statement(&tokens)?;
        if words.take("CREATE TABLE") {
            create(words, PutMode::Create, sql)
        } else if words.take("CREATE OR REPLACE TABLE") {
            create(words, PutMode::Replace, sql)
        } else if words.take("COPY") {
            copy(words, sql)
        } else if words.take("INSERT INTO") {
            insert(words, sql)
        } else {
            Err(expected(INSERT_FORM))
        }
    }
}

fn create(mut words: Words<'_>, mode: PutMode, sql: &str) -> Result<WriteStatement> {
    let if_not_exists = words.take("IF NOT EXISTS");
    if if_not_exists && mode == PutMode::Replace {
        return Err(Error::invalid("CREATE TABLE takes OR REPLACE or IF NOT EXISTS, not both"));
    }
    let name = own_name(&words.table_reference().ok_or_else(|| expected(CREATE_FORM))?)?;
    if name.contains("://") && !name.starts_with(SCRATCH_ROOT) {
        return Err(Error::invalid("CREATE TABLE takes a name. To write to a store, write COPY (query) TO 'URL'"));
    }
    let mut destination = Destination::new("CREATE TABLE", name, mode);
    destination.if_not_exists = if_not_exists;
    let columns = words.parenthesized();
    if words.take("WITH") {
        for (name, value) in options(&mut words).ok_or_else(|| expected(CREATE_FORM))? {
            destination.set_option(&name, &value.join(", "))?;
        }
    }
    let input = match (columns, words.take("AS")) {
        (Some(columns), false) if words.is_empty() => Input::Columns(fields(columns)?),
        (None, true) if is_query(words) => Input::Query(text(words, sql)?.to_owned()),
        _ => return Err(expected(CREATE_FORM)),
    };
    Ok(WriteStatement { destination, input })
}

fn insert(mut words: Words<'_>, sql: &str) -> Result<WriteStatement> {
    let name = own_name(&words.table_reference().ok_or_else(|| expected(INSERT_FORM))?)?;
    let mut destination = Destination::new("INSERT INTO", name, PutMode::Append);
    destination.must_exist = true;
    // Parentheses that hold anything but a list of names begin the query.
    let columns = words.name_list().unwrap_or_default();
    if !is_query(words) {
        return Err(expected(INSERT_FORM));
    }
    let query = text(words, sql)?;
    let values = ValueRows::parse(words, sql);
    let query = values.as_ref().map_or_else(|| Some(query.to_owned()), ValueRows::query);
    Ok(WriteStatement { destination, input: Input::Insert { columns, values, query } })
}

fn copy(mut words: Words<'_>, sql: &str) -> Result<WriteStatement> {
    let other_form = || expected(COPY_FORM);
    let start = words;
    let mut query = match words.parenthesized() {
        Some(query) if is_query(query) => text(query, sql)?.to_owned(),
        Some(_) => return Err(other_form()),
        None => {
            words.table_reference().ok_or_else(other_form)?;
            format!("SELECT * FROM {}", text(start.before(words), sql)?)
        }
    };
    let url = if words.take("TO") { words.string() } else { None }.ok_or_else(other_form)?;
    if !url.contains("://") {
        return Err(Error::invalid(format!(
            "COPY writes to a URL such as 's3://lake/out/t.parquet' or 'scratch://t', not to {url:?}"
        )));
    }
    let mut given = Vec::new();
    loop {
        if words.take("STORED AS") {
            given.push(("format".to_owned(), vec![words.name().ok_or_else(other_form)?]));
        } else if words.take("PARTITIONED BY") {
            given.push(("partition_by".to_owned(), words.name_list().ok_or_else(other_form)?));
        } else {
            break;
        }
    }
    if words.take_any(&["WITH", "OPTIONS"]) || !words.is_empty() {
        given.extend(words.whole(options).ok_or_else(other_form)?);
    }
    let extension = url.rsplit('.').next().unwrap_or_default().to_ascii_lowercase();
    if OTHER_EXTENSIONS.contains(&extension.as_str()) && given.iter().all(|(name, _)| name != "format") {
        given.push(("format".to_owned(), vec![extension]));
    }
    let mut destination = Destination::new("COPY TO", url, PutMode::Replace);
    for (name, values) in given {
        let value = values.join(", ");
        match (name.as_str(), value.to_ascii_lowercase().as_str()) {
            ("format", "parquet") | ("compression", "zstd") | ("append", "false") => {}
            ("format" | "compression", _) => {
                return Err(Error::new(ErrorKind::Unsupported, format!("COPY writes Parquet with zstd, not {value}")));
            }
            ("mode", _) => destination.request.mode = value.parse()?,
            ("append", "" | "true") => destination.request.mode = PutMode::Append,
            ("partition_by", _) if destination.partition_by.is_empty() && !values.is_empty() => destination.partition_by = values,
            ("partition_by", _) => return Err(other_form()),
            _ => destination.set_option(&name, &value)?,
        }
    }
    if !destination.partition_by.is_empty() {
        let keys: Vec<String> = destination.partition_by.iter().map(|key| sort_key(key)).collect();
        query = format!("SELECT * FROM ({query}) AS copied ORDER BY {}", keys.join(", "));
    }
    Ok(WriteStatement { destination, input: Input::Query(query) })
}

fn is_query(mut words: Words<'_>) -> bool {
    words.take_any(&["SELECT", "WITH", "VALUES", "FROM", "TABLE", "SUMMARIZE", "PIVOT", "UNPIVOT"])
        || words.take_token(&Token::LParen)
}

/// Returns a column's name for `ORDER BY`. A name that may have been written without quotes matches in any letter case.
fn sort_key(name: &str) -> String {
    let is_plain = name.starts_with(char::is_alphabetic)
        && name.chars().all(|c| (c.is_alphanumeric() || c == '_') && !c.is_ascii_uppercase());
    if is_plain { format!("copied.{name}") } else { quote_identifier(name) }
}

/// Parses `(name [[=] value], …)`, where a value may be a list of names. Returns `None` if a name occurs twice.
fn options(words: &mut Words<'_>) -> Option<Vec<(String, Vec<String>)>> {
    let mut words = words.parenthesized()?;
    let mut options = Vec::new();
    let mut seen = HashSet::new();
    loop {
        let name = words.name()?.to_ascii_lowercase();
        words.take_token(&Token::Eq);
        let values = match words.clone().next_token() {
            None | Some(Token::Comma) => Vec::new(),
            Some(Token::LParen) => words.name_list()?,
            Some(Token::Number(digits, _)) => words.next_token().map(|_| vec![digits.clone()])?,
            Some(_) => vec![words.name()?],
        };
        if !seen.insert(name.clone()) {
            return None;
        }
        options.push((name, values));
        if !words.take_token(&Token::Comma) {
            return words.is_empty().then_some(options);
        }
    }
}

/// Reads `name type [[NOT] NULL], …`.
fn fields(words: Words<'_>) -> Result<Vec<Field>> {
    let parse = || {
        let mut parser = Parser::new(&GenericDialect {}).with_tokens_with_locations(words.tokens().to_vec());
        let columns = parser.parse_comma_separated(|parser| {
            let name = parser.parse_identifier()?.value;
            let column = format!("{} {}", quote_identifier(&name), parser.parse_data_type()?);
            let is_nullable = parser.parse_keyword(Keyword::NULL) || !parser.parse_keywords(&[Keyword::NOT, Keyword::NULL]);
            Ok((column, is_nullable))
        })?;
        parser.expect_token(&Token::EOF)?;
        Ok(columns)
    };
    let columns = parse().map_err(|_: ParserError| expected(CREATE_FORM))?;
    columns.iter().map(|(column, is_nullable)| Ok(declared_column(column)?.with_nullable(*is_nullable))).collect()
}

/// Returns the part of `sql` that `words` covers.
fn text<'a>(words: Words<'_>, sql: &'a str) -> Result<&'a str> {
    let text = words.text(sql).unwrap_or_default();
    // The tokenizer reports wrong source locations inside an executable comment in the style of MySQL, so verify the extracted
    // text.
    let is_same =
        |tokens: Vec<TokenWithSpan>| tokens.iter().map(|token| &token.token).eq(words.tokens().iter().map(|token| &token.token));
    if sql.contains(EXECUTABLE_COMMENT) && !tokenize(text).is_ok_and(is_same) {
        return Err(Error::new(ErrorKind::Unsupported, "a statement that writes takes no /*! … */ comment here"));
    }
    Ok(text)
}
