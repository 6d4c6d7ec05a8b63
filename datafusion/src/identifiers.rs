//! Unquoted names find a column of any letter case, if exactly one matches: `VendorID`, `vendorid` and `VENDORID` all find `VendorID`.
//!
//! `DataFusion` folds unquoted names to lower case, and that comes first. So only what would fail otherwise is affected.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use arrow::datatypes::{DataType, FieldRef, Fields};
use datafusion::common::{Column, DataFusionError, Result, SchemaError, TableReference, plan_datafusion_err};
use datafusion::execution::SessionState;
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::parser::{DFParserBuilder, Statement};
use datafusion::sql::sqlparser::ast::{Expr, Ident, visit_expressions_mut};
use datafusion::sql::sqlparser::dialect::{Dialect, GenericDialect, dialect_from_str};
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::parser::ParserError;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan, Tokenizer, Word};
use flightcache_piece::children;

use crate::{number_placeholders, schema, to_datafusion};

/// Spells the unquoted names of an expression over one table as its columns are spelled. Of several that match, the one as written is taken.
pub fn spell_as_in(expr: &mut Expr, columns: &Fields) {
    let _ = visit_expressions_mut(expr, |expr| {
        match expr {
            Expr::Identifier(name) => drop(spell(name, columns)),
            Expr::CompoundIdentifier(names) => {
                let mut fields = Some(columns);
                for name in names {
                    let found = fields.and_then(|fields| spell(name, fields));
                    fields =
                        found.and_then(|field| if let DataType::Struct(inner) = field.data_type() { Some(inner) } else { None });
                }
            }
            _ => {}
        }
        ControlFlow::<()>::Continue(())
    });
}

/// Spells a name as the field that it finds.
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

/// Plans a statement that was parsed from `sql`.
///
/// Where the planner finds no column for an unquoted name, that word is spelled as the one column that matches, and the statement is planned
/// again. The planner's own errors say which word and which columns, so scopes are those of SQL. Each round quotes at least one word.
///
/// A statement that cannot be planned and names a column without a common type fails with that conflict.
pub async fn plan_statement(state: &SessionState, statement: Statement, sql: &str) -> Result<LogicalPlan> {
    let tables = state.resolve_table_references(&statement)?;
    let first = match state.statement_to_plan(statement).await {
        Err(error) => error,
        planned => return planned,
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
    let dialect = || dialect_from_str(state.config_options().sql_parser.dialect).unwrap_or_else(|| Box::new(GenericDialect));
    let mut tokens = Tokenizer::new(&*dialect(), sql).tokenize_with_location().map_err(ParserError::from)?;
    number_placeholders(&mut tokens);
    let is_named = |field: &&FieldRef| {
        let folded = field.name().to_lowercase();
        tokens.iter().any(|token| matches!(&token.token, Token::Word(word) if word.value.to_lowercase() == folded))
    };
    let conflicting = fields.iter().filter(|field| field.data_type().is_null());
    if let Some(conflict) = conflicting.filter(is_named).find_map(|field| schema::conflict(field)) {
        return Err(to_datafusion(conflict));
    }
    if !is_about_a_name(&first) {
        return Err(first);
    }
    let mut is_first = true;
    loop {
        let statement = parse(tokens.clone(), &*dialect())?;
        let error = match state.statement_to_plan(statement).await {
            Err(error) => error,
            planned => return planned,
        };
        let mut is_changed = false;
        for (column, valid) in missing_columns(&error) {
            is_changed |= respell(&mut tokens, column, valid, &all_columns);
        }
        if !is_changed && ![&all_columns, &nested].iter().any(|names| respell_unique(&mut tokens, &error, names)) {
            return Err(if is_first { first } else { error });
        }
        is_first = false;
    }
}

/// The names of the fields within columns, at any depth.
fn nested_names(columns: &[FieldRef]) -> Vec<String> {
    let within = |column: &FieldRef| {
        let fields = children(column.data_type());
        fields.iter().map(|field| field.name().clone()).chain(nested_names(fields)).collect::<Vec<_>>()
    };
    columns.iter().flat_map(within).collect()
}

fn parse(tokens: Vec<TokenWithSpan>, dialect: &dyn Dialect) -> Result<Statement> {
    let mut statements = DFParserBuilder::new(tokens).with_dialect(dialect).build()?.parse_statements()?;
    statements.pop_front().ok_or_else(|| plan_datafusion_err!("the statement is empty"))
}

fn is_about_a_name(error: &DataFusionError) -> bool {
    missing_columns(error).next().is_some()
        || matches!(error.find_root(), DataFusionError::Plan(_) | DataFusionError::NotImplemented(_))
}

/// The columns that were not found, each with those that there are.
fn missing_columns(error: &DataFusionError) -> impl Iterator<Item = (&Column, &[Column])> {
    error.iter().filter_map(|error| match error.find_root() {
        DataFusionError::SchemaError(error, _) => match &**error {
            SchemaError::FieldNotFound { field, valid_fields } => Some((&**field, &valid_fields[..])),
            _ => None,
        },
        _ => None,
    })
}

/// The one spelling among `names` of a folded name; `Err` with their number if there is none, or several.
fn spelling<'a>(names: impl Iterator<Item = &'a String>, folded: &str) -> Result<&'a String, usize> {
    let alike: BTreeSet<&String> = names.filter(|name| name.to_lowercase() == folded).collect();
    alike.first().copied().filter(|_| alike.len() == 1).ok_or(alike.len())
}

/// Quotes the word that names a missing column. Returns whether there was one.
fn respell(tokens: &mut [TokenWithSpan], missing: &Column, valid: &[Column], all_columns: &[String]) -> bool {
    // In `Address.city`, the qualifier may be the column.
    let names = std::iter::once(missing.name()).chain(missing.relation.as_ref().map(TableReference::table));
    for (at, name) in names.enumerate() {
        let is_visible = |column: &&Column| {
            at > 0
                || missing.relation.is_none()
                || column.relation.as_ref().map(TableReference::table) == missing.relation.as_ref().map(TableReference::table)
        };
        // Columns of an outer query are not among the valid ones.
        let spelled = match spelling(valid.iter().filter(is_visible).map(|column| &column.name), name) {
            Err(0) => spelling(all_columns.iter(), name),
            found => found,
        };
        let Some(spelled) = spelled.ok().filter(|spelled| *spelled != name) else { continue };
        let span = missing.spans().first();
        let is_there = |token: &TokenWithSpan| {
            let start = (token.span.start.line, token.span.start.column);
            span.is_none_or(|span| ((span.start.line, span.start.column)..(span.end.line, span.end.column)).contains(&start))
        };
        if quote(tokens, name, spelled, is_there) {
            return true;
        }
    }
    false
}

/// For an error that says no place, as of a struct's field or an exclusion: quotes all words that it names and only one column matches.
fn respell_unique(tokens: &mut [TokenWithSpan], error: &DataFusionError, all_columns: &[String]) -> bool {
    let message = error.strip_backtrace().to_lowercase();
    let named = all_columns
        .iter()
        .map(|name| name.to_lowercase())
        .filter(|folded| missing_columns(error).next().is_none() && message.contains(folded));
    named.collect::<Vec<_>>().iter().any(|folded| {
        spelling(all_columns.iter(), folded).is_ok_and(|spelled| spelled != folded && quote(tokens, folded, spelled, |_| true))
    })
}

/// Spells the unquoted words that fold to `name` and are no function's name. Returns whether there were any.
fn quote(tokens: &mut [TokenWithSpan], name: &str, spelled: &str, is_there: impl Fn(&TokenWithSpan) -> bool) -> bool {
    let mut is_changed = false;
    for at in 0..tokens.len() {
        let is_word =
            matches!(&tokens[at].token, Token::Word(word) if word.quote_style.is_none() && word.value.to_lowercase() == name);
        if is_word && is_there(&tokens[at]) && tokens.get(at + 1).is_none_or(|next| next.token != Token::LParen) {
            tokens[at].token =
                Token::Word(Word { value: spelled.to_owned(), quote_style: Some('"'), keyword: Keyword::NoKeyword });
            is_changed = true;
        }
    }
    is_changed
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
}
