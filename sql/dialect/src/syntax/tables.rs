//! Validates and rewrites the tables and joins of a `FROM` clause.

use datafusion::common::Result;
use datafusion::execution::SessionState;
use datafusion::sql::sqlparser::ast::{
    Expr, FunctionArg, FunctionArgExpr, FunctionArguments, Ident, Join, JoinConstraint, JoinOperator, ObjectName,
    PivotValueSource, Query, SelectItem, SetExpr, TableAlias, TableAliasColumnDef, TableFactor, TableFunctionArgs,
    TableWithJoins,
};

use super::json;
use crate::nodes::{self, is_named, normalized, select_all, table_alias, unnest};
use crate::relations::{Operation, Operations, ParquetFiles, Pivot, SampleSize, is_deferred, table_named};
use crate::tokens::{ASOF_ALIAS, SAMPLE_ALIAS, SUMMARIZE_ALIAS};
use crate::{refuse, refuse_any};

/// Returns whether this crate plans the table function itself. It does so for `read_parquet`, whose lists and options it checks,
/// and for the JSON table functions.
pub fn is_own_table_function(name: &ObjectName) -> bool {
    is_named(name, "read_parquet") || is_named(name, "parquet_scan") || json::json_table_function(name).is_some()
}

pub(super) fn rewrite(table: &mut TableFactor, operations: &mut Operations, state: &SessionState) -> Result<()> {
    if let Some(unnest) = as_unnest(table) {
        *table = unnest;
    }
    json::unnest_json(table, json::each)?;
    let mut sampled = None;
    match table {
        TableFactor::Table {
            name,
            alias,
            args,
            with_hints,
            version,
            with_ordinality,
            partitions,
            json_path,
            sample,
            index_hints,
        } => {
            refuse_any([
                (!with_hints.is_empty() || !index_hints.is_empty(), "a table hint"),
                (version.is_some(), "this form of time travel (write VERSION AS OF or TIMESTAMP AS OF)"),
                (*with_ordinality, "WITH ORDINALITY after anything but UNNEST"),
                (!partitions.is_empty(), "PARTITION after a table (write WHERE)"),
                (json_path.is_some(), "a JSON path after a table"),
            ])?;
            alias.iter().try_for_each(check_alias)?;
            sampled = sample.take();
            if let Some(TableFunctionArgs { args, settings }) = args {
                refuse_any([(settings.is_some(), "SETTINGS"), (name.0.len() > 1, "a table function in a schema")])?;
                if is_own_table_function(name) {
                    *table = read_parquet(args, alias.take(), operations)?;
                }
            }
        }
        TableFactor::Function { lateral: _, name, args, with_ordinality, alias } => {
            refuse_any([
                (*with_ordinality, "WITH ORDINALITY after anything but UNNEST"),
                (name.0.len() > 1, "a table function in a schema"),
            ])?;
            alias.iter().try_for_each(check_alias)?;
            if is_own_table_function(name) {
                *table = read_parquet(args, alias.take(), operations)?;
            } else if args.iter().any(|argument| !matches!(argument, FunctionArg::Unnamed(_))) {
                return refuse(format_args!("a named argument of {name}"));
            }
        }
        TableFactor::Derived { lateral, subquery: _, alias, sample } => {
            refuse_any([(*lateral && sample.is_some(), "a sample of a LATERAL subquery")])?;
            alias.iter().try_for_each(check_alias)?;
            if alias.take_if(|alias| alias.name.value == SUMMARIZE_ALIAS).is_some() {
                *table = operations.defer(Operation::Summarize, [take(table)], None);
            } else if alias.as_ref().is_none_or(|alias| alias.name.value != SAMPLE_ALIAS) {
                sampled = sample.take();
            }
        }
        TableFactor::UNNEST { alias, array_exprs: _, with_offset, with_offset_alias: _, with_ordinality: _ } => {
            refuse_any([(*with_offset, "WITH OFFSET (write WITH ORDINALITY, which counts from 1)")])?;
            alias.iter().try_for_each(check_alias)?;
        }
        TableFactor::NestedJoin { table_with_joins, alias } => {
            alias.iter().try_for_each(check_alias)?;
            rewrite_joins(table_with_joins)?;
        }
        // `TABLE(…)` is the internal placeholder for a deferred operation, so users must not be able to write it.
        TableFactor::TableFunction { .. } => return refuse("TABLE(…)"),
        TableFactor::JsonTable { .. } => return refuse("JSON_TABLE"),
        TableFactor::OpenJsonTable { .. } => return refuse("OPENJSON"),
        // `tokens/pivot.rs` has encoded all clauses of a `PIVOT` or `UNPIVOT` in the list of values.
        TableFactor::Pivot {
            table: input, value_source: PivotValueSource::List(items), default_on_null: None, alias, ..
        } => {
            alias.iter().try_for_each(check_alias)?;
            *table = operations.defer(Operation::Pivot(Pivot::new(std::mem::take(items))?), [take(input)], alias.take());
        }
        TableFactor::Pivot { .. } | TableFactor::Unpivot { .. } => return refuse("this form of PIVOT or UNPIVOT"),
        TableFactor::MatchRecognize { .. } => return refuse("MATCH_RECOGNIZE"),
        TableFactor::XmlTable { .. } => return refuse("XMLTABLE"),
        TableFactor::SemanticView { .. } => return refuse("SEMANTIC_VIEW"),
    }
    super::series::rewrite(table, state)?;
    if let Some(sample) = sampled {
        *table = operations.defer(Operation::Sample(SampleSize::new(&sample)?), [take(table)], None);
    }
    Ok(())
}

/// Moves a table out, and leaves an invalid placeholder that the caller must replace.
fn take(table: &mut TableFactor) -> TableFactor {
    std::mem::replace(table, table_named("", None))
}

/// Rewrites a `read_parquet` call so that each URL is a table name, as in `FROM 'url'`. The URLs are therefore opened in the same
/// way, with the same access checks.
fn read_parquet(args: &[FunctionArg], alias: Option<TableAlias>, operations: &mut Operations) -> Result<TableFactor> {
    let ParquetFiles { urls, name_column } = ParquetFiles::new(args)?;
    if let ([url], None) = (&urls[..], &name_column) {
        return Ok(table_named(url, alias));
    }
    let alias = alias.unwrap_or(table_alias(Ident::new("read_parquet")));
    Ok(operations.defer(Operation::ReadParquet { name_column }, urls.iter().map(|url| table_named(url, None)), Some(alias)))
}

/// Converts `LATERAL (SELECT unnest(list) AS x) AS u` to `UNNEST(list) AS u(x)`. Returns `None` for any other table.
fn as_unnest(table: &TableFactor) -> Option<TableFactor> {
    let TableFactor::Derived { lateral: true, subquery, alias, sample: None } = table else { return None };
    let (call, name) = match only_item(subquery)? {
        SelectItem::ExprWithAlias { expr: Expr::Function(call), alias } => (call, alias.clone()),
        SelectItem::UnnamedExpr(Expr::Function(call)) => (call, Ident::new("unnest")),
        _ => return None,
    };
    let FunctionArguments::List(arguments) = &call.args else { return None };
    let [FunctionArg::Unnamed(FunctionArgExpr::Expr(list))] = &arguments.args[..] else { return None };
    if !is_named(&call.name, "unnest") {
        return None;
    }
    let mut alias = alias.clone().unwrap_or(table_alias(name.clone()));
    if alias.columns.is_empty() {
        alias.columns.push(TableAliasColumnDef { name, data_type: None });
    }
    Some(unnest(vec![list.clone()], false, Some(alias)))
}

/// Returns the select item if the query is just `SELECT item`, with no other clause.
fn only_item(query: &Query) -> Option<&SelectItem> {
    let SetExpr::Select(select) = &*query.body else { return None };
    let ([item], []) = (&select.projection[..], &select.from[..]) else { return None };
    let mut bare = select_all(table_named("", None));
    bare.from.clear();
    bare.projection = vec![item.clone()];
    (*query == nodes::query(SetExpr::Select(Box::new(bare)))).then_some(item)
}

pub(super) fn check_alias(alias: &TableAlias) -> Result<()> {
    let TableAlias { explicit: _, name: _, columns, at } = alias;
    let has_type = columns.iter().any(|TableAliasColumnDef { name: _, data_type }| data_type.is_some());
    refuse_any([(has_type, "a type in an alias (write CAST)"), (at.is_some(), "AT after an alias")])
}

pub(super) fn rewrite_joins(item: &mut TableWithJoins) -> Result<()> {
    let TableWithJoins { relation, joins } = item;
    let mut left = &*relation;
    for join in &mut *joins {
        // Detect `POSITIONAL JOIN`. The parser reads `POSITIONAL` as a table alias, so the join would silently become a cross
        // join.
        if let (
            TableFactor::Table { alias: Some(alias), .. } | TableFactor::Derived { alias: Some(alias), .. },
            JoinOperator::Join(JoinConstraint::None),
        ) = (left, &join.join_operator)
        {
            refuse_any([(!alias.explicit && normalized(&alias.name) == "positional", "POSITIONAL JOIN")])?;
        }
        rewrite_join(join)?;
        left = &join.relation;
    }
    // Remove the dummy tables that precede ASOF joins, and flag each such join by setting its `global` field instead.
    // `relations/from.rs` plans these joins.
    let mut follows_marker = false;
    joins.retain_mut(|join| {
        let is_marker =
            matches!(&join.relation, TableFactor::Derived { alias: Some(alias), .. } if alias.name.value == ASOF_ALIAS);
        join.global = std::mem::replace(&mut follows_marker, is_marker);
        !is_marker
    });
    Ok(())
}

pub(super) fn rewrite_join(join: &mut Join) -> Result<()> {
    let Join { relation: _, global, join_operator } = join;
    refuse_any([(*global, "GLOBAL JOIN")])?;
    let take = |constraint: &mut JoinConstraint| std::mem::replace(constraint, JoinConstraint::None);
    match join_operator {
        JoinOperator::Semi(constraint) => *join_operator = JoinOperator::LeftSemi(take(constraint)),
        JoinOperator::Anti(constraint) => *join_operator = JoinOperator::LeftAnti(take(constraint)),
        JoinOperator::CrossApply | JoinOperator::OuterApply => return refuse("APPLY (write LATERAL)"),
        JoinOperator::AsOf { match_condition: _, constraint: _ } => return refuse("MATCH_CONDITION (write ASOF JOIN … ON)"),
        JoinOperator::StraightJoin(_) => return refuse("STRAIGHT_JOIN"),
        JoinOperator::ArrayJoin | JoinOperator::LeftArrayJoin | JoinOperator::InnerArrayJoin => {
            return refuse("ARRAY JOIN (write CROSS JOIN UNNEST)");
        }
        JoinOperator::Join(_)
        | JoinOperator::Inner(_)
        | JoinOperator::Left(_)
        | JoinOperator::LeftOuter(_)
        | JoinOperator::Right(_)
        | JoinOperator::RightOuter(_)
        | JoinOperator::FullOuter(_)
        | JoinOperator::CrossJoin(_)
        | JoinOperator::LeftSemi(_)
        | JoinOperator::RightSemi(_)
        | JoinOperator::LeftAnti(_)
        | JoinOperator::RightAnti(_) => {}
    }
    Ok(())
}

pub(super) fn is_outer(join: &Join) -> bool {
    use JoinOperator::{FullOuter, Left, LeftOuter, Right, RightOuter};
    matches!(join.join_operator, Left(_) | LeftOuter(_) | Right(_) | RightOuter(_) | FullOuter(_))
}

pub(super) fn has_outer_join(item: &TableWithJoins) -> bool {
    let is_within = |table: &TableFactor| matches!(table, TableFactor::NestedJoin { table_with_joins, .. } if has_outer_join(table_with_joins));
    is_within(&item.relation) || item.joins.iter().any(|join| is_outer(join) || is_within(&join.relation))
}

/// Returns the tables of `FROM` from left to right, including those of parenthesized joins.
pub(super) fn factors(from: &mut [TableWithJoins]) -> Vec<&mut TableFactor> {
    let mut all = Vec::new();
    for TableWithJoins { relation, joins } in from {
        for table in std::iter::once(relation).chain(joins.iter_mut().map(|join| &mut join.relation)) {
            if is_deferred(table) {
                all.push(table);
                continue;
            }
            match table {
                TableFactor::NestedJoin { table_with_joins, .. } => all.extend(factors(std::slice::from_mut(table_with_joins))),
                table => all.push(table),
            }
        }
    }
    all
}
