//! `VALUES` of many rows, planned a piece at a time.
//!
//! Tokens, syntax tree and plan take over a kilobyte for each value, and every optimizer rule would visit each. So:
//!
//! 1. [`fold`] turns `VALUES (1, 'a'), (2, 'b'), …` into `SELECT * FROM flightcache_values($rows$(1, 'a'), (2, 'b'), …$rows$)`, before the
//!    text is parsed. The rows are now one token.
//! 2. That table function plans them in pieces, each as a `VALUES` of its own, and keeps only their arrays.
//! 3. Each column is cast to the common type of its pieces, by the rule that `VALUES` applies to rows.
//!
//! No upstream issue is known. A test in `sql/pipeline/src/faults/other_crates.rs` fails once `DataFusion` plans values
//! compactly.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::compute::{CastOptions, cast_with_options, concat_batches};
use arrow::datatypes::{DataType, Field, Schema};
use datafusion::catalog::{MemTable, TableFunctionArgs, TableFunctionImpl, TableProvider};
use datafusion::common::{DFSchema, Result, ScalarValue, internal_err, plan_datafusion_err, plan_err};
use datafusion::execution::SessionState;
use datafusion::logical_expr::binary::type_union_resolution;
use datafusion::logical_expr::simplify::SimplifyContext;
use datafusion::logical_expr::{Expr, LogicalPlan};
use datafusion::optimizer::simplify_expressions::ExprSimplifier;
use datafusion::sql::sqlparser::keywords::Keyword;
use datafusion::sql::sqlparser::tokenizer::Token;
use flightcache_datafusion::error::labelled;
use flightcache_frontend::identifiers;
use futures::FutureExt as _;

use super::statement::Statement;
use super::statement_limits::MAX_SQL_BYTES;
use super::token_stream::{EXECUTABLE_COMMENT, for_each_token};

pub(super) const FUNCTION: &str = "flightcache_values";
const QUOTE: &str = "$rows$";
/// Rows of fewer bytes are left to the planner.
const MIN_BYTES: usize = 64 << 10;
/// A piece ends with the row that reaches this many bytes.
const PIECE_BYTES: usize = 32 << 10;
/// A value that does not fit its column is an error, not NULL.
const STRICT: CastOptions<'static> = CastOptions { safe: false, format_options: arrow::util::display::FormatOptions::new() };

/// The same statement, with its long lists of rows folded. Lists with parameters or subqueries stay as they are.
pub(super) fn fold(sql: String) -> String {
    if !(MIN_BYTES..=MAX_SQL_BYTES).contains(&sql.len()) || sql.contains(QUOTE) || sql.contains(EXECUTABLE_COMMENT) {
        return sql;
    }
    let mut folded = String::new();
    let mut copied = 0;
    for list in lists(&sql) {
        let (open, close) = if list.is_table { ("(", ")") } else { ("", "") };
        let rows = &sql[list.rows.bytes()];
        folded.extend([&sql[copied..list.start], open, "SELECT * FROM ", FUNCTION, "(", QUOTE, rows, QUOTE, ")", close]);
        copied = list.rows.bytes().end;
    }
    if copied == 0 { sql } else { folded + &sql[copied..] }
}

/// Adds the function that folded statements call.
pub(super) fn register(state: &mut SessionState) {
    state.register_udtf(FUNCTION, Arc::new(FoldedValues));
}

/// A `VALUES` in a text.
struct List {
    /// The offset of the keyword.
    start: usize,
    /// It stands in place of a table, without parentheses.
    is_table: bool,
    rows: Rows,
}

/// The lists of a query that are worth folding.
fn lists(sql: &str) -> Vec<List> {
    let mut lists = Vec::new();
    let mut current: Option<List> = None;
    let mut is_table = false;
    let is_long = |list: &List| list.rows.is_whole() && list.rows.bytes().len() >= MIN_BYTES;
    let _ = for_each_token(sql, |token, bytes| {
        let keyword = match token {
            Token::Whitespace(_) => return ControlFlow::Continue(()),
            Token::Word(word) => word.keyword,
            _ => Keyword::NoKeyword,
        };
        if current.as_mut().is_some_and(|list| list.rows.add(token, bytes.clone())) {
            return ControlFlow::Continue(());
        }
        lists.extend(current.take().filter(is_long));
        match keyword {
            Keyword::VALUES => current = Some(List { start: bytes.start, is_table, rows: Rows::default() }),
            // The text of a view is kept as it was written.
            Keyword::CREATE => return ControlFlow::Break(()),
            _ => {}
        }
        is_table = matches!(keyword, Keyword::FROM | Keyword::JOIN) || *token == Token::Comma;
        ControlFlow::Continue(())
    });
    lists.extend(current.filter(is_long));
    lists
}

/// Recognises `(…), (…), …`, a token at a time.
#[derive(Default)]
struct Rows {
    /// The bytes of whole rows, and of the commas between those of one piece.
    pieces: Vec<Range<usize>>,
    /// Open parentheses.
    depth: usize,
    is_after_row: bool,
}

impl Rows {
    /// Returns whether the token continues the rows.
    fn add(&mut self, token: &Token, bytes: Range<usize>) -> bool {
        match (token, self.depth) {
            (Token::Whitespace(_), _) => {}
            (Token::Comma, 0) if self.is_after_row => self.is_after_row = false,
            (Token::LParen, 0) if !self.is_after_row => {
                self.depth = 1;
                if self.pieces.last().is_none_or(|piece| piece.len() >= PIECE_BYTES) {
                    self.pieces.push(bytes);
                }
            }
            (_, 0) | (Token::Placeholder(_), _) => return false,
            (Token::Word(word), _) if matches!(word.keyword, Keyword::SELECT | Keyword::VALUES | Keyword::FROM) => return false,
            (Token::LParen, _) => self.depth += 1,
            (Token::RParen, _) => {
                self.depth -= 1;
                self.is_after_row = self.depth == 0;
                if let Some(piece) = self.pieces.last_mut() {
                    piece.end = bytes.end;
                }
            }
            _ => {}
        }
        true
    }

    fn is_whole(&self) -> bool {
        self.is_after_row
    }

    fn bytes(&self) -> Range<usize> {
        self.pieces.first().zip(self.pieces.last()).map_or(0..0, |(first, last)| first.start..last.end)
    }
}

#[derive(Debug)]
struct FoldedValues;

impl TableFunctionImpl for FoldedValues {
    fn call_with_args(&self, args: TableFunctionArgs) -> Result<Arc<dyn TableProvider>> {
        let Some(state) = args.session().as_any().downcast_ref::<SessionState>() else {
            return internal_err!("{FUNCTION} needs a session's state");
        };
        // Users may call it too, with any text.
        let misused = || plan_datafusion_err!("{FUNCTION} takes the rows of VALUES as one string");
        let [Expr::Literal(text, _)] = args.exprs() else { return Err(misused()) };
        let text = text.try_as_str().flatten().filter(|text| !text.contains(EXECUTABLE_COMMENT)).ok_or_else(misused)?;
        let mut rows = Rows::default();
        let read = for_each_token(
            text,
            |token, bytes| {
                if rows.add(token, bytes) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            },
        );
        if read.is_break() || !rows.is_whole() || rows.bytes().end != text.trim_end().len() {
            return Err(misused());
        }
        let pieces = rows.pieces.into_iter().map(|piece| evaluate(state, &text[piece])).collect::<Result<Vec<_>>>()?;
        let schema = Arc::new(common_schema(&pieces)?);
        let batches = pieces.into_iter().map(|piece| {
            let columns = piece.columns().iter().zip(schema.fields());
            let columns = columns.map(|(column, field)| cast_with_options(column, field.data_type(), &STRICT));
            RecordBatch::try_new(Arc::clone(&schema), columns.collect::<Result<_, _>>()?)
        });
        // One batch, as of a short list. Several would be spread over partitions, and lose their order.
        let batch = concat_batches(&schema, &batches.collect::<Result<Vec<_>, _>>()?)?;
        Ok(Arc::new(MemTable::try_new(schema, vec![vec![batch]])?))
    }
}

/// Parses, plans and analyses some rows as any statement, and computes their values.
fn evaluate(state: &SessionState, rows: &str) -> Result<RecordBatch> {
    let sql = format!("VALUES {rows}");
    let Statement::Query(parsed) = Statement::parse(&sql).map_err(labelled)? else {
        return internal_err!("VALUES is not a query");
    };
    // Planning waits only for tables.
    let Some(plan) = identifiers::plan_statement(state, *parsed, &sql).now_or_never() else {
        return plan_err!("a long list of VALUES cannot read tables");
    };
    let LogicalPlan::Values(values) = state.analyzer().execute_and_check(plan?, state.config_options(), |_, _| {})? else {
        return internal_err!("VALUES has another plan");
    };
    let context = SimplifyContext::builder()
        .with_config_options(Arc::clone(state.config_options()))
        .with_query_execution_start_time(state.execution_props().query_execution_start_time);
    let simplifier = ExprSimplifier::new(context.build());
    let mut columns = vec![Vec::new(); values.schema.fields().len()];
    for row in values.values {
        for (column, value) in columns.iter_mut().zip(row) {
            column.push(constant(value, state, &simplifier)?);
        }
    }
    let columns = columns.into_iter().map(ScalarValue::iter_to_array).collect::<Result<Vec<ArrayRef>>>()?;
    let fields = values.schema.fields().iter().zip(&columns).map(|(field, column)| {
        let is_nullable = field.is_nullable() || column.is_nullable();
        Field::clone(field).with_data_type(column.data_type().clone()).with_nullable(is_nullable)
    });
    Ok(RecordBatch::try_new(Arc::new(Schema::new(fields.collect::<Vec<_>>())), columns)?)
}

fn constant(value: Expr, state: &SessionState, simplifier: &ExprSimplifier) -> Result<ScalarValue> {
    let computed = match value.unalias() {
        Expr::Literal(value, _) => return Ok(value),
        // Such as `DATE '2031-04-05'`. The simplifier would take several times as long.
        Expr::Cast(cast) if matches!(*cast.expr, Expr::Literal(..) | Expr::Cast(_)) => {
            return constant(*cast.expr, state, simplifier)?.cast_to(cast.field.data_type());
        }
        other => simplifier.simplify(other)?,
    };
    if let Expr::Literal(value, _) = computed {
        return Ok(value);
    }
    // It is volatile, or it fails.
    let options = arrow::array::RecordBatchOptions::new().with_row_count(Some(1));
    let row = RecordBatch::try_new_with_options(Arc::new(Schema::empty()), Vec::new(), &options)?;
    let value = state.create_physical_expr(computed, &DFSchema::empty())?.evaluate(&row)?;
    ScalarValue::try_from_array(&value.into_array(1)?, 0)
}

fn common_schema(pieces: &[RecordBatch]) -> Result<Schema> {
    let mut fields: Vec<Field> = Vec::new();
    for piece in pieces {
        let others = piece.schema_ref().fields();
        if fields.is_empty() {
            fields.extend(others.iter().map(|field| Field::clone(field)));
        }
        if others.len() != fields.len() {
            return plan_err!("VALUES has rows of {} and of {} values", fields.len(), others.len());
        }
        for (field, other) in fields.iter_mut().zip(others) {
            let common = match (field.data_type(), other.data_type()) {
                (DataType::Null, known) | (known, DataType::Null) => known.clone(),
                (a, b) if a == b => a.clone(),
                (a, b) => type_union_resolution(&[a.clone(), b.clone()])
                    .ok_or_else(|| plan_datafusion_err!("{} of VALUES has values of {a} and of {b}", field.name()))?,
            };
            field.set_data_type(common);
            field.set_nullable(field.is_nullable() || other.is_nullable());
        }
    }
    Ok(Schema::new(fields))
}
