//! Gives a lambda only the fields that it uses.
//!
//! The lists of those fields are zipped, and the lambda takes the members of the result. `list_transform(l, e -> e.x + e.p.q)`
//! becomes `list_transform(list_zip(l.x, l.p.q), e -> e['1'] + e['2'])`. If the lambda uses `e` itself, the whole list is a
//! member.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field};
use datafusion::common::tree_node::Transformed;
use datafusion::common::{Result, internal_err};
use datafusion::functions_nested::arrays_zip::arrays_zip_udf;
use datafusion::logical_expr::expr::{HigherOrderFunction, Lambda, LambdaVariable};
use datafusion::logical_expr::{Expr, ExprSchemable as _, cast, lit};
use flightcache_dialect::walk::ExprWalks as _;

use super::expressions::{Rewriter, add, is_selection};
use super::steps::{FieldAccess, Path, get_field, part_type, take, to_plain_field};
use crate::expressions::fields::{field_of_items, fields_within};

/// Maximum number of lambdas in a list expression that is split into one list per field and then zipped. The expression is
/// duplicated for each field, so its size grows exponentially with the number of lambdas.
const MAX_LAMBDAS_IN_LIST: usize = 1;

/// A parameter of a lambda.
pub(super) struct Variable {
    name: String,
    /// Paths of the fields that the lambda reads from this parameter, such as `x` in `p -> p.x`. The lambda's input list is
    /// rebuilt from only these fields with `list_zip`. `None` if the list is left unchanged.
    members: Option<Vec<Path>>,
}

impl Variable {
    pub(super) fn whole(name: &str) -> Self {
        Self { name: name.to_owned(), members: None }
    }
}

/// Returns whether a higher-order call only selects items from its list.
pub(super) fn selects_items(call: &HigherOrderFunction) -> bool {
    matches!((call.name(), &call.args[..]), ("array_filter" | "array_first", [_, _]))
}

/// Returns the field name that `list_zip` gives the member at position `at`.
fn member_name(at: usize) -> String {
    (at + 1).to_string()
}

impl Rewriter<'_> {
    pub(super) fn may_zip(&self, call: &HigherOrderFunction) -> Result<bool> {
        let [list, Expr::Lambda(lambda)] = &call.args[..] else { return Ok(false) };
        let mut lambdas = 0;
        let is_too_deep = list.exists_dyn(|expr| {
            lambdas += usize::from(matches!(expr, Expr::Lambda(_)));
            Ok(lambdas > MAX_LAMBDAS_IN_LIST)
        })?;
        Ok((selects_items(call) || matches!(call.name(), "array_transform" | "array_any_match"))
            && lambda.params.len() == 1
            && !is_too_deep
            && is_selection(list)
            && matches!(list.get_type(self.schema)?, DataType::List(item) if fields_within(&item).is_some()))
    }

    /// Returns an expression that reads the nested field `path` of a lambda parameter.
    ///
    /// If the lambda's input list is being reduced to the fields in use, the parameter is left untyped.
    /// [`zipped`](Self::zipped) sets its type once all these fields are known.
    pub(super) fn variable(&mut self, variable: LambdaVariable, path: &[FieldAccess]) -> Result<Expr> {
        let Some(field) = variable.field.clone() else { return internal_err!("the parameter {} has no type", variable.name) };
        let known = self.variables.iter_mut().rfind(|known| known.name == variable.name);
        let Some(members) = known.and_then(|known| known.members.as_mut()) else {
            return Ok(take(Expr::LambdaVariable(variable), &field, path, 0));
        };
        let passed = to_plain_field(&field, path);
        let zipped = Expr::LambdaVariable(LambdaVariable { field: None, ..variable });
        Ok(take(get_field(zipped, &member_name(add(members, passed))), &field, path, passed.len()))
    }

    /// Rewrites a call such as `list_transform(l, p -> p.x)` so that it reads only the struct fields that the lambda uses. The
    /// list is rebuilt from these fields with `list_zip`.
    ///
    /// If the call only filters its list ([`selects_items`]), the new expression returns the field at the path `passed` of each
    /// remaining item.
    pub(super) fn zipped(&mut self, call: HigherOrderFunction, passed: &[FieldAccess]) -> Result<Expr> {
        let (_, result) = Expr::HigherOrderFunction(call.clone()).to_field(self.schema)?;
        let Ok([list, Expr::Lambda(Lambda { params, body })]) = <[Expr; 2]>::try_from(call.args) else {
            return internal_err!("{} has no list and lambda", call.func.name());
        };
        let DataType::List(item) = list.get_type(self.schema)? else { return internal_err!("{list} is no list") };
        let name = params[0].clone();

        let selected = (!passed.is_empty()).then(|| passed.to_vec());
        self.variables.push(Variable { name: name.clone(), members: Some(selected.into_iter().collect()) });
        let was_conditional = std::mem::replace(&mut self.is_conditional, true);
        let body = self.whole(*body)?;
        self.is_conditional = was_conditional;
        let mut members = self.variables.pop().and_then(|variable| variable.members).unwrap_or_default();
        if members.is_empty() {
            members.push(self.lengths_of(&list)?);
        }

        let member = |(at, path): (usize, &Path)| Field::new(member_name(at), part_type(&item, path), true);
        let field = Arc::new(Field::new_struct(&name, members.iter().enumerate().map(member).collect::<Vec<_>>(), true));
        let body = body.transform_up_dyn(|expr| match expr {
            Expr::LambdaVariable(variable) if variable.name == name && variable.field.is_none() => {
                Ok(Transformed::yes(Expr::LambdaVariable(LambdaVariable { field: Some(Arc::clone(&field)), ..variable })))
            }
            other => Ok(Transformed::no(other)),
        })?;
        let lists = members.iter().map(|path| self.part(list.clone(), path)).collect::<Result<_>>()?;
        let arguments = vec![arrays_zip_udf().call(lists), Expr::Lambda(Lambda::new(params, body.data))];
        let call = Expr::HigherOrderFunction(HigherOrderFunction::new(call.func, arguments));

        // The casts restore the name of the list's item field, and its non-nullability.
        Ok(match result.data_type() {
            DataType::List(item) if passed.is_empty() && !item.is_nullable() => cast(call, result.data_type().clone()),
            _ if passed.is_empty() => call,
            data_type if data_type == item.data_type() => get_field(call, &member_name(0)),
            _ => cast(field_of_items().call(vec![call, lit(member_name(0))]), part_type(&result, passed)),
        })
    }
}
