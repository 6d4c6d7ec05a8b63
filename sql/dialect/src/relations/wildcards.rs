//! Looks up the columns that are in scope in a `SELECT`, and expands its wildcards.

use std::collections::HashMap;

use arrow::array::StringArray;
use arrow::compute::kernels::comparison::ilike;
use datafusion::common::{Column, DataFusionError, Result, SchemaError, plan_err};
use datafusion::sql::sqlparser::ast::{
    ExcludeSelectItem, Expr, Ident, ObjectNamePart, RenameSelectItem, SelectItem, WildcardAdditionalOptions,
};

use crate::nodes::{for_own_expressions, normalized, quoted};
use crate::walk::SyntaxNode;

#[derive(Clone, Debug)]
pub(super) struct VisibleColumn {
    pub(super) name: String,
    pub(super) expr: Expr,
    /// Whether a `USING` join merged two columns into this one. The planner cannot resolve such a column by name.
    pub(super) is_merged: bool,
    /// Whether `*` and `NATURAL` joins ignore the column, so that it can only be selected by name.
    pub(super) is_hidden: bool,
}

impl VisibleColumn {
    pub(super) fn new(column: Column) -> Self {
        let Column { relation, name, .. } = column;
        let expr = match relation {
            Some(table) => Expr::CompoundIdentifier(table.to_vec().iter().chain([&name]).map(|part| quoted(part)).collect()),
            None => Expr::Identifier(quoted(&name)),
        };
        Self { name, expr, is_merged: false, is_hidden: false }
    }

    /// Converts the column to a select item that is aliased with its name. The planner drops a redundant alias, so the item keeps
    /// its table qualifier.
    pub(super) fn into_item(self) -> SelectItem {
        SelectItem::ExprWithAlias { expr: self.expr, alias: quoted(&self.name) }
    }

    fn is_of(&self, table: &Ident) -> bool {
        matches!(&self.expr, Expr::CompoundIdentifier(parts) if parts.iter().nth_back(1).is_some_and(|part| part.value == normalized(table)))
    }
}

/// Finds columns by name.
pub(super) struct VisibleColumns<'a> {
    columns: &'a [VisibleColumn],
    by_lower_case: HashMap<String, Vec<usize>>,
}

impl<'a> VisibleColumns<'a> {
    pub(super) fn new(columns: &'a [VisibleColumn]) -> Self {
        let mut by_lower_case: HashMap<String, Vec<usize>> = HashMap::new();
        for (at, column) in columns.iter().enumerate() {
            by_lower_case.entry(column.name.to_lowercase()).or_default().push(at);
        }
        Self { columns, by_lower_case }
    }

    /// Returns the indexes of the columns called `name`. If there is no exact match, an unquoted name matches in any letter case.
    pub(super) fn find(&self, name: &Ident) -> Vec<usize> {
        let alike = self.by_lower_case.get(&name.value.to_lowercase()).cloned().unwrap_or_default();
        let exact: Vec<usize> = alike.iter().copied().filter(|&at| self.columns[at].name == name.value).collect();
        if exact.is_empty() && name.quote_style.is_none() { alike } else { exact }
    }

    pub(super) fn not_found(&self, name: &Ident) -> DataFusionError {
        let field = Box::new(Column::new_unqualified(normalized(name)));
        let valid_fields = self.columns.iter().map(|column| Column::new_unqualified(&column.name)).collect();
        DataFusionError::SchemaError(Box::new(SchemaError::FieldNotFound { field, valid_fields }), Box::new(None))
    }

    /// Returns whether a column is called `name`. If `table` is given, the column must belong to it.
    pub(super) fn has(&self, table: Option<&Ident>, name: &Ident) -> bool {
        self.find(name).iter().any(|&at| table.is_none_or(|table| self.columns[at].is_of(table)))
    }

    /// Returns the column called `name`, if there is exactly one.
    pub(super) fn only(&self, name: &Ident) -> Option<&'a VisibleColumn> {
        if let [only] = self.find(name)[..] { Some(&self.columns[only]) } else { None }
    }

    /// Returns the column that `expr` names, if a `USING` join merged that column.
    pub(super) fn merged(&self, expr: &Expr) -> Option<&'a VisibleColumn> {
        let Expr::Identifier(name) = expr else { return None };
        self.only(name).filter(|column| column.is_merged)
    }

    /// Replaces each reference to a column that `USING` merged with the expression that computes the column.
    pub(super) fn write_out_merged(&self, node: &mut impl SyntaxNode) {
        if self.columns.iter().any(|column| column.is_merged) {
            for_own_expressions(node, |expr| {
                if let Some(column) = self.merged(expr) {
                    *expr = column.expr.clone();
                }
            });
        }
    }

    /// Expands `*` into select items, applying options such as `EXCLUDE`, `REPLACE` and `RENAME`.
    pub(super) fn expand(&self, options: WildcardAdditionalOptions) -> Result<Vec<SelectItem>> {
        let WildcardAdditionalOptions {
            wildcard_token: _,
            opt_ilike,
            opt_exclude,
            opt_except,
            opt_replace,
            opt_rename,
            opt_alias: _,
        } = options;
        let mut columns: Vec<Option<VisibleColumn>> =
            self.columns.iter().map(|column| (!column.is_hidden).then(|| column.clone())).collect();
        if let Some(like) = opt_ilike {
            let names = StringArray::from_iter_values(self.columns.iter().map(|column| &column.name));
            let matches = ilike(&names, &StringArray::new_scalar(like.pattern))?;
            for (column, is_match) in columns.iter_mut().zip(matches.values()) {
                column.take_if(|_| !is_match);
            }
        }
        let find = |table: Option<&Ident>, name: &Ident| {
            let mut found = self.find(name);
            found.retain(|&at| table.is_none_or(|table| self.columns[at].is_of(table)));
            if found.is_empty() { Err(self.not_found(name)) } else { Ok(found) }
        };
        let excluded = match opt_exclude {
            Some(ExcludeSelectItem::Single(name)) => vec![name],
            Some(ExcludeSelectItem::Multiple(names)) => names,
            None => Vec::new(),
        };
        let excepted =
            opt_except.into_iter().flat_map(|except| std::iter::once(except.first_element).chain(except.additional_elements));
        for name in excluded.into_iter().chain(excepted.map(|name| vec![name].into())) {
            let found = match &name.0[..] {
                [ObjectNamePart::Identifier(name)] => find(None, name)?,
                [ObjectNamePart::Identifier(table), ObjectNamePart::Identifier(name)] => find(Some(table), name)?,
                _ => return plan_err!("EXCLUDE takes column or table.column, not {name}"),
            };
            for at in found {
                columns[at] = None;
            }
        }
        for replaced in opt_replace.into_iter().flat_map(|replace| replace.items) {
            for at in find(None, &replaced.column_name)? {
                let Some(column) = &mut columns[at] else {
                    return plan_err!("{} is both left out and replaced", replaced.column_name);
                };
                column.expr = replaced.expr.clone();
            }
        }
        let renamed = match opt_rename {
            Some(RenameSelectItem::Single(one)) => vec![one],
            Some(RenameSelectItem::Multiple(all)) => all,
            None => Vec::new(),
        };
        for rename in renamed {
            for at in find(None, &rename.ident)? {
                let Some(column) = &mut columns[at] else { return plan_err!("{} is both left out and renamed", rename.ident) };
                column.name = normalized(&rename.alias);
            }
        }
        Ok(columns.into_iter().flatten().map(VisibleColumn::into_item).collect())
    }
}
