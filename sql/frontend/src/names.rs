//! Shortens the names of result columns to what users write: `avg(fare)` instead of `DataFusion`'s `avg(s3://lake/trips/.fare)`.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use datafusion::arrow::datatypes::{DataType, Field, Schema, SchemaRef};
use datafusion::common::DFSchema;
use datafusion::logical_expr::{Distinct, Expr, ExprSchemable as _, LogicalPlan};
use flightcache_dialect::repeated_name;
use flightcache_dialect::walk::for_each_node;

/// Returns a plan's result schema, with table qualifiers removed from generated column names. Aliases are kept, and nothing is
/// shortened if two names would become equal. Columns that were renamed as duplicates get their original name back.
pub fn answer_schema(plan: &LogicalPlan) -> SchemaRef {
    let schema = plan.schema().as_arrow();
    let tables = tables(plan);
    // `DataFusion` also generates aliases, for example for `mean(fare)`. Only generated aliases contain URLs, so URLs are removed
    // from aliases too.
    let urls: Vec<String> = tables.iter().filter(|table| table.contains("://")).cloned().collect();
    let positions: HashMap<&str, usize> = schema.fields().iter().map(|field| field.name().as_str()).zip(0..).collect();
    let short = |(at, field): (usize, &Arc<Field>)| {
        if !field.name().contains('.') {
            return field.name().clone();
        }
        // A column that was renamed as a duplicate always has a generated alias. To find out whether the user chose its name,
        // check the original column instead.
        let original = repeated_name(field.name()).map_or(Some(at), |name| positions.get(name).copied());
        without_tables(field.name(), if original.is_some_and(|at| is_given(plan, at)) { &urls } else { &tables })
    };
    let mut names: Vec<String> = schema.fields().iter().enumerate().map(short).collect();
    if names.iter().collect::<HashSet<_>>().len() < names.len() {
        names = schema.fields().iter().map(|field| field.name().clone()).collect();
    }
    let fields = schema
        .fields()
        .iter()
        .zip(&names)
        .map(|(field, name)| field.as_ref().clone().with_name(repeated_name(name).unwrap_or(name)));
    Arc::new(Schema::new_with_metadata(fields.collect::<Vec<_>>(), schema.metadata().clone()))
}

/// Returns the qualifiers of a plan's tables and subqueries, such as `t.`, longest first.
fn tables(plan: &LogicalPlan) -> Vec<String> {
    let mut tables = Vec::new();
    for_each_node(plan, |node| match node {
        LogicalPlan::TableScan(scan) => tables.push(format!("{}.", scan.table_name)),
        LogicalPlan::SubqueryAlias(named) => tables.push(format!("{}.", named.alias)),
        _ => {}
    });
    tables.sort_by_key(|table| std::cmp::Reverse(table.len()));
    tables.dedup();
    tables
}

/// Returns whether the output column at index `column` has an explicit name, rather than one generated from an expression.
fn is_given(plan: &LogicalPlan, column: usize) -> bool {
    match plan {
        LogicalPlan::Projection(projection) => match before_narrowing(&projection.expr[column], projection.input.schema()) {
            Expr::Alias(_) => true,
            Expr::Column(of_input) => match projection.input.schema().index_of_column(of_input) {
                Ok(at) => is_given(&projection.input, at),
                Err(_) => true,
            },
            _ => false,
        },
        LogicalPlan::Sort(_)
        | LogicalPlan::Limit(_)
        | LogicalPlan::Filter(_)
        | LogicalPlan::SubqueryAlias(_)
        | LogicalPlan::Union(_)
        | LogicalPlan::Distinct(Distinct::All(_)) => is_given(plan.inputs()[0], column),
        // Look through a join that replaced a subquery.
        LogicalPlan::Join(join) if column < join.left.schema().fields().len() && is_subquery(&join.right) => {
            is_given(&join.left, column)
        }
        LogicalPlan::Aggregate(_) | LogicalPlan::Window(_) => false,
        _ => true,
    }
}

/// If `expr` is an automatically added cast of a `Decimal256` result column to a double, returns that column. Otherwise returns
/// `expr`. These casts come from `literals/operands/`, and keep the column's name.
fn before_narrowing<'a>(expr: &'a Expr, input: &DFSchema) -> &'a Expr {
    let value = if let Expr::Alias(alias) = expr { &alias.expr } else { expr };
    let Expr::Cast(cast) = value else { return expr };
    let is_narrowed = cast.expr.try_as_col().is_some_and(|column| column.name == expr.qualified_name().1)
        && matches!(cast.expr.get_type(input), Ok(DataType::Decimal256(..)));
    if is_narrowed { &cast.expr } else { expr }
}

fn is_subquery(plan: &LogicalPlan) -> bool {
    matches!(plan, LogicalPlan::SubqueryAlias(named) if named.alias.table().starts_with("__subquery_"))
}

fn without_tables(name: &str, tables: &[String]) -> String {
    let (mut short, mut rest) = (String::new(), name);
    while let Some(next) = rest.chars().next() {
        let is_within_word = short.chars().next_back().is_some_and(|before| before.is_alphanumeric() || "_\".".contains(before));
        if let Some(table) = tables.iter().find(|table| !is_within_word && rest.starts_with(table.as_str())) {
            rest = &rest[table.len()..];
        } else {
            short.push(next);
            rest = &rest[next.len_utf8()..];
        }
    }
    short
}

#[cfg(test)]
mod tests {
    use datafusion::prelude::SessionContext;

    use super::*;

    #[tokio::test]
    async fn decimals_that_are_returned_as_doubles_keep_their_names() {
        let state = SessionContext::new().state();
        let wide = "SELECT w * 1.5 FROM (VALUES (1::DECIMAL(38, 18))) o(w)";
        for (sql, name) in [
            (wide.to_owned(), "w * Float64(1.5)"),
            (format!("SELECT * FROM ({wide}) q"), "w * Float64(1.5)"),
            (format!("SELECT * FROM ({wide}) q ORDER BY 1 LIMIT 1"), "w * Float64(1.5)"),
            (format!("{wide} UNION ALL SELECT 1.5"), "o.w * Float64(1.5)"),
            (format!("{wide} UNION ALL SELECT 1::DECIMAL(38, 0)"), "o.w * Float64(1.5)"),
        ] {
            let statement = state.sql_to_statement(&sql, &state.config_options().sql_parser.dialect).unwrap();
            let plan = crate::identifiers::plan_statement(&state, statement, &sql).await.unwrap();
            let plan = state.analyzer().execute_and_check(plan, state.config_options(), |_, _| {}).unwrap();
            assert_eq!(answer_schema(&plan).field(0).name(), name, "{sql}");
        }
    }

    #[tokio::test]
    async fn names_are_those_of_the_statement() {
        let session = SessionContext::new();
        for create in ["CREATE TABLE \"s3://lake/a.parquet\" (fare INT, data INT)", "CREATE TABLE t (fare INT)"] {
            session.sql(create).await.unwrap().collect().await.unwrap();
        }
        for (statement, names) in [
            ("SELECT avg(fare), count(*) FROM 's3://lake/a.parquet'", vec!["avg(fare)", "count(*)"]),
            (
                "SELECT fare + 1, max(data) - 1 FROM 's3://lake/a.parquet' GROUP BY fare LIMIT 3",
                vec!["fare + Int64(1)", "max(data) - Int64(1)"],
            ),
            ("SELECT sum(a.data) AS \"a.x\" FROM 's3://lake/a.parquet' a", vec!["a.x"]),
            ("SELECT DISTINCT fare + 1 FROM 's3://lake/a.parquet'", vec!["fare + Int64(1)"]),
            ("SELECT max(fare) FROM 's3://lake/a.parquet' UNION SELECT fare FROM t", vec!["max(fare)"]),
            ("WITH a AS (SELECT max(fare) FROM 's3://lake/a.parquet') SELECT * FROM a", vec!["max(fare)"]),
            ("SELECT mean(fare) FROM 's3://lake/a.parquet'", vec!["mean(fare)"]),
            ("SELECT (SELECT avg(fare) FROM 's3://lake/a.parquet')", vec!["avg(fare)"]),
            // The qualifiers stay, because the names would be equal without them.
            ("SELECT min(t.fare), min(a.fare) FROM t, 's3://lake/a.parquet' a", vec!["min(t.fare)", "min(a.fare)"]),
        ] {
            let plan = session.state().create_logical_plan(&statement.replace('\'', "\"")).await.unwrap();
            let schema = answer_schema(&plan);
            assert_eq!(schema.fields().iter().map(|field| field.name().as_str()).collect::<Vec<_>>(), names, "{statement}");
        }
    }
}
