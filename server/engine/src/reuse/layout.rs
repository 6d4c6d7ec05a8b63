//! Describes the columns of a partial aggregate, so that different aggregates over the same table can be compared and can reuse
//! each other's results.
//!
//! The description identifies table columns by name and type. The cache key of a partial aggregate ensures that equal names
//! refer to the same data.

use std::sync::Arc;

use arrow::datatypes::{DataType, Schema, SchemaRef};
use datafusion::common::tree_node::{Transformed, TreeNode as _, TreeNodeRecursion};
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::expressions::{CastExpr, Column};
use datafusion::physical_expr::utils::{collect_columns, reassign_expr_columns};
use datafusion::physical_plan::aggregates::AggregateExec;
use datafusion::physical_plan::projection::ProjectionExec;
use flightcache_aggregate::{Bucketed, Grain};
use flightcache_proto::aggregation::{Aggregation, CHECKED_SUM};

use super::key::{Digest, KeyWriter};

type Expr = Arc<dyn PhysicalExpr>;

/// Maximum decimal precision at which different aggregates may reuse each other's cached sums. A wider sum can overflow, which
/// wraps around for some clients and is an error for others.
const MAX_SHARED_DIGITS: u8 = 25;

/// The columns of an aggregate's states: first the keys, then the states of each aggregate function.
pub(crate) struct StateLayout {
    /// For each group key, the hash of its expression and its source column. The column is set only if the key is a plain
    /// column, such as `city`, or a time bucket, such as `date_trunc('day', ts)`.
    pub(crate) keys: Vec<(Digest, Option<ColumnUse>)>,
    /// For each column of accumulator state, a hash of what it computes, and its type. The two columns of an average get the
    /// same hashes as the equivalent `count` and `sum`.
    pub(crate) states: Vec<(Digest, DataType)>,
    /// Whether the aggregate reads only unmodified columns or time buckets. If so, no crafted value can make it fail or run long.
    pub(crate) is_plain: bool,
}

/// A table column, and the granularity at which a group key stores or requires its values: exactly, or in time buckets.
#[derive(Clone)]
pub(crate) struct ColumnUse {
    pub(crate) name: String,
    data_type: DataType,
    /// The size of the time buckets that are distinguished. `None` if all values are distinguished.
    pub(crate) grain: Option<Grain>,
}

/// An expression that computes a group key from the keys of a more finely grouped aggregate, such as the month from the day.
pub(crate) struct KeyFormula {
    pub(crate) expr: Expr,
    pub(crate) columns: SchemaRef,
    pub(crate) uses: Vec<ColumnUse>,
}

impl ColumnUse {
    /// Describes a column that is used with its exact values. Returns `None` if grouping can merge distinct values of the
    /// column's type, such as 0.0 and -0.0.
    pub(crate) fn exact(schema: &Schema, column: usize) -> Option<Self> {
        let field = schema.fields().get(column)?;
        let values = if let DataType::Dictionary(_, values) = field.data_type() { values } else { field.data_type() };
        let is_exact = !values.is_floating() && !values.is_nested() && !matches!(values, DataType::Interval(_) | DataType::Null);
        is_exact.then(|| Self { name: field.name().clone(), data_type: field.data_type().clone(), grain: None })
    }

    fn of_buckets(schema: &Schema, buckets: &Bucketed) -> Option<Self> {
        Some(Self { grain: Some(buckets.grain.clone()), ..Self::exact(schema, buckets.column)? })
    }

    fn serves(&self, needed: &Self) -> bool {
        let is_fine = |grain: &Grain| needed.grain.as_ref().is_some_and(|needed| grain.refines(needed));
        self.data_type == needed.data_type && self.grain.as_ref().is_none_or(is_fine)
    }
}

impl StateLayout {
    /// Describes the output columns of the partial aggregate `exec`, and returns the expression of each group key.
    /// `aggregation` is the message that `exec` was parsed from, and `columns` is its input schema.
    pub(crate) fn new(
        aggregation: &Aggregation,
        exec: &AggregateExec,
        columns: &Schema,
    ) -> Option<(Self, Vec<Option<KeyFormula>>)> {
        let inputs = exec.input().downcast_ref::<ProjectionExec>().map_or(&[][..], ProjectionExec::expr);
        let inlined = |expr: &Expr| {
            let inlined = Arc::clone(expr).transform_up(|expr| {
                let input = expr.downcast_ref::<Column>().and_then(|column| inputs.get(column.index()));
                Ok(input.map_or(Transformed::no(expr), |input| Transformed::yes(Arc::clone(&input.expr))))
            });
            Some(inlined.ok()?.data)
        };
        let mut layout = Self { keys: Vec::new(), states: Vec::new(), is_plain: true };
        let mut formulas = Vec::new();
        for (key, _) in exec.group_expr().expr() {
            let key = inlined(key)?;
            let holds = match key.downcast_ref::<Column>() {
                Some(column) => ColumnUse::exact(columns, column.index()),
                None => Bucketed::of(&key, columns).filter(|it| it.truncates).and_then(|it| ColumnUse::of_buckets(columns, &it)),
            };
            layout.is_plain &= holds.is_some();
            layout.keys.push((digest("key", std::slice::from_ref(&key), columns)?, holds));
            formulas.push(KeyFormula::new(&key, columns));
        }
        for ((said, aggregate), filter) in aggregation.aggregates.iter().zip(exec.aggr_expr()).zip(exec.filter_expr()) {
            let mut operands = aggregate.expressions().iter().chain(filter).map(inlined).collect::<Option<Vec<_>>>()?;
            let arguments = aggregate.expressions().len();
            let is_shared = !said.distinct && arguments == 1;
            let term = unwidened(operands.first()?, columns);
            layout.is_plain &= operands.iter().all(|operand| unwidened(operand, columns).children().is_empty());
            let is_summable = match term.data_type(columns).ok()? {
                DataType::Decimal128(digits, _) => digits <= MAX_SHARED_DIGITS,
                other => other.is_integer() || other == DataType::Float64,
            };
            let shared: &[&str] = match &*said.function {
                "count" if is_shared => &["count"],
                "sum" | CHECKED_SUM if is_shared && is_summable => &["sum"],
                "avg" if is_shared && is_summable => &["count", "sum"],
                _ => &[],
            };
            if !shared.is_empty() {
                operands[0] = term;
            }
            // The states of `corr` in `DataFusion` differ between grouped and ungrouped aggregation.
            let is_other = said.function == "corr" && layout.keys.is_empty();
            for (at, field) in aggregate.state_fields().ok()?.iter().enumerate() {
                let own = || format!("{} {} {arguments} {is_other} {at}", said.function, said.distinct);
                let name = shared.get(at).map_or_else(own, |name| (*name).to_owned());
                layout.states.push((digest(&name, &operands, columns)?, field.data_type().clone()));
            }
        }
        Some((layout, formulas))
    }

    /// Returns the index of a group key that holds the column `name` at a granularity fine enough for all of `uses`.
    pub(crate) fn key_for(&self, name: &str, uses: &[ColumnUse]) -> Option<usize> {
        self.keys.iter().position(|(_, holds)| {
            holds
                .as_ref()
                .is_some_and(|holds| holds.name == name && uses.iter().all(|needed| needed.name != name || holds.serves(needed)))
        })
    }
}

impl KeyFormula {
    fn new(key: &Expr, table: &Schema) -> Option<Self> {
        let mut uses = Vec::new();
        key.apply(|part| {
            if let Some(buckets) = Bucketed::of(part, table) {
                uses.push(ColumnUse::of_buckets(table, &buckets));
                return Ok(TreeNodeRecursion::Jump);
            }
            uses.extend(part.downcast_ref::<Column>().map(|column| ColumnUse::exact(table, column.index())));
            Ok(TreeNodeRecursion::Continue)
        })
        .ok()?;
        let columns = Arc::new(table.project(&read_by(key)).ok()?);
        let expr = reassign_expr_columns(Arc::clone(key), &columns).ok()?;
        Some(Self { expr, columns, uses: uses.into_iter().collect::<Option<_>>()? })
    }
}

/// Strips widening casts from the integer argument of an aggregate. This does not change a `count`, and does not make a `sum`
/// less exact.
fn unwidened(expr: &Expr, columns: &Schema) -> Expr {
    let widens = |cast: &&CastExpr| {
        let from = cast.expr().data_type(columns).unwrap_or(DataType::Null);
        from.is_integer()
            && (*cast.cast_type() == DataType::Float64 || (cast.cast_type().is_integer() && cast.is_bigger_cast(&from)))
    };
    expr.downcast_ref::<CastExpr>().filter(widens).map_or_else(|| Arc::clone(expr), |cast| unwidened(cast.expr(), columns))
}

fn read_by(expr: &Expr) -> Vec<usize> {
    let mut read: Vec<usize> = collect_columns(expr).iter().map(Column::index).collect();
    read.sort_unstable();
    read.dedup();
    read
}

fn digest(function: &str, operands: &[Expr], columns: &Schema) -> Option<Digest> {
    let mut key = KeyWriter::default();
    key.bytes(function.as_bytes());
    for operand in operands {
        key.bytes(&flightcache_datafusion::aggregate::canonical(operand, columns)?);
        key.bytes(operand.data_type(columns).ok()?.to_string().as_bytes());
        let mut read: Vec<_> = read_by(operand).into_iter().map(|at| columns.field(at)).collect();
        read.sort_unstable_by_key(|field| field.name());
        key.number(read.len() as u64);
        for field in read {
            key.bytes(field.name().as_bytes());
            key.bytes(field.data_type().to_string().as_bytes());
        }
    }
    Some(key.digest())
}
