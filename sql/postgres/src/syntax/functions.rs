//! Expands `PostgreSQL` functions into equivalent SQL expressions, like macros.

use datafusion::common::{Result, not_impl_err, plan_err};
use datafusion::sql::sqlparser::ast::{
    AccessExpr, Array, BinaryOperator, DataType, Expr, FunctionArg, FunctionArgExpr, FunctionArgOperator, FunctionArguments,
    Ident, Query, SelectItem, SetExpr, TableFactor, TableWithJoins, Value,
};
use datafusion::sql::sqlparser::dialect::GenericDialect;
use datafusion::sql::sqlparser::parser::Parser;
pub(super) use flightcache_dialect::nodes::arguments;
use flightcache_dialect::nodes::{binary, cast, normalized, string, take_expr};
use flightcache_dialect::walk::visit_expressions_mut;

use super::Scope;
use super::expressions::hook;
use super::tables::strip_catalog;
use crate::planner::PATH_ARROWS;

/// The argument count that marks a function as accepting any number of arguments.
const ANY: usize = usize::MAX;

/// The functions that are expanded like macros. Each entry has the names, the number of arguments, and a SQL template. In a
/// template, `$last` is the last argument, and `_pg_lookup` searches the user's catalog.
const FUNCTIONS: &[(&str, usize, &str)] = &[
    // Information about the connection and the server
    ("current_database current_catalog", 0, "$database"),
    ("current_schema", 0, "$schemas[1]"),
    ("current_schemas", 1, "CASE WHEN $1 THEN array_prepend('pg_catalog', $schemas) ELSE $schemas END"),
    ("current_user current_role session_user user", 0, "_current_user()"),
    ("pg_get_userbyid", 1, "CASE WHEN $1 IS NOT NULL THEN current_setting('session_authorization') END"),
    ("pg_backend_pid", 0, "current_setting('flightcache.backend_pid')::int"),
    ("pg_cancel_backend", 1, "_pg_signal_backend($1::int, 'cancel')::bool"),
    ("pg_terminate_backend", 1, "_pg_signal_backend($1::int, 'terminate')::bool"),
    ("pg_terminate_backend", 2, "_pg_signal_backend($1::int, 'terminate')::bool"),
    ("version", 0, "'PostgreSQL ' || current_setting('server_version')"),
    ("pg_client_encoding getdatabaseencoding pg_encoding_to_char", ANY, "'UTF8'"),
    ("pg_postmaster_start_time pg_conf_load_time", 0, "$started::timestamptz"),
    ("txid_current pg_current_xact_id", 0, "extract(epoch FROM now())::int8"),
    ("pg_is_in_recovery pg_is_wal_replay_paused pg_is_other_temp_schema", ANY, "false"),
    ("pg_my_temp_schema", 0, "0"),
    // The server has no locks, so there is nothing to release or wait for.
    ("pg_advisory_unlock_all", 0, "''"),
    ("pg_blocking_pids", 1, "'{}'::int[]"),
    // The catalog lists only objects that the caller may read. No object has a comment, a default value or a known size.
    ("has_table_privilege has_any_column_privilege", 2, "$1::regclass IS NOT NULL AND $2 ~* 'select'"),
    ("has_table_privilege has_any_column_privilege", 3, "$2::regclass IS NOT NULL AND $3 ~* 'select'"),
    ("has_column_privilege has_schema_privilege has_database_privilege", ANY, "$last ~* 'select|usage|connect'"),
    ("pg_has_role", 2, "$1::text IN ('10', current_user)"),
    ("pg_has_role", 3, "$1::text IN ('10', current_user) AND $2::text IN ('10', current_user)"),
    // Report these default privileges for a schema. Otherwise, restoring a dump would revoke them from `public`.
    (
        "acldefault",
        2,
        "CASE WHEN $1 = 'n' THEN ARRAY[format('%I=UC/%I', user, user), format('=U/%I', user)] ELSE '{}'::text[] END",
    ),
    // The catalog lists no privileges, so `aclexplode` returns no rows.
    (
        "aclexplode",
        1,
        "unnest(ARRAY[named_struct('grantor', 0, 'grantee', 0, 'privilege_type', '', 'is_grantable', false)][1:0])",
    ),
    ("pg_stat_get_numscans", 1, "0::int8"),
    ("pg_get_ruledef pg_get_functiondef pg_get_function_arguments pg_get_function_identity_arguments", ANY, "NULL::text"),
    ("pg_get_function_result pg_get_statisticsobjdef pg_get_partition_constraintdef pg_relation_filepath", ANY, "NULL::text"),
    ("obj_description col_description shobj_description pg_get_expr pg_get_constraintdef pg_get_indexdef", ANY, "NULL::text"),
    ("pg_get_serial_sequence pg_get_partkeydef pg_get_triggerdef pg_tablespace_location", ANY, "NULL::text"),
    (
        "pg_table_size pg_relation_size pg_total_relation_size pg_indexes_size pg_database_size pg_stat_get_live_tuples",
        ANY,
        "NULL::int8",
    ),
    ("pg_size_pretty", 1, "_pg_size_pretty($1)"),
    ("pg_type_is_visible pg_function_is_visible pg_collation_is_visible", 1, "true"),
    ("pg_table_is_visible", 1, "_pg_lookup('visible', $1)::bool"),
    ("pg_get_viewdef", ANY, "_pg_lookup('definition', $1)"),
    ("to_regclass", 1, "_pg_lookup('relation or null', $1)::int8"),
    ("to_regtype", 1, "_pg_to_regtype($1)::int8"),
    ("format_type", 2, "_pg_format_type($1, $2)"),
    ("gen_random_uuid", 0, "uuid()::uuid"),
    ("pg_typeof", 1, "_pg_as($1, 'type name')"),
    // Text and JSON
    ("quote_ident", 1, "_pg_quote_ident($1)"),
    ("quote_literal", 1, "_pg_quote_literal($1::text)"),
    ("to_json row_to_json array_to_json", 1, "_pg_as($1, 'json')"),
    ("to_jsonb", 1, "_pg_as($1, 'json')::jsonb"),
    ("jsonb_array_length", 1, "cardinality(_json_rows($1::jsonb, 'jsonb_array_length'))"),
    (
        "json_typeof jsonb_typeof",
        1,
        "lower(regexp_replace(replace(json_type(_pg_as($1, 'document')), 'VARCHAR', 'string'), 'U?BIGINT|DOUBLE', 'number'))",
    ),
    ("parse_ident", 1, "_pg_parse_ident($1)"),
    // Arrays
    ("array_length array_upper", 2, "nullif(list_length($1, $2)::int, 0)"),
    ("array_lower", 2, "CASE WHEN list_length($1, $2)::int > 0 THEN 1::int END"),
    ("array_remove", 2, "CASE WHEN $2 IS NULL THEN list_compact($1) ELSE list_remove_all($1, $2) END"),
    (
        "array_replace",
        3,
        "CASE WHEN $2 IS NULL THEN list_transform($1, item -> coalesce(item, $3)) ELSE list_replace_all($1, $2, $3) END",
    ),
    // Numbers and times
    ("mod", 2, "$1 % $2"),
    ("div", 2, "trunc($1::numeric / $2)::numeric(38, 0)"),
    ("date", 1, "$1::date"),
    ("make_time", 3, "make_timestamp(2000, 1, 1, $1, $2, $3)::time"),
    ("localtimestamp", 0, "now()::timestamp"),
    ("localtime", 0, "now()::time"),
    ("transaction_timestamp", 0, "now()"),
    // The dummy argument `now()` marks these calls as dependent on the current time, so that the optimizer does not treat them
    // as fixed by the statement's text.
    ("statement_timestamp", 0, "_pg_time(now(), 'statement')::timestamptz"),
    ("clock_timestamp", 0, "_pg_time(now(), 'clock')::timestamptz"),
    ("date_trunc", 3, "date_trunc($1, $2::timestamptz AT TIME ZONE $3) AT TIME ZONE $3"),
];

/// Functions that are rejected because `DataFusion`'s function of the same name behaves differently, each with an alternative to
/// suggest.
const REFUSED: [(&str, &str); 1] = [("array_dims", "array_length")];

/// A SQL template that converts the path array of `json #> path` to a JSON pointer.
const JSON_PATH: &str =
    "list_to_string(list_transform($1::text[], step -> '/' || replace(replace(step, '~', '~0'), '/', '~1')), '')";

/// Maximum length of an array for which `ANY` and `ALL` are expanded into individual comparisons.
const MAX_SPELLED_ITEMS: usize = 100;

/// The OID alias types, such as `regclass`. Each entry has the type's name, and the SQL templates for an object's OID and for its
/// name.
const REFERENCES: [(&str, &str, &str); 4] = [
    ("regclass", "_pg_lookup('relation', $1)::int8", "_pg_lookup('relation name', $1)"),
    ("regnamespace", "_pg_lookup('schema', $1)::int8", "_pg_lookup('schema name', $1)"),
    ("regprocedure", "_pg_function_oid($1)::int8", "replace($1::text, 'pg_catalog.', '')"),
    ("regtype", "_pg_regtype($1)::int8", "_pg_format_type(_pg_regtype($1))"),
];

/// Returns whether `name` is a function that is called without parentheses, and that the parser mistakes for a column.
pub(super) fn is_keyword(name: &Ident) -> bool {
    name.quote_style.is_none()
        && ["current_schema", "current_role"].iter().any(|keyword| name.value.eq_ignore_ascii_case(keyword))
}

/// Replaces a `PostgreSQL` function, cast or operator by its SQL template, if it has one. The replacement is wrapped in
/// parentheses, so that the tree visitor also visits its root.
pub(super) fn expand(expr: &mut Expr, scope: &Scope) -> Result<()> {
    let find = |name: &str, count: usize| {
        FUNCTIONS.iter().find(|(names, takes, _)| [count, ANY].contains(takes) && names.split(' ').any(|known| known == name))
    };
    let (template, arguments) = match expr {
        Expr::Identifier(name) if is_keyword(name) => (find(&normalized(name), 0).map_or("", |found| found.2), Vec::new()),
        Expr::Function(call) if call.over.is_none() && call.filter.is_none() => {
            strip_catalog(&mut call.name);
            let name = call.name.to_string().to_ascii_lowercase();
            if let (FunctionArguments::Subquery(query), "array") = (&mut call.args, name.as_str()) {
                *expr = array_of(query, scope)?;
                return Ok(());
            }
            if let (FunctionArguments::List(list), "make_interval") = (&mut call.args, name.as_str()) {
                *expr = make_interval(&mut list.args, scope)?;
                return Ok(());
            }
            if let Some((_, other)) = REFUSED.iter().find(|(refused, _)| *refused == name) {
                return not_impl_err!("{name} is not supported: use {other}");
            }
            let is_plain = !matches!(&call.args, FunctionArguments::List(list) if list.duplicate_treatment.is_some() || !list.clauses.is_empty());
            let arguments = arguments(call);
            match find(&name, arguments.len()).filter(|_| is_plain) {
                Some((.., template)) => (*template, arguments),
                None => return Ok(()),
            }
        }
        Expr::Cast { expr: inner, data_type, .. } => match (reference(data_type), data_type) {
            (Some((_, oid, _)), _) => (oid, vec![&mut **inner]),
            (_, DataType::Custom(name, _)) if name.to_string().ends_with("regproc") => {
                ("replace($1, 'pg_catalog.', '')", vec![&mut **inner])
            }
            (_, data_type) if crate::Type::of_sql(data_type).is_some_and(crate::Type::is_text) => match named_reference(inner) {
                Some((name, of)) => (name, vec![of]),
                None => return Ok(()),
            },
            _ => return Ok(()),
        },
        Expr::BinaryOp { left, op: BinaryOperator::StringConcat, right } => {
            show_name(left);
            show_name(right);
            return Ok(());
        }
        Expr::BinaryOp { left, op: op @ (BinaryOperator::HashArrow | BinaryOperator::HashLongArrow), right } => {
            let arrow = PATH_ARROWS[usize::from(*op == BinaryOperator::HashLongArrow)];
            *expr = hook(take_expr(left), arrow, filled(JSON_PATH, &[take_expr(right)], scope)?);
            return Ok(());
        }
        Expr::BinaryOp { left, op: BinaryOperator::Overlaps, right } => match (pair(left), pair(right)) {
            (Some(left), Some(right)) => ("_pg_overlaps($1, $2, $3, $4)", left.into_iter().chain(right).collect()),
            _ => return plan_err!("OVERLAPS takes two pairs, as in (start, end) OVERLAPS (start, length)"),
        },
        // pg_dump recognises array types by `typname[0]`, the first character of the name.
        Expr::CompoundFieldAccess { root, access_chain } if is_first_of_type_name(root, access_chain) => {
            ("left($1, 1)", vec![&mut **root])
        }
        Expr::Substring { expr, substring_from: Some(pattern), substring_for: None, shorthand: false, .. }
            if is_pattern(pattern) =>
        {
            ("array_element(regexp_match($1, $2), 1)", vec![&mut **expr, pattern])
        }
        _ => return Ok(()),
    };
    *expr = filled(template, &arguments.into_iter().map(take_expr).collect::<Vec<_>>(), scope)?;
    Ok(())
}

/// Returns the two items of `(a, b)` or `ROW(a, b)`.
fn pair(row: &mut Expr) -> Option<[&mut Expr; 2]> {
    let items = match row {
        Expr::Tuple(items) => items.iter_mut().collect(),
        Expr::Function(call) if call.name.to_string().eq_ignore_ascii_case("row") => arguments(call),
        _ => Vec::new(),
    };
    items.try_into().ok()
}

/// Expands `make_interval` into the sum of each argument times its unit. The argument's position or name determines the unit.
fn make_interval(arguments: &mut [FunctionArg], scope: &Scope) -> Result<Expr> {
    const UNITS: [&str; 7] = ["years", "months", "weeks", "days", "hours", "mins", "secs"];
    let mut unused = UNITS.to_vec();
    let mut terms = vec!["interval '0 days'".to_owned()];
    let mut counts = Vec::new();
    for (at, argument) in arguments.iter_mut().enumerate() {
        if let FunctionArg::Unnamed(FunctionArgExpr::Expr(Expr::BinaryOp { left, op: BinaryOperator::Assignment, right })) =
            argument
        {
            let arg = FunctionArgExpr::Expr(take_expr(right));
            *argument = FunctionArg::ExprNamed { name: take_expr(left), arg, operator: FunctionArgOperator::Assignment };
        }
        let (unit, count) = match argument {
            FunctionArg::Named { name, arg, .. } | FunctionArg::ExprNamed { name: Expr::Identifier(name), arg, .. } => {
                (normalized(name), arg)
            }
            FunctionArg::Unnamed(arg) | FunctionArg::ExprNamed { arg, .. } => (UNITS.get(at).unwrap_or(&"").to_string(), arg),
        };
        let (Some(known), FunctionArgExpr::Expr(count)) = (unused.iter().position(|known| *known == unit), count) else {
            return plan_err!("make_interval takes {}, each at most once", UNITS.join(", "));
        };
        unused.remove(known);
        counts.push(take_expr(count));
        terms.push(format!("${}::{} * interval '1 {unit}'", at + 1, if unit == "secs" { "float8" } else { "int" }));
    }
    filled(&terms.join(" + "), &counts, scope)
}

/// Expands `ANY` and `ALL` over an array literal: `x > ANY (ARRAY[1, 2])` becomes `x > 1 OR x > 2`. `DataFusion`'s own `ANY`
/// ignores NULL items, and does not support `LIKE`.
pub(super) fn spell_out(expr: &mut Expr) {
    fn items(array: &Expr) -> Option<Vec<Expr>> {
        match array {
            Expr::Nested(inner) => items(inner),
            Expr::Array(array) => (1..=MAX_SPELLED_ITEMS).contains(&array.elem.len()).then(|| array.elem.clone()),
            _ => None,
        }
    }
    let (array, join) = match expr {
        Expr::AnyOp { compare_op, right, .. } if *compare_op != BinaryOperator::Eq => (right, BinaryOperator::Or),
        Expr::AllOp { compare_op, right, .. } if *compare_op != BinaryOperator::NotEq => (right, BinaryOperator::And),
        Expr::Like { any: true, pattern, .. } | Expr::ILike { any: true, pattern, .. } => (pattern, BinaryOperator::Or),
        _ => return,
    };
    let Some(items) = items(array) else { return };
    **array = Expr::value(Value::Null);
    let tests = items.into_iter().map(|item| {
        let mut test = expr.clone();
        match &mut test {
            Expr::AnyOp { left, compare_op, .. } | Expr::AllOp { left, compare_op, .. } => {
                test = binary(take_expr(left), compare_op.clone(), item);
            }
            Expr::Like { any, pattern, .. } | Expr::ILike { any, pattern, .. } => (*any, **pattern) = (false, item),
            _ => {}
        }
        Expr::Nested(Box::new(test))
    });
    if let Some(all) = tests.reduce(|all, test| binary(all, join.clone(), test)) {
        *expr = Expr::Nested(Box::new(all));
    }
}

fn is_first_of_type_name(root: &Expr, steps: &[AccessExpr]) -> bool {
    matches!((root, steps), (Expr::Identifier(name), [step]) if name.value == "typname" && step.to_string() == "[0]")
}

pub(super) fn is_pattern(expr: &Expr) -> bool {
    match expr {
        Expr::Nested(inner) => is_pattern(inner),
        Expr::Value(value) => value.value.clone().into_string().is_some(),
        _ => false,
    }
}

fn reference(data_type: &DataType) -> Option<(&'static str, &'static str, &'static str)> {
    let name = match data_type {
        DataType::Regclass => "regclass".to_owned(),
        DataType::Custom(name, _) => normalized(name.0.last()?.as_ident()?),
        _ => return None,
    };
    REFERENCES.into_iter().find(|(known, ..)| *known == name)
}

/// Matches a cast to an OID alias type, such as `x::regclass`. Returns the SQL template for the object's name, and `x`.
fn named_reference(expr: &mut Expr) -> Option<(&'static str, &mut Expr)> {
    match expr {
        Expr::Nested(inner) => named_reference(inner),
        Expr::Cast { expr, data_type, .. } => Some((reference(data_type)?.2, expr)),
        _ => None,
    }
}

/// Casts an expression such as `x::regclass` to text, so that it shows the object's name rather than its OID.
pub(super) fn show_name(expr: &mut Expr) {
    if named_reference(expr).is_some() {
        *expr = cast(take_expr(expr), DataType::Text);
    }
}

fn filled(template: &str, arguments: &[Expr], scope: &Scope) -> Result<Expr> {
    let mut expr = Parser::new(&GenericDialect {}).try_with_sql(template)?.parse_expr()?;
    visit_expressions_mut(&mut expr, |part| {
        if let Expr::Value(value) = part
            && let Value::Placeholder(name) = &value.value
        {
            let filling = match name.as_str() {
                "$database" => Some(string(&scope.database)),
                "$schemas" => Some(Expr::Array(Array {
                    elem: scope.search_path.iter().map(|schema| string(schema)).collect(),
                    named: true,
                })),
                "$started" => Some(string(&crate::STARTED.to_rfc3339())),
                "$last" => arguments.last().cloned(),
                position => position[1..].parse::<usize>().ok().and_then(|position| arguments.get(position - 1).cloned()),
            };
            *part = Expr::Nested(Box::new(filling.unwrap_or(Expr::value(Value::Null))));
        }
    });
    Ok(Expr::Nested(Box::new(expr)))
}

/// Expands `ARRAY(query)` into an expression that collects the query's rows in a list.
fn array_of(query: &mut Query, scope: &Scope) -> Result<Expr> {
    // A subquery cannot unnest a column of the outer query, so rewrite `SELECT item FROM unnest(list)` to `list_transform`.
    if let SetExpr::Select(select) = &*query.body
        && let ([SelectItem::UnnamedExpr(item)], [TableWithJoins { relation, .. }]) = (&select.projection[..], &select.from[..])
        && let TableFactor::Table { name, args: Some(list), alias: Some(alias), .. } = relation
        && let [FunctionArg::Unnamed(FunctionArgExpr::Expr(list))] = &list.args[..]
        && name.to_string().ends_with("unnest")
        && query.to_string() == format!("SELECT {item} FROM {name}({list}) {alias}")
    {
        let template = format!("coalesce(list_transform($1, {} -> $2), ARRAY[])", alias.name);
        return filled(&template, &[list.clone(), item.clone()], scope);
    }
    let mut array = filled("coalesce((SELECT array_agg(item) FROM (SELECT 1) AS items(item)), ARRAY[])", &[], scope)?;
    visit_expressions_mut(&mut array, |expr| {
        if let Expr::Subquery(outer) = expr
            && let SetExpr::Select(select) = &mut *outer.body
            && let TableFactor::Derived { subquery, .. } = &mut select.from[0].relation
        {
            std::mem::swap(&mut **subquery, query);
        }
    });
    Ok(array)
}
