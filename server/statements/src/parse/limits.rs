//! Limits on a statement's text and on its syntax tree.
//!
//! Trees are cloned, printed and dropped by recursion, and a stack overflow ends the process. So these limits are on depth. The
//! length of a list costs only memory and time, which are bounded for each statement.
//!
//! 1. [`check_text`] bounds how deep a tree the parser can build. The parser limits its own recursion, but reads
//!    `a + b + c + …` in a loop.
//! 2. `time_travel::parse_statements` bounds the tree's real depth, far lower, before anything else walks it.
//! 3. [`check_statement`] bounds what makes a deep plan of a flat tree.
//! 4. `plan/size.rs` bounds what the optimizer can make of the plan.
//!
//! Tests: `server/statements/src/parse/tests.rs`, `ci/tests/test_sql_limits.py`.

use std::collections::HashMap;
use std::ops::ControlFlow;

use datafusion::sql::parser::Statement as Parsed;
use datafusion::sql::sqlparser::ast::{Expr, Query, TableFactor, Visitor};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::{Token, Whitespace};
use flightcache_dialect::walk::{visit, visit_relations};
use flightcache_dialect::{Text, for_each_token};
use flightcache_frontend::check_type_argument;
use flightcache_proto::{Error, ErrorKind, Result};

/// Maximum bytes of a statement's text. A text of this size fits into a request of 16 MiB.
pub const MAX_SQL_BYTES: usize = 15 << 20;
/// Statements of up to this many bytes skip the check of nesting depth, because they are too short to nest too deeply.
const SHORT_BYTES: usize = 2_000;
const MAX_TOKENS: usize = 2_000_000;
/// Maximum number of operators and keywords with no comma between them. Each may add a level to the tree, except within a `CASE`.
const MAX_CHAIN: usize = 50_000;
/// Maximum nesting depth of brackets, and of other constructs that the parser reads by recursion without a limit of its own.
const MAX_NESTING: usize = 200;
const MAX_SET_OPERATORS: usize = 1_000;
const MAX_SELECTS: usize = 3_000;

/// Maximum number of tables and subqueries in all `FROM` clauses. Each may add a level to the plan.
const MAX_TABLES: usize = 3_000;
/// Maximum number of common table expressions (CTEs) in the full expansion of one CTE, where each reference to another CTE is
/// inlined.
const MAX_MENTIONS: u64 = 1_000;

/// Refuses a text that is not safe to parse.
pub(super) fn check_text(text: &Text) -> Result<()> {
    let sql = text.sql();
    if sql.len() > MAX_SQL_BYTES {
        return Err(Error::invalid(format!("a statement of {} bytes; at most {MAX_SQL_BYTES} are read", sql.len())));
    }
    if sql.len() <= SHORT_BYTES {
        return Ok(());
    }
    let mut shape = TextComplexity::default();
    let checked = if !text.is_long()
        && let Ok(tokens) = text.tokens()
    {
        tokens.iter().try_for_each(|token| shape.add(&token.token))
    } else {
        // Stream the tokens, because the tokens of a long text may not all fit into memory.
        for_each_token(sql, |token, _| shape.add_streamed(token))
    };
    checked.break_value().map_or(Ok(()), Err)
}

/// Refuses a statement that is not safe to plan.
pub(super) fn check_statement(statement: &Parsed) -> Result<()> {
    let mut shape = TreeComplexity::default();
    let checked = match statement {
        Parsed::Explain(explain) => return check_statement(&explain.statement),
        Parsed::Statement(sql) => visit(&**sql, &mut shape),
        Parsed::CreateExternalTable(create) => create.columns.iter().try_for_each(|column| visit(column, &mut shape)),
        // Other kinds of statements need no depth check, because they are rejected before planning. They may be printed, but
        // printing grows the stack as needed.
        _ => ControlFlow::Continue(()),
    };
    checked.break_value().map_or(Ok(()), Err)
}

fn at_most(limit: usize, count: usize, what: &str) -> ControlFlow<Error> {
    if count <= limit {
        return ControlFlow::Continue(());
    }
    ControlFlow::Break(Error::invalid(format!("the statement has more than {limit} {what}")))
}

/// The counts for the tokens within one pair of brackets, or outside all brackets.
#[derive(Default)]
struct Group {
    /// Number of operators and keywords since the last comma. `longest_chain` is the maximum of this number so far.
    chain: usize,
    longest_chain: usize,
    /// The greatest depth of a group that is nested in this group.
    inner_depth: usize,
    /// Number of open constructs that the parser reads by recursion, such as `ARRAY<`, `STRUCT<` and `EXPLAIN`.
    recursions: usize,
    /// Number of consecutive pairs of square brackets, as in `INT[][]`. Each pair nests the type one level deeper. They are
    /// counted here because the depth check after parsing covers expressions, but not types.
    suffixes: usize,
}

impl Group {
    /// Returns an upper bound on the depth of the group's syntax tree, not counting set operators.
    fn depth(&self) -> usize {
        self.longest_chain + self.inner_depth
    }
}

#[derive(Default)]
struct TextComplexity {
    tokens: usize,
    selects: usize,
    set_operators: usize,
    group: Group,
    /// The counts for the enclosing pairs of brackets, within which `group` is nested.
    outer: Vec<Group>,
    /// The keyword of the last token that is not whitespace.
    keyword: Option<Keyword>,
}

impl TextComplexity {
    /// Adds a token from the streaming tokenizer.
    ///
    /// The streaming tokenizer returns a `/*!50100 … */` comment as one token. The parser reads the text after the version
    /// number, so this text is counted too.
    fn add_streamed(&mut self, token: &Token) -> ControlFlow<Error> {
        if let Token::Whitespace(Whitespace::MultiLineComment(comment)) = token
            && let Some(hint) = comment.strip_prefix('!')
        {
            return for_each_token(hint.trim_start_matches(|c: char| c.is_ascii_digit()), |token, _| self.add(token));
        }
        self.add(token)
    }

    fn add(&mut self, token: &Token) -> ControlFlow<Error> {
        self.tokens += 1;
        at_most(MAX_TOKENS, self.tokens, "tokens, spaces included")?;
        let keyword = match token {
            Token::Whitespace(_) => return ControlFlow::Continue(()),
            Token::Word(word) => Some(word.keyword),
            _ => None,
        };
        let previous = std::mem::replace(&mut self.keyword, keyword);
        self.group.suffixes = if *token == Token::LBracket { self.group.suffixes + 1 } else { 0 };
        match (token, keyword) {
            (Token::Comma, _) => self.group.chain = 0,
            (Token::Number(..) | Token::SingleQuotedString(_) | Token::Placeholder(_) | Token::Period, _)
            | (_, Some(Keyword::NoKeyword | Keyword::WHEN | Keyword::THEN)) => {}
            (Token::RParen | Token::RBracket | Token::RBrace, _) => {
                if let Some(outer) = self.outer.pop() {
                    let inner = std::mem::replace(&mut self.group, outer);
                    self.group.inner_depth = self.group.inner_depth.max(inner.depth());
                }
            }
            _ => self.add_operator(token, previous),
        }
        let recursions = self.outer.iter().chain([&self.group]).map(|group| group.recursions + group.suffixes.saturating_sub(1));
        at_most(MAX_NESTING, self.outer.len() + recursions.sum::<usize>(), "levels of brackets")?;
        at_most(MAX_CHAIN, self.group.depth(), "operators and keywords in one expression")?;
        at_most(MAX_SET_OPERATORS, self.set_operators, "of UNION, INTERSECT and EXCEPT. Many rows go into VALUES")?;
        at_most(MAX_SELECTS, self.selects, "of SELECT")
    }

    fn add_operator(&mut self, token: &Token, previous: Option<Keyword>) {
        let group = &mut self.group;
        group.chain += 1;
        group.longest_chain = group.longest_chain.max(group.chain);
        match (previous, token, self.keyword) {
            (_, Token::LParen | Token::LBracket | Token::LBrace, _) => self.outer.push(std::mem::take(group)),
            (Some(Keyword::ARRAY | Keyword::STRUCT | Keyword::MAP), Token::Lt, _)
            | (Some(Keyword::INTERVAL), _, Some(Keyword::INTERVAL))
            | (_, _, Some(Keyword::EXPLAIN)) => group.recursions += 1,
            (_, Token::Gt, _) => group.recursions = group.recursions.saturating_sub(1),
            (_, Token::ShiftRight, _) => group.recursions = group.recursions.saturating_sub(2),
            (_, Token::VerticalBarRightAngleBracket, _)
            | (_, _, Some(Keyword::UNION | Keyword::INTERSECT | Keyword::EXCEPT | Keyword::MINUS)) => self.set_operators += 1,
            (_, _, Some(Keyword::SELECT)) => self.selects += 1,
            _ => {}
        }
    }
}

#[derive(Default)]
struct TreeComplexity {
    tables: usize,
    /// The expanded size of each common table expression (CTE), by name. The size counts the CTE itself, and every CTE that is
    /// inlined into it.
    mentions: HashMap<String, u64>,
}

impl Visitor for TreeComplexity {
    type Break = Error;

    fn pre_visit_expr(&mut self, expr: &Expr) -> ControlFlow<Error> {
        check_type_argument(expr).map_or_else(ControlFlow::Break, ControlFlow::Continue)
    }

    fn pre_visit_table_factor(&mut self, _: &TableFactor) -> ControlFlow<Error> {
        self.tables += 1;
        at_most(MAX_TABLES, self.tables, "tables and subqueries in FROM")
    }

    /// Counts the expansions of common table expressions.
    /// Each is planned again wherever it is referenced, together with all that it references.
    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<Error> {
        for table in query.with.iter().flat_map(|with| &with.cte_tables) {
            let mut mentions = 1_u64;
            let _ = visit_relations(&*table.query, |name| {
                let known = self.mentions.get(&folded(&name.to_string())).copied();
                mentions = mentions.saturating_add(known.unwrap_or(0));
                ControlFlow::<()>::Continue(())
            });
            if mentions > MAX_MENTIONS {
                let message = format!(
                    "{} stands for {mentions} mentions of others in the WITH clause; \
                             at most {MAX_MENTIONS} are planned",
                    table.alias.name
                );
                return ControlFlow::Break(Error::new(ErrorKind::ResourceExhausted, message));
            }
            self.mentions.insert(folded(&table.alias.name.to_string()), mentions);
        }
        ControlFlow::Continue(())
    }
}

/// Normalises a name, so that names which may refer to the same table compare equal.
fn folded(name: &str) -> String {
    name.trim_matches('"').to_lowercase()
}
