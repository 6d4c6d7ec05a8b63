//! Wraps expressions in [planner hooks](crate::planner), and rewrites `PostgreSQL`'s operators to the engine's syntax.

use datafusion::sql::sqlparser::ast::{
    AccessExpr, BinaryOperator as Op, CastKind, CharacterLength, DataType, ExactNumberInfo, Expr, Function, FunctionArg,
    FunctionArgExpr, FunctionArguments, Ident, Interval, ObjectName, Subscript, TypedString, UnaryOperator, Value, Values,
    WindowFrameBound, WindowSpec, WindowType,
};
use flightcache_dialect::nodes::{self, binary, call, call_of, normalized, string, take_expr};

use super::functions::arguments;
use crate::planner::{AMONG, ARROW, AS, CALL, CAST, CHOICES, HOOKED, LONG_ARROW, PASSING, UNIFY};
use crate::types::{Scalar, Type};

fn nested(expr: Expr) -> Expr {
    Expr::Nested(Box::new(expr))
}

pub(super) fn hook(left: Expr, hook: &str, right: Expr) -> Expr {
    nested(binary(left, Op::Custom(hook.to_owned()), right))
}

fn hooked(expr: &mut Expr, name: &str) {
    *expr = hook(take_expr(expr), name, Expr::value(Value::Null));
}

pub(super) fn cast_to(expr: Expr, to: impl Into<Type>) -> Expr {
    hook(expr, CAST, string(&to.into().name()))
}

fn not(expr: Expr) -> Expr {
    nested(Expr::UnaryOp { op: UnaryOperator::Not, expr: Box::new(expr) })
}

/// Gives a literal its type in `PostgreSQL`. An integer that fits 32 bits is an `integer`, where `DataFusion` would use `bigint`.
/// The fields of a row are `f1`, `f2` and so on.
pub(super) fn narrow(expr: &mut Expr) {
    let mut number = &*expr;
    while let Expr::Nested(inner) | Expr::UnaryOp { op: UnaryOperator::Minus, expr: inner } = number {
        number = inner;
    }
    if matches!(number, Expr::Value(value) if matches!(&value.value, Value::Number(digits, _) if digits.parse::<i32>().is_ok())) {
        *expr = cast_to(take_expr(expr), Scalar::Int4);
    } else if matches!(number, Expr::Tuple(_))
        || matches!(number, Expr::Function(call) if call.name.to_string().eq_ignore_ascii_case("row"))
    {
        in_form("row", expr);
    }
}

/// Casts the literals in a column of `VALUES` to `uuid`, `json` or `jsonb`, if another row has that cast. The planner rejects a
/// column in which only some values have the type's metadata.
pub(super) fn share_marked_types(values: &mut Values) {
    fn bare(expr: &Expr) -> &Expr {
        if let Expr::Nested(inner) = expr { bare(inner) } else { expr }
    }
    let marked_type = |cell: &Expr| match bare(cell) {
        Expr::BinaryOp { op: Op::Custom(hook), right, .. } if hook == CAST => {
            [Scalar::Uuid, Scalar::Json, Scalar::Jsonb].into_iter().find(|scalar| **right == string(&Type::from(*scalar).name()))
        }
        _ => None,
    };
    for at in 0..values.rows.first().map_or(0, |row| row.len()) {
        let Some(scalar) = values.rows.iter().find_map(|row| marked_type(row.get(at)?)) else { continue };
        for cell in values.rows.iter_mut().filter_map(|row| row.get_mut(at)).filter(|cell| matches!(bare(cell), Expr::Value(_))) {
            *cell = cast_to(take_expr(cell), scalar);
        }
    }
}

/// Turns the interval casts in a window frame back into `INTERVAL` literals, because the planner accepts only literals as frame
/// bounds.
pub(super) fn unhook_frame(window: &mut WindowSpec) {
    let bounds =
        window.window_frame.iter_mut().flat_map(|frame| std::iter::once(&mut frame.start_bound).chain(&mut frame.end_bound));
    for bound in bounds {
        if let WindowFrameBound::Preceding(Some(offset)) | WindowFrameBound::Following(Some(offset)) = bound
            && let Expr::Nested(inner) = &mut **offset
            && let Expr::BinaryOp { left, op: Op::Custom(_), right } = &mut **inner
            && **right == string("interval")
        {
            let value = Box::new(take_expr(left));
            **offset = Expr::Interval(Interval {
                value,
                leading_field: None,
                leading_precision: None,
                last_field: None,
                fractional_seconds_precision: None,
            });
        }
    }
}

fn pass_through(function: &str, expr: &mut Expr) {
    *expr = call(function, [take_expr(expr)]);
}

fn in_form(form: &str, expr: &mut Expr) {
    *expr = hook(take_expr(expr), AS, string(form));
}

/// Rewrites one `PostgreSQL` expression for the engine's planner. Its operands must have been rewritten already.
pub(super) fn rewrite(expr: &mut Expr) {
    match expr {
        Expr::Value(value) => match &value.value {
            Value::EscapedStringLiteral(text) | Value::UnicodeStringLiteral(text) | Value::NationalStringLiteral(text) => {
                *expr = string(text);
            }
            Value::DollarQuotedString(text) => *expr = string(&text.value),
            Value::Number(digits, _)
                if digits.contains(['e', 'E']) || digits.parse::<i64>().is_err() && !digits.contains('.') =>
            {
                let fits = crate::values::parse(digits, Scalar::Numeric.into(), &"UTC".into()).is_ok();
                *expr = cast_to(string(digits), if fits { Scalar::Numeric } else { Scalar::Float8 });
            }
            _ => {}
        },
        Expr::CompoundIdentifier(parts)
            if parts.len() > 2 && matches!(&*normalized(&parts[0]), "pg_catalog" | "information_schema") =>
        {
            parts.remove(0);
        }
        Expr::Cast { kind: CastKind::Cast | CastKind::DoubleColon, expr: inner, data_type, format: None, .. } => {
            if let Some(cast) = cast(inner, data_type) {
                *expr = cast;
            }
        }
        Expr::TypedString(TypedString { data_type, value, .. }) => {
            if let Some(cast) = value.value.clone().into_string().and_then(|text| cast(&mut string(&text), data_type)) {
                *expr = cast;
            }
        }
        Expr::Interval(Interval { value, leading_field, last_field: None, .. }) => {
            if let Expr::Value(value) = &**value
                && let Value::SingleQuotedString(text) = &value.value
            {
                match leading_field {
                    None => *expr = cast_to(string(text), Scalar::Interval),
                    Some(unit) if text.trim().parse::<i64>().is_ok() => {
                        *expr = cast_to(string(&format!("{text} {unit}")), Scalar::Interval);
                    }
                    Some(_) => {}
                }
            }
        }
        // Drop these collations, because text is always ordered by code point.
        Expr::Collate { expr: inner, collation }
            if ["default", "\"default\"", "\"C\"", "\"POSIX\""]
                .contains(&collation.to_string().trim_start_matches("pg_catalog.")) =>
        {
            *expr = take_expr(inner);
        }
        Expr::Like { pattern, escape_char, .. } | Expr::ILike { pattern, escape_char, .. } => {
            if let Some(escape) =
                escape_char.take_if(|escape| escape.value.clone().into_string().is_some_and(|text| text.chars().count() < 2))
            {
                **pattern = call("_pg_like_escape", [take_expr(pattern), Expr::Value(escape)]);
            }
        }
        Expr::BinaryOp { left, op, right } => {
            if let Op::PGCustomBinaryOperator(name) = op
                && let Some(known) = name.last().and_then(|name| operator(name))
            {
                *op = known;
            }
            if matches!(op, Op::Plus | Op::Minus | Op::Multiply | Op::Divide | Op::Modulo | Op::BitwiseAnd | Op::BitwiseOr) {
                narrow(left);
                narrow(right);
            }
            match op {
                Op::PGRegexMatch | Op::PGRegexIMatch | Op::PGRegexNotMatch | Op::PGRegexNotIMatch => {
                    pass_through("_pg_regex", right);
                }
                Op::Arrow => *expr = hook(take_expr(left), ARROW, take_expr(right)),
                Op::LongArrow => *expr = hook(take_expr(left), LONG_ARROW, take_expr(right)),
                Op::PGOverlap => {
                    *expr = call("array_has_any", [take_expr(left), take_expr(right)]);
                    hooked(expr, UNIFY);
                }
                _ => {}
            }
        }
        Expr::SimilarTo { negated, expr: text, pattern, escape_char } => {
            if let Some(escape) = escape_char.take() {
                **pattern = call("_pg_like_escape", [take_expr(pattern), Expr::Value(escape)]);
            }
            pass_through("_pg_similar", pattern);
            *expr = nested(binary(
                take_expr(text),
                if *negated { Op::PGRegexNotMatch } else { Op::PGRegexMatch },
                take_expr(pattern),
            ));
        }
        Expr::AtTimeZone { timestamp, time_zone } => {
            *expr = call("timezone", [take_expr(time_zone), take_expr(timestamp)]);
            hooked(expr, CALL);
        }
        Expr::CompoundFieldAccess { access_chain, .. } => {
            let is_subscript = matches!(access_chain.last(), Some(AccessExpr::Subscript(_)));
            for step in access_chain {
                match step {
                    AccessExpr::Subscript(Subscript::Index { index }) => in_form("index", index),
                    AccessExpr::Subscript(Subscript::Slice { lower_bound, upper_bound, .. }) => {
                        lower_bound.iter_mut().chain(upper_bound).for_each(|bound| in_form("index", bound));
                    }
                    AccessExpr::Dot(_) => {}
                }
            }
            if is_subscript {
                hooked(expr, CALL);
            }
        }
        Expr::AnyOp { left, compare_op: Op::Eq, right, .. } if !matches!(**right, Expr::Subquery(_)) => {
            *expr = hook(take_expr(left), AMONG, take_expr(right));
        }
        Expr::AllOp { left, compare_op: Op::NotEq, right } if !matches!(**right, Expr::Subquery(_)) => {
            *expr = not(hook(take_expr(left), AMONG, take_expr(right)));
        }
        Expr::InList { expr: value, .. } | Expr::Between { expr: value, .. } if !matches!(**value, Expr::Tuple(_)) => {
            hooked(expr, UNIFY);
        }
        Expr::IsDistinctFrom(..) | Expr::IsNotDistinctFrom(..) => hooked(expr, UNIFY),
        Expr::Case { conditions, else_result, .. } => {
            conditions.iter_mut().map(|when| &mut when.result).chain(else_result.as_deref_mut()).for_each(narrow);
            hooked(expr, UNIFY);
        }
        Expr::Array(array) => {
            array.elem.iter_mut().for_each(narrow);
            hooked(expr, UNIFY);
        }
        Expr::Extract { field, expr: time, .. } => {
            let name = field.to_string().trim_matches('\'').to_lowercase();
            *expr = call("date_part", [string(&name), take_expr(time), Expr::value(Value::Null)]);
            hooked(expr, CALL);
        }
        Expr::Ceil { .. } | Expr::Floor { .. } => hooked(expr, CALL),
        Expr::Function(_) => function(expr),
        _ => {}
    }
}

/// Builds a cast of `inner` with `PostgreSQL`'s semantics. Returns `None`, and leaves `inner` unchanged, if `data_type` is not a
/// supported `PostgreSQL` type.
fn cast(inner: &mut Expr, data_type: &DataType) -> Option<Expr> {
    let to = Type::of_sql(data_type)?;
    let is_bits = |expr: &Expr| matches!(expr, Expr::Cast { data_type: DataType::Bit(_), .. });
    let inner = match take_expr(inner) {
        Expr::Nested(mut bits) if is_bits(&bits) => return cast(&mut bits, data_type),
        // Bit strings are not supported in general, but Malloy converts a hash to a number with `::bit(64)::bigint`.
        Expr::Cast { expr, data_type: DataType::Bit(Some(64)), .. } if to == Scalar::Int8.into() => call("_pg_bit64", [*expr]),
        inner => inner,
    };
    let native = |inner| nodes::cast(inner, data_type.clone());
    let cut = |inner, length: u64| call("left", [cast_to(inner, to), Expr::value(Value::Number(length.to_string(), false))]);
    Some(match data_type {
        DataType::Numeric(digits) | DataType::Decimal(digits) if *digits != ExactNumberInfo::None => {
            native(hook(inner, AS, string("digits")))
        }
        DataType::Varchar(Some(CharacterLength::IntegerLength { length, .. }))
        | DataType::CharacterVarying(Some(CharacterLength::IntegerLength { length, .. }))
        | DataType::Char(Some(CharacterLength::IntegerLength { length, .. }))
        | DataType::Character(Some(CharacterLength::IntegerLength { length, .. })) => cut(inner, *length),
        DataType::Array(_) if to.scalar == Scalar::Numeric && data_type.to_string().contains('(') => native(cast_to(inner, to)),
        DataType::Char(None) | DataType::Character(None) => cut(inner, 1),
        DataType::Timestamp(Some(places @ (0 | 3)), _) => {
            let (unit, half) = if *places == 0 { ("second", "500 ms") } else { ("millisecond", "500 us") };
            call("date_trunc", [string(unit), binary(cast_to(inner, to), Op::Plus, cast_to(string(half), Scalar::Interval))])
        }
        DataType::Timestamp(Some(1 | 2 | 4 | 5 | 7..), _) | DataType::Time(Some(..6), _) => native(inner),
        _ => cast_to(inner, to),
    })
}

/// The functions whose second argument is a regular expression.
const TAKE_REGEX: &str = "regexp_like regexp_match regexp_matches regexp_count regexp_instr regexp_replace regexp_split_to_array";

fn function(expr: &mut Expr) {
    let Expr::Function(function) = expr else { return };
    super::tables::strip_catalog(&mut function.name);
    let name = function.name.to_string().trim_matches('"').to_ascii_lowercase();
    let is_among = |names: &str| names.split(' ').any(|known| known == name);
    let rename = |function: &mut Function, name: &str| function.name = ObjectName::from(vec![Ident::new(name)]);
    if let Some(WindowType::WindowSpec(window)) = &mut function.over {
        unhook_frame(window);
    }
    if is_among(TAKE_REGEX) {
        arguments(function).into_iter().skip(1).take(1).for_each(|pattern| pass_through("_pg_regex", pattern));
    }
    if is_among(CHOICES)
        || is_among("sum min max lag lead array_agg array_append array_prepend list_remove_all list_replace_all row to_hex")
    {
        arguments(function).into_iter().for_each(narrow);
    }
    match (name.as_str(), &mut arguments(function)[..]) {
        ("_pg_as", [value, form]) => *expr = hook(take_expr(value), AS, take_expr(form)),
        ("format", values) => {
            values.iter_mut().skip(1).for_each(|value| in_form("output", value));
            rename(function, "_pg_format");
        }
        ("concat" | "concat_ws", values) => values.iter_mut().for_each(|value| in_form("output", value)),
        ("array_to_string", [array, ..]) => in_form("items", array),
        ("regexp_match", _) => rename(function, "_pg_regexp_match"),
        ("regexp_matches", _) => {
            rename(function, "_pg_regexp_matches");
            pass_through("unnest", expr);
        }
        // The fifth argument is an integer in PostgreSQL. If it is a string, this is DataFusion's form, which has the flags
        // there.
        ("regexp_instr", all @ [_, _, _, _, _, ..]) if all.len() > 6 || !super::functions::is_pattern(all[4]) => {
            let defaults = [string(""), Expr::value(Value::Number("0".to_owned(), false))].into_iter().skip(all.len() - 5);
            let all = all.iter_mut().map(|argument| take_expr(argument)).chain(defaults).collect();
            *expr = cast_to(call_of("_regexp_instr", all), Scalar::Int4);
        }
        ("regexp_replace", [_, _, replacement, ..]) => pass_through("_pg_replacement", replacement),
        ("sha256", _) => *expr = call("decode", [take_expr(expr), string("hex")]),
        ("encode", [_, form]) if form.to_string().to_ascii_lowercase().contains("'base64'") => pass_through("_pg_base64", expr),
        ("generate_series", _) => *expr = call("unnest", [take_expr(expr)]),
        ("percentile_disc" | "mode", _) => {
            if let ([key], FunctionArguments::List(list)) = (&mut function.within_group[..], &mut function.args)
                && key.options.asc != Some(false)
            {
                list.args.insert(0, FunctionArg::Unnamed(FunctionArgExpr::Expr(take_expr(&mut key.expr))));
                function.within_group.clear();
                rename(function, if name == "mode" { "mode" } else { "quantile_disc" });
            }
            hooked(expr, CALL);
        }
        _ if is_among(CHOICES) => hooked(expr, UNIFY),
        _ if is_among(HOOKED) || is_among(PASSING) => hooked(expr, CALL),
        _ => {}
    }
}

/// Returns the operator that `OPERATOR(pg_catalog.NAME)` stands for.
fn operator(name: &str) -> Option<Op> {
    let comparisons = [Op::Eq, Op::NotEq, Op::Lt, Op::LtEq, Op::Gt, Op::GtEq];
    let arithmetic = [Op::Plus, Op::Minus, Op::Multiply, Op::Divide, Op::Modulo, Op::StringConcat];
    let likes = [Op::PGLikeMatch, Op::PGILikeMatch, Op::PGNotLikeMatch, Op::PGNotILikeMatch];
    let patterns = [Op::PGRegexMatch, Op::PGRegexIMatch, Op::PGRegexNotMatch, Op::PGRegexNotIMatch];
    comparisons.into_iter().chain(arithmetic).chain(likes).chain(patterns).find(|known| known.to_string() == name)
}
