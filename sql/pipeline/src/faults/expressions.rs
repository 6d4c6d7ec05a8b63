//! Reproduces the `DataFusion` bugs that the corrections in `expressions/` work around.

use arrow::datatypes::{DataType, Field};
use datafusion::common::ScalarValue;

use super::assert_needed;

#[tokio::test]
async fn expressions_are_wrong() {
    let tables = ["CREATE TABLE t (n BIGINT, x DOUBLE, d DECIMAL(2, 1), s TEXT, day DATE) AS VALUES
        (120, 'NaN'::DOUBLE, 9.9, 'a\\b', DATE '2031-05-06'), (4000, -0.0, 1.5, 'b', NULL), (NULL, 7.0, NULL, NULL, NULL)"];
    let cases = [
        ("`hide` of expressions/casts.rs", "SELECT n FROM t WHERE TRY_CAST(n AS TINYINT) > 100", "120"),
        ("expressions/floats.rs, with the next case", "SELECT count(*) FROM t WHERE -x > 0", "1"),
        ("this case", "SELECT count(*) FROM t WHERE x IN (0.0, 1.5, 2.5, 3.5, 4.5)", "1"),
        ("expressions/division.rs", "SELECT d / 3 FROM t WHERE n = 120", "3.300000000000"),
        (
            "`shield_list` of expressions/shields.rs",
            "SELECT n IN (1, 2, 3, 4) AND n IN (5, 6, 7, 8) FROM t",
            "NULL; false; false",
        ),
        ("the shield of `Modulo`", "SELECT count(*) FROM t WHERE coalesce(d, 0.5::DECIMAL(2, 1)) % 1 > 0", "3"),
        ("`shield_pattern` of expressions/shields.rs", "SELECT s ~ '.*' FROM t", "NULL; true; true"),
        (
            "the dates of expressions/operands.rs",
            "SELECT day FROM (SELECT day FROM t WHERE day = DATE '2031-05-06' LIMIT 5) WHERE DATE '2031-06-01' - day > 4",
            "2031-05-06",
        ),
        ("`with_seconds` of expressions/operands.rs", "SELECT '2031-05-06 12:30'::TIMESTAMP", "2031-05-06T12:30:00"),
        ("`make_room_to_round_up` of expressions/types.rs", "SELECT ceil(d)::INT FROM t", "10; 2; NULL"),
        ("`compared` of expressions/types.rs", "SELECT count(*) FROM t WHERE x > d", "1"),
        ("`unify_times` of expressions/types.rs", "SELECT arrow_cast(TIME '09:00:00', 'Time64(µs)') < TIME '12:00:00'", "true"),
        ("`without_overflow` of flightcache_datafusion", "SELECT round(x, 400) FROM t WHERE n IS NULL", "7.0"),
        ("expressions/draws.rs", "SELECT (SELECT random()) = (SELECT random())", "false"),
        ("expressions/volatile.rs", "SELECT count(*) FROM range(1000) WHERE random() BETWEEN 0.6 AND 0.4", "0"),
        ("`array_has` of expressions/calls.rs", "SELECT array_has([1, NULL], n) FROM t WHERE n = 120", "false"),
    ];
    assert_needed(&tables, &cases).await;
}

#[test]
fn a_scalar_list_loses_the_metadata_of_its_items() {
    let item = Field::new_list_field(DataType::Utf8, true).with_metadata([("key".to_owned(), "value".to_owned())].into());
    let declared = DataType::List(item.into());
    let list = ScalarValue::List(ScalarValue::new_list_nullable(&[], &DataType::Utf8));
    assert_ne!(
        list.cast_to(&declared).unwrap().data_type(),
        declared,
        "delete `may_lose_item_metadata`, and the casts of lists in `Marker::Opaque` and `nullable_if_empty`"
    );
}
