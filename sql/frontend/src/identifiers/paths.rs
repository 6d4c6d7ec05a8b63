//! Rewrites dotted paths such as `v.user.tags[1].Name` into forms that `DataFusion`'s planner accepts.
//!
//! The parser reads `user` as a function, and the planner does not accept a field name after a subscript. The planner also
//! converts names to lower case, although the keys of a `VARIANT` are case-sensitive. Column types are known only after
//! planning, so a statement with variants is planned twice.

use std::collections::HashSet;
use std::sync::Arc;

use arrow::datatypes::{Field, Fields};
use datafusion::execution::SessionState;
use datafusion::logical_expr::{Expr as Planned, LogicalPlan};
use datafusion::sql::parser::Statement;
use datafusion::sql::sqlparser::ast::{AccessExpr, DataType, ExactNumberInfo, Expr, Function, FunctionArguments, Ident, Value};
use flightcache_dialect::nodes::{cast, take_expr};
use flightcache_dialect::walk::{for_each_subexpression, visit_expressions_mut};
use flightcache_piece::children;
use flightcache_variant::{EXTRACT_FUNCTION, is_variant};

/// A session extension that holds the lower-case names of the `VARIANT` columns and fields.
#[derive(Debug, Default)]
pub(super) struct VariantNames(HashSet<String>);

impl VariantNames {
    /// Collects the names of the variants from which `plan` extracts values. Returns `None` if it has no such extraction.
    pub(super) fn of(plan: &LogicalPlan) -> Option<Self> {
        let mut names: Option<Self> = None;
        for_each_subexpression(plan, |expr| {
            if let Planned::ScalarFunction(call) = expr
                && call.name() == EXTRACT_FUNCTION
            {
                let name = match call.args.first() {
                    Some(Planned::Column(column)) => Some(column.name.as_str()),
                    Some(Planned::ScalarFunction(field)) if field.name() == "get_field" => {
                        field.args.last().and_then(|name| name.as_literal()?.try_as_str()?)
                    }
                    _ => None,
                };
                names.get_or_insert_default().0.extend(name.map(str::to_lowercase));
            }
        });
        names
    }

    /// Returns a copy of the session with these names set as an extension.
    pub(super) fn within(self, state: &SessionState) -> Box<SessionState> {
        let mut state = Box::new(state.clone());
        state.config_mut().set_extension(Arc::new(self));
        state
    }

    fn add(&mut self, field: &Field) {
        if is_variant(field) {
            self.0.insert(field.name().to_lowercase());
        } else {
            for child in children(field.data_type()) {
                self.add(child);
            }
        }
    }

    /// Quotes each part of a dotted path after the first name of a VARIANT column, because variant keys are case-sensitive. For
    /// example, `v.User` becomes `v."User"`.
    ///
    /// If a table has the same name as its VARIANT column, as in `v.v.k`, the column name gets quoted too.
    fn quote_keys<'a>(&self, names: impl Iterator<Item = &'a mut Ident>) {
        for key in names.skip_while(|name| !self.0.contains(&name.value.to_lowercase())).skip(1) {
            key.quote_style.get_or_insert('"');
        }
    }
}

pub(super) fn rewrite_statement(statement: &mut Statement, state: &SessionState) {
    match statement {
        Statement::Explain(explain) => rewrite_statement(&mut explain.statement, state),
        Statement::Statement(sql) => {
            let variants = state.config().get_extension::<VariantNames>();
            visit_expressions_mut(sql, |expr| rewrite(expr, variants.as_deref()));
        }
        _ => {}
    }
}

pub(super) fn rewrite_filter(filter: &mut Expr, columns: &Fields) {
    let mut variants = VariantNames::default();
    columns.iter().for_each(|column| variants.add(column));
    visit_expressions_mut(filter, |expr| rewrite(expr, Some(&variants).filter(|names| !names.0.is_empty())));
}

fn rewrite(expr: &mut Expr, variants: Option<&VariantNames>) {
    if let Expr::CompoundFieldAccess { root, access_chain } = expr {
        // The path's leading names become one compound identifier. Names after a subscript become string literals.
        if let Expr::Identifier(first) = &**root {
            let names: Vec<Ident> = std::iter::once(first.clone()).chain(access_chain.iter().map_while(name_of)).collect();
            if names.len() > 1 {
                access_chain.drain(..names.len() - 1);
                **root = Expr::CompoundIdentifier(names);
                rewrite(root, variants);
            }
        }
        for step in access_chain.iter_mut() {
            if let Some(name) = name_of(step) {
                *step = AccessExpr::Dot(Expr::value(Value::SingleQuotedString(name.value)));
            }
        }
        if access_chain.is_empty() {
            *expr = take_expr(root);
        }
    }
    match (variants, &mut *expr) {
        (Some(variants), Expr::CompoundIdentifier(names)) => variants.quote_keys(names.iter_mut()),
        // A `VARIANT` compares differently with the decimal `2.5` than with the double `2.5e0`. The planner parses both as
        // doubles, so wrap a literal with an exponent in a cast to tell them apart.
        (Some(_), Expr::Value(value)) if matches!(&value.value, Value::Number(digits, _) if digits.contains(['e', 'E'])) => {
            *expr = cast(take_expr(expr), DataType::Double(ExactNumberInfo::None));
        }
        _ => {}
    }
}

/// Returns the name after a dot, even if the parser has read it as a function, a boolean or NULL.
fn name_of(step: &AccessExpr) -> Option<Ident> {
    match step {
        AccessExpr::Dot(Expr::Identifier(name)) => Some(name.clone()),
        AccessExpr::Dot(Expr::Function(Function { name, args: FunctionArguments::None, .. })) => {
            name.0.first()?.as_ident().cloned()
        }
        AccessExpr::Dot(Expr::Value(word)) if matches!(word.value, Value::Boolean(_) | Value::Null) => {
            Some(Ident::with_span(word.span, word.to_string().to_lowercase()))
        }
        _ => None,
    }
}
