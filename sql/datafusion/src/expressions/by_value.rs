//! Evaluates a costly, deterministic expression of one operand once for each distinct value of that operand.
//!
//! The operand is usually a column, as in `upper(trim(city)) || '!'`. It may also be a part with fewer values than its column, as
//! the day is in `strftime(CAST(seen AS DATE), '%B')`. A [`ValueCache`] finds the values, so they may come from a join as well as
//! from a scan.

use std::fmt;
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use datafusion::common::Result;
use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::logical_expr::{ColumnarValue, Operator};
use datafusion::physical_expr::expressions::{
    BinaryExpr, CaseExpr, CastExpr, Column, InListExpr, IsNotNullExpr, IsNullExpr, LikeExpr, Literal, NotExpr, TryCastExpr,
};
use datafusion::physical_expr::{PhysicalExpr, ScalarFunctionExpr};
use flightcache_frontend::markers::Marker;
use flightcache_grouping::ValueCache;
use parking_lot::Mutex;

use super::checked::Operation;

type Expr = Arc<dyn PhysicalExpr>;
/// Prepares an expression over the given columns for its evaluation on all rows.
type Prepare = fn(&Expr, &Schema) -> Expr;

/// Maximum number of nodes of an expression that is rewritten. This bounds the depth of recursion and the number of caches.
const MAX_NODES: usize = 200;
/// Minimum number of rows in a batch whose values are looked up.
const MIN_ROWS: usize = 64;
/// Space-separated names of the functions of texts and times that cost no more than a look-up of their argument.
const CHEAP_FUNCTIONS: &str = "ascii bit_length character_length coalesce ends_with greatest least make_array named_struct nullif octet_length starts_with struct";

/// Rewrites an expression so that its costly parts run once for each value, and passes the result and each such part through
/// `prepare`. The result caches values until it is dropped, so it must not outlive its statement.
pub fn by_value(expr: &Expr, schema: &Schema, prepare: Prepare) -> Expr {
    let mut nodes = 0;
    let is_large = expr.exists(|_| {
        nodes += 1;
        Ok(nodes > MAX_NODES)
    });
    let rewrite = |part: Expr| {
        // The body of a lambda has other columns than `schema`.
        if !is_plain(&part) {
            return Ok(Transformed::new(part, false, TreeNodeRecursion::Jump));
        }
        Ok(ByValue::of(&part, schema, prepare).map_or(Transformed::no(part), |cached| Transformed::yes(Arc::new(cached) as Expr)))
    };
    let rewritten = matches!(is_large, Ok(false)).then(|| Arc::clone(expr).transform_down(rewrite).ok()).flatten();
    prepare(rewritten.as_ref().map_or(expr, |rewritten| &rewritten.data), schema)
}

/// Returns whether an expression is evaluated once for each value of its operand.
pub fn is_by_value(expr: &Expr) -> bool {
    expr.is::<ByValue>()
}

/// Returns whether the result of a node for a row depends only on the results of its children for that row.
fn is_plain(expr: &Expr) -> bool {
    (expr.is::<ScalarFunctionExpr>() && !expr.is_volatile_node())
        || is_cast(expr)
        || expr.is::<Literal>()
        || expr.is::<BinaryExpr>()
        || expr.is::<CaseExpr>()
        || expr.is::<InListExpr>()
        || expr.is::<IsNullExpr>()
        || expr.is::<IsNotNullExpr>()
        || expr.is::<LikeExpr>()
        || expr.is::<NotExpr>()
}

fn is_cast(expr: &Expr) -> bool {
    expr.is::<CastExpr>() || expr.is::<TryCastExpr>()
}

fn has_type(expr: &Expr, schema: &Schema, test: fn(&DataType) -> bool) -> bool {
    expr.data_type(schema).is_ok_and(|data_type| test(&data_type))
}

/// Returns whether a node, apart from its children, usually costs more than a look-up.
pub fn is_costly(expr: &Expr, schema: &Schema) -> bool {
    if let Some(call) = expr.downcast_ref::<ScalarFunctionExpr>() {
        let is_text_or_time = |of: &DataType| of.is_string() || of.is_binary() || of.is_temporal();
        !CHEAP_FUNCTIONS.split(' ').any(|name| name == call.name())
            && Operation::of_physical(expr).is_none()
            && Marker::of_physical(expr).is_none()
            && call.args().iter().chain([expr]).any(|part| has_type(part, schema, is_text_or_time))
    } else if let Some(binary) = expr.downcast_ref::<BinaryExpr>() {
        matches!(binary.op(), Operator::RegexMatch | Operator::RegexIMatch | Operator::RegexNotMatch | Operator::RegexNotIMatch)
    } else if is_cast(expr) {
        has_type(expr, schema, DataType::is_string) != has_type(expr.children()[0], schema, DataType::is_string)
    } else {
        expr.is::<LikeExpr>()
    }
}

/// Returns whether a part of an expression is a better operand than anything within it: a column, a value out of a nested column,
/// or a truncated timestamp.
fn is_operand(expr: &Expr, schema: &Schema) -> bool {
    let children = expr.children();
    let truncates = match expr.downcast_ref::<ScalarFunctionExpr>() {
        Some(call) => matches!(call.name(), "date_bin" | "date_part" | "date_trunc"),
        None => is_cast(expr) && has_type(expr, schema, |to| *to == DataType::Date32),
    };
    let is_timestamp = |of: &DataType| matches!(of, DataType::Timestamp(..));
    let is_of_date = |time: &Expr| is_cast(time) && has_type(time.children()[0], schema, |of| *of == DataType::Date32);
    expr.is::<Column>()
        || children.iter().any(|child| child.is::<Column>() && has_type(child, schema, DataType::is_nested))
        || (truncates && children.iter().any(|child| has_type(child, schema, is_timestamp) && !is_of_date(child)))
}

/// Finds the only operand below `expr`, and sets `has_costly` if a costly node lies above it. Returns false if there are several
/// operands, or if a node is not plain.
fn find_operand<'a>(expr: &'a Expr, schema: &Schema, operand: &mut Option<&'a Expr>, has_costly: &mut bool) -> bool {
    *has_costly = *has_costly || is_costly(expr, schema);
    is_plain(expr)
        && expr.children().into_iter().all(|child| {
            if is_operand(child, schema) {
                *operand.get_or_insert(child) == child && matches!(child.exists(|part| Ok(part.is_volatile_node())), Ok(false))
            } else {
                find_operand(child, schema, operand, has_costly)
            }
        })
}

struct ByValue {
    /// The expression that this node replaces, which is only displayed.
    original: Expr,
    operand: Expr,
    /// The expression over `schema`, whose only column holds the values of `operand`.
    function: Expr,
    schema: SchemaRef,
    field: FieldRef,
    /// The caches that no thread uses at the moment. The lock is held only to take a cache or to return it. An error, a panic or
    /// the stop of the statement drops the cache that is in use.
    idle: Mutex<Vec<ValueCache>>,
}

impl ByValue {
    fn of(expr: &Expr, schema: &Schema, prepare: Prepare) -> Option<Self> {
        let mut operand = None;
        let mut has_costly = false;
        let is_supported = |operand: &&Expr| has_type(operand, schema, ValueCache::supports);
        let is_found = find_operand(expr, schema, &mut operand, &mut has_costly);
        let operand = operand.filter(|_| is_found && has_costly).filter(is_supported).or_else(|| {
            let variable: Vec<&Expr> = expr.children().into_iter().filter(|child| !child.is::<Literal>()).collect();
            variable.first().copied().filter(|_| variable.len() == 1 && is_costly(expr, schema)).filter(is_supported)
        })?;
        let function = Arc::clone(expr).transform_down(|part| {
            Ok(if part == Arc::clone(operand) {
                Transformed::yes(Arc::new(Column::new("", 0)) as Expr)
            } else {
                Transformed::no(part)
            })
        });
        let values =
            Arc::new(Schema::new(vec![Field::clone(&*operand.return_field(schema).ok()?).with_name("").with_nullable(true)]));
        Some(Self {
            original: Arc::clone(expr),
            operand: Arc::clone(operand),
            function: prepare(&function.ok()?.data, &values),
            schema: values,
            field: expr.return_field(schema).ok()?,
            idle: Mutex::default(),
        })
    }

    fn compute(&self, values: ArrayRef) -> Result<ArrayRef> {
        let rows = values.len();
        self.function.evaluate(&RecordBatch::try_new(Arc::clone(&self.schema), vec![values])?)?.into_array_of_size(rows)
    }
}

impl PhysicalExpr for ByValue {
    fn evaluate(&self, batch: &RecordBatch) -> Result<ColumnarValue> {
        let values = self.operand.evaluate(batch)?.into_array_of_size(batch.num_rows())?;
        if values.len() >= MIN_ROWS {
            let idle = || self.idle.lock();
            let mut cache = idle().pop().unwrap_or_default();
            // The rows themselves decide on an error, because `AND` and `OR` skip operands depending on the whole batch.
            if let Ok(results) = cache.evaluate(&values, &|values| self.compute(values)) {
                idle().push(cache);
                return Ok(results.into());
            }
        }
        self.compute(values).map(ColumnarValue::Array)
    }

    fn return_field(&self, _: &Schema) -> Result<FieldRef> {
        Ok(Arc::clone(&self.field))
    }

    fn children(&self) -> Vec<&Expr> {
        vec![&self.operand]
    }

    fn with_new_children(self: Arc<Self>, mut children: Vec<Expr>) -> Result<Expr> {
        Ok(Arc::new(Self {
            original: Arc::clone(&self.original),
            operand: children.swap_remove(0),
            function: Arc::clone(&self.function),
            schema: Arc::clone(&self.schema),
            field: Arc::clone(&self.field),
            idle: Mutex::default(),
        }))
    }

    fn fmt_sql(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.original.fmt_sql(f)
    }
}

flightcache_dialect::identified_by!(ByValue, |expr| (&expr.operand, &expr.function));

impl fmt::Debug for ByValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ByValue").field(&self.operand).field(&self.function).finish()
    }
}

impl fmt::Display for ByValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.original, f)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use arrow::array::{Int64Array, StringArray, TimestampSecondArray};
    use datafusion::common::DFSchema;
    use datafusion::logical_expr::{Volatility, create_udf};
    use datafusion::prelude::SessionContext;

    use super::*;

    /// Checks that the rewrite keeps the values of an expression over 1,000 rows. Returns the number of values that the function
    /// `seen` received.
    fn seen(sql: &str, volatility: Volatility) -> usize {
        let texts: StringArray = (0..1_000).map(|row| [Some("1"), Some("22"), Some("x"), None][row % 4]).collect();
        let rows = RecordBatch::try_from_iter([
            ("id", Arc::new(Int64Array::from_iter_values(0..1_000)) as ArrayRef),
            ("word", Arc::new(texts)),
            ("hourly", Arc::new(TimestampSecondArray::from_iter_values((0..1_000).map(|hour| hour * 3_600)))),
        ])
        .unwrap();
        let count = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&count);
        let function = move |arguments: &[ColumnarValue]| {
            counted.fetch_add(arguments[0].to_array(1)?.len(), Ordering::Relaxed);
            Ok(arguments[0].clone())
        };
        let context = SessionContext::new();
        context.register_udf(create_udf("seen", vec![DataType::Utf8], DataType::Utf8, volatility, Arc::new(function)));
        let schema = DFSchema::try_from(rows.schema()).unwrap();
        let expr = context.create_physical_expr(context.parse_sql_expr(sql, &schema).unwrap(), &schema).unwrap();
        let values = |expr: &Expr| expr.evaluate(&rows).unwrap().into_array(1_000).unwrap();
        let expected = values(&expr);
        count.store(0, Ordering::Relaxed);
        assert_eq!(*values(&by_value(&expr, &rows.schema(), |expr, _| Arc::clone(expr))), *expected, "{sql}");
        count.load(Ordering::Relaxed)
    }

    #[test]
    fn a_function_runs_once_for_each_value_that_reaches_it() {
        for (sql, count) in [
            ("concat(seen(word), '!', word)", 4),
            ("length(seen(word)) + id", 4),
            ("CASE WHEN id % 4 < 2 THEN CAST(seen(word) AS INT) END", 2),
            ("CASE WHEN word <> 'x' THEN CAST(seen(word) AS INT) ELSE 0 END", 2),
            ("seen(to_char(CAST(hourly AS DATE), '%d'))", 42),
            ("seen(concat(word, id % 8))", 8),
        ] {
            assert_eq!(seen(sql, Volatility::Immutable), count, "{sql}");
        }
    }

    #[test]
    fn a_volatile_function_runs_for_each_row() {
        assert_eq!(seen("upper(seen(word))", Volatility::Volatile), 1_000);
    }
}
