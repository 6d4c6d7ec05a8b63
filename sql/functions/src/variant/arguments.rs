//! Rewrites VARIANT arguments of scalar, aggregate and window functions. A function that is not listed here rejects them.

use datafusion::common::{Result, not_impl_err};
use datafusion::functions_aggregate::first_last::first_value_udaf;
use datafusion::logical_expr::expr::{AggregateFunction, Cast, ScalarFunction, WindowFunction};
use datafusion::logical_expr::{Expr, ExprSchemable as _, lit};
use flightcache_variant::{Target, has_variant_layout};

use super::calls::{as_call, extraction, is_function, json_steps, merged, normalized};
use super::expressions::{Rewriter, refuse, wrap_in_extraction};
use crate::json;

/// The scalar functions that accept a VARIANT unchanged, mostly because they pass values on without inspecting them. `corrected`
/// is the internal wrapper that preserves the name of a rewritten expression.
const MOVING: &str = "array_any_value array_append array_concat array_dims array_element array_length array_ndims array_pop_back \
    array_pop_front array_prepend array_repeat array_reverse array_slice arrow_field arrow_metadata arrow_typeof cardinality \
    corrected empty flatten get_field map map_entries map_extract map_keys map_values named_struct struct typeof _field_of_items \
    _pg_convert _pg_to_json _to_json json_array json_object";
/// The aggregate and window functions that return values of their first argument without inspecting them.
const CHOOSING: &str = "any_value arbitrary arg_max arg_max_null arg_min arg_min_null array_agg first first_value lag \
    last last_value lead list nth_value";
const COMPARING: &str = "approx_distinct approx_count_distinct count max min";

fn is_among(name: &str, names: &str) -> bool {
    names.split(' ').any(|known| known == name)
}

/// Returns whether the aggregate function `name` accepts a VARIANT argument.
pub(super) fn takes_variants(name: &str) -> bool {
    is_among(name, CHOOSING) || is_among(name, COMPARING)
}

impl Rewriter<'_> {
    /// Rewrites the VARIANT arguments of a scalar function call in place. Returns `Some` if the whole call must be replaced.
    pub(super) fn scalar_call(&self, ScalarFunction { func, args }: &mut ScalarFunction) -> Result<Option<Expr>> {
        let name = func.name();
        match (name, &mut args[..]) {
            ("to_json", [value]) if !has_variant_layout(&value.get_type(self.schema)?) => {
                return Ok(Some(json::ENCODE.call(std::mem::take(args))));
            }
            (_, [_, ..]) if is_function(name) => {
                return normalized(name, std::mem::take(args), |cast| self.in_zone(cast)).map(Some);
            }
            ("json_extract" | "json_extract_string", [document, Expr::Literal(path, _)]) => {
                let target = if name == "json_extract" { Target::JsonValue } else { Target::JsonText };
                let mut json = &*document;
                while let Expr::Cast(Cast { expr, field }) = json
                    && field.data_type().is_string()
                {
                    json = expr;
                }
                let part = as_call(json).and_then(|_| json_steps(path)).and_then(|steps| extraction(steps, target).ok());
                if let Some(merged) = part.and_then(|part| merged(json, &part)) {
                    return Ok(Some(merged));
                }
            }
            ("typeof", [value]) if self.is_variant(value) => return Ok(Some(lit("VARIANT"))),
            ("coalesce" | "nvl" | "make_array", values) | ("if", [_, values @ ..]) => {
                return self.unify(values.iter_mut()).map(|()| None);
            }
            // The PostgreSQL dialect casts structs by converting them to JSON. It also does so for a VARIANT that has lost its
            // field metadata and looks like a struct. Replace that conversion with a proper VARIANT cast.
            ("_pg_convert", [value, wanted, ..]) if self.is_variant(value) => {
                let cast = Cast::new_from_field(Box::new(std::mem::take(value)), wanted.to_field(self.schema)?.1);
                return self.rewrite(Expr::Cast(cast)).map(Some);
            }
            _ => {}
        }
        if args.iter().any(|arg| self.holds_variant(arg)) && !is_among(name, MOVING) { refuse(name) } else { Ok(None) }
    }

    pub(super) fn aggregate_call(&self, AggregateFunction { func, params }: &mut AggregateFunction) -> Result<()> {
        if let ("min" | "max", [value]) = (func.name(), &params.args[..])
            && self.is_variant(value)
        {
            params.order_by = vec![value.clone().sort(func.name() == "min", false)];
            params.distinct = false;
            *func = first_value_udaf();
        }
        if params.distinct && params.order_by.iter().any(|key| self.is_jsonb(&key.expr)) {
            return not_impl_err!("an aggregate cannot have both DISTINCT and an ORDER BY of jsonb: use a subquery");
        }
        params.order_by.iter_mut().try_for_each(|key| self.key(&mut key.expr))?;
        self.arguments(func.name(), &mut params.args, params.distinct)
    }

    pub(super) fn window_call(&self, WindowFunction { fun, params }: &mut WindowFunction) -> Result<()> {
        let mut keys = params.partition_by.iter_mut().chain(params.order_by.iter_mut().map(|key| &mut key.expr));
        keys.try_for_each(|key| self.key(key))?;
        self.arguments(fun.name(), &mut params.args, params.distinct)
    }

    fn arguments(&self, name: &str, args: &mut [Expr], is_distinct: bool) -> Result<()> {
        match (name, args) {
            ("count", [value]) if is_distinct && self.is_jsonb(value) => self.key(value),
            (_, args) if !args.iter().any(|arg| self.holds_variant(arg)) => Ok(()),
            ("count", [value]) if !is_distinct => {
                if self.is_variant(value) {
                    wrap_in_extraction(value, Target::Present)
                } else {
                    Ok(())
                }
            }
            ("count" | "approx_distinct", args) => args.iter_mut().try_for_each(|value| self.key(value)),
            ("lag" | "lead", [value, _, default]) => self.unify([value, default].into_iter()),
            (_, [value, keys @ ..]) if is_among(name, CHOOSING) && !is_distinct => {
                keys.iter_mut().try_for_each(|key| self.key(key))?;
                self.unify(std::iter::once(value))
            }
            _ => refuse(format_args!("{name}{}", if is_distinct { " with DISTINCT" } else { "" })),
        }
    }
}
