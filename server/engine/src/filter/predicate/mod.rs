//! Filters over a scan's columns, as lists of conjuncts.
//!
//! ```text
//!  SQL text, or flightcache.v1.Predicate --planner.rs--> Predicate --> Conjunct: an expression, and its ConjunctShape
//! ```
//!
//! `proof.rs` finds the conjuncts that statistics prove true for a whole row group. `scan/filter.rs` evaluates the others.
//!
//! Reading order: [`Predicate`], `conjunct`, `shape`, `proof`, `planner`.
//!
//! Tests: `server/engine/src/filter/predicate/tests.rs`, `server/tests/it/pushdown.rs`, `ci/tests/test_statistics.py`,
//! `ci/tests/test_pruning.py`.

mod conjunct;
mod planner;
mod proof;
mod pruning;
mod shape;
#[cfg(test)]
mod tests;

use std::sync::{Arc, OnceLock};

use arrow::array::{ArrayRef, BooleanArray};
use arrow::buffer::BooleanBuffer;
use arrow::compute::filter;
use arrow::datatypes::{Field, SchemaRef};
use chrono::DateTime;
use datafusion::common::tree_node::{TreeNode as _, TreeNodeRecursion};
use datafusion::common::{DFSchema, DataFusionError, ScalarValue};
use datafusion::logical_expr::utils::split_conjunction_owned;
use datafusion::logical_expr::{BinaryExpr, Expr, Operator, Volatility};
use datafusion::physical_expr::utils::reassign_expr_columns;
use datafusion::physical_expr::{PhysicalExpr, conjunction};
use datafusion::sql::sqlparser::ast::{BinaryOperator, Expr as SqlExpr};
use flightcache_datafusion::error::{from_datafusion, sources};
use flightcache_datafusion::fields::{FieldColumns, FieldPath};
use flightcache_datafusion::monotone::prunable;
use flightcache_datafusion::predicate::{TypedPredicate, key_set_of};
use flightcache_dialect::parse_expression;
use flightcache_piece::expand_mask;
use flightcache_proto::{Error, ErrorKind, Result, ScanRequest};

pub(crate) use self::conjunct::Conjunct;
use self::conjunct::referenced_columns;
pub(crate) use self::planner::{FilterPlanner, on_deep_stack};
use self::planner::{check_size, read_parts};
pub(super) use self::pruning::{NanMatches, Pruning};
pub(crate) use self::shape::ConjunctShape;
pub use self::shape::only_compares;
use super::open_ended::is_open_ended;
use crate::guard;

/// Maximum number of operators in an expression that fits the 2 MiB stack of a Tokio thread.
const SHALLOW_OPERATORS: usize = 64;
/// Maximum number of conjuncts into which a filter is split; any further operands stay joined by `AND`. A request's filter,
/// predicate and hints together have at most 64 conjuncts, one for each bit of [`Predicate::proven`].
const MAX_CONJUNCTS: usize = 24;
/// Maximum number of operators in a filter that is simplified without time and memory limits. Simplifying such a short filter
/// is fast, even if each operator doubles its size.
const UNGUARDED_OPERATORS: usize = 16;
/// A simplified filter may be at most twice its original size plus this many bytes. The limit is needed because the filter is
/// then stored in the scan's plan, where the memory limit for simplification no longer applies.
const MAX_GROWTH_BYTES: usize = 4 << 20;
const NODE_BYTES: usize = 512;
/// Maximum number of hints (optional filters from joins and top-k) in a predicate. Further hints are ignored.
const MAX_HINTS: usize = 16;

/// A filter that is bound to a table's columns.
pub(crate) struct Predicate {
    /// The conjuncts in the order in which they were written, with the optional filters from joins and top-k last.
    conjuncts: Vec<Arc<Conjunct>>,
    table: SchemaRef,
    /// The table columns that the filter refers to, in ascending order.
    columns: Vec<usize>,
    depends_on_time: bool,
    announced: OnceLock<Arc<dyn PhysicalExpr>>,
    pruning: OnceLock<Option<Pruning>>,
    /// Per-statement state that decides whether to also group by the filter's columns, so that cached aggregates can serve
    /// other filters. All scans of a statement share this state, and the first scan that aggregates initializes it.
    pub(crate) family: OnceLock<Box<dyn std::any::Any + Send + Sync>>,
}

/// Binds expressions to a table.
#[derive(Clone, Copy)]
struct Binder<'a> {
    planner: &'a FilterPlanner,
    table: &'a SchemaRef,
    /// The value of `now()` for the whole scan, in microseconds since 1970.
    asked_at_us: i64,
    /// Whether the expressions may nest too deeply for a thread's regular stack. If so, the caller has switched to a larger
    /// stack.
    is_deep: bool,
    /// Whether the filter was given as SQL text, in which case arithmetic overflow is always an error. A serialized predicate
    /// instead states the overflow behavior of each operation, so that the server behaves like the client's query plan.
    is_text: bool,
}

impl Binder<'_> {
    /// Binds filter expressions to `columns`, which must start with the table's columns. Any nested field that the expressions
    /// use is appended to `columns`.
    fn predicate(self, exact: Option<Expr>, hints: Vec<Expr>, columns: &mut FieldColumns) -> Result<Predicate> {
        let depends_on_time = exact.iter().chain(&hints).any(depends_on_time);
        for column in exact.iter().chain(&hints).flat_map(Expr::column_refs) {
            columns.add(&column.name);
        }
        let table = columns.schema();
        let mut simplified = |expr: Expr| {
            let simplified = Binder { table: &table, ..self }.simplified(expr)?;
            split(simplified)
                .into_iter()
                .map(|expr| columns.logical(expr).map_err(|e| of_expression(&e)))
                .collect::<Result<Vec<_>>>()
        };
        let exact = exact.map(&mut simplified).transpose()?.unwrap_or_default();
        let mut simplified_hints = Vec::new();
        for hint in hints.into_iter().take(MAX_HINTS) {
            simplified_hints.extend(if key_set_of(&hint).is_some() { vec![hint] } else { simplified(hint)? });
        }
        let table = columns.schema();
        let all = exact
            .into_iter()
            .map(|expr| (expr, false))
            .chain(simplified_hints.into_iter().take(MAX_HINTS).map(|hint| (hint, true)));
        let may_fail = |column: &usize| columns.path_of(*column).is_some_and(FieldPath::may_fail);
        let conjuncts =
            all.map(|(expr, is_hint)| Conjunct::new(Binder { table: &table, ..self }, expr, is_hint, may_fail).map(Arc::new));
        Ok(Predicate::new(conjuncts.collect::<Result<_>>()?, table, depends_on_time))
    }

    fn simplified(self, expr: Expr) -> Result<Expr> {
        if expr.is_volatile() {
            return Err(Error::invalid("volatile functions are not allowed"));
        }
        let (_, schema) = referenced_columns(&expr, self.table)?;
        let asked_at = DateTime::from_timestamp_micros(self.asked_at_us).unwrap_or_default();
        let max_bytes = 2 * weight_bytes(&expr) + MAX_GROWTH_BYTES;
        let simplified = self.planner.simplified(expr, &Arc::new(schema), asked_at, self.is_text);
        let simplified = simplified.map_err(|e| of_expression(&e))?;
        match weight_bytes(&simplified) {
            bytes if bytes > max_bytes => {
                let message = format!("it takes {bytes} bytes once its constants are computed; at most {max_bytes} are kept");
                Err(Error::new(ErrorKind::ResourceExhausted, message))
            }
            _ => Ok(simplified),
        }
    }
}

impl Predicate {
    pub(crate) fn new(conjuncts: Vec<Arc<Conjunct>>, table: SchemaRef, depends_on_time: bool) -> Self {
        let mut columns: Vec<usize> = conjuncts.iter().flat_map(|conjunct| conjunct.columns()).copied().collect();
        columns.sort_unstable();
        columns.dedup();
        Self {
            conjuncts,
            table,
            columns,
            depends_on_time,
            announced: OnceLock::new(),
            pruning: OnceLock::new(),
            family: OnceLock::new(),
        }
    }

    /// Parses a SQL boolean expression over `columns`, and adds the nested fields that it tests to `columns`.
    pub(crate) fn parse(planner: &FilterPlanner, sql: &str, columns: &mut FieldColumns, asked_at_us: i64) -> Result<Self> {
        let table = &columns.table();
        let operators = check_size(sql)?;
        let is_deep = operators > SHALLOW_OPERATORS;
        let parse = || {
            let schema = DFSchema::try_from(Arc::clone(table));
            let expr =
                schema.and_then(|schema| planner.logical(parse_expression(sql)?, &schema)).map_err(|e| of_expression(&e))?;
            Binder { planner, table, asked_at_us, is_deep, is_text: true }.predicate(Some(expr), Vec::new(), columns)
        };
        guarded_if(may_be_open_ended(sql, operators), sql.len(), || on_stack(is_deep, parse))
            .map_err(|e| e.about(format!("filter {sql:?}")))
    }

    /// Like `parse`, for a `flightcache.v1.Predicate`. Uses `typed` if it is given, and otherwise decodes `bytes`.
    pub(crate) fn read(
        planner: &FilterPlanner,
        bytes: &[u8],
        typed: Option<&TypedPredicate>,
        columns: &mut FieldColumns,
        asked_at_us: i64,
    ) -> Result<Self> {
        let table = &columns.table();
        let (exact, hints) = read_parts(bytes, typed)?;
        let is_deep = exact.iter().chain(&hints).any(may_be_deep);
        let needs_guard = is_deep || exact.iter().chain(&hints).any(is_open_ended);
        let read = || Binder { planner, table, asked_at_us, is_deep, is_text: false }.predicate(exact, hints, columns);
        guarded_if(needs_guard, typed.map_or(bytes.len(), TypedPredicate::estimated_bytes), || on_stack(is_deep, read))
            .map_err(|e| e.about("predicate"))
    }

    /// Returns whether a request treats as text any of the partition `columns` that a sample of paths gave another type.
    pub(crate) fn takes_for_text(request: &ScanRequest, columns: &[Field]) -> bool {
        // The sample has all values of the outermost key.
        let mut numbers = columns.iter().skip(1).filter(|key| key.data_type().is_integer());
        if request.filter.as_deref().is_some_and(|sql| sql.contains('\'') && numbers.any(|key| planner::shows_type_of(key, sql)))
        {
            return true;
        }
        let Some(bytes) = &request.predicate else { return false };
        let is_text = |expr: &Expr| matches!(expr, Expr::Literal(ScalarValue::Utf8(_), _));
        let has_other_type = |expr: &Expr| {
            expr.try_as_col()
                .is_some_and(|column| columns.iter().any(|it| *it.name() == column.name && !it.data_type().is_string()))
        };
        let compares = |expr: &Expr| match expr {
            Expr::BinaryExpr(BinaryExpr { left, right, .. }) => {
                has_other_type(left) && is_text(right) || is_text(left) && has_other_type(right)
            }
            Expr::InList(list) => has_other_type(&list.expr) && list.list.iter().any(is_text),
            _ => false,
        };
        let Ok((exact, hints)) = read_parts(bytes, None) else { return false };
        exact.iter().chain(&hints).any(|part| part.exists(|expr| Ok(compares(expr))).unwrap_or(false))
    }

    /// Returns the conjuncts of a request's filter and predicate that can be bound to these columns alone.
    pub(super) fn conjuncts_over(
        planner: &FilterPlanner,
        request: &ScanRequest,
        columns: &SchemaRef,
        asked_at_us: i64,
    ) -> Vec<Self> {
        let (exact, hints) = request.predicate.as_deref().and_then(|bytes| read_parts(bytes, None).ok()).unwrap_or_default();
        let text = request.filter.as_deref().and_then(|sql| Some((sql, check_size(sql).ok()?)));
        let needs_guard = text.is_some_and(|(sql, operators)| may_be_open_ended(sql, operators))
            || exact.iter().chain(&hints).any(is_open_ended);
        let bind = || {
            let Ok(schema) = DFSchema::try_from(Arc::clone(columns)) else { return Vec::new() };
            let mut conjuncts: Vec<Expr> = exact.into_iter().chain(hints).flat_map(split_conjunction_owned).collect();
            let first_of_text = conjuncts.len();
            let mut left: Vec<SqlExpr> = text.and_then(|(sql, _)| parse_expression(sql).ok()).into_iter().collect();
            while let Some(expr) = left.pop() {
                match expr {
                    SqlExpr::BinaryOp { left: a, op: BinaryOperator::And, right: b } => left.extend([*a, *b]),
                    SqlExpr::Nested(inner) => left.push(*inner),
                    other => conjuncts.extend(planner.logical(other, &schema)),
                }
            }
            let binder = |at| Binder { planner, table: columns, asked_at_us, is_deep: true, is_text: at >= first_of_text };
            let bind = |(at, expr)| binder(at).predicate(Some(expr), Vec::new(), &mut FieldColumns::closed(columns)).ok();
            conjuncts.into_iter().enumerate().filter_map(bind).collect()
        };
        let bytes = request.filter.as_ref().map_or(0, String::len) + request.predicate.as_deref().map_or(0, <[u8]>::len);
        // Ignore errors here: the scan itself reports them.
        guarded_if(needs_guard, bytes, || Ok(on_deep_stack(bind))).unwrap_or_default()
    }

    /// Combines a request's SQL filter (`self`) and its serialized predicate (`other`) with `AND`. `self` must have no dynamic
    /// filters, and `other` must have been bound after `self`.
    pub(crate) fn and(mut self, other: Self) -> Self {
        self.conjuncts.extend(other.conjuncts);
        Self::new(self.conjuncts, other.table, self.depends_on_time || other.depends_on_time)
    }

    /// Returns the conjuncts. A row matches if all of them are true.
    pub(crate) fn conjuncts(&self) -> &[Arc<Conjunct>] {
        &self.conjuncts
    }

    /// Returns the conjuncts that must still be evaluated in a row group. `proven` is the bit set from [`Predicate::proven`],
    /// which marks the conjuncts that statistics show to be true for every row.
    pub(crate) fn unproven(&self, proven: u64) -> impl Iterator<Item = &Arc<Conjunct>> {
        self.conjuncts.iter().enumerate().filter(move |(at, _)| proven >> at & 1 == 0).map(|(_, conjunct)| conjunct)
    }

    /// Returns the conjuncts over the whole table's schema, unless there are hints or deeply nested expressions.
    pub(crate) fn exact_conjuncts(&self) -> Option<Vec<Arc<dyn PhysicalExpr>>> {
        let over_table = |conjunct: &Arc<Conjunct>| reassign_expr_columns(Arc::clone(conjunct.physical()), &self.table).ok();
        if self.has_hints() || self.is_deep() { None } else { self.conjuncts.iter().map(over_table).collect() }
    }

    /// Returns whether any conjunct comes from a join or a top-k.
    pub(crate) fn has_hints(&self) -> bool {
        self.conjuncts.iter().any(|conjunct| conjunct.is_hint())
    }

    /// Returns whether the filter's result may depend on when it is evaluated, as in `ts > now()`.
    pub(crate) fn depends_on_time(&self) -> bool {
        self.depends_on_time
    }

    /// Returns the table columns that the filter refers to, in ascending order.
    pub(crate) fn columns(&self) -> &[usize] {
        &self.columns
    }

    /// Returns the expression that is tested against statistics, over the whole table's schema. It is true for at least all
    /// matching rows.
    pub(crate) fn announced(&self) -> &Arc<dyn PhysicalExpr> {
        self.announced.get_or_init(|| {
            // Dropping a conjunct that cannot be rebound is safe: the expression only prunes less.
            let over_table = |conjunct: &Arc<Conjunct>| reassign_expr_columns(Arc::clone(conjunct.physical()), &self.table).ok();
            on_stack(self.is_deep(), || prunable(conjunction(self.conjuncts.iter().filter_map(over_table)), &self.table))
        })
    }

    /// Returns the test that rules out row groups by their statistics, or `None` if the filter cannot prune.
    pub(super) fn pruning(&self) -> Option<&Pruning> {
        self.pruning.get_or_init(|| on_stack(self.is_deep(), || Pruning::new(self))).as_ref()
    }

    fn is_deep(&self) -> bool {
        self.conjuncts.iter().any(|conjunct| conjunct.is_deep())
    }

    /// Returns a mask of the rows for which the filter is true. `arrays` are the columns of [`Predicate::columns`], in that order
    /// and in the table's types.
    ///
    /// The evaluation order is the same as in a scan. Simple comparisons run first. A condition that can fail then runs only on
    /// the rows that passed those comparisons and all earlier conditions.
    pub(crate) fn evaluate(&self, arrays: &[ArrayRef], rows: usize) -> Result<BooleanArray> {
        let mut conjuncts: Vec<_> = self.conjuncts.iter().collect();
        conjuncts.sort_by_key(|conjunct| conjunct.shape().can_fail());
        let mut mask = BooleanBuffer::new_set(rows);
        for conjunct in conjuncts {
            let left = BooleanArray::new(mask.clone(), None);
            let own = self.columns.iter().zip(arrays).filter(|(column, _)| conjunct.columns().contains(column));
            let own = own.map(|(_, array)| filter(array, &left)).collect::<Result<_, _>>();
            let own = own.map_err(|e| Error::internal(format!("filtering rows: {e}")))?;
            let matching = guarded_if(conjunct.is_open_ended(), 0, || conjunct.evaluate(own, left.true_count()))?;
            mask = expand_mask(&mask, &matching);
        }
        Ok(BooleanArray::new(mask, None))
    }
}

/// Splits a conjunction into at most `MAX_CONJUNCTS` operands, from left to right.
fn split(expr: Expr) -> Vec<Expr> {
    let mut conjuncts = Vec::new();
    let mut left_over = vec![expr];
    while let Some(expr) = left_over.pop() {
        match expr {
            Expr::BinaryExpr(BinaryExpr { left, op: Operator::And, right })
                if conjuncts.len() + left_over.len() + 2 <= MAX_CONJUNCTS =>
            {
                left_over.extend([*right, *left]);
            }
            other => conjuncts.push(other),
        }
    }
    conjuncts
}

fn may_be_deep(expr: &Expr) -> bool {
    let mut expressions = 0;
    let _ = expr.apply(|_| {
        expressions += 1;
        Ok(if expressions > SHALLOW_OPERATORS { TreeNodeRecursion::Stop } else { TreeNodeRecursion::Continue })
    });
    expressions > SHALLOW_OPERATORS
}

/// Returns whether a SQL filter must be bound under time and memory limits. A short filter without function calls, lists or
/// patterns is always cheap to bind.
fn may_be_open_ended(sql: &str, operators: usize) -> bool {
    operators > UNGUARDED_OPERATORS || sql.contains(['(', '[', '{', '~'])
}

/// Estimates the bytes that an expression takes in a plan.
fn weight_bytes(expr: &Expr) -> usize {
    let mut bytes = 0;
    let _ = expr.apply(|expr| {
        bytes += expr.as_literal().map_or(NODE_BYTES, ScalarValue::size);
        Ok(TreeNodeRecursion::Continue)
    });
    bytes
}

fn guarded_if<T>(needs_guard: bool, bytes: usize, work: impl FnOnce() -> Result<T>) -> Result<T> {
    if needs_guard { guard::confine("the filter", bytes, work) } else { work() }
}

fn on_stack<T>(is_deep: bool, work: impl FnOnce() -> T) -> T {
    if is_deep { on_deep_stack(work) } else { work() }
}

fn depends_on_time(expr: &Expr) -> bool {
    let is_unstable =
        |expr: &Expr| matches!(expr, Expr::ScalarFunction(call) if call.func.signature().volatility != Volatility::Immutable);
    // The walk fails only if the closure fails, which it never does.
    expr.exists(|expr| Ok(is_unstable(expr))).unwrap_or(true)
}

/// Converts the error of a request's filter or aggregate.
/// An error that the libraries call internal or unsupported becomes `InvalidRequest`, as the request's expression caused it.
pub(crate) fn of_expression(error: &DataFusionError) -> Error {
    let mut caused = from_datafusion(error);
    let is_ours = sources(error).any(<dyn std::error::Error>::is::<Error>);
    if !is_ours && matches!(caused.kind, ErrorKind::Internal | ErrorKind::Unsupported) {
        caused.kind = ErrorKind::InvalidRequest;
    }
    caused
}
