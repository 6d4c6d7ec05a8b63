//! A statement's *shape* is its key in the cache of plan templates. It consists of the tokens and the parameter types, without
//! the constants that appear to be compared in a `WHERE` clause.
//!
//! The tokens identify only candidates. The analysed plan decides which constants may really vary.

use std::hash::Hash as _;
use std::sync::Arc;

use arrow::array::RecordBatch;
use datafusion::common::{ParamValues, ScalarValue};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::Token;
use flightcache_dialect::{Text, token_bytes};
use prost::Message as _;

use super::constant::{Class, Constant};
use crate::parse::EXECUTABLE_COMMENT;
use crate::plan::key::KeyWriter;
use crate::request::{Handle, Parameters};

/// Maximum bytes of a statement whose plan may be reused with other filter constants. It must also have at most `MAX_CONSTANTS`
/// constants.
const MAX_BYTES: usize = 32 << 10;
const MAX_CONSTANTS: usize = 256;
/// The types to which a constant may be cast without preventing the reuse of its plan. None of these casts silently truncates a
/// value. Each inner list holds the types whose casts may be chained, narrowest type first.
const TYPE_NAMES: [&[&str]; 6] = [
    &["int2", "smallint", "int4", "int", "integer", "int8", "bigint"],
    &["text", "varchar"],
    &["date"],
    &["timestamp"],
    &["timestamptz"],
    &["uuid"],
];

pub(crate) struct StatementShape {
    pub(super) key: Arc<[u8]>,
    /// The statement's constants: first the parameter values, and then the literals in the text.
    pub(super) constants: Vec<Constant>,
    /// The token index of each constant that comes from the text.
    tokens: Vec<usize>,
}

impl StatementShape {
    /// Returns a statement's tokens and parameter types without its filter constants, or `None` if no constant can vary.
    /// `context` is the session's planning context.
    pub(crate) fn of(handle: &Handle, text: &Text, context: &str) -> Option<Self> {
        (handle.encoded_len() <= MAX_BYTES && !handle.sql.contains(EXECUTABLE_COMMENT)).then_some(())?;
        let (names, values): (Vec<String>, Vec<ScalarValue>) = match handle.values().ok()? {
            None => Default::default(),
            Some(ParamValues::List(values)) => values.into_iter().zip(1..).map(|(it, at)| (at.to_string(), it.value)).unzip(),
            Some(ParamValues::Map(mut values)) => {
                let schema = handle.parameters.as_ref()?.row().ok()?.schema();
                let named = schema.fields().iter().map(|field| values.remove_entry(&field.name()[1..]));
                named.map(|found| found.map(|(name, it)| (name, it.value))).collect::<Option<_>>()?
            }
        };
        let mut constants: Vec<Constant> = values.into_iter().map(|value| Constant::new(value, None)).collect();
        let all = text.tokens().ok()?;
        let significant = all.iter().map(|it| &it.token).enumerate().filter(|(_, token)| !matches!(token, Token::Whitespace(_)));
        let (places, words): (Vec<usize>, Vec<&Token>) = significant.unzip();
        let mut bytes = Vec::new();
        let key = &mut KeyWriter(&mut bytes);
        (context, handle.parameters.as_ref().map(|parameters| &parameters.schema), words.len()).hash(key);
        let mut tokens = Vec::new();
        let mut question_marks = 1..;
        for ((at, token), is_in_where) in words.iter().enumerate().zip(in_where(&words)) {
            let operand = || is_in_where.then(|| Operand::at(&words, at)).flatten();
            let constant = |text: &str| Some(Constant::new(text.into(), operand()?.type_name));
            let constant = match token {
                Token::Number(digits, false) => constant(digits).filter(|it| it.class == Some(Class::Integer)),
                Token::SingleQuotedString(text) => constant(text),
                Token::Placeholder(name) => {
                    let name = if name == "?" { question_marks.next()?.to_string() } else { name.get(1..)?.to_owned() };
                    let parameter = &mut constants[names.iter().position(|known| *known == name)?];
                    // If a date or timestamp parameter is cast, reuse the plan only for the same value, because each use of the
                    // parameter could cast it to a different type.
                    parameter.class.take_if(|class| match operand().map(|operand| operand.type_name) {
                        Some(None) => false,
                        Some(name) => {
                            matches!(class, Class::Time { .. }) || Constant::new(parameter.value.clone(), name).class.is_none()
                        }
                        None => true,
                    });
                    None
                }
                _ => None,
            };
            // Whitespace between two tokens can matter to the parser.
            let is_apart = at > 0 && places[at - 1] + 1 < places[at];
            (is_apart, std::mem::discriminant(*token), constant.is_none().then_some(token)).hash(key);
            tokens.extend(constant.is_some().then_some(places[at]));
            constants.extend(constant);
        }
        constants.iter().map(|constant| &constant.class).collect::<Vec<_>>().hash(key);
        let may_change = constants.len() <= MAX_CONSTANTS && constants.iter().any(|constant| constant.class.is_some());
        may_change.then(|| Self { key: bytes.into(), constants, tokens })
    }

    /// Returns the original statement with some constants replaced by `others`. The new values must need no escaping.
    pub(super) fn statement_with(&self, handle: &Handle, text: &Text, others: &[Option<Constant>]) -> Option<Handle> {
        let (of_parameters, of_tokens) = others.split_at(others.len() - self.tokens.len());
        let mut handle = handle.clone();
        if let Some(parameters) = &mut handle.parameters {
            let row = parameters.row().ok()?;
            let columns = row.columns().iter().zip(of_parameters).map(|(column, other)| {
                other.as_ref().map_or_else(|| Some(Arc::clone(column)), |other| other.value.to_array().ok())
            });
            *parameters = Parameters::of_row(&RecordBatch::try_new(row.schema(), columns.collect::<Option<_>>()?).ok()?).ok()?;
        }
        let tokens = text.tokens().ok()?;
        let bytes: Vec<_> = token_bytes(text.sql(), &tokens).collect();
        for (&at, other) in self.tokens.iter().zip(of_tokens).rev() {
            let Some(other) = other else { continue };
            let quote = if matches!(tokens[at].token, Token::Number(..)) { "" } else { "'" };
            handle.sql.replace_range(bytes[at].clone(), &format!("{quote}{}{quote}", other.value));
        }
        Some(handle)
    }
}

fn keyword(token: &Token) -> Keyword {
    if let Token::Word(word) = token { word.keyword } else { Keyword::NoKeyword }
}

/// Returns for each token whether it appears to be in the `WHERE` clause of a query.
fn in_where<'a>(tokens: &'a [&Token]) -> impl Iterator<Item = bool> + 'a {
    use Keyword::{FROM, GROUP, HAVING, LIMIT, ORDER, QUALIFY, SELECT, WHERE};
    let mut outer = Vec::new();
    let mut is_within = false;
    tokens.iter().enumerate().map(move |(at, token)| {
        match (token, keyword(token)) {
            (Token::LParen, _) => outer.push(is_within),
            (Token::RParen, _) => is_within = outer.pop().unwrap_or(false),
            // A `WHERE` after a bracket belongs to an aggregate's `FILTER`.
            (_, WHERE) => is_within = tokens[..at].last() != Some(&&Token::LParen),
            (_, SELECT | FROM | GROUP | HAVING | QUALIFY | ORDER | LIMIT) => is_within = false,
            _ => {}
        }
        is_within
    })
}

/// A constant that is the whole right operand of a comparison, a bound of `BETWEEN` or an item of `IN`. It may be in brackets,
/// and may be cast.
struct Operand {
    type_name: Option<&'static str>,
}

impl Operand {
    fn at(tokens: &[&Token], at: usize) -> Option<Self> {
        use Keyword::{
            AND, AS, BETWEEN, CAST, EXCEPT, FETCH, GROUP, HAVING, IN, INTERSECT, LIMIT, OFFSET, OR, ORDER, QUALIFY, UNION,
        };
        use Token::{Comma, DoubleColon, Eq, Gt, GtEq, LParen, Lt, LtEq, Neq, RParen, SemiColon};
        let mut types = Vec::new();
        let mut is_type = |token: &Token| {
            let name = TYPE_NAMES
                .into_iter()
                .flatten()
                .copied()
                .find(|name| matches!(token, Token::Word(it) if it.value.eq_ignore_ascii_case(name)));
            name.inspect(|name| types.push(*name)).is_some()
        };
        let before = tokens[..at].iter().rposition(|it| !(**it == LParen || keyword(it) == CAST || is_type(it)))?;
        let mut open = tokens[before..at].iter().filter(|token| ***token == LParen).count();
        let mut closes = |token: &Token| *token == RParen && open.checked_sub(1).inspect(|left| open = *left).is_some();
        let after = tokens[at + 1..].iter().find(|it| !(closes(it) || ***it == DoubleColon || keyword(it) == AS || is_type(it)));
        let begins = match tokens[before] {
            Eq | Neq | Lt | LtEq | Gt | GtEq => true,
            Comma => {
                let mut depth = 0;
                let mut outside = tokens[..before].iter().rev().skip_while(|token| {
                    depth += i32::from(***token == RParen) - i32::from(***token == LParen);
                    depth >= 0
                });
                keyword(outside.nth(1)?) == IN
            }
            other => matches!(keyword(other), IN | BETWEEN | AND),
        };
        let ends = after.is_none_or(|token| {
            matches!(token, RParen | Comma | SemiColon)
                || matches!(
                    keyword(token),
                    AND | OR | GROUP | HAVING | QUALIFY | ORDER | LIMIT | OFFSET | FETCH | UNION | EXCEPT | INTERSECT
                )
        });
        let list = TYPE_NAMES.into_iter().find(|list| types.iter().all(|name| list.contains(name)))?;
        (begins && ends).then(|| Self { type_name: list.iter().copied().find(|name| types.contains(name)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shape(sql: &str) -> Option<StatementShape> {
        StatementShape::of(&Handle::of(sql), &Text::new(sql), "")
    }

    #[test]
    fn only_whole_operands_in_where_are_left_out() {
        let sql = "SELECT a = 90, count(*) FILTER (WHERE a = 91) FROM t WHERE a = 1 AND b IN (2, (3), 92 + 93) AND (c >= (('4'::int2)::int)) \
                   AND d BETWEEN CAST('5' AS text) AND 6 AND e = least(94, 95) AND f = '96'::varchar(1) AND g = '97'::int2::text \
                   AND h = -98 AND i = 9.9 AND j LIKE '99' AND k > '2031-04-05' AT TIME ZONE 'UTC' GROUP BY 1 HAVING a = 90 LIMIT 9";
        let values: Vec<String> = shape(sql).unwrap().constants.iter().map(|constant| constant.value.to_string()).collect();
        assert_eq!(values, ["1", "2", "3", "4", "5", "6"]);
    }

    #[test]
    fn the_class_of_a_constant_counts_and_its_value_does_not() {
        let key = |constant: &str| shape(&format!("SELECT a FROM t WHERE b = 1 AND a = {constant}")).unwrap().key;
        assert_eq!(key("'it''s'"), key("/* a comment */ ''"));
        let keys = ["1", "'1'", "'a'", "a", "NULL", "1.5", "1.50", "'2031-04-05'", "9999999999999999999"].map(key);
        assert_eq!(std::collections::BTreeSet::from_iter(&keys).len(), keys.len());
    }
}
