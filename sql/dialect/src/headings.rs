//! What was typed for the unnamed columns of an answer: `price * 2`, where the column's name is `price * Int64(2)`.

use std::sync::Arc;

use arrow::datatypes::{FieldRef, Fields};
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{
    Distinct, Expr, Query, Select, SelectItem, SetExpr, Statement as Sql, TableFactor, TableWithJoins, WildcardAdditionalOptions,
};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan, Word};

use crate::Text;
use crate::nodes::{is_wildcard, normalized};
use crate::tokens::{SUMMARIZE_ALIAS, begins_clause, keyword};

/// The key of a field's metadata that holds its heading, for tables that people read. A field without it is headed by its name.
pub const HEADING: &str = "flightcache.heading";

const MAX_HEADING_CHARS: usize = 200;
/// Longer statements are not typed by people, and not worth reading twice.
const MAX_SQL_BYTES: usize = 256 << 10;

/// The headings of a select list. Those between two wildcards are left out, since their positions are not known.
#[derive(Debug, Default)]
pub struct Headings {
    /// Of the items before the first wildcard, and after the last.
    first: Vec<Option<Heading>>,
    last: Vec<Option<Heading>>,
    has_wildcard: bool,
}

#[derive(Clone, Debug)]
struct Heading {
    text: String,
    /// Of `t.a`: `a`. That is a column unless the answer names it otherwise, as it does a struct's field.
    column: Option<String>,
}

impl Headings {
    /// Of a statement that was parsed from `text`. Comments and runs of whitespace become one space.
    pub fn of(statement: &Statement, text: &Text) -> Self {
        let select = match statement {
            Statement::Statement(statement) if text.sql().len() <= MAX_SQL_BYTES => {
                if let Sql::Query(query) = &**statement {
                    naming_select(query)
                } else {
                    None
                }
            }
            _ => None,
        };
        select.and_then(|select| Self::of_select(select, text)).unwrap_or_default()
    }

    fn of_select(select: &Select, text: &Text) -> Option<Self> {
        let items = &select.projection;
        items.iter().find(|item| matches!(item, SelectItem::UnnamedExpr(expr) if !matches!(expr, Expr::Identifier(_))))?;
        let tokens = text.tokens().ok()?;
        let start = tokens
            .iter()
            .position(|token| token.span == select.select_token.0.span && keyword(&token.token) == Keyword::SELECT)?;
        let texts =
            Some(item_texts(&tokens[start + 1..], select.distinct.as_ref())).filter(|texts| texts.len() == items.len())?;
        let heading = |(item, text): (&SelectItem, String)| match item {
            SelectItem::UnnamedExpr(Expr::Identifier(_)) => None,
            SelectItem::UnnamedExpr(Expr::CompoundIdentifier(parts)) => {
                Some(Heading { text, column: parts.last().map(|last| last.value.to_lowercase()) })
            }
            SelectItem::UnnamedExpr(_) => Some(Heading { text, column: None }),
            _ => None,
        };
        let mut first: Vec<_> = items.iter().zip(texts).map(heading).collect();
        let last = items.iter().rposition(is_wildcard).map(|at| first.split_off(at + 1));
        first.truncate(items.iter().position(is_wildcard).unwrap_or(items.len()));
        Some(Self { first, has_wildcard: last.is_some(), last: last.unwrap_or_default() })
    }

    /// The fields of the answer, with their headings. One that came with a file's column is removed.
    pub fn apply(&self, fields: &Fields) -> Fields {
        let items = self.first.len() + self.last.len();
        // The `unnest` of a struct is several columns.
        let fits = fields.len() == items || (self.has_wildcard && fields.len() > items);
        let headed = |(at, field): (usize, &FieldRef)| {
            let heading = self.first.get(at).or_else(|| self.last.get((at + self.last.len()).checked_sub(fields.len())?));
            let heading = heading.and_then(Option::as_ref).filter(|heading| {
                fits && heading.text != *field.name()
                    && heading.column.as_ref().is_none_or(|column| *column != field.name().to_lowercase())
            });
            if heading.is_none() && !field.metadata().contains_key(HEADING) {
                return Arc::clone(field);
            }
            let mut metadata = field.metadata().clone();
            metadata.remove(HEADING);
            metadata.extend(heading.map(|heading| (HEADING.to_owned(), heading.text.clone())));
            Arc::new(field.as_ref().clone().with_metadata(metadata))
        };
        fields.iter().enumerate().map(headed).collect()
    }
}

/// The `SELECT` whose list names a query's columns. `SELECT * FROM x` passes on the names of a subquery or a common table expression.
fn naming_select(mut query: &Query) -> Option<&Select> {
    let mut visible = Vec::new();
    loop {
        if !query.pipe_operators.is_empty() {
            return None;
        }
        visible.extend(query.with.iter().flat_map(|with| &with.cte_tables));
        let mut body = &*query.body;
        while let SetExpr::SetOperation { left, .. } = body {
            body = left;
        }
        let select = match body {
            SetExpr::Select(select) => select,
            SetExpr::Query(inner) => {
                query = inner;
                continue;
            }
            _ => return None,
        };
        let ([SelectItem::Wildcard(options)], [TableWithJoins { relation, joins }]) = (&select.projection[..], &select.from[..])
        else {
            return Some(select);
        };
        let (TableFactor::Derived { alias, .. } | TableFactor::Table { alias, args: None, .. }) = relation else { return None };
        let is_renamed = alias.as_ref().is_some_and(|alias| !alias.columns.is_empty() || alias.name.value == SUMMARIZE_ALIAS);
        if is_renamed || !joins.is_empty() || *options != WildcardAdditionalOptions::default() {
            return None;
        }
        query = match relation {
            TableFactor::Derived { subquery, .. } => subquery,
            TableFactor::Table { name, .. } if name.0.len() == 1 => {
                let name = normalized(name.0[0].as_ident()?);
                let at = visible.iter().rposition(|table| normalized(&table.alias.name) == name)?;
                let table = visible.drain(at..).next().filter(|table| table.alias.columns.is_empty())?;
                &table.query
            }
            _ => return None,
        };
    }
}

/// The texts between the commas of the select list that begins with `tokens`.
fn item_texts(tokens: &[TokenWithSpan], distinct: Option<&Distinct>) -> Vec<String> {
    // Tokens outside parentheses before the first item: `DISTINCT`, `ON` and `)`.
    let mut leading = distinct.map_or(0, |distinct| if matches!(distinct, Distinct::On(_)) { 3 } else { 1 });
    let mut texts = Vec::new();
    let mut text = String::new();
    let mut depth = 0_usize;
    let mut previous = &Token::Comma;
    for TokenWithSpan { token, .. } in tokens {
        let is_from = keyword(token) == Keyword::FROM
            && (text.is_empty() || keyword(previous) != Keyword::DISTINCT)
            && *previous != Token::Period;
        match token {
            Token::Whitespace(_) => {
                text.extend((!text.is_empty() && !text.ends_with(' ')).then_some(' '));
                continue;
            }
            Token::LParen | Token::LBracket | Token::LBrace => depth += 1,
            Token::RParen | Token::RBracket | Token::RBrace if depth > 0 => depth -= 1,
            Token::RParen | Token::SemiColon => break,
            _ if depth == 0 && leading == 0 && (is_from || begins_clause(previous, token)) => break,
            _ => {}
        }
        previous = token;
        if leading > 0 {
            leading -= usize::from(depth == 0);
        } else if depth == 0 && *token == Token::Comma {
            texts.push(std::mem::take(&mut text));
        } else {
            text.push_str(&as_written(token));
        }
    }
    texts.extend(Some(text).filter(|text| !text.is_empty()));
    texts.iter().map(|text| shortened(text.trim_end())).collect()
}

/// A token prints the quotes within it once, where the text has doubled them.
fn as_written(token: &Token) -> String {
    let printed = token.to_string();
    let (value, quote) = match token {
        Token::SingleQuotedString(value) | Token::NationalStringLiteral(value) => (value, '\''),
        Token::Word(Word { value, quote_style: Some(quote), .. }) => (value, *quote),
        _ => return printed,
    };
    let prefix = printed.split(quote).next().unwrap_or_default();
    format!("{prefix}{quote}{}{quote}", value.replace(quote, &format!("{quote}{quote}")))
}

fn shortened(text: &str) -> String {
    if text.chars().nth(MAX_HEADING_CHARS).is_none() {
        return text.to_owned();
    }
    text.chars().take(MAX_HEADING_CHARS - 1).chain(['…']).collect()
}
