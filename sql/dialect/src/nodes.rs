//! Building and searching nodes of the syntax tree.

use std::fmt::Display;
use std::ops::ControlFlow;

use datafusion::logical_expr::{ScalarUDF, Volatility};
use datafusion::sql::sqlparser::ast::helpers::attached_token::AttachedToken;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, CastKind, DataType, Expr, Function, FunctionArg, FunctionArgExpr, FunctionArgumentList, FunctionArguments,
    GroupByExpr, Ident, ObjectName, OrderBy, OrderByExpr, OrderByKind, OrderByOptions, Query, Select, SelectFlavor, SelectItem,
    SetExpr, TableAlias, TableFactor, TableWithJoins, Value, ValueWithSpan, Values, VisitorMut, WildcardAdditionalOptions,
};

use crate::walk::{SyntaxNode, visit_mut};

/// Builds `SELECT * FROM table`.
pub fn select_all(table: TableFactor) -> Select {
    Select {
        select_token: AttachedToken::empty(),
        optimizer_hints: Vec::new(),
        distinct: None,
        select_modifiers: None,
        top: None,
        top_before_distinct: false,
        projection: vec![SelectItem::Wildcard(WildcardAdditionalOptions::default())],
        exclude: None,
        into: None,
        from: vec![TableWithJoins { relation: table, joins: Vec::new() }],
        lateral_views: Vec::new(),
        prewhere: None,
        selection: None,
        connect_by: Vec::new(),
        group_by: GroupByExpr::Expressions(Vec::new(), Vec::new()),
        cluster_by: Vec::new(),
        distribute_by: Vec::new(),
        sort_by: Vec::new(),
        having: None,
        named_window: Vec::new(),
        qualify: None,
        window_before_qualify: false,
        value_table_mode: None,
        flavor: SelectFlavor::Standard,
    }
}

/// Wraps `body` in a query that has no other clauses, such as `WITH` or `ORDER BY`.
pub fn query(body: SetExpr) -> Query {
    Query {
        with: None,
        body: Box::new(body),
        order_by: None,
        limit_clause: None,
        fetch: None,
        locks: Vec::new(),
        for_clause: None,
        settings: None,
        format_clause: None,
        pipe_operators: Vec::new(),
    }
}

/// Moves a query's body out, and leaves an invalid placeholder that the caller must replace.
pub(crate) fn take_body(body: &mut SetExpr) -> SetExpr {
    std::mem::replace(body, no_rows())
}

/// Returns an invalid body, which stands in a query only until the real one is put there.
pub fn no_rows() -> SetExpr {
    SetExpr::Values(Values { explicit_row: false, value_keyword: false, rows: Vec::new() })
}

/// Takes an expression, and leaves `NULL`.
pub fn take_expr(expr: &mut Expr) -> Expr {
    std::mem::replace(expr, Expr::value(Value::Null))
}

/// Wraps a query as a derived table, as in `FROM (query)`.
pub fn derived(query: Query) -> TableFactor {
    TableFactor::Derived { lateral: false, subquery: Box::new(query), alias: None, sample: None }
}

/// Builds `UNNEST(…) [WITH ORDINALITY] [AS alias]`.
pub fn unnest(array_exprs: Vec<Expr>, with_ordinality: bool, alias: Option<TableAlias>) -> TableFactor {
    TableFactor::UNNEST { alias, array_exprs, with_offset: false, with_offset_alias: None, with_ordinality }
}

/// Builds `AS name`, without names for the columns.
pub fn table_alias(name: Ident) -> TableAlias {
    TableAlias { explicit: true, name, columns: Vec::new(), at: None }
}

pub fn string(text: &str) -> Expr {
    Expr::value(Value::SingleQuotedString(text.to_owned()))
}

pub fn cast(expr: Expr, data_type: DataType) -> Expr {
    Expr::Cast { kind: CastKind::Cast, expr: Box::new(expr), data_type, array: false, format: None }
}

pub(crate) fn number(value: usize) -> Expr {
    Expr::value(Value::Number(value.to_string(), false))
}

/// Returns the value of an unsigned integer literal, such as the position in `ORDER BY 2`.
pub fn as_number(expr: &Expr) -> Option<usize> {
    let Expr::Value(ValueWithSpan { value: Value::Number(digits, _), .. }) = expr else { return None };
    digits.parse().ok()
}

/// Builds the sort keys of `ORDER BY 1, 2, …, columns`, each with `options`.
pub(crate) fn by_positions(columns: usize, options: OrderByOptions) -> Vec<OrderByExpr> {
    (1..=columns).map(|position| OrderByExpr { expr: number(position), options, with_fill: None }).collect()
}

pub fn binary(left: Expr, op: BinaryOperator, right: Expr) -> Expr {
    Expr::BinaryOp { left: Box::new(left), op, right: Box::new(right) }
}

pub fn call<const N: usize>(name: &str, arguments: [Expr; N]) -> Expr {
    call_of(name, arguments.into())
}

pub fn call_of(name: &str, arguments: Vec<Expr>) -> Expr {
    let args = arguments.into_iter().map(|argument| FunctionArg::Unnamed(FunctionArgExpr::Expr(argument))).collect();
    Expr::Function(Function {
        name: ObjectName::from(vec![Ident::new(name)]),
        uses_odbc_syntax: false,
        parameters: FunctionArguments::None,
        args: FunctionArguments::List(FunctionArgumentList { duplicate_treatment: None, args, clauses: Vec::new() }),
        filter: None,
        null_treatment: None,
        over: None,
        within_group: Vec::new(),
    })
}

/// Returns the positional arguments of a call. Named arguments and wildcards are skipped.
pub fn arguments(call: &mut Function) -> Vec<&mut Expr> {
    let FunctionArguments::List(list) = &mut call.args else { return Vec::new() };
    list.args
        .iter_mut()
        .filter_map(|argument| if let FunctionArg::Unnamed(FunctionArgExpr::Expr(expr)) = argument { Some(expr) } else { None })
        .collect()
}

pub fn quoted(name: &str) -> Ident {
    Ident::with_quote('"', name)
}

/// Normalizes an identifier as the planner does: it is converted to lower case unless it is quoted.
pub fn normalized(name: &Ident) -> String {
    if name.quote_style.is_some() { name.value.clone() } else { name.value.to_ascii_lowercase() }
}

pub fn is_subquery(expr: &Expr) -> bool {
    matches!(expr, Expr::Subquery(_) | Expr::Exists { .. } | Expr::InSubquery { .. } | Expr::AnyOp { .. } | Expr::AllOp { .. })
}

pub fn is_named(name: &ObjectName, word: &str) -> bool {
    matches!(&name.0[..], [only] if only.as_ident().is_some_and(|only| normalized(only) == word))
}

/// Returns the name of the function that an expression calls.
pub(crate) fn function_name(expr: &Expr) -> Option<String> {
    if let Expr::Function(call) = expr { call.name.0.last()?.as_ident().map(normalized) } else { None }
}

/// Returns the keys of an `ORDER BY`.
pub(crate) fn sort_keys(order_by: &mut Option<OrderBy>) -> &mut [OrderByExpr] {
    if let Some(OrderBy { kind: OrderByKind::Expressions(keys), .. }) = order_by { keys } else { &mut [] }
}

/// Returns a node's SQL in a normalized form for comparisons: in lower case, and without grouping parentheses, identifier quotes
/// or table qualifiers. Unless `with_casts` is set, casts are removed too, and subqueries become `0`.
pub(crate) fn plain_text<N: SyntaxNode + Clone + Display>(node: &N, with_casts: bool) -> String {
    let mut node = node.clone();
    for_own_expressions(&mut node, |expr| match expr {
        // The rewrite for the `PostgreSQL` dialect encodes casts as custom binary operators, so remove those too.
        Expr::Cast { expr: inner, .. } | Expr::BinaryOp { left: inner, op: BinaryOperator::Custom(_), .. } if !with_casts => {
            *expr = take_expr(inner);
        }
        _ if !with_casts && is_subquery(expr) => *expr = number(0),
        Expr::Nested(inner) => *expr = take_expr(inner),
        Expr::Identifier(name) => name.quote_style = None,
        Expr::CompoundIdentifier(parts) => *expr = Expr::Identifier(Ident::new(parts.last().map_or("", |last| &last.value))),
        _ => {}
    });
    node.to_string().to_lowercase()
}

pub fn is_wildcard(item: &SelectItem) -> bool {
    matches!(item, SelectItem::Wildcard(_) | SelectItem::QualifiedWildcard(..))
}

/// Calls `visit` for each expression within a node, inner ones first. It leaves out subqueries, which have their own columns.
pub fn for_own_expressions(node: &mut impl SyntaxNode, mut visit: impl FnMut(&mut Expr)) {
    struct OwnExpressions<'a> {
        depth: usize,
        visit: &'a mut dyn FnMut(&mut Expr),
    }

    impl VisitorMut for OwnExpressions<'_> {
        type Break = ();

        fn pre_visit_query(&mut self, _: &mut Query) -> ControlFlow<()> {
            self.depth += 1;
            ControlFlow::Continue(())
        }

        fn post_visit_query(&mut self, _: &mut Query) -> ControlFlow<()> {
            self.depth -= 1;
            ControlFlow::Continue(())
        }

        fn post_visit_expr(&mut self, expr: &mut Expr) -> ControlFlow<()> {
            if self.depth == 0 {
                (self.visit)(expr);
            }
            ControlFlow::Continue(())
        }
    }

    let _ = visit_mut(node, &mut OwnExpressions { depth: 0, visit: &mut visit });
}

/// Returns whether two calls of a function may give different values for the same row, as with `random()`. `input_file_name` and
/// `file_row_index` are declared volatile, but are constant for a row.
pub(crate) fn is_draw(function: &ScalarUDF) -> bool {
    function.signature().volatility == Volatility::Volatile && !matches!(function.name(), "input_file_name" | "file_row_index")
}
