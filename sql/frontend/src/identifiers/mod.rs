//! Resolves unquoted column names case-insensitively, provided that exactly one column matches. For example, `vendorid` and
//! `VENDORID` both resolve to `VendorID`.
//!
//! `DataFusion` folds unquoted names to lower case, so within one scope a lower-case column takes precedence. A subquery's own
//! columns take precedence over those of an outer query.

mod attempt;
mod grouping_keys;
mod hidden_aliases;
mod keywords;
mod neighbors;
mod paths;
mod scopes;
mod wide_dividends;

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use arrow::datatypes::{DataType, FieldRef, Fields};
use datafusion::common::{Column, DataFusionError, Result, SchemaError, TableReference, plan_datafusion_err};
use datafusion::execution::{FunctionRegistry as _, SessionState};
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{Expr, Ident};
use datafusion::sql::sqlparser::dialect::{Dialect, GenericDialect, PostgreSqlDialect, dialect_from_str};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::parser::ParserError;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan, Tokenizer, Word};
use flightcache_dialect::Text;
use flightcache_dialect::walk::visit_expressions_mut;
use flightcache_piece::children;

pub use self::attempt::PlanRewrite;
pub use self::attempt::tables as tables_to_open;
pub use self::attempt::{DialectRewrite, FileNames, SyntaxRewrites};
pub use self::hidden_aliases::hidden_alias_warnings;
pub use self::keywords::KeywordsAreCalls;
use self::keywords::Trials;
use self::paths::VariantNames;
use self::wide_dividends::WideDividends;
pub(crate) use self::wide_dividends::is_wide as is_wide_dividend;
use crate::error::hint;
use crate::literals::{keep_digits_of_statement, may_have_long_number};
use crate::{conflicts, number_placeholders, schema, time_travel, to_datafusion};

/// Number of rounds of planning after which the names around a misspelled one are corrected too.
const MAX_SINGLE_ROUNDS: usize = 3;

/// Rewrites the unquoted names in an expression to the letter case of the matching `columns`. If several columns match, a
/// lower-case column wins, and then the column that is spelled exactly as written.
pub fn spell_as_in(expr: &mut Expr, columns: &Fields) {
    paths::rewrite_filter(expr, columns);
    visit_expressions_mut(expr, |expr| match expr {
        Expr::Identifier(name) => drop(spell(name, columns)),
        Expr::CompoundIdentifier(names) => {
            let mut fields = Some(columns);
            for name in names {
                let found = fields.and_then(|fields| spell(name, fields));
                fields = found.and_then(|field| if let DataType::Struct(inner) = field.data_type() { Some(inner) } else { None });
            }
        }
        _ => {}
    });
}

/// Returns the field that `name` refers to, and rewrites an unquoted `name` to that field's letter case if necessary.
fn spell<'a>(name: &mut Ident, fields: &'a Fields) -> Option<&'a FieldRef> {
    let folded = if name.quote_style.is_some() { name.value.clone() } else { name.value.to_lowercase() };
    let exact = fields.find(&folded).map(|(_, field)| field);
    if exact.is_some() || name.quote_style.is_some() {
        return exact;
    }
    let alike: Vec<&FieldRef> = fields.iter().filter(|field| field.name().to_lowercase() == folded).collect();
    let found = *alike.iter().find(|field| alike.len() == 1 || *field.name() == name.value)?;
    *name = Ident::with_quote('"', found.name());
    Some(found)
}

/// Returns the table name in `names` that equals `name` ignoring case. Fails if several match, so look for an exact match first.
pub fn table_spelling<'a>(
    names: impl IntoIterator<Item = &'a String>,
    name: &str,
) -> flightcache_proto::Result<Option<&'a String>> {
    let folded = name.to_lowercase();
    let alike: BTreeSet<&String> = names.into_iter().filter(|name| name.to_lowercase() == folded).collect();
    if alike.len() < 2 {
        return Ok(alike.first().copied());
    }
    let spellings: Vec<String> = alike.iter().map(|name| format!("{name:?}")).collect();
    let spellings = spellings.join(" or ");
    let message = format!("table {name:?} is ambiguous: write {spellings} exactly, and in SQL in double quotes");
    Err(flightcache_proto::Error::invalid(message))
}

/// Plans a statement like [`plan_text`], for a caller that has the SQL as a plain string.
pub async fn plan_statement(state: &SessionState, statement: Statement, sql: &str) -> Result<LogicalPlan> {
    plan_text(state, statement, &Text::new(sql)).await
}

/// Plans a statement that was parsed from `text` by [`time_travel::parse_statements`], in the [dialect](flightcache_dialect).
///
/// If the planner finds no column for an unquoted name, the name is quoted in the letter case of the only matching column, and
/// the statement is planned again. The name and the candidates come from the planner's error, so SQL's scoping rules apply. Each
/// round quotes at least one word, so the loop ends.
///
/// Planning fails if the statement uses a column that has incompatible types in different files. Long numeric literals [are not
/// rounded](crate::literals::keep_digits).
pub async fn plan_text(state: &SessionState, mut statement: Statement, text: &Text) -> Result<LogicalPlan> {
    if has_doubles(state) && may_have_long_number(text.sql()) {
        keep_digits_of_statement(&mut statement);
    }
    let parse_again = || parse_exactly(state, tokens_of(state, text)?);
    let (mut plan, mut tokens) = match attempt::plan(state, statement, parse_again).await {
        Ok(plan) if !keywords::may_name_column(state, text.sql(), Some(&plan)) => (plan, None),
        first => {
            let (plan, tokens) = Box::pin(plan_respelled(state, text, first)).await.map_err(|e| hint::for_function(e, state))?;
            (plan, Some(tokens))
        }
    };
    for name in scopes::doubtful_outer_names(&plan) {
        let tokens = match &mut tokens {
            Some(tokens) => tokens,
            none => none.insert(tokens_of(state, text)?),
        };
        if Box::pin(scopes::respell_by_scope(state, tokens, &name)).await? {
            plan = Box::pin(plan_tokens(state, tokens.clone())).await?;
        }
    }
    for column in grouping_keys::hidden_columns(&plan) {
        let tokens = match &mut tokens {
            Some(tokens) => tokens,
            none => none.insert(tokens_of(state, text)?),
        };
        plan = Box::pin(grouping_keys::respell(state, text, tokens, &column)).await?.unwrap_or(plan);
    }
    let with_variants = VariantNames::of(&plan).map(|names| names.within(state));
    let state = with_variants.as_deref().unwrap_or(state);
    if with_variants.is_some() {
        plan = Box::pin(plan_tokens(state, tokens.clone().map_or_else(|| tokens_of(state, text), Ok)?)).await?;
    }
    if let Some(wide) = WideDividends::of(&plan) {
        let mut state = Box::new(state.clone());
        state.register_expr_planner(Arc::new(wide))?;
        plan = Box::pin(plan_tokens(&state, tokens.map_or_else(|| tokens_of(&state, text), Ok)?)).await?;
    }
    conflicts::check(&plan)?;
    Ok(plan)
}

/// Plans a statement repeatedly, adjusting the letter case of names until they all resolve. `first` is the result of planning it
/// as written. Returns the plan and the adjusted tokens.
async fn plan_respelled(
    state: &SessionState,
    text: &Text,
    first: Result<LogicalPlan>,
) -> Result<(LogicalPlan, Vec<TokenWithSpan>)> {
    let mut tokens = tokens_of(state, text)?;
    let Ok(tables) = parse(state, tokens.clone()).and_then(|statement| attempt::tables(state, statement)) else {
        return Ok((first?, tokens));
    };
    let mut fields = Vec::new();
    for table in tables {
        if let Ok(schema) = state.schema_for_ref(table.clone())
            && let Ok(Some(provider)) = schema.table(table.table()).await
        {
            fields.extend(provider.schema().fields().iter().cloned());
        }
    }
    let all_columns: Vec<String> = fields.iter().map(|field| field.name().clone()).collect();
    let nested = nested_names(&fields);
    let mut state = state.clone();
    state.config_mut().options_mut().sql_parser.collect_spans = true;
    let is_named = |field: &&FieldRef| {
        let folded = field.name().to_lowercase();
        tokens.iter().any(|token| matches!(&token.token, Token::Word(word) if word.value.to_lowercase() == folded))
    };
    let conflicting = fields.iter().filter(|field| field.data_type().is_null());
    if let Some(conflict) = conflicting.filter(is_named).find_map(|field| schema::conflict(field)).filter(|_| first.is_err()) {
        return Err(to_datafusion(conflict));
    }
    let has_keywords = keywords::may_name_column(&state, text.sql(), None);
    // Keep the original error, which is reported if no identifier's letter case can be corrected.
    let mut first = match first {
        Err(error) if !has_keywords && !is_about_a_name(&error) => return Err(error),
        first => first.err().filter(|_| !has_keywords),
    };
    let mut trials = if has_keywords { Trials::begin(&mut tokens, &all_columns) } else { Trials::default() };
    let mut rounds = 0;
    loop {
        let error = match plan_tokens(&state, tokens.clone()).await {
            Ok(plan) => return Ok((plan, tokens)),
            Err(error) => error,
        };
        if trials.advance(&state, &mut tokens, &error).await {
            continue;
        }
        let mut is_changed = false;
        for (column, valid) in missing_columns(&error).collect::<Vec<_>>() {
            // Without a source location in the error, it is unclear which token to correct. A token with this name could also
            // be an alias, a keyword or another table's column.
            let is_doubtful = column.spans().first().is_none()
                && column.relation.is_none()
                && (has_alias(&tokens, &column.name)
                    || is_keyword(&column.name)
                    || spelling(all_columns.iter(), &column.name).is_err());
            is_changed |= is_doubtful && scopes::respell_by_scope(&state, &mut tokens, &column.name).await?;
            is_changed |= !(is_doubtful && is_changed) && respell(&mut tokens, column, valid, &all_columns);
        }
        if !is_changed {
            is_changed = respell_beside_alias(&state, &mut tokens, &error, &all_columns).await;
        }
        if !is_changed && ![&all_columns, &nested].iter().any(|names| respell_unique(&mut tokens, &error, names)) {
            return Err(first.unwrap_or(error));
        }
        rounds += 1;
        if let Some(missing) = missing_columns(&error).next().filter(|_| rounds >= MAX_SINGLE_ROUNDS) {
            let statement = parse(&state, tokens.clone())?;
            neighbors::respell(&mut tokens, statement, missing, all_columns.iter().chain(&nested));
        }
        first = None;
    }
}

/// Returns the names of the nested fields of `columns`, at any depth.
fn nested_names(columns: &[FieldRef]) -> Vec<String> {
    let within = |column: &FieldRef| {
        let fields = children(column.data_type());
        fields.iter().map(|field| field.name().clone()).chain(nested_names(fields)).collect::<Vec<_>>()
    };
    columns.iter().flat_map(within).collect()
}

fn dialect(state: &SessionState) -> Box<dyn Dialect> {
    dialect_from_str(state.config_options().sql_parser.dialect).unwrap_or_else(|| Box::new(GenericDialect))
}

/// Tokenizes a statement in the session's dialect, and numbers its `?` placeholders.
pub fn tokens_of(state: &SessionState, text: &Text) -> Result<Vec<TokenWithSpan>> {
    let dialect = dialect(state);
    let is_ours = dialect.is::<GenericDialect>() || dialect.is::<PostgreSqlDialect>();
    let tokens =
        if is_ours { text.tokens().map(Cow::into_owned) } else { Tokenizer::new(&*dialect, text.sql()).tokenize_with_location() };
    let mut tokens = tokens.map_err(ParserError::from)?;
    number_placeholders(&mut tokens);
    if dialect.is::<PostgreSqlDialect>() {
        flightcache_dialect::json_operators(&mut tokens);
    }
    Ok(tokens)
}

fn parse(state: &SessionState, tokens: Vec<TokenWithSpan>) -> Result<Statement> {
    let mut statements = time_travel::parse_statements(tokens, &*dialect(state))?;
    statements.pop_front().ok_or_else(|| plan_datafusion_err!("the statement is empty"))
}

fn parse_exactly(state: &SessionState, tokens: Vec<TokenWithSpan>) -> Result<Statement> {
    let mut statement = parse(state, tokens)?;
    if has_doubles(state) {
        keep_digits_of_statement(&mut statement);
    }
    Ok(statement)
}

/// Returns whether a number with a fraction is read as a double.
fn has_doubles(state: &SessionState) -> bool {
    !state.config_options().sql_parser.parse_float_as_decimal
}

async fn plan_tokens(state: &SessionState, tokens: Vec<TokenWithSpan>) -> Result<LogicalPlan> {
    let statement = parse_exactly(state, tokens.clone())?;
    attempt::plan(state, statement, || parse_exactly(state, tokens)).await
}

fn is_about_a_name(error: &DataFusionError) -> bool {
    missing_columns(error).next().is_some()
        || matches!(error.find_root(), DataFusionError::Plan(_) | DataFusionError::NotImplemented(_))
}

/// Returns each unknown column that `error` reports, together with the columns that were in scope.
fn missing_columns(error: &DataFusionError) -> impl Iterator<Item = (&Column, &[Column])> {
    error.iter().filter_map(|error| match error.find_root() {
        DataFusionError::SchemaError(error, _) => match &**error {
            SchemaError::FieldNotFound { field, valid_fields } => Some((&**field, &valid_fields[..])),
            _ => None,
        },
        _ => None,
    })
}

/// Returns the only name in `names` whose lower-case form is `folded`. Otherwise returns the number of distinct matches as `Err`.
fn spelling<'a>(names: impl Iterator<Item = &'a String>, folded: &str) -> Result<&'a String, usize> {
    let alike: BTreeSet<&String> = names.filter(|name| name.to_lowercase() == folded).collect();
    alike.first().copied().filter(|_| alike.len() == 1).ok_or(alike.len())
}

/// Quotes the word that refers to the `missing` column, in the letter case of the column that it matches. Returns whether a word
/// changed.
fn respell(tokens: &mut [TokenWithSpan], missing: &Column, valid: &[Column], all_columns: &[String]) -> bool {
    // Try the qualifier too, because in `Address.city`, `Address` may be a struct column rather than a table.
    let names = std::iter::once(missing.name()).chain(missing.relation.as_ref().map(TableReference::table));
    for (at, name) in names.enumerate() {
        let is_visible = |column: &&Column| {
            at > 0
                || missing.relation.is_none()
                || column.relation.as_ref().map(TableReference::table) == missing.relation.as_ref().map(TableReference::table)
        };
        // `valid` lacks the columns of outer queries, so fall back to the columns of all tables.
        let spelled = match spelling(valid.iter().filter(is_visible).map(|column| &column.name), name) {
            Err(0) => spelling(all_columns.iter().filter(|column| *column != name), name),
            found => found,
        };
        let Some(spelled) = spelled.ok().filter(|spelled| *spelled != name) else { continue };
        let span = missing.spans().first();
        let table = missing.relation.as_ref().map(|relation| relation.table().to_lowercase());
        let is_there = |tokens: &[TokenWithSpan], word: usize| match span {
            Some(span) => {
                let start = (tokens[word].span.start.line, tokens[word].span.start.column);
                ((span.start.line, span.start.column)..(span.end.line, span.end.column)).contains(&start)
            }
            None => at > 0 || qualifier(tokens, word) == table,
        };
        if quote(tokens, name, spelled, is_there) {
            return true;
        }
    }
    false
}

/// Handles an error caused by an identifier that resolved to an alias instead of a mixed-case column. For example, with a
/// column `Fee`, this happens in `sum(fee) AS fee … HAVING max(fee) > 1`. Tries the column's letter case for each occurrence,
/// keeps the first change that removes the error, and returns whether it found one.
async fn respell_beside_alias(
    state: &SessionState,
    tokens: &mut [TokenWithSpan],
    error: &DataFusionError,
    all_columns: &[String],
) -> bool {
    for column in all_columns {
        let name = column.to_lowercase();
        if *column == name || !has_alias(tokens, &name) {
            continue;
        }
        for at in 0..tokens.len() {
            if !is_name(tokens, at, &name) || follows_as(tokens, at) {
                continue;
            }
            let word = std::mem::replace(&mut tokens[at].token, quoted(column));
            match plan_tokens(state, tokens.to_vec()).await {
                Err(next)
                    if next.strip_backtrace() == error.strip_backtrace()
                        || missing_columns(&next).any(|(missing, _)| missing.name == *column) =>
                {
                    tokens[at].token = word;
                }
                _ => return true,
            }
        }
    }
    false
}

fn is_keyword(name: &str) -> bool {
    matches!(Token::make_keyword(name), Token::Word(word) if word.keyword != Keyword::NoKeyword)
}

fn has_alias(tokens: &[TokenWithSpan], name: &str) -> bool {
    (0..tokens.len()).any(|at| is_name(tokens, at, name) && follows_as(tokens, at))
}

fn follows_as(tokens: &[TokenWithSpan], at: usize) -> bool {
    let before = tokens[..at].iter().rfind(|before| !matches!(before.token, Token::Whitespace(_)));
    before.is_some_and(|before| matches!(&before.token, Token::Word(word) if word.keyword == Keyword::AS))
}

/// Fixes an error without a location, such as one about a struct field or `EXCLUDE`. Respells every occurrence of a name that the
/// message mentions and that matches exactly one column. Returns whether a word changed.
fn respell_unique(tokens: &mut [TokenWithSpan], error: &DataFusionError, all_columns: &[String]) -> bool {
    let message = error.strip_backtrace().to_lowercase();
    let named = all_columns
        .iter()
        .map(|name| name.to_lowercase())
        .filter(|folded| missing_columns(error).next().is_none() && message.contains(folded));
    named.collect::<Vec<_>>().iter().any(|folded| {
        spelling(all_columns.iter(), folded).is_ok_and(|spelled| spelled != folded && quote(tokens, folded, spelled, |_, _| true))
    })
}

/// Replaces each unquoted occurrence of `name` that `is_there` accepts with the quoted identifier `spelled`. Function names are
/// skipped. Returns whether a token changed.
fn quote(tokens: &mut [TokenWithSpan], name: &str, spelled: &str, is_there: impl Fn(&[TokenWithSpan], usize) -> bool) -> bool {
    let mut is_changed = false;
    for at in 0..tokens.len() {
        if is_name(tokens, at, name) && is_there(tokens, at) {
            tokens[at].token = quoted(spelled);
            is_changed = true;
        }
    }
    is_changed
}

/// Returns whether the token at index `at` is an unquoted word whose lower-case form is `name`. Function names and the words of
/// time travel clauses do not count.
fn is_name(tokens: &[TokenWithSpan], at: usize, name: &str) -> bool {
    matches!(&tokens[at].token, Token::Word(word) if word.quote_style.is_none() && word.value.to_lowercase() == name)
        && tokens.get(at + 1).is_none_or(|next| next.token != Token::LParen)
        && !time_travel::is_in_clause(tokens, at)
}

/// Returns the qualifier of the token at index `at` in lower case, such as `t` for the `a` in `T.a`.
fn qualifier(tokens: &[TokenWithSpan], at: usize) -> Option<String> {
    let mut before = tokens[..at].iter().rev().map(|before| &before.token).filter(|token| !matches!(token, Token::Whitespace(_)));
    match (before.next()?, before.next()?) {
        (Token::Period, Token::Word(Word { value: name, .. }) | Token::SingleQuotedString(name)) => Some(name.to_lowercase()),
        _ => None,
    }
}

fn quoted(name: &str) -> Token {
    Token::Word(Word { value: name.to_owned(), quote_style: Some('"'), keyword: Keyword::NoKeyword })
}

#[cfg(test)]
mod tests {
    use datafusion::prelude::SessionContext;

    use super::*;

    async fn columns(sql: &str) -> Result<Vec<String>> {
        let session = SessionContext::new();
        for create in [
            r#"CREATE TABLE trips ("VendorID" INT, "Fee" INT, "Date" DATE, "Place" STRUCT<city VARCHAR, "Zip" INT>)"#,
            r#"CREATE TABLE vendors (vendorid INT, "FEE" INT, "Ab" INT, "AB" INT)"#,
        ] {
            session.sql(create).await?;
        }
        let state = session.state();
        let statement = state.sql_to_statement(sql, &state.config_options().sql_parser.dialect)?;
        Ok(plan_statement(&state, statement, sql).await?.schema().fields().iter().map(|field| field.name().clone()).collect())
    }

    #[tokio::test]
    async fn unquoted_names_find_the_one_column_of_their_scope() {
        for (sql, expected) in [
            ("SELECT VendorID, fee FROM trips WHERE VENDORID > 1 ORDER BY vendorid", &["VendorID", "Fee"][..]),
            (
                "SELECT vendorid, sum(fee) AS Fee FROM trips GROUP BY VendorID HAVING max(FEE) > 1 ORDER BY Fee",
                &["VendorID", "fee"],
            ),
            ("SELECT t.fee, v.fee FROM trips t JOIN vendors v ON t.VendorID = v.VendorID", &["Fee", "FEE"]),
            ("SELECT fee FROM trips UNION ALL SELECT fee FROM vendors", &["Fee"]),
            ("WITH a AS (SELECT * FROM trips) SELECT VendorID FROM a JOIN a b USING (VendorID)", &["VendorID"]),
            ("SELECT date FROM trips WHERE date > DATE '2031-01-01'", &["Date"]),
            ("SELECT 1 AS x FROM trips t WHERE EXISTS (SELECT 1 FROM vendors v WHERE v.vendorid = t.VendorID)", &["x"]),
            ("SELECT place.city AS c, t.Place.city AS d FROM trips t", &["c", "d"]),
            ("SELECT Place.ZIP AS z FROM trips", &["z"]),
            ("SELECT place.zip AS y, t.PLACE.Zip AS z FROM trips t WHERE place.zip > 0", &["y", "z"]),
            ("SELECT -Fee AS fee FROM trips WHERE Fee > 0 ORDER BY fee", &["fee"]),
            ("SELECT fee FROM trips WHERE trips.fee > 0 AND vendorid IN (SELECT fee FROM vendors)", &["Fee"]),
            ("SELECT date, CAST(date AS DATE) AS d, date::date AS e FROM trips GROUP BY date", &["Date", "d", "e"]),
            ("SELECT fee FROM trips t ORDER BY t.vendorid, t.FEE", &["Fee"]),
            ("SELECT * EXCLUDE (VendorID, place) FROM trips", &["Fee", "Date"]),
            (r#"SELECT "VendorID" AS VendorID FROM trips"#, &["vendorid"]),
        ] {
            assert_eq!(columns(sql).await.map_err(|e| format!("{sql}: {}", e.strip_backtrace())).unwrap(), expected, "{sql}");
        }
        for sql in [
            "SELECT ab FROM vendors",
            r#"SELECT "vendorID" FROM trips"#,
            "SELECT fee FROM trips, vendors",
            "SELECT nothing FROM trips",
        ] {
            assert!(columns(sql).await.is_err(), "{sql}");
        }
    }

    #[tokio::test]
    async fn a_subquerys_own_column_comes_before_an_outer_one() {
        let session = SessionContext::new();
        session.sql("CREATE TABLE ve (vendorid INT) AS VALUES (1), (7), (8)").await.unwrap();
        session.sql(r#"CREATE TABLE tr ("VendorID" INT, "Fee" INT) AS VALUES (1, 5), (2, 5)"#).await.unwrap();
        let state = session.state();
        for (filter, expected) in [
            ("EXISTS (SELECT 1 FROM tr WHERE VendorID = v.vendorid)", 1),
            ("NOT EXISTS (SELECT 1 FROM tr WHERE VendorID = v.vendorid AND fee > 0)", 2),
            ("vendorid IN (SELECT VendorID FROM tr)", 1),
            ("vendorid IN (SELECT VendorID FROM tr GROUP BY VendorID)", 1),
            ("VendorID > (SELECT max(VendorID) FROM tr HAVING max(VendorID) > 1)", 2),
            (r#"EXISTS (SELECT 1 FROM tr WHERE "VendorID" = "vendorid")"#, 1),
        ] {
            let sql = format!("SELECT vendorid FROM ve v WHERE {filter}");
            let statement = state.sql_to_statement(&sql, &state.config_options().sql_parser.dialect).unwrap();
            let plan = plan_statement(&state, statement, &sql).await.expect(filter);
            assert_eq!(session.execute_logical_plan(plan).await.unwrap().count().await.expect(filter), expected, "{filter}");
        }
    }

    #[test]
    fn planning_can_move_between_threads() {
        fn is_send(_: impl Send) {}
        let state = SessionContext::new().state();
        let statement = state.sql_to_statement("SELECT 1", &state.config_options().sql_parser.dialect).unwrap();
        is_send(plan_statement(&state, statement, ""));
    }

    #[test]
    fn a_filter_finds_the_fields_of_structs() {
        use arrow::datatypes::Field;
        let place = Field::new_struct("Place", vec![Field::new("Zip", DataType::Int32, true)], true);
        let state = SessionContext::new().state();
        let mut expr = state.sql_to_expr("place.ZIP > 1", &state.config_options().sql_parser.dialect).unwrap();
        spell_as_in(&mut expr, &vec![place].into());
        assert_eq!(expr.to_string(), r#""Place"."Zip" > 1"#);
    }
}
