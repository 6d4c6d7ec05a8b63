//! Converts an `Aggregation` from the wire into a partial `AggregateExec`.

use std::sync::{Arc, LazyLock};

use arrow::datatypes::{DataType, FieldRef, Schema, SchemaRef};
use datafusion::common::{DFSchema, DataFusionError, ScalarValue};
use datafusion::execution::SessionState;
use datafusion::execution::session_state::SessionStateBuilder;
use datafusion::logical_expr::Expr;
use datafusion::logical_expr::type_coercion::functions::fields_with_udf;
use datafusion::physical_expr::PhysicalExpr;
use datafusion::physical_expr::aggregate::{AggregateExprBuilder, AggregateFunctionExpr};
use datafusion::physical_expr::expressions::{Literal, lit};
use datafusion::physical_plan::ExecutionPlan;
use datafusion::physical_plan::aggregates::{AggregateExec, AggregateMode, PhysicalGroupBy};
use datafusion::physical_plan::projection::ProjectionExec;
use flightcache_frontend::schema;
use flightcache_proto::aggregation::{Aggregate, Aggregation, version_of};
use flightcache_proto::predicate::Expression;
use flightcache_proto::{Error, ErrorKind, Result};

use super::{BUILT_IN, version};
use crate::wire::predicate::Reader;

/// Maximum number of centroids of a t-digest. Each group allocates all of its centroids up front.
const MAX_CENTROIDS: i64 = 10_000;

/// The session that plans expressions. It needs no registered functions, because an expression holds the functions it calls.
static PLANNER: LazyLock<SessionState> = LazyLock::new(|| SessionStateBuilder::new().build());

/// A rewrite that is applied to an expression over the given schema before the expression is planned.
pub type ExprRewrite<'a> = &'a dyn Fn(Expr, &DFSchema) -> Result<Expr, DataFusionError>;

/// Builds the partial aggregate that `aggregation` describes over `rows`, rewriting each expression with `bound`.
///
/// `rows` must have the columns that the aggregation reads. Fails if the states would have other types than the aggregation
/// declares.
pub fn read(aggregation: &Aggregation, rows: Arc<dyn ExecutionPlan>, bound: ExprRewrite<'_>) -> Result<AggregateExec> {
    let mut reader = ExpressionReader { reader: Reader::new(aggregation.values.as_ref())?, over: columns(rows.schema())?, bound };
    let inputs = aggregation.inputs.iter().enumerate();
    let inputs = inputs.map(|(at, input)| Ok((reader.read(Some(input))?, at.to_string()))).collect::<Result<Vec<_>>>()?;
    // Without inputs, skip the projection: it would have no column from which to count rows.
    let rows = if inputs.is_empty() { rows } else { Arc::new(ProjectionExec::try_new(inputs, rows).map_err(invalid)?) };
    let schema = rows.schema();
    reader.over = columns(Arc::clone(&schema))?;
    let groups = aggregation.groups.iter().enumerate();
    let groups = groups.map(|(at, group)| Ok((reader.read(Some(group))?, format!("group {at}")))).collect::<Result<Vec<_>>>()?;
    let (mut aggregates, mut filters) = (Vec::new(), Vec::new());
    for (at, aggregate) in aggregation.aggregates.iter().enumerate() {
        aggregates.push(Arc::new(reader.aggregate(aggregate, at, &schema)?));
        filters.push(aggregate.filter.as_ref().map(|filter| reader.filter(filter, &schema)).transpose()?);
    }
    let groups = PhysicalGroupBy::new_single(groups);
    let exec = AggregateExec::try_new(AggregateMode::Partial, groups, aggregates, filters, rows, schema).map_err(invalid)?;
    let state = schema::read(&aggregation.state).map_err(|e| refused(format!("the schema of its state: {e}")))?;
    let types = |schema: &Schema| schema.fields().iter().map(|field| field.data_type().clone()).collect::<Vec<_>>();
    let (said, ours) = (types(&state), types(&exec.schema()));
    if said != ours {
        // Report only the first difference. All columns of a wide aggregation would be too long for a header.
        let differing = said.iter().zip(&ours).position(|(said, ours)| said != ours);
        let message = match differing {
            Some(at) => format!("column {at} of its states differs on this server: {}", ours[at]),
            None => format!("its states have {} columns on this server, not {}", ours.len(), said.len()),
        };
        return Err(Error::new(ErrorKind::Unsupported, format!("aggregation: {message}")));
    }
    Ok(exec)
}

fn refused(what: impl std::fmt::Display) -> Error {
    Error::invalid(format!("aggregation: {what}"))
}

// The error is taken by value so that this function can be passed to `map_err`.
#[allow(clippy::needless_pass_by_value)]
fn invalid(error: DataFusionError) -> Error {
    refused(flightcache_frontend::error::from_datafusion(&error).message)
}

fn columns(schema: SchemaRef) -> Result<DFSchema> {
    DFSchema::try_from(schema).map_err(invalid)
}

struct ExpressionReader<'a> {
    reader: Reader,
    over: DFSchema,
    bound: ExprRewrite<'a>,
}

impl ExpressionReader<'_> {
    fn read(&mut self, expression: Option<&Expression>) -> Result<Arc<dyn PhysicalExpr>> {
        let expr = self.reader.expr(expression, 0).map_err(|e| refused(e.message))?;
        let expr = (self.bound)(expr, &self.over).map_err(invalid)?;
        PLANNER.create_physical_expr(expr, &self.over).map_err(invalid)
    }

    fn filter(&mut self, filter: &Expression, schema: &Schema) -> Result<Arc<dyn PhysicalExpr>> {
        let filter = self.read(Some(filter))?;
        match filter.data_type(schema).map_err(invalid)? {
            DataType::Boolean => Ok(filter),
            other => Err(refused(format!("a filter is of type {other}, not boolean"))),
        }
    }

    fn aggregate(&mut self, aggregate: &Aggregate, at: usize, schema: &SchemaRef) -> Result<AggregateFunctionExpr> {
        let function = BUILT_IN.get(aggregate.function.as_str());
        let function = function.ok_or_else(|| refused(format!("no aggregate {:?}", aggregate.function)))?;
        let needed = version_of(&aggregate.function, aggregate.distinct);
        let needed = needed.ok_or_else(|| refused(format!("no {} of distinct values", aggregate.function)))?;
        if needed > version() {
            let message = format!("aggregation: this build has other states of {} than version {needed}", aggregate.function);
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        let mut arguments = aggregate.arguments.iter().map(|argument| self.read(Some(argument))).collect::<Result<Vec<_>>>()?;
        if arguments.is_empty() && aggregate.function == "count" && !aggregate.distinct {
            arguments.push(lit(1_i64));
        }
        let fields: Vec<FieldRef> =
            arguments.iter().map(|argument| argument.return_field(schema)).collect::<Result<_, _>>().map_err(invalid)?;
        // The sender must already have coerced the arguments to the types that the function takes.
        let agreed = fields_with_udf(&fields, function.as_ref()).map_err(invalid)?;
        let is_one_value = matches!(&fields[..], [field] if !field.data_type().is_nested() && !field.data_type().is_null());
        let is_counted = !arguments.is_empty() && (is_one_value || !aggregate.distinct);
        if !is_counted || fields.iter().zip(&agreed).any(|(field, agreed)| field.data_type() != agreed.data_type()) {
            let types: Vec<_> = fields.iter().map(|field| field.data_type().to_string()).collect();
            return Err(refused(format!("no {} of ({})", aggregate.function, types.join(", "))));
        }
        if aggregate.function == "approx_percentile_cont" && !arguments.get(2).is_none_or(is_few_centroids) {
            return Err(refused(format!("approx_percentile_cont takes a constant of 1 to {MAX_CENTROIDS} centroids")));
        }
        let builder = AggregateExprBuilder::new(Arc::clone(function), arguments).schema(Arc::clone(schema));
        builder.with_distinct(aggregate.distinct).alias(format!("aggregate {at}")).build().map_err(invalid)
    }
}

fn is_few_centroids(centroids: &Arc<dyn PhysicalExpr>) -> bool {
    let count = centroids.downcast_ref::<Literal>().and_then(|literal| literal.value().cast_to(&DataType::Int64).ok());
    matches!(count, Some(ScalarValue::Int64(Some(1..=MAX_CENTROIDS))))
}
