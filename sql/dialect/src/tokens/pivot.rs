//! `PIVOT` and `UNPIVOT`, both after a table and as `DuckDB`'s statements.
//!
//! The parser supports few forms of these clauses, but its `PIVOT … IN (…)` list accepts arbitrary aliased expressions. Every
//! form is therefore encoded as `table PIVOT (count(*) FOR 1 IN (sections))`, where each section is a marker followed by its
//! items. `relations/pivot.rs` decodes the sections:
//!
//! | kind | sections |
//! |---|---|
//! | `PIVOT` | the aggregates; their texts; the groups; for each key, the key and its values |
//! | `UNPIVOT` | the new columns; the columns to stack; the columns after `* EXCLUDE`; `1` to keep NULLs |

use datafusion::common::{Result, plan_err};
use datafusion::sql::sqlparser::keywords::Keyword as K;
use datafusion::sql::sqlparser::tokenizer::{Span, Token, TokenWithSpan};

use super::{ahead, begins_clause, begins_query, is_word, keyword, spelled};

pub(crate) const PIVOT_MARKER: &str = "flightcache.pivot";
pub(crate) const UNPIVOT_MARKER: &str = "flightcache.unpivot";
/// Maximum number of `PIVOT` and `UNPIVOT` clauses in a statement. Rewriting each one moves all the tokens after it.
const MAX_PIVOTS: usize = 100;
/// Maximum number of characters of an aggregate's SQL text that are used in the names of pivoted columns.
const MAX_TEXT_CHARS: usize = 200;

type Tokens<'a> = &'a [TokenWithSpan];

pub(super) fn standard_pivots(tokens: &mut Vec<TokenWithSpan>) -> Result<()> {
    let mut count = 0;
    // Iterating backwards rewrites inner pivots first, and never revisits rewritten tokens.
    for at in (0..tokens.len()).rev() {
        if !is_pivot(&tokens[at].token) {
            continue;
        }
        let previous = tokens[..at].iter().rev().map(|token| &token.token).find(|token| !matches!(token, Token::Whitespace(_)));
        if previous.is_some_and(|previous| *previous == Token::Period || keyword(previous) == K::JOIN) {
            continue;
        }
        let mut writer = Writer { is_pivot: keyword(&tokens[at].token) == K::PIVOT, span: tokens[at].span, output: Vec::new() };
        let rest = &tokens[at + 1..];
        let Some(length) = writer.after_table(rest).or_else(|| writer.statement(rest)).transpose()? else { continue };
        count += 1;
        if count > MAX_PIVOTS {
            return plan_err!("a statement takes at most {MAX_PIVOTS} of PIVOT and UNPIVOT");
        }
        tokens.splice(at..=at + length, writer.output);
    }
    Ok(())
}

fn is_pivot(token: &Token) -> bool {
    matches!(keyword(token), K::PIVOT | K::UNPIVOT)
}

/// Returns the index of the first token outside brackets for which `is_end(previous, token)` is true. The search also stops at an
/// unmatched closing bracket, a semicolon or the end of `tokens`.
fn find(tokens: Tokens<'_>, is_end: impl Fn(&Token, &Token) -> bool) -> usize {
    let mut depth = 0;
    let mut previous = &Token::EOF;
    for (at, TokenWithSpan { token, .. }) in tokens.iter().enumerate() {
        match token {
            Token::Whitespace(_) => continue,
            _ if depth == 0 && *previous != Token::Period && is_end(previous, token) => return at,
            Token::LParen | Token::LBracket | Token::LBrace => depth += 1,
            Token::RParen | Token::RBracket | Token::RBrace | Token::SemiColon if depth == 0 => return at,
            Token::RParen | Token::RBracket | Token::RBrace => depth -= 1,
            _ => {}
        }
        previous = token;
    }
    tokens.len()
}

/// Splits `tokens` at the first of `words` outside brackets, and drops that word. If there is none, the second part is empty.
fn cut<'a>(tokens: Tokens<'a>, words: &[&str]) -> (Tokens<'a>, Tokens<'a>) {
    let at = find(tokens, |previous, token| {
        keyword(previous) != K::WITHIN
            && words.iter().any(|word| is_word(token, word) || (*word == "," && *token == Token::Comma))
    });
    (&tokens[..at], tokens.get(at + 1..).unwrap_or_default())
}

/// Returns the tokens after the first non-whitespace token, or `None` if that token does not satisfy `is_first`.
fn after(tokens: Tokens<'_>, is_first: impl Fn(&Token) -> bool) -> Option<Tokens<'_>> {
    let at = tokens.iter().position(|token| !matches!(token.token, Token::Whitespace(_)))?;
    is_first(&tokens[at].token).then(|| &tokens[at + 1..])
}

fn after_word<'a>(tokens: Tokens<'a>, word: &str) -> Option<Tokens<'a>> {
    after(tokens, |first| is_word(first, word))
}

/// Returns the tokens within a leading pair of parentheses, and those after it.
fn parenthesized(tokens: Tokens<'_>) -> Option<(Tokens<'_>, Tokens<'_>)> {
    let rest = after(tokens, |first| *first == Token::LParen)?;
    let (within, rest) = rest.split_at(find(rest, |_, _| false));
    Some((within, after(rest, |first| *first == Token::RParen)?))
}

fn is_empty(tokens: Tokens<'_>) -> bool {
    ahead(tokens).next().is_none()
}

struct Writer {
    is_pivot: bool,
    span: Span,
    output: Vec<TokenWithSpan>,
}

impl Writer {
    /// Rewrites the form of `PIVOT` or `UNPIVOT` that follows a table: `[INCLUDE NULLS] (… FOR …)`. Returns the number of tokens
    /// consumed, or `None` if they do not have this form.
    fn after_table(&mut self, tokens: Tokens<'_>) -> Option<Result<usize>> {
        let nulls = |word| after_word(after_word(tokens, word)?, "nulls");
        let (body, rest) = parenthesized(nulls("include").or_else(|| nulls("exclude")).unwrap_or(tokens))?;
        let (values, keys) = Some(cut(body, &["for"])).filter(|(_, keys)| !is_empty(keys))?;
        let written = if self.is_pivot {
            self.pivot(values, keys, cut(keys, &["group"]).1)
        } else {
            let (name, columns) = cut(keys, &["in"]);
            let (columns, _) = parenthesized(columns).filter(|(_, rest)| is_empty(rest))?;
            self.unpivot(name, values, columns, nulls("include").is_some());
            Ok(())
        };
        Some(written.map(|()| tokens.len() - rest.len()))
    }

    /// Rewrites the statement form of `PIVOT` or `UNPIVOT`: `table ON … [USING … | INTO …] [GROUP BY …]`. Returns the number of
    /// tokens consumed, or `None` if they do not have this form.
    fn statement(&mut self, tokens: Tokens<'_>) -> Option<Result<usize>> {
        let on = find(tokens, |_, token| {
            *token == Token::Comma || is_pivot(token) || matches!(keyword(token), K::ON | K::JOIN | K::FROM | K::SELECT)
        });
        let (table, rest) = tokens.split_at(on);
        let body = after_word(rest, "on").filter(|_| !is_empty(table))?;
        // In `JOIN t AS pivot (a, b) ON`, `pivot` is an alias.
        if parenthesized(table).is_some_and(|(within, _)| !begins_query(ahead(within))) {
            return None;
        }
        let start = tokens.len() - body.len();
        let body = &body[..find(body, |previous, token| begins_clause(previous, token) && keyword(token) != K::GROUP)];
        self.write("FROM ( FROM", table);
        self.write(")", &[]);
        let written = if self.is_pivot {
            let (rest, groups) = cut(body, &["group"]);
            let (keys, aggregates) = cut(rest, &["using"]);
            let count: Vec<_> = spelled("count ( * )", self.span).collect();
            self.pivot(if is_empty(aggregates) { &count } else { aggregates }, keys, groups)
        } else {
            let (columns, into) = cut(body, &["into"]);
            let default: Vec<_> = spelled("name name value value", self.span).collect();
            let into = after_word(if is_empty(into) { &default } else { into }, "name")?;
            // Skip the identifier after `INTO NAME` before looking for the keyword `VALUE`, because that identifier may itself
            // be `value`.
            let after_name = after(into, |_| true)?;
            let values = after_word(after_name, "value").or_else(|| after_word(after_name, "values"))?;
            self.unpivot(&into[..into.len() - after_name.len()], values, columns, false);
            Ok(())
        };
        Some(written.map(|()| start + body.len()))
    }

    fn pivot(&mut self, aggregates: Tokens<'_>, keys: Tokens<'_>, groups: Tokens<'_>) -> Result<()> {
        self.section("PIVOT ( count ( * ) FOR 1 IN (", aggregates);
        self.section(",", &[]);
        let mut rest = aggregates;
        while !is_empty(rest) {
            let aggregate;
            (aggregate, rest) = cut(rest, &[","]);
            let text: String = aggregate.iter().map(|token| token.token.to_string()).collect();
            let text = text.trim().chars().take(MAX_TEXT_CHARS).collect();
            self.write(",", &[TokenWithSpan::new(Token::SingleQuotedString(text), self.span)]);
        }
        self.section(",", after_word(groups, "by").unwrap_or(groups));
        let mut rest = cut(keys, &["group"]).0;
        while !is_empty(rest) {
            let (key, values) = cut(rest, &["in"]);
            let is_listed = |values: Tokens<'_>| !begins_query(ahead(values)) && after_word(values, "any").is_none();
            let Some((values, more)) =
                parenthesized(values).filter(|(values, _)| is_listed(values) && is_empty(cut(key, &[","]).1))
            else {
                return plan_err!("PIVOT needs the values of each key, as in PIVOT t ON k IN ('a', 'b') USING sum(n)");
            };
            self.section(",", key);
            self.write(",", values);
            rest = after(more, |first| *first == Token::Comma).unwrap_or(more);
        }
        self.write(") )", &[]);
        Ok(())
    }

    fn unpivot(&mut self, name: Tokens<'_>, values: Tokens<'_>, columns: Tokens<'_>, keeps_nulls: bool) {
        let call = after_word(columns, "columns").and_then(parenthesized).filter(|(_, rest)| is_empty(rest));
        let all = after(call.map_or(columns, |(within, _)| within), |first| *first == Token::Mul);
        let excluded = all.and_then(|all| if is_empty(all) { Some(all) } else { after_word(all, "exclude") });
        self.section("PIVOT ( count ( * ) FOR 1 IN (", name);
        self.write(",", values);
        self.section(",", if excluded.is_some() { &[] } else { columns });
        self.section(",", excluded.unwrap_or_default());
        self.section(",", &[]);
        self.write(if keeps_nulls { ", 1 ) )" } else { ") )" }, &[]);
    }

    fn section(&mut self, before: &str, items: Tokens<'_>) {
        let marker = if self.is_pivot { PIVOT_MARKER } else { UNPIVOT_MARKER };
        self.write(&format!("{before} \"{marker}\"{}", if is_empty(items) { "" } else { " ," }), items);
    }

    fn write(&mut self, text: &str, tokens: Tokens<'_>) {
        self.output.extend(spelled(text, self.span).chain(tokens.iter().cloned()));
    }
}
