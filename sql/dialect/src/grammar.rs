//! SQL parser dialects with the operator precedence that `PostgreSQL` and `DuckDB` share (`PostgreSQL`'s manual, section
//! 4.1.6).
//!
//! From the tightest: `::`; a sign; `AT TIME ZONE`; `^`; `*`, `/`, `//`, `%`; `+`, `-`; other operators, such as `||`, `|` and
//! `&`; `BETWEEN`, `IN`, `LIKE`; comparisons; `IS`; `NOT`; `AND`; `OR`. The numbers here fit between those of
//! [`PostgreSqlDialect`].

use std::any::TypeId;
use std::cell::{Cell, RefCell};
use std::collections::HashMap;

use datafusion::common::Result;
use datafusion::sql::parser::DFParserBuilder;
use datafusion::sql::sqlparser::ast::Expr;
use datafusion::sql::sqlparser::dialect::{Dialect, GenericDialect, PostgreSqlDialect, Precedence};
use datafusion::sql::sqlparser::keywords::Keyword as K;
use datafusion::sql::sqlparser::parser::{Parser, ParserError};
use datafusion::sql::sqlparser::tokenizer::{Token as T, TokenWithSpan, Tokenizer, TokenizerError};

use crate::tokens::{IN_LIST, NOT_IN_LIST, keyword, standard_expressions};

const SIGN: u8 = 115;
const PRODUCT: u8 = 90;
const SUM: u8 = 80;
/// The precedence of `->` and `->>` outside `PostgreSQL`'s dialect. They bind tighter than `||`, so `'#' || doc ->> 'id'`
/// extracts first. `PostgreSQL` and `DuckDB` would both fail on that expression.
const ARROW: u8 = 72;
const OTHER: u8 = 70;
/// The precedence of pattern-matching operators. They bind less tightly than `||`, so `s ~ '^' || prefix` concatenates first, as
/// in `DuckDB`.
const MATCH: u8 = 65;
/// The precedence of the colon in a slice, as in `list[1:2]`. The parser ends a subscript at any operator that does not bind
/// tighter than the colon.
const COLON: u8 = 62;
/// The parser may attempt this many operands, and `ATTEMPTS_PER_TOKEN` more for each token that it has reached.
const MAX_ATTEMPTS: usize = 20_000;
const ATTEMPTS_PER_TOKEN: usize = 8;

/// A parser dialect that wraps [`GenericDialect`] or [`PostgreSqlDialect`] and corrects its operator precedence. It parses the
/// tokens that [`tokenize`] returns.
#[derive(Debug)]
pub struct Grammar {
    base: &'static dyn Dialect,
    /// The parser ends the next expression at any operator with this precedence or a lower one. The value is 0, except right
    /// after `IS DISTINCT FROM`.
    next_floor: Cell<u8>,
    /// Whether the tokenizer is inside a `--` comment.
    is_in_comment: Cell<bool>,
    /// Whether the content of a `/*! … */` hint comment is tokenized as SQL, provided that the base dialect supports hints.
    has_hints: bool,
    attempts: RefCell<Attempts>,
}

/// Records how often the parser has tried to parse an operand, and where it has failed.
///
/// If a keyword's own syntax fails, the parser backtracks, and tries the same tokens as a function call. Without this record,
/// its work would double with each level of nesting.
#[derive(Debug, Default)]
struct Attempts {
    count: usize,
    furthest_token: usize,
    /// The errors of the failed attempts, by the index of their first token.
    failures: HashMap<usize, ParserError>,
    /// Set while an operand is delegated to the parser, which offers it to this dialect again.
    is_delegated: bool,
}

impl Grammar {
    /// Returns the grammar of our own dialect.
    pub fn own() -> Self {
        Self {
            base: &GenericDialect,
            next_floor: Cell::new(0),
            is_in_comment: Cell::new(false),
            has_hints: true,
            attempts: RefCell::default(),
        }
    }

    /// Returns the grammar of the `PostgreSQL` port.
    pub fn postgres() -> Self {
        Self { base: &PostgreSqlDialect {}, ..Self::own() }
    }

    pub(crate) fn without_hints() -> Self {
        Self { has_hints: false, ..Self::own() }
    }

    /// Tokenizes `sql` into `tokens`, and calls `on_token` before it adds each token. On an error, `tokens` keeps the tokens that
    /// were read so far.
    pub(crate) fn tokenize_into(
        &self,
        sql: &str,
        tokens: &mut Vec<TokenWithSpan>,
        mut on_token: impl FnMut(),
    ) -> Result<(), TokenizerError> {
        Tokenizer::new(self, sql).tokenize_with_location_into_buf_with_mapper(tokens, |token| {
            self.is_in_comment.set(false);
            on_token();
            token
        })
    }
}

/// Tokenizes SQL in either the native or the `PostgreSQL` dialect. Use this instead of `sqlparser`'s tokenizer, which does not
/// end a `--` comment at a carriage return.
pub fn tokenize(sql: &str) -> Result<Vec<TokenWithSpan>, TokenizerError> {
    let mut tokens = Vec::new();
    Grammar::own().tokenize_into(sql, &mut tokens, || {}).map(|()| tokens)
}

/// Parses one expression of our own dialect, such as a scan's filter.
pub fn parse_expression(sql: &str) -> Result<Expr> {
    let tokens = tokenize(sql).map_err(ParserError::from)?;
    Ok(DFParserBuilder::new(standard_expressions(tokens)).with_dialect(&Grammar::own()).build()?.parse_into_expr()?.expr)
}

macro_rules! as_in_base {
    ($($flag:ident)*) => {$(
        fn $flag(&self) -> bool {
            self.base.$flag()
        }
    )*};
}

impl Dialect for Grammar {
    /// Reports this dialect as `PostgreSQL` while the tokenizer is inside a `--` comment, because only that dialect ends a
    /// comment at a carriage return. At all other times it reports the base dialect, because `PostgreSQL` lacks `//` and
    /// `r'…'`.
    fn dialect(&self) -> TypeId {
        if self.is_in_comment.get() { TypeId::of::<PostgreSqlDialect>() } else { self.base.dialect() }
    }

    /// Records that a comment has begun. The tokenizer calls this method at the start of each `--` comment.
    fn requires_single_line_comment_whitespace(&self) -> bool {
        self.is_in_comment.set(true);
        false
    }

    fn supports_multiline_comment_hints(&self) -> bool {
        self.has_hints && self.base.supports_multiline_comment_hints()
    }

    fn is_identifier_start(&self, letter: char) -> bool {
        self.base.is_identifier_start(letter)
    }

    fn is_identifier_part(&self, letter: char) -> bool {
        self.base.is_identifier_part(letter)
    }

    fn is_reserved_for_identifier(&self, word: K) -> bool {
        self.base.is_reserved_for_identifier(word)
    }

    fn get_next_precedence(&self, parser: &Parser) -> Option<Result<u8, ParserError>> {
        Some(Ok(match &parser.peek_token_ref().token {
            T::Mul | T::Div | T::DuckIntDiv | T::Mod => PRODUCT,
            T::Plus | T::Minus => SUM,
            T::Arrow | T::LongArrow if self.base.is::<GenericDialect>() => ARROW,
            T::StringConcat | T::ShiftLeft | T::ShiftRight | T::CaretAt => OTHER,
            T::Tilde
            | T::TildeAsterisk
            | T::ExclamationMarkTilde
            | T::ExclamationMarkTildeAsterisk
            | T::DoubleTilde
            | T::DoubleTildeAsterisk
            | T::ExclamationMarkDoubleTilde
            | T::ExclamationMarkDoubleTildeAsterisk => MATCH,
            word if keyword(word) == K::OPERATOR => MATCH,
            T::CustomBinaryOperator(name) if name == IN_LIST || name == NOT_IN_LIST => self.prec_value(Precedence::Between),
            _ => return self.base.get_next_precedence(parser),
        }))
    }

    fn prec_value(&self, precedence: Precedence) -> u8 {
        match precedence {
            // `get_next_precedence` handles the binary operators, so the parser requests these two precedences only for prefix
            // operators such as `-` and `~`.
            Precedence::MulDivModOp => SIGN,
            Precedence::PlusMinus => OTHER,
            Precedence::Colon => COLON,
            other => PostgreSqlDialect {}.prec_value(other),
        }
    }

    /// Makes the right operand of `IS DISTINCT FROM` end at that operator's precedence. By default, the parser would include a
    /// following `AND` in the operand.
    ///
    /// The parser still parses the operator itself. Doing that here would clone the left operand, whose depth is not checked yet.
    fn parse_infix(&self, parser: &mut Parser, _: &Expr, precedence: u8) -> Option<Result<Expr, ParserError>> {
        let word = |at| keyword(&parser.peek_nth_token_ref(at).token);
        if word(0) == K::IS && word(1 + usize::from(word(1) == K::NOT)) == K::DISTINCT {
            self.next_floor.set(precedence);
        }
        None
    }

    /// Fails at once for an operand that has failed before, and for any operand after too many attempts.
    fn parse_prefix(&self, parser: &mut Parser) -> Option<Result<Expr, ParserError>> {
        let at = parser.index();
        let mut attempts = self.attempts.borrow_mut();
        if std::mem::take(&mut attempts.is_delegated) {
            return None;
        }
        attempts.count += 1;
        attempts.furthest_token = attempts.furthest_token.max(at);
        if attempts.count > MAX_ATTEMPTS + ATTEMPTS_PER_TOKEN * attempts.furthest_token {
            return Some(Err(ParserError::RecursionLimitExceeded));
        }
        if let Some(error) = attempts.failures.get(&at) {
            return Some(Err(error.clone()));
        }
        attempts.is_delegated = true;
        drop(attempts);
        Some(parser.parse_prefix().inspect_err(|error| _ = self.attempts.borrow_mut().failures.insert(at, error.clone())))
    }

    fn prec_unknown(&self) -> u8 {
        self.next_floor.take()
    }

    // These are all the flags that either base dialect sets. Compare them with the parser's source when it is upgraded.
    as_in_base! {
        allow_extract_custom allow_extract_single_quotes support_map_literal_syntax supports_alter_column_type_using
        supports_array_join_syntax supports_array_typedef_with_brackets supports_asc_desc_in_column_definition
        supports_bitwise_shift_operators supports_comma_separated_set_assignments supports_comma_separated_trim
        supports_comment_on supports_comment_optimizer_hint supports_connect_by supports_constraint_keyword_without_name
        supports_create_index_with_clause supports_create_table_like_parenthesized supports_create_view_comment_syntax
        supports_cte_without_as supports_data_type_signed_suffix supports_detach supports_dictionary_syntax
        supports_empty_projections supports_explain_with_utility_options supports_extract_comma_syntax
        supports_factorial_operator supports_filter_during_aggregation supports_from_first_select supports_geometric_types
        supports_group_by_expr supports_group_by_with_modifier supports_insert_table_alias supports_install supports_interpolate
        supports_interval_options supports_key_column_option supports_left_associative_joins_without_parens supports_limit_by
        supports_limit_comma supports_listen_notify supports_load_extension supports_match_against supports_match_recognize
        supports_named_fn_args_with_assignment_operator
        supports_named_fn_args_with_colon_operator supports_named_fn_args_with_expr_name supports_nested_comments
        supports_notnull_operator supports_numeric_literal_underscores supports_optimize_table
        supports_parens_around_table_factor supports_parenthesized_set_variables supports_partition_by_after_order_by
        supports_pipe_operator supports_prewhere supports_projection_trailing_commas supports_quote_delimited_string
        supports_select_format supports_select_item_multi_column_alias supports_select_wildcard_except
        supports_select_wildcard_exclude supports_select_wildcard_ilike supports_select_wildcard_rename
        supports_select_wildcard_replace supports_select_wildcard_with_alias supports_set_names supports_settings
        supports_start_transaction_modifier supports_string_escape_constant supports_struct_literal supports_try_convert
        supports_unicode_string_literal supports_update_order_by supports_user_host_grantee supports_values_as_table_factor
        supports_window_clause_named_window_reference supports_window_function_null_treatment_arg supports_with_fill
        supports_xml_expressions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_keywords_are_attempted_a_bounded_number_of_times() {
        for (before, innermost, after, depth, message) in [
            ("cast(", "1", " AS INT)", 60, "ecursion"),
            ("floor(", "1", ")", 60, "ecursion"),
            ("not(", "true", ")", 60, "ecursion"),
            ("cast(", "1 +", " AS INT)", 40, "Expected"),
            ("case-", "", "", 40, "ecursion"),
        ] {
            let grammar = Grammar::own();
            let tokens = tokenize(&format!("SELECT {}{innermost}{}", before.repeat(depth), after.repeat(depth))).unwrap();
            let error = Parser::new(&grammar).with_tokens_with_locations(tokens).parse_statements().unwrap_err();
            assert!(format!("{error:?}").contains(message), "{before}: {error}");
            assert!(grammar.attempts.borrow().count < 2 * MAX_ATTEMPTS, "{before}");
        }
    }

    #[test]
    fn a_carriage_return_ends_a_comment_and_changes_no_other_token() {
        let visible = |tokens: Vec<TokenWithSpan>| {
            tokens.into_iter().map(|token| token.token).filter(|token| !matches!(token, T::Whitespace(_))).collect::<Vec<_>>()
        };
        let words = "7 // 2 r'\\' E'\\'' q'[']' U&'a' `a b` '--\r' \"--\r\" $$--\r$$ /* /* --\r */ */ /*! a */ |> #a @b";
        let expected = visible(Tokenizer::new(&GenericDialect, words).tokenize_with_location().unwrap());
        for comment in ["", "--\r", "-- it's\r", "-- a\r\n", "-- a\n", "-- a\r-- /*\r"] {
            assert_eq!(visible(tokenize(&format!("{comment}{words}")).unwrap()), expected, "{comment:?}");
        }
    }
}
