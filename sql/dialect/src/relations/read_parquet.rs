//! Plans the table function `read_parquet(url or list, option = value, …)`.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use datafusion::catalog::TableProvider;
use datafusion::common::{Column, Result, plan_datafusion_err, plan_err};
use datafusion::datasource::{provider_as_source, source_as_provider};
use datafusion::logical_expr::{Expr as PlanExpr, LogicalPlan, LogicalPlanBuilder, Union};
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, FunctionArg, FunctionArgExpr, Ident, ObjectName, TableAlias, TableFactor, Value,
};

use super::Planning;
use crate::nodes::normalized;
use crate::refuse;

/// Returns a table with one more column, of the given name, that holds the URL of each row's file. `None` if the table has no files.
pub type WithFileNames = fn(&Arc<dyn TableProvider>, &str) -> Option<Arc<dyn TableProvider>>;

/// Maximum number of URLs in one `read_parquet` call, since each is opened and scanned separately. A glob or a directory counts
/// as one URL, however many files it has.
const MAX_URLS: usize = 1_000;

/// Options of `DuckDB`'s `read_parquet` that cannot be changed here, each with the only value that is accepted.
const FIXED_OPTIONS: [(&str, bool); 5] = [
    ("union_by_name", true),
    ("hive_partitioning", true),
    ("hive_types_autocast", true),
    ("binary_as_string", false),
    ("file_row_number", false),
];

/// The parsed arguments of a `read_parquet` call.
pub(crate) struct ParquetFiles {
    pub(crate) urls: Vec<String>,
    pub(crate) name_column: Option<String>,
}

impl ParquetFiles {
    pub(crate) fn new(args: &[FunctionArg]) -> Result<Self> {
        let [FunctionArg::Unnamed(FunctionArgExpr::Expr(first)), options @ ..] = args else {
            return plan_err!("read_parquet takes a URL or a list of URLs first");
        };
        let urls = if let Expr::Array(list) = first { &list.elem[..] } else { std::slice::from_ref(first) };
        if urls.is_empty() || urls.len() > MAX_URLS {
            return plan_err!(
                "read_parquet takes 1 to {MAX_URLS} URLs, not {}. A glob or a directory may have more files",
                urls.len()
            );
        }
        let url = |url: &Expr| match literal(url) {
            Some(Value::SingleQuotedString(url)) if url.contains("://") => Ok(url.clone()),
            _ => {
                plan_err!("read_parquet takes URLs in quotes, such as 's3://lake/trips/' or 'file:///data/a.parquet', not {url}")
            }
        };
        let urls = urls.iter().map(url).collect::<Result<_>>()?;
        let mut name_column = None;
        for option in options {
            let (name, value) = name_and_value(option)?;
            let fixed = FIXED_OPTIONS.iter().find(|(known, _)| *known == name).map(|(_, value)| *value);
            match (name.as_str(), value, as_bool(value)) {
                ("filename", _, Some(is_on)) => name_column = is_on.then(|| name.clone()),
                ("filename", Value::SingleQuotedString(column), _) => name_column = Some(column.clone()),
                (_, _, Some(is_on)) if fixed == Some(is_on) => {}
                _ => return refuse(format_args!("the option {name} = {value} of read_parquet")),
            }
        }
        Ok(Self { urls, name_column })
    }
}

fn literal(expr: &Expr) -> Option<&Value> {
    if let Expr::Value(value) = expr { Some(&value.value) } else { None }
}

fn as_bool(value: &Value) -> Option<bool> {
    match value {
        Value::Boolean(value) => Some(*value),
        Value::Number(digits, _) if digits == "0" || digits == "1" => Some(digits == "1"),
        _ => None,
    }
}

/// Reads `name = value`, `name := value` or `name => value`.
fn name_and_value(option: &FunctionArg) -> Result<(String, &Value)> {
    let parts = match option {
        FunctionArg::Named { name, arg: FunctionArgExpr::Expr(value), .. }
        | FunctionArg::ExprNamed { name: Expr::Identifier(name), arg: FunctionArgExpr::Expr(value), .. } => Some((name, value)),
        FunctionArg::Unnamed(FunctionArgExpr::Expr(Expr::BinaryOp { left, op: BinaryOperator::Eq, right })) => {
            if let Expr::Identifier(name) = &**left {
                Some((name, &**right))
            } else {
                None
            }
        }
        _ => None,
    };
    let Some((name, value)) = parts else { return plan_err!("read_parquet takes options as name = value, not {option}") };
    literal(value)
        .map_or_else(|| refuse(format_args!("the option {option} of read_parquet")), |value| Ok((normalized(name), value)))
}

/// Builds the table reference in `FROM 'url'`.
pub(crate) fn table_named(url: &str, alias: Option<TableAlias>) -> TableFactor {
    TableFactor::Table {
        name: ObjectName::from(vec![Ident::with_quote('\'', url)]),
        alias,
        args: None,
        with_hints: Vec::new(),
        version: None,
        with_ordinality: false,
        partitions: Vec::new(),
        json_path: None,
        sample: None,
        index_hints: Vec::new(),
    }
}

impl Planning<'_> {
    /// Plans the union of `tables`, matching their columns by name. Letter case is ignored, as it is among the files of one
    /// table.
    pub(super) fn read_parquet(
        &mut self,
        tables: impl Iterator<Item = TableFactor>,
        name_column: Option<&str>,
    ) -> Result<LogicalPlan> {
        let mut spellings = HashMap::new();
        let mut inputs = Vec::new();
        for table in tables {
            let mut input = self.context.plan(table)?;
            if let Some(name) = name_column {
                input = self.with_file_names(&input, name)?;
            }
            inputs.push(Arc::new(spelled_as_before(input, &mut spellings)?));
        }
        if inputs.len() == 1 {
            return Ok(Arc::unwrap_or_clone(inputs.remove(0)));
        }
        let union = LogicalPlan::Union(Union::try_new_by_name(inputs)?);
        // The file name column comes last, even after the columns that the first table lacks.
        let mut columns = union.schema().columns();
        columns.sort_by_key(|column| Some(column.name()) == name_column);
        LogicalPlanBuilder::from(union).project(columns.into_iter().map(PlanExpr::Column))?.build()
    }

    fn with_file_names(&self, input: &LogicalPlan, name: &str) -> Result<LogicalPlan> {
        let LogicalPlan::TableScan(scan) = input else { return plan_err!("read_parquet found something other than files") };
        let url = &scan.table_name;
        if input.schema().fields().iter().any(|field| field.name().eq_ignore_ascii_case(name)) {
            return plan_err!("{url} has a column {name:?} already: choose another name with filename = 'name'");
        }
        let table = (self.planner.with_file_names)(&source_as_provider(&scan.source)?, name);
        let table = table.ok_or_else(|| plan_datafusion_err!("{url} does not know the names of its files"))?;
        LogicalPlanBuilder::scan(url.clone(), provider_as_source(table), None)?.build()
    }
}

/// Renames each column whose name an earlier table spells in a different letter case. Adds new names to `spellings`, which maps a
/// name in lower case to its first spelling.
fn spelled_as_before(input: LogicalPlan, spellings: &mut HashMap<String, String>) -> Result<LogicalPlan> {
    let columns = input.schema().columns();
    let own: HashSet<&str> = columns.iter().map(Column::name).collect();
    let mut is_renamed = false;
    let mut exprs = Vec::new();
    for column in &columns {
        let first = spellings.entry(column.name.to_lowercase()).or_insert_with(|| column.name.clone());
        let expr = PlanExpr::Column(column.clone());
        is_renamed |= !own.contains(first.as_str());
        exprs.push(if own.contains(first.as_str()) { expr } else { expr.alias(first.as_str()) });
    }
    if is_renamed { LogicalPlanBuilder::from(input).project(exprs)?.build() } else { Ok(input) }
}
