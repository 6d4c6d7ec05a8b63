use std::collections::BTreeMap;
use std::sync::Arc;

use arrow::datatypes::{DataType, Field, Schema, TimeUnit};
use datafusion::common::metadata::{FieldMetadata, ScalarAndMetadata};
use datafusion::common::{ParamValues, Result, ScalarValue};
use datafusion::datasource::empty::EmptyTable;
use datafusion::execution::FunctionRegistry as _;
use datafusion::prelude::SessionContext;

use super::{Bound, CONVERTED, OperandPlanner, bind};

fn context() -> SessionContext {
    let columns = [
        ("a", DataType::Int32),
        ("u", DataType::UInt8),
        ("f", DataType::Float32),
        ("s", DataType::Utf8View),
        ("large", DataType::LargeUtf8),
        ("bytes", DataType::FixedSizeBinary(4)),
        ("b", DataType::Boolean),
        ("price", DataType::Decimal64(12, 2)),
        ("wide", DataType::Decimal128(30, 2)),
        ("day", DataType::Date32),
        ("clock", DataType::Time64(TimeUnit::Microsecond)),
        ("ts", DataType::Timestamp(TimeUnit::Nanosecond, None)),
        ("zoned", DataType::Timestamp(TimeUnit::Microsecond, Some("America/New_York".into()))),
        ("list", DataType::new_list(DataType::Int32, true)),
    ];
    let schema = Schema::new(columns.map(|(name, data_type)| Field::new(name, data_type, true)).to_vec());
    let mut context = SessionContext::new();
    context.register_expr_planner(Arc::new(OperandPlanner)).unwrap();
    context.register_table("t", Arc::new(EmptyTable::new(Arc::new(schema)))).unwrap();
    context
}

async fn bound(context: &SessionContext, sql: &str, values: Option<ParamValues>) -> Result<Bound> {
    let mut parts = sql.split('?');
    let first = parts.next().unwrap().to_owned();
    let numbered = parts.zip(1..).fold(first, |text, (part, position)| format!("{text}${position}{part}"));
    bind(context.state().create_logical_plan(&numbered).await?, values.as_ref())
}

fn short(data_type: &DataType) -> String {
    match data_type {
        DataType::Int64 => "int".to_owned(),
        DataType::Float64 => "double".to_owned(),
        DataType::Utf8 => "text".to_owned(),
        DataType::Boolean => "bool".to_owned(),
        DataType::Date32 => "date".to_owned(),
        DataType::Time32(TimeUnit::Millisecond) => "time".to_owned(),
        DataType::Timestamp(TimeUnit::Millisecond, None) => "timestamp".to_owned(),
        DataType::Timestamp(TimeUnit::Millisecond, Some(_)) => "zoned".to_owned(),
        DataType::List(item) => format!("{}[]", short(item.data_type())),
        other => other.to_string(),
    }
}

#[tokio::test]
async fn each_place_tells_a_type() {
    let context = context();
    let mut faults = Vec::new();
    for (sql, expected) in [
        ("SELECT ?", "text"),
        ("SELECT a FROM t LIMIT ? OFFSET ?", "int int"),
        ("SELECT CAST(? AS BIGINT), TRY_CAST(? AS DATE), ?::TIMESTAMP, ?::INTERVAL", "int date timestamp text"),
        (
            "SELECT 1 FROM t WHERE a = ? AND ? < u AND f = ? AND s = ? AND large = ? AND bytes = ?",
            "int int double text text Binary",
        ),
        ("SELECT 1 FROM t WHERE ts < ? AND zoned < ? AND clock < ? AND day < ?", "timestamp zoned time date"),
        ("SELECT 1 FROM t WHERE price < ? AND wide < ? AND ? AND NOT ?", "double Decimal128(30, 2) bool bool"),
        ("SELECT 1 FROM t WHERE (? IS NULL OR a = ?) AND (? IS NULL OR day = ?)", "int int date date"),
        ("SELECT 1 FROM t WHERE (a = ? OR ? IS NULL) AND (day = ? OR ? IS NULL)", "int int date date"),
        ("SELECT 1 FROM t WHERE CASE WHEN ? IS NOT NULL THEN ts > ? ELSE true END", "timestamp timestamp"),
        ("SELECT 1 FROM t WHERE ? IS NULL OR a IN (SELECT a FROM t WHERE f > ?)", "double double"),
        ("SELECT 1 FROM t WHERE $1 IS NULL OR a = $1 OR f = $1", "double"),
        ("SELECT 1 FROM t WHERE a = $low OR s = $high", "text int"),
        ("SELECT coalesce(a, ?), nullif(?, day), greatest(?, ts), ifnull(f, ?) FROM t", "int date timestamp double"),
        ("SELECT 1 FROM t WHERE f > coalesce(?, 0) AND day > coalesce(?, '2020-01-01')", "double date"),
        ("SELECT 1 FROM t WHERE a = coalesce(?, ?)", "int int"),
        ("SELECT CASE WHEN ? THEN ? ELSE a END, CASE day WHEN ? THEN 1.5 ELSE ? END FROM t", "bool int date double"),
        ("SELECT 1 FROM t WHERE a IN (?, ?) AND ? IN (day, NULL) AND ? BETWEEN ts AND ?", "int int date timestamp timestamp"),
        ("SELECT 1 FROM t WHERE s LIKE ? AND ? ILIKE large AND s LIKE '%' || ? || '%' AND s ~ ?", "text text text text"),
        ("SELECT a + ?, a * ?, a / ?, a % ?, -?, ? + ?, s || ? FROM t", "int double double int double double double text"),
        ("SELECT 1 FROM t WHERE f > ? + 1 AND a = ? + ? AND a & ? = 0", "double double double int"),
        ("SELECT ts + ?, now() - ?, ts - ?, day + ?, ? - INTERVAL '1 day' FROM t", "text text timestamp int timestamp"),
        ("SELECT 1 FROM t WHERE ts > ts - ? AND day > day - ? AND day - ? > 3", "text int date"),
        ("SELECT lower(?), substr(s, ?, ?), left(?, ?), concat(s, ?) FROM t", "text int int text int text"),
        ("SELECT abs(?), sqrt(?), round(f, ?), power(a, ?), lpad(?, ?, ?) FROM t", "double double int double text int text"),
        ("SELECT date_trunc(?, ts), date_trunc('day', ?), extract(year FROM ?) FROM t", "text timestamp timestamp"),
        ("SELECT date_bin(?, ts), make_date(?, ?, ?), from_unixtime(?) FROM t", "text int int int int"),
        ("SELECT array_has(list, ?), list[?], array_has(?, a), [a, ?] FROM t", "int int int[] int"),
        ("SELECT 1 FROM t WHERE a = ANY(?)", "int[]"),
        ("SELECT lag(day, ?, ?) OVER (), ntile(?) OVER (ORDER BY a > ?) FROM t", "int date int int"),
        ("SELECT sum(a) FILTER (WHERE ?), sum(CASE WHEN a > ? THEN f ELSE ? END) FROM t", "bool int double"),
        ("SELECT s FROM t GROUP BY s HAVING count(*) > ? AND sum(wide) > ? AND max(ts) < ?", "int double timestamp"),
        ("SELECT s FROM t GROUP BY s HAVING sum(wide) > CAST(? AS DECIMAL(38, 2))", "Decimal128(38, 2)"),
        ("SELECT 1 FROM t WHERE ? IN (SELECT day FROM t) AND a IN (SELECT ?) AND ts = (SELECT ?)", "date int timestamp"),
        ("SELECT 1 FROM t WHERE EXISTS (SELECT 1 FROM t o WHERE o.a = t.a + ? LIMIT ?)", "int int"),
        ("WITH p AS (SELECT ? AS low, ? AS since) SELECT 1 FROM t, p WHERE f > coalesce(low, 0) AND day > since", "double date"),
        ("SELECT ? UNION ALL SELECT a FROM t UNION ALL SELECT ?", "int int"),
        ("SELECT 1 FROM t JOIN (VALUES (?, 1), (?, ?)) v(d, n) ON day = d AND a > ?", "date date int int"),
        ("WITH RECURSIVE r AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM r WHERE n < ?) SELECT * FROM r", "int"),
        ("SELECT day FROM t INTERSECT SELECT ?", "date"),
        ("SELECT 1 FROM t WHERE (day, a) > (?, ?) AND (s, f) IN ((?, ?), ('a', ?))", "date int text double double"),
        ("EXPLAIN SELECT a FROM t ORDER BY abs(a - ?) LIMIT ?", "int int"),
    ] {
        let announced = match bound(&context, sql, None).await {
            Ok(bound) => bound.parameters.fields().iter().map(|field| short(field.data_type())).collect::<Vec<_>>().join(" "),
            Err(error) => error.to_string(),
        };
        if announced != expected {
            faults.push(format!("{sql}: {announced}"));
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

#[tokio::test]
async fn the_schema_is_known_before_the_values() {
    let plan = bound(&context(), "SELECT ?, ? AS named, coalesce(day, ?), ts + ? FROM t", None).await.unwrap().plan;
    let fields = plan.schema().fields();
    assert_eq!(fields[0].name(), "$1");
    assert_eq!(
        fields.iter().map(|field| short(field.data_type())).collect::<Vec<_>>(),
        ["text", "text", "date", "Timestamp(ns)"]
    );
}

/// Returns the plan of `SELECT expr FROM t` as text, with `value` bound to its parameter. Set `is_converted` to simulate a
/// driver that has converted the value to the parameter type reported by the server.
async fn with_value(expr: &str, value: ScalarValue, is_converted: bool) -> Result<String> {
    let metadata = is_converted.then(|| FieldMetadata::new(BTreeMap::from([(CONVERTED.to_owned(), String::new())])));
    let values = ParamValues::List(vec![ScalarAndMetadata::new(value, metadata)]);
    Ok(bound(&context(), &format!("SELECT {expr} FROM t"), Some(values)).await?.plan.to_string())
}

#[tokio::test]
async fn a_converted_value_gets_the_type_that_it_stands_for() {
    for (expr, value, expected) in [
        ("a / ?", 2.0.into(), "Int64(2)"),
        ("a * ?", 1.5.into(), "Float64(1.5)"),
        ("price + ?", 0.1.into(), "Decimal128(0.1,2,1)"),
        ("price < ?", (-12.345).into(), "Decimal128(-12.345,5,3)"),
        ("price < ?", 1e300.into(), "Float64(1000"),
        ("price < ?", f64::NAN.into(), "Float64(NaN)"),
    ] {
        let plan = with_value(expr, value, true).await.unwrap();
        assert!(plan.contains(expected), "{plan}");
    }
    let rounded = with_value("a * ?", 1e17.into(), true).await.unwrap_err();
    assert!(rounded.to_string().contains("CAST(? AS BIGINT)"), "{rounded}");
}

#[tokio::test]
async fn other_values_keep_their_types() {
    for (expr, value, expected) in [
        ("a / ?", 2.0.into(), "Float64(2)"),
        ("a < ?", 2.5.into(), "Float64(2.5)"),
        ("ts < ?", ScalarValue::TimestampNanosecond(Some(1_000_001), None), "TimestampNanosecond(1000001, None)"),
        ("ts + ?", "90 minutes".into(), "nanoseconds: 5400000000000"),
        ("lower(?)", ScalarValue::Null, "Utf8(NULL)"),
    ] {
        let plan = with_value(expr, value, false).await.unwrap();
        assert!(plan.contains(expected), "{plan}");
    }
    assert!(with_value("ts + ?", "soon".into(), false).await.is_err());
    assert!(with_value("a + $2", 1.into(), false).await.is_err());
}

#[tokio::test]
async fn a_value_is_not_cut_to_the_other_rows_of_values() {
    let rows = "1 FROM (VALUES (?), (1)) UNION ALL SELECT 1";
    assert!(with_value(rows, 2.0.into(), false).await.is_ok());
    assert!(with_value(rows, 2.5.into(), false).await.unwrap_err().to_string().contains("other rows of VALUES"));
    assert!(with_value("1 FROM (VALUES (CAST(? AS INT))) UNION ALL SELECT 1", 2.5.into(), false).await.is_ok());
}
