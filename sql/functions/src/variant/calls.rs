//! The SQL functions for VARIANT values. Each performs an [`Extraction`] that is defined by its constant arguments.

use std::sync::{Arc, LazyLock};

use arrow::array::{Array as _, ArrayRef};
use arrow::datatypes::{DataType, FieldRef, TimeUnit};
use datafusion::common::{Result, ScalarValue, internal_err, plan_datafusion_err, plan_err};
use datafusion::functions::expr_fn::coalesce;
use datafusion::logical_expr::expr::ScalarFunction;
use datafusion::logical_expr::scalar_doc_sections::DOC_SECTION_OTHER;
use datafusion::logical_expr::simplify::{ExprSimplifyResult, SimplifyContext};
use datafusion::logical_expr::{
    ColumnarValue, Documentation, Expr, ExpressionPlacement, ReturnFieldArgs, ScalarFunctionArgs, ScalarUDF, ScalarUDFImpl,
    Signature, Volatility, lit,
};
use flightcache_frontend::error::{Because as _, Cause, labelled};
use flightcache_proto::ErrorKind;
use flightcache_variant::{CastType, EXTRACT_FUNCTION, Extraction, Step, Target, has_variant_layout};

use crate::arguments::cast;
use crate::forms::plain;
use crate::function::documentation;
use crate::json;
use crate::type_names::type_name;

const TYPE_OF: &str = "variant_typeof";

/// The name, the parameters and the description of each VARIANT function.
const DESCRIPTIONS: [[&str; 3]; 6] = [
    [EXTRACT_FUNCTION, "variant, 'extraction'", "A part of a variant, as a type."],
    ["variant_extract", "variant, 'key' or position", "A member of an object, or an item of an array, which begins at 1."],
    ["variant_get", "variant, '$.path'[, 'type']", "The value at a JSON path, cast to a type, as in Spark."],
    ["try_variant_get", "variant, '$.path'[, 'type']", "Like variant_get, with NULL for a value that cannot be cast."],
    [TYPE_OF, "variant", "The name of the type of a variant's value."],
    ["to_json", "value", "A value as JSON."],
];

pub(super) static FUNCTIONS: LazyLock<[Arc<ScalarUDF>; 6]> = LazyLock::new(|| {
    DESCRIPTIONS.map(|[name, parameters, description]| {
        let documentation = documentation(DOC_SECTION_OTHER, name, parameters, description);
        Arc::new(VariantFunction { name, signature: Signature::variadic_any(Volatility::Immutable), documentation }.into())
    })
});

pub(crate) fn is_function(name: &str) -> bool {
    DESCRIPTIONS.iter().any(|[known, ..]| *known == name)
}

/// Returns whether an expression calls a VARIANT function or produces `jsonb`. Values of both types cannot be compared by their
/// bytes, so comparisons must be rewritten.
pub(super) fn is_call(expr: &Expr) -> bool {
    matches!(expr, Expr::ScalarFunction(call) if is_function(call.name()) || call.name() == "_jsonb")
}

pub(super) fn extraction(steps: Vec<Step>, target: Target) -> Result<Extraction> {
    Extraction::new(steps, target)
        .ok_or_else(|| plan_datafusion_err!("a path or a type of a VARIANT is too long").because(Cause::StatementLimit))
}

/// Builds a call of [`EXTRACT_FUNCTION`] that extracts `part` from `variant`.
pub(super) fn call(variant: Expr, part: &Extraction) -> Expr {
    Expr::ScalarFunction(ScalarFunction::new_udf(Arc::clone(&FUNCTIONS[0]), vec![variant, lit(part.to_string())]))
}

/// Returns the variant and the extraction if `expr` is a call of [`EXTRACT_FUNCTION`].
pub(super) fn as_call(expr: &Expr) -> Option<(&Expr, Extraction)> {
    let Expr::ScalarFunction(ScalarFunction { func, args }) = expr else { return None };
    let [variant, text] = &args[..] else { return None };
    Some((variant, Extraction::parse(text.as_literal().filter(|_| func.name() == EXTRACT_FUNCTION)?.try_as_str()??)?))
}

/// Combines two successive VARIANT path lookups, the call `inner` followed by `part`, into one call. Returns `None` if they
/// cannot be combined.
pub(super) fn merged(inner: &Expr, part: &Extraction) -> Option<Expr> {
    let (variant, first) = as_call(inner)?;
    Some(call(variant.clone(), &first.then(part)?))
}

/// Builds an extraction like [`call`]. If `variant` is itself an extraction, the two are merged where possible.
pub(super) fn merged_call(variant: Expr, part: &Extraction) -> Expr {
    merged(&variant, part).unwrap_or_else(|| call(variant, part))
}

/// Converts a constant subscript to a path step: an object key, or a 1-based array position.
pub(super) fn subscript(constant: Option<&ScalarValue>) -> Result<Step> {
    let position = constant.filter(|value| value.data_type().is_integer()).and_then(|value| value.cast_to(&DataType::Int64).ok());
    match (constant.and_then(|key| key.try_as_str()?), position) {
        (Some(key), _) => Ok(Step::Key(key.to_owned())),
        (_, Some(ScalarValue::Int64(Some(position @ 1..)))) => Ok(Step::Position(position)),
        _ => plan_err!("the subscript of a VARIANT must be a constant: a key, or a position from 1")
            .because(Cause::InvalidArgument),
    }
}

/// Converts a constant JSON path, whose indexes are 0-based, to the steps of a variant path. Returns `None` for a JSON pointer,
/// in which a step could be either a key or an index.
pub(super) fn json_steps(path: &ScalarValue) -> Option<Vec<Step>> {
    if path.try_as_str().flatten().is_some_and(|text| text.starts_with('/')) {
        return None;
    }
    let step = |step: ScalarValue| match step {
        ScalarValue::Int64(Some(index)) => Some(Step::Position(if index < 0 { index } else { index.checked_add(1)? })),
        key => Some(Step::Key(key.try_as_str()??.to_owned())),
    };
    json::path::steps(path).ok()?.into_iter().map(step).collect()
}

/// Rewrites a call of the VARIANT function `name` to a call of [`EXTRACT_FUNCTION`]. `in_zone` applies the session's time zone to
/// a cast.
pub(super) fn normalized(name: &str, mut args: Vec<Expr>, in_zone: impl Fn(Target) -> Target) -> Result<Expr> {
    let mut part = stated(name, &args.iter().skip(1).map(Expr::as_literal).collect::<Vec<_>>())?;
    if name != EXTRACT_FUNCTION {
        part = extraction(part.steps().to_vec(), in_zone(part.target().clone()))?;
    }
    let result = merged_call(args.swap_remove(0), &part);
    // A VARIANT extraction must return NULL for a NULL input, so that it can be pushed below an outer join. `variant_typeof`
    // returns `VARIANT_NULL` in that case, so add a `coalesce` around the extraction.
    Ok(if name == TYPE_OF { coalesce(vec![result, lit("VARIANT_NULL")]) } else { result })
}

/// Returns the extraction that the VARIANT function `name` performs. `constants` are the arguments that follow the variant.
fn stated(name: &str, constants: &[Option<&ScalarValue>]) -> Result<Extraction> {
    let text = |at: usize| constants.get(at).copied().flatten().and_then(|value| value.try_as_str()?);
    let stated = match (name, constants) {
        (EXTRACT_FUNCTION, [_]) => text(0).and_then(Extraction::parse),
        ("variant_extract", [step]) => Extraction::new(vec![subscript(*step)?], Target::VARIANT),
        ("variant_get" | "try_variant_get", [_] | [_, _]) => {
            let path = text(0).filter(|path| path.starts_with('$')).map(|path| path.replace("['", "[\"").replace("']", "\"]"));
            let to = if constants.len() == 1 { Some(CastType::Variant) } else { text(1).and_then(CastType::parse) };
            path.and_then(|path| json_steps(&path.into())).zip(to).and_then(|(steps, to)| {
                let is_try = name == "try_variant_get" && to != CastType::Variant;
                Extraction::new(steps, Target::Cast { to, is_try, zone: None })
            })
        }
        (TYPE_OF, []) => Extraction::new(Vec::new(), Target::TypeName),
        ("to_json", []) => Extraction::new(Vec::new(), Target::JSON),
        _ => None,
    };
    stated.ok_or_else(|| {
        let parameters = DESCRIPTIONS.iter().find(|[known, ..]| *known == name).map_or("", |[_, parameters, _]| parameters);
        plan_datafusion_err!("{name} is called as {name}({parameters}), with valid constants after the variant")
            .because(Cause::InvalidArgument)
    })
}

/// Casts ordinary values to a type that a shredded variant can have, so that they can be compared or combined with variants.
fn as_shredded(values: ArrayRef) -> Result<ArrayRef> {
    use DataType as T;
    let to = match plain(values.data_type()) {
        T::UInt8 | T::UInt16 | T::UInt32 => T::Int64,
        T::UInt64 => T::Decimal128(20, 0),
        T::Float16 => T::Float32,
        T::Date64 => T::Date32,
        T::Time32(_) | T::Time64(_) => T::Time64(TimeUnit::Microsecond),
        T::Timestamp(TimeUnit::Second | TimeUnit::Millisecond, zone) => T::Timestamp(TimeUnit::Microsecond, zone.clone()),
        other => other.clone(),
    };
    if to == *values.data_type() { Ok(values) } else { cast(&values, &to) }
}

/// Encodes variants or non-nested values as JSON, and returns a `Utf8` array.
pub(crate) fn scalars_as_json(values: &ArrayRef) -> Result<ArrayRef> {
    if matches!(values.data_type(), DataType::Interval(_) | DataType::Duration(_)) {
        return plan_err!("an interval cannot be written as JSON: cast it to text").because(Cause::CannotCast);
    }
    let texts = extraction(Vec::new(), Target::JSON)?.extract(&as_shredded(Arc::clone(values))?).map_err(labelled)?;
    cast(&texts, &DataType::Utf8)
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct VariantFunction {
    name: &'static str,
    signature: Signature,
    documentation: Documentation,
}

impl ScalarUDFImpl for VariantFunction {
    fn name(&self) -> &str {
        self.name
    }

    /// Returns the name of the result column. An extraction is named by its path syntax, such as `v.a[1]`.
    fn schema_name(&self, args: &[Expr]) -> Result<String> {
        let names: Vec<String> = args.iter().map(|arg| arg.schema_name().to_string()).collect();
        Ok(match args.get(1).and_then(|text| text.as_literal()?.try_as_str()?) {
            Some(text) if self.name == EXTRACT_FUNCTION => format!("{}{text}", names[0]),
            _ => format!("{}({})", self.name, names.join(",")),
        })
    }

    fn signature(&self) -> &Signature {
        &self.signature
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        internal_err!("the type of {} depends on its constants", self.name)
    }

    fn return_field_from_args(&self, call: ReturnFieldArgs) -> Result<FieldRef> {
        let Some((variant, constants)) = call.arg_fields.first().zip(call.scalar_arguments.get(1..)) else {
            return plan_err!("{} takes a VARIANT", self.name).because(Cause::UnknownFunction);
        };
        let given = variant.data_type();
        // Reject an argument that is not a VARIANT, except in `to_json` and the planner's internal calls. If JSON text were
        // accepted, it would silently be treated as one string rather than as a document.
        if !(has_variant_layout(given)
            || given.is_null()
            || self.name == "to_json"
            || self.name == EXTRACT_FUNCTION && !given.is_nested())
        {
            let subject = if self.name == EXTRACT_FUNCTION { "this operation" } else { self.name };
            return plan_err!("{subject} takes a VARIANT, not {}", type_name(given)).because(Cause::UnknownFunction);
        }
        Ok(Arc::new(stated(self.name, constants)?.field(self.name)))
    }

    fn placement(&self, args: &[ExpressionPlacement]) -> ExpressionPlacement {
        use ExpressionPlacement::{Column, KeepInPlace, Literal, MoveTowardsLeafNodes};
        let is_path = self.name == EXTRACT_FUNCTION && matches!(args, [Column | MoveTowardsLeafNodes, Literal]);
        if is_path { MoveTowardsLeafNodes } else { KeepInPlace }
    }

    fn is_strict(&self) -> bool {
        self.name == EXTRACT_FUNCTION
    }

    /// Merges nested extractions, which arise when the optimizer inlines a subquery or a view.
    fn simplify(&self, args: Vec<Expr>, _: &SimplifyContext) -> Result<ExprSimplifyResult> {
        let part = stated(self.name, &args.iter().skip(1).map(Expr::as_literal).collect::<Vec<_>>())?;
        let merged = args.first().filter(|_| self.name == EXTRACT_FUNCTION).and_then(|inner| merged(inner, &part));
        Ok(merged.map_or(ExprSimplifyResult::Original(args), ExprSimplifyResult::Simplified))
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        let part = stated(self.name, &call.args.iter().skip(1).map(constant).collect::<Vec<_>>())?;
        let Some(variants) = call.args.first() else { return internal_err!("{} has no arguments", self.name) };
        let result = part.extract(&as_shredded(variants.to_array(1)?)?).map_err(|error| {
            let is_of_cast = error.kind == ErrorKind::InvalidRequest;
            labelled(error.because(is_of_cast.then_some(Cause::InvalidText)))
        })?;
        Ok(if constant(variants).is_some() { ScalarValue::try_from_array(&result, 0)?.into() } else { result.into() })
    }

    fn documentation(&self) -> Option<&Documentation> {
        Some(&self.documentation)
    }
}

fn constant(argument: &ColumnarValue) -> Option<&ScalarValue> {
    if let ColumnarValue::Scalar(value) = argument { Some(value) } else { None }
}
