//! Decodes a logical plan from protobuf, and restores the metadata that DataFusion's decoder drops.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use datafusion::common::metadata::FieldMetadata;
use datafusion::common::tree_node::{Transformed, TransformedResult as _, TreeNode as _};
use datafusion::common::{Result, plan_datafusion_err, plan_err};
use datafusion::execution::TaskContext;
use datafusion::logical_expr::{Expr, LogicalPlan, Projection, Union};
use datafusion_proto::logical_plan::{AsLogicalPlan as _, LogicalExtensionCodec};
use datafusion_proto::protobuf::LogicalPlanNode;
use prost::encoding::{DecodeContext, decode_key};
use prost::{DecodeError, Message as _};

/// Maximum depth of nested protobuf messages. Each operator and each level of an expression takes two messages.
const MAX_NESTING: u32 = 1_000;
/// The size of the stack on which a plan is decoded. The decoder recurses with large frames, up to [`MAX_NESTING`].
const STACK_BYTES: usize = 256 << 20;

/// The context of the errors of DataFusion's decoder, whose own messages may quote whole plans.
pub(super) const UNSERIALISABLE: &str = "DataFusion cannot serialise its plan";

/// Decodes the plan in `bytes`, whose tables and functions `codec` resolves.
pub(super) fn plan(bytes: &[u8], context: &TaskContext, codec: &dyn LogicalExtensionCodec) -> Result<LogicalPlan> {
    let decode = || {
        let message = message(bytes).map_err(|_| plan_datafusion_err!("its plan is nested too deeply"))?;
        message.try_into_logical_plan(context, codec).map_err(|e| e.context(UNSERIALISABLE))
    };
    // The decoder panics on a file format that it was built without.
    let decoded = catch_unwind(AssertUnwindSafe(|| stacker::grow(STACK_BYTES, decode)));
    decoded.unwrap_or_else(|_| plan_err!("its plan cannot be decoded, as happens with Avro files"))
}

/// Parses a plan like `Message::decode`, which stops at 100 nested messages. prost's only setting removes that limit for the
/// whole build, including the server.
#[allow(unsafe_code)]
fn message(mut bytes: &[u8]) -> Result<LogicalPlanNode, DecodeError> {
    // SAFETY: the context's only field is a `u32` with the remaining depth. A context of another size would not compile.
    let context = unsafe { std::mem::transmute::<u32, DecodeContext>(MAX_NESTING) };
    let mut message = LogicalPlanNode::default();
    while !bytes.is_empty() {
        let (tag, wire_type) = decode_key(&mut bytes)?;
        message.merge_field(tag, wire_type, &mut bytes, context.clone())?;
    }
    Ok(message)
}

/// Restores the metadata of aliases and literals, which the result must have and which functions may read.
///
/// `schemas` holds the original schemas of the plan's projections, aggregates and windows, each after those of its inputs.
pub(super) fn with_metadata(plan: LogicalPlan, schemas: &[SchemaRef]) -> Result<LogicalPlan> {
    let mut schemas = schemas.iter();
    let mut has_changed = false;
    let restore = |node: LogicalPlan| {
        let node = match node {
            // `recompute_schema` keeps a union's schema unless the number of columns changes.
            LogicalPlan::Union(union) if has_changed => LogicalPlan::Union(Union::try_new_with_loose_types(union.inputs)?),
            node if has_changed => node.recompute_schema()?,
            node => node,
        };
        if !matches!(node, LogicalPlan::Projection(_) | LogicalPlan::Aggregate(_) | LogicalPlan::Window(_)) {
            return Ok(Transformed::new_transformed(node, has_changed));
        }
        let decoded = Arc::clone(node.schema());
        let Some(original) = schemas.next().filter(|original| original.fields().len() == decoded.fields().len()) else {
            return plan_err!("its columns change when DataFusion serialises its plan");
        };
        if original.fields().iter().zip(decoded.fields()).all(|(original, decoded)| original.metadata() == decoded.metadata()) {
            return Ok(Transformed::new_transformed(node, has_changed));
        }
        has_changed = true;
        let (exprs, input) = match node {
            LogicalPlan::Projection(Projection { expr, input, .. }) => (expr, input),
            other => (decoded.columns().into_iter().map(Expr::Column).collect(), Arc::new(other)),
        };
        let aliases = exprs.into_iter().zip(decoded.iter()).zip(original.fields()).map(|((expr, (table, _)), field)| {
            expr.unalias().alias_qualified_with_metadata(table.cloned(), field.name(), Some(FieldMetadata::from(&**field)))
        });
        Ok(Transformed::yes(LogicalPlan::Projection(Projection::try_new(aliases.collect(), input)?)))
    };
    plan.transform_up(restore).data()
}
