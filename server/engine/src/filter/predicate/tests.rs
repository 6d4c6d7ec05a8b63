use arrow::array::{DictionaryArray, Int64Array};
use arrow::datatypes::{DataType, Field, Int32Type, Schema};
use datafusion::common::ScalarValue;

use super::planner::MAX_FILTER_OPERATORS;
use super::*;

fn table() -> SchemaRef {
    let fields = vec![
        Field::new("a", DataType::Int64, true),
        Field::new("Name", DataType::Utf8, true),
        Field::new("s", DataType::Utf8, true),
    ];
    Arc::new(Schema::new(fields))
}

fn parse(sql: &str) -> Result<Predicate> {
    Predicate::parse(&FilterPlanner::default(), sql, &mut FieldColumns::new(&table()), 1_800_000_000_000_000)
}

#[test]
fn null_is_not_true() {
    let predicate = parse("a > 1").unwrap();
    let mask = predicate.evaluate(&[Arc::new(Int64Array::from(vec![Some(1), None, Some(2)]))], 3).unwrap();
    assert_eq!(mask, BooleanArray::from(vec![false, false, true]));
    let constant = parse("NULL").unwrap();
    assert_eq!(constant.evaluate(&[], 2).unwrap(), BooleanArray::from(vec![false, false]));
}

#[test]
fn literals_of_any_text_type_are_compared_with_the_column_as_it_is() {
    use datafusion::physical_expr::expressions::{binary, col, in_list, like, lit};

    let values = [Some("x"), None, Some("yy"), Some("x"), Some("Xx")];
    let dictionary: ArrayRef = Arc::new(values.iter().copied().collect::<DictionaryArray<Int32Type>>());
    for data_type in [DataType::Utf8, DataType::LargeUtf8, DataType::Utf8View] {
        let table = Arc::new(Schema::new(vec![Field::new("s", data_type.clone(), true)]));
        let plain = arrow::compute::cast(&dictionary, &data_type).unwrap();
        let s = || col("s", &table).unwrap();
        let literal = |text: &str| lit(ScalarValue::Utf8(Some(text.to_owned())).cast_to(&data_type).unwrap());
        for (filter, expected) in [
            (like(false, false, s(), literal("%x"), &table).unwrap(), [true, false, false, true, true]),
            (like(true, true, s(), literal("x%"), &table).unwrap(), [false, false, true, false, false]),
            (
                binary(s(), datafusion::logical_expr::Operator::Gt, literal("Xx"), &table).unwrap(),
                [true, false, true, true, false],
            ),
            (in_list(s(), vec![literal("yy"), literal("Xx")], &false, &table).unwrap(), [false, false, true, false, true]),
        ] {
            let written = flightcache_datafusion::predicate::write([&filter], [], &table).flatten().unwrap();
            let read = Predicate::read(
                &FilterPlanner::default(),
                &prost::Message::encode_to_vec(&written),
                None,
                &mut FieldColumns::new(&table),
                0,
            )
            .unwrap();
            assert_eq!(read.evaluate(&[Arc::clone(&plain)], 5).unwrap(), BooleanArray::from(expected.to_vec()), "{filter}");
            assert!(!read.announced().to_string().contains("CAST"), "{}", read.announced());
        }
    }
}

#[test]
fn names_work_folded_quoted_and_as_written() {
    for sql in ["a = arrow_cast('1', 'Int64')", "now() > timestamp '2024-01-01'", "A = 1", "\"Name\" = 'x'", "Name = 'x'"] {
        assert!(parse(sql).is_ok(), "{sql}");
    }
}

#[test]
fn long_filters_work_or_are_refused() {
    // Run this on a thread with the same stack size as a Tokio worker.
    let work = || {
        let chain = |term: &str, times: usize| vec![term; times].join(" OR ");
        let sql = [
            chain("a = 1", MAX_FILTER_OPERATORS / 4),
            chain("NOT a IS NULL", MAX_FILTER_OPERATORS / 5),
            format!("a{} > 0", " + a".repeat(MAX_FILTER_OPERATORS / 2 - 2)),
            format!("a{} > 0", "::bigint".repeat(MAX_FILTER_OPERATORS / 2 - 2)),
            format!("a {}", "IS NULL ".repeat(MAX_FILTER_OPERATORS / 2 - 2)),
        ];
        for sql in sql {
            let evaluated = parse(&sql).map(|filter| filter.evaluate(&[Arc::new(Int64Array::from(vec![1, 2]))], 2));
            assert!(matches!(evaluated, Ok(Ok(_))), "{}…: {evaluated:?}", &sql[..60]);
        }
        let values: Vec<_> = (0..50_000).map(|value| value.to_string()).collect();
        assert!(parse(&format!("a IN ({})", values.join(","))).is_ok());
        for sql in [
            chain("a = 1", 100_000),
            format!("{}a{} = 1", "(".repeat(1_000), ")".repeat(1_000)),
            format!("{} a", "NOT ".repeat(1_400)),
        ] {
            assert_eq!(parse(&sql).map(|_| ()).unwrap_err().kind, ErrorKind::InvalidRequest);
        }
    };
    std::thread::Builder::new().stack_size(2 << 20).spawn(work).unwrap().join().unwrap();
}

#[test]
fn comparisons_come_before_a_division_and_costly_text_keeps_its_place() {
    let keeps_its_place = |sql: &str| parse(sql).unwrap().conjuncts()[0].shape().can_fail();
    assert_eq!(["a > 1 OR s = 'x'", "a IS NULL"].map(keeps_its_place), [false; 2]);
    assert_eq!(["7 % a = 1", "upper(s) = 'X'", "s ILIKE '%a%b'"].map(keeps_its_place), [true; 3]);
}

#[test]
fn mistakes_are_typed() {
    let kind = |sql: &str| parse(sql).map(|_| ()).unwrap_err().kind;
    assert_eq!(kind("b = 1"), ErrorKind::NotFound);
    for sql in ["a +", "a + 1", "a = 1; drop table t", "random() < 0.5", "a IN (SELECT 1)", "nosuch(a) = 1", "sum(a) > 1", ""] {
        assert_eq!(kind(sql), ErrorKind::InvalidRequest, "{sql}");
    }
}

fn canonical(sql: &str) -> Vec<Option<Vec<u8>>> {
    parse(sql).unwrap().conjuncts().iter().map(|conjunct| conjunct.canonical().map(<[u8]>::to_vec)).collect()
}

#[test]
fn canonical_bytes_ignore_names_and_spelling() {
    assert_eq!(canonical("s = 'x'"), canonical("\"Name\" = 'x'"));
    assert_eq!(canonical("a BETWEEN 1 + 1 AND 5"), [canonical("a >= 2"), canonical("A <= 5")].concat());
    assert_eq!(canonical("to_timestamp(a) < now()"), canonical("to_timestamp(a) < TIMESTAMP '2027-01-15 08:00:00'"));
}

#[test]
fn canonical_bytes_tell_conjuncts_apart() {
    let filters = [
        "a = 1",
        "a = 2",
        "a <> 1",
        "s = '1'",
        "s < \"Name\"",
        "\"Name\" < s",
        "s LIKE 'x%'",
        "s ILIKE 'x%'",
        "s NOT LIKE 'x%'",
        "upper(s) = 'X'",
        "lower(s) = 'X'",
        "s || 'y' = 'X'",
        "CAST(s AS INT) > 1",
        "TRY_CAST(s AS INT) > 1",
        "a::double / 3 > 0.1::double",
        "a::double / 3 > 0.10000000000000002::double",
        "date_part('hour', arrow_cast(a, 'Timestamp(Second, Some(\"+01:00\"))')) = 3",
        "date_part('hour', arrow_cast(a, 'Timestamp(Second, Some(\"+02:00\"))')) = 3",
    ];
    let mut seen = std::collections::HashMap::new();
    for filter in filters {
        let bytes = canonical(filter);
        assert!(bytes.iter().all(Option::is_some), "{filter}");
        assert_eq!(seen.insert(bytes, filter), None, "{filter}");
    }
}

#[test]
fn a_filter_of_very_many_conjuncts_keeps_all_of_them() {
    let sql = (0..100).map(|value| format!("a <> {value}")).collect::<Vec<_>>().join(" AND ");
    let predicate = parse(&sql).unwrap();
    assert_eq!(predicate.conjuncts().len(), MAX_CONJUNCTS);
    let mask = predicate.evaluate(&[Arc::new(Int64Array::from_iter_values(0..102))], 102).unwrap();
    assert_eq!(mask.values().set_indices().collect::<Vec<_>>(), [100, 101]);
}
