//! The parameters of prepared statements: their types, and their values.
//!
//! 1. `inference.rs` finds each parameter's type from its place in the plan, with `operands.rs` for operators and `arguments.rs` for functions.
//! 2. `parameter.rs` announces a type that drivers can bind without loss.
//! 3. [`bind`] replaces each parameter by its value. A value keeps the type that it was sent in, and acts like a constant of that type: a
//!    timestamp of nanoseconds is compared in nanoseconds, although milliseconds were announced.

mod arguments;
mod inference;
mod operands;
mod parameter;
#[cfg(test)]
mod tests;
mod values;

use std::collections::HashMap;
use std::sync::Arc;

use arrow::datatypes::{Field, Schema, SchemaRef};
use datafusion::common::{ParamValues, Result, plan_err};
use datafusion::logical_expr::LogicalPlan;
use datafusion::sql::sqlparser::tokenizer::{Token, TokenWithSpan};

pub use self::operands::OperandPlanner;
pub use self::parameter::{CONVERTED, decimal};

/// A plan whose parameters have been replaced by values, with the types of those parameters.
#[derive(Debug)]
pub struct Bound {
    pub plan: LogicalPlan,
    /// The parameter types that are announced to clients. Positional parameters come first, then named ones, sorted by name. No
    /// type is `Null`.
    pub parameters: SchemaRef,
    /// The parameter types as inferred from the statement, before they are adapted for drivers. The order is that of
    /// `parameters`.
    pub inferred: SchemaRef,
}

/// Replaces a plan's parameters with `values`. Without `values`, it substitutes typed NULLs, and the plan is only useful for
/// finding the result's schema.
pub fn bind(plan: LogicalPlan, values: Option<&ParamValues>) -> Result<Bound> {
    let mut names: Vec<String> = plan.get_parameter_names()?.into_iter().collect();
    if names.is_empty() {
        return Ok(Bound { plan, parameters: Arc::new(Schema::empty()), inferred: Arc::new(Schema::empty()) });
    }
    names.sort_by_cached_key(|name| (position(name).unwrap_or(usize::MAX), name.clone()));
    let mut inferred = inference::infer(&plan)?;
    let mut fields = Vec::with_capacity(names.len());
    let mut exact = Vec::with_capacity(names.len());
    let mut constants = HashMap::with_capacity(names.len());
    for name in &names {
        let parameter = inferred.remove(name).unwrap_or_default();
        let constant = match values {
            Some(values) => parameter.constant(name, values.get_placeholders_with_values(name)?)?,
            None => parameter.null()?,
        };
        constants.insert(name.get(1..).unwrap_or_default().to_owned(), constant.into());
        fields.push(parameter.announced(name));
        exact.push(Field::new(name, parameter.data_type, true));
    }
    values::check(&plan, &constants)?;
    let bound = plan.clone().replace_params_with_values(&ParamValues::Map(constants));
    // A function may reject the substituted NULL although it accepts a real value. The unbound plan then provides the schema.
    let plan = if values.is_some() { bound? } else { bound.unwrap_or(plan) };
    Ok(Bound { plan, parameters: Arc::new(Schema::new(fields)), inferred: Arc::new(Schema::new(exact)) })
}

/// Fails if a statement that uses `?` is given more values than it has parameters. `tokens` must be the statement's original
/// tokens, in which `?` is not numbered yet.
///
/// A statement that numbers or names all its parameters may leave values unused.
pub fn check_value_count(tokens: &[TokenWithSpan], values: &ParamValues) -> Result<()> {
    let ParamValues::List(values) = values else { return Ok(()) };
    let names = tokens.iter().filter_map(|token| if let Token::Placeholder(name) = &token.token { Some(name) } else { None });
    let unnumbered = names.clone().filter(|name| *name == "?").count();
    let count = names.filter_map(|name| position(name)).fold(unnumbered, usize::max);
    if unnumbered > 0 && values.len() > count {
        let noun = if count == 1 { "parameter" } else { "parameters" };
        return plan_err!("the statement has {count} {noun}, but {} values were given: write one ? for each value", values.len());
    }
    Ok(())
}

/// Returns the number of a positional parameter, such as 1 for `$1`.
fn position(name: &str) -> Option<usize> {
    name.get(1..)?.parse().ok()
}
