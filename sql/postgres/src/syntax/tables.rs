//! Qualifies table names, and rewrites function calls in `FROM`.

use datafusion::common::Result;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, Join, JoinConstraint, JoinOperator, ObjectName,
    Select, SelectItem, SetExpr, TableAlias, TableAliasColumnDef, TableFactor, TableFunctionArgs,
};
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::parser::Parser;
use flightcache_dialect::json_table_function;
use flightcache_dialect::nodes::{call_of, for_own_expressions, normalized, quoted, table_alias, take_expr, unnest};

use super::expressions::hook;
use super::{Rewriter, SCHEMA_SEPARATOR};
use crate::catalog::{self, INFORMATION_SCHEMA, Listing, PG_CATALOG};
use crate::planner::BOUND;

fn parts(name: &ObjectName) -> Vec<String> {
    name.0.iter().filter_map(|part| part.as_ident().map(normalized)).collect()
}

/// Removes the prefix `pg_catalog.` from a function name. All functions count as members of that schema.
pub(super) fn strip_catalog(name: &mut ObjectName) {
    if name.0.len() == 2 && parts(name).first().is_some_and(|schema| schema == PG_CATALOG) {
        name.0.remove(0);
    }
}

/// Returns the system catalog table for a name of the form `pg_catalog.table`.
pub(super) fn catalog_table(name: &ObjectName) -> Option<&'static catalog::Table> {
    match &parts(name)[..] {
        [schema, table] if schema == PG_CATALOG => catalog::table(table),
        _ => None,
    }
}

/// Returns all tables in the `FROM` clause, including joined tables.
pub(super) fn of_select(select: &Select) -> impl Iterator<Item = &TableFactor> {
    select.from.iter().flat_map(|tables| std::iter::once(&tables.relation).chain(tables.joins.iter().map(|join| &join.relation)))
}

/// Redirects a join of `pg_proc` on `pg_type.typreceive` to a separate table that lists the receive functions. `pg_proc` itself
/// is empty, but Npgsql needs these functions to recognise array types.
pub(super) fn join_receive_functions(join: &mut Join) {
    use JoinOperator::{Inner, Left, LeftOuter};
    if let TableFactor::Table { name, .. } = &mut join.relation
        && catalog_table(name).is_some_and(|table| table.name == "pg_proc")
        && let JoinOperator::Join(on) | Inner(on) | Left(on) | LeftOuter(on) = &join.join_operator
        && matches!(on, JoinConstraint::On(on) if on.to_string().to_ascii_lowercase().contains("typreceive"))
    {
        *name = vec![quoted(PG_CATALOG), quoted(catalog::RECEIVE_FUNCTIONS)].into();
    }
}

/// Removes `LATERAL` from a function call in `FROM`. The function can refer to earlier tables with or without that keyword.
pub(super) fn drop_lateral(table: &mut TableFactor) {
    let TableFactor::Function { lateral: _, name, args, with_ordinality, alias } = table else { return };
    *table = TableFactor::Table {
        name: name.clone(),
        alias: alias.take(),
        args: Some(TableFunctionArgs { args: std::mem::take(args), settings: None }),
        with_ordinality: *with_ordinality,
        with_hints: Vec::new(),
        version: None,
        partitions: Vec::new(),
        json_path: None,
        sample: None,
        index_hints: Vec::new(),
    };
}

impl Rewriter<'_> {
    /// Qualifies a table name, so that it no longer depends on the connection's database and search path. A system catalog table
    /// becomes `pg_catalog."its name"`.
    pub(super) fn qualify(&self, name: &mut ObjectName) {
        let scope = self.scope;
        let parts = parts(name);
        let is_common = |table: &String| {
            self.common_tables.iter().any(|(names, visible)| names.iter().take(*visible).any(|name| name == table))
        };
        let of_catalog = match &parts[..] {
            [table] if is_common(table) || table.contains("://") => return,
            [table] => catalog::table(table).filter(|own| {
                !own.yields_to_users || self.state.config().get_extension::<Listing>().is_some_and(|users| !users.finds(table))
            }),
            [database, _, _] if *database != scope.database => return,
            [.., schema, table] if schema == INFORMATION_SCHEMA => catalog::table(&format!("{schema}.{table}")),
            [.., schema, table] if schema == PG_CATALOG => catalog::table(table),
            _ => None,
        };
        let before = match (of_catalog, &parts[..]) {
            (Some(table), _) => return *name = vec![quoted(PG_CATALOG), quoted(table.name)].into(),
            (None, [_]) if !scope.is_default => vec![scope.database.clone(), scope.search_path.join(SCHEMA_SEPARATOR)],
            (None, [_, _]) => vec![scope.database.clone()],
            _ => return,
        };
        name.0.splice(0..0, ObjectName::from(before.iter().map(|part| quoted(part)).collect::<Vec<_>>()).0);
    }

    /// Rewrites a scalar function call in `FROM` to a subquery that returns one row.
    pub(super) fn select_scalar(&self, table: &mut TableFactor) -> Result<()> {
        let TableFactor::Table { name, args: Some(list), alias, with_ordinality: false, .. } = table else { return Ok(()) };
        strip_catalog(name);
        let function = parts(name).concat();
        let is_table = self.state.table_functions().contains_key(&function) || json_table_function(name).is_some();
        if is_table || !self.state.scalar_functions().contains_key(&function) {
            return Ok(());
        }
        let mut subquery = Parser::new(&GenericDialect {}).try_with_sql("SELECT 1")?.parse_query()?;
        if let (SetExpr::Select(select), Expr::Function(mut call)) = (&mut *subquery.body, call_of(&function, Vec::new())) {
            if let FunctionArguments::List(own) = &mut call.args {
                own.args = std::mem::take(&mut list.args);
            }
            select.projection = vec![SelectItem::UnnamedExpr(Expr::Function(call))];
        }
        name_column(alias, &function);
        *table = TableFactor::Derived { lateral: true, subquery, alias: alias.take(), sample: None };
        Ok(())
    }

    pub(super) fn table(&self, table: &mut TableFactor) {
        match table {
            TableFactor::Table { name, args: None, alias, .. } => {
                let own = name.0.last().and_then(|last| last.as_ident()).cloned();
                self.qualify(name);
                if alias.is_none() && catalog_table(name).is_some() {
                    *alias = own.map(table_alias);
                }
            }
            TableFactor::Table { name, args, alias, with_ordinality, .. } => {
                strip_catalog(name);
                let function = parts(name).concat();
                let list = args.iter_mut().flat_map(|list| &mut list.args);
                let mut values: Vec<_> = list
                    .filter_map(|argument| {
                        if let FunctionArg::Unnamed(FunctionArgExpr::Expr(value)) = argument { Some(value) } else { None }
                    })
                    .collect();
                let array_exprs = match function.as_str() {
                    "pg_get_keywords" | "pg_show_all_settings" | "pg_available_extension_versions" | "pg_options_to_table"
                    | "aclexplode"
                        // Replace the call with the corresponding catalog table. For `aclexplode` and `pg_options_to_table`
                        // that table is empty, which is correct because the catalog columns passed to them are always NULL. A
                        // constant argument might not be NULL, so such a call is not replaced.
                        if values.iter_mut().all(|value| has_column(value)) =>
                    {
                        alias.get_or_insert_with(|| table_alias(quoted(&function)));
                        *name = vec![quoted(PG_CATALOG), quoted(&function.replace("show_all_", ""))].into();
                        *args = None;
                        return;
                    }
                    // Unwrap the array of URLs from the internal operator that an earlier rewrite added, because `read_parquet`
                    // reads its URLs directly from the syntax tree.
                    "read_parquet" | "parquet_scan" => {
                        if let Some(urls) = values.first_mut()
                            && let Expr::Nested(hooked) = urls
                            && let Expr::BinaryOp { left, op: BinaryOperator::Custom(_), .. } = &mut **hooked
                            && matches!(**left, Expr::Array(_))
                        {
                            **urls = take_expr(left);
                        }
                        return;
                    }
                    "unnest" => values.into_iter().map(take_expr).collect(),
                    "generate_series" => {
                        let Some(start) = values.first().map(|start| Expr::clone(start)) else { return };
                        for value in &mut values {
                            **value = hook(take_expr(value), BOUND, start.clone());
                        }
                        if !*with_ordinality {
                            return name_column(alias, &function);
                        }
                        vec![call_of(&function, values.into_iter().map(take_expr).collect())]
                    }
                    _ => return,
                };
                let with_ordinality = *with_ordinality;
                if function != "unnest" && !with_ordinality {
                    name_column(alias, &function);
                }
                *table = unnest(array_exprs, with_ordinality, alias.take());
                self.table(table);
            }
            TableFactor::UNNEST { alias, array_exprs, with_ordinality: false, .. } if array_exprs.len() == 1 => {
                name_column(alias, "unnest");
            }
            _ => {}
        }
    }
}

fn has_column(expr: &mut Expr) -> bool {
    let mut has_column = false;
    for_own_expressions(expr, |part| has_column |= matches!(part, Expr::Identifier(_) | Expr::CompoundIdentifier(_)));
    has_column
}

/// Names the column of a table function after the table's alias, or after `function` if there is no alias. An explicit column
/// name is kept.
pub(super) fn name_column(alias: &mut Option<TableAlias>, function: &str) {
    let alias = alias.get_or_insert_with(|| table_alias(Ident::new(function)));
    if alias.columns.is_empty() {
        alias.columns.push(TableAliasColumnDef { name: alias.name.clone(), data_type: None });
    }
}
