//! Reproduces the `DataFusion` bugs that the corrections in `operators/` work around.

use super::assert_needed;

#[tokio::test]
async fn operators_are_wrong() {
    let tables = ["CREATE TABLE t (id INT, k INT, x DOUBLE) AS VALUES (1, 10, 'inf'::DOUBLE), (2, 10, 1.0), (3, NULL, 2.0)"];
    let cases = [
        (
            "`flatten_joins` of operators/rules.rs",
            "SELECT count(*) FROM t a JOIN t b ON a.k IS NOT DISTINCT FROM b.k JOIN t c ON c.id = a.id",
            "5",
        ),
        (
            "operators/filter_gates.rs",
            "SELECT a.k, b.id FROM t b RIGHT JOIN (SELECT * FROM t WHERE id > 0) a ON a.id = b.id + 2 WHERE abs(a.k) = b.k OR abs(a.k) = 1",
            "",
        ),
        ("`interpolate` of operators/quantiles.rs", "SELECT round(quantile_cont(id * 1e9, 0.1234567)) FROM t", "1246913400.0"),
        ("the median of operators/quantiles.rs", "SELECT median(1e308 + id) > 1.1e308 FROM t WHERE id < 3", "false"),
        ("the regressions of operators/plain.rs", "SELECT regr_r2(1, id) FROM t", "1.0"),
        ("operators/shift_defaults.rs", "SELECT lag(id, 1, k) OVER (ORDER BY id) FROM t", "1; 10; 2"),
        ("`push_filter` of operators/rules.rs", "SELECT count(*) FROM t HAVING random() > 2", ""),
        ("`extremes` of flightcache_datafusion", "SELECT min(x) FROM t WHERE id = 1 GROUP BY k", "inf"),
        ("`drop_repeated` of operators/calls.rs", "SELECT first_value(x ORDER BY id, id DESC) FROM t GROUP BY k", "2.0; inf"),
        ("the moving frames of operators/plain.rs", "SELECT sum(x) OVER (ORDER BY id ROWS 1 PRECEDING) FROM t", "3.0; inf; inf"),
        ("the `DISTINCT` of operators/plain.rs", "SELECT bit_xor(DISTINCT k), count(*) FROM t GROUP BY k", "10,2; NULL,1"),
        (
            "operators/dependencies.rs",
            "SELECT DISTINCT k FROM (SELECT k, unnest(l) FROM (SELECT k, array_agg(id) l FROM t GROUP BY k))",
            "10; NULL",
        ),
        ("`GROUPS` of operators/frames.rs", "SELECT count(*) OVER (ORDER BY make_time(id, 0, 0)) FROM t", "1; 2; 3"),
        ("the lists of operators/sort_keys.rs", "SELECT count(*) OVER (ORDER BY [named_struct('a', k)]) FROM t", "2; 2; 3"),
        (
            "`keep_order_below_offset` of operators/properties.rs",
            "SELECT DISTINCT k FROM (SELECT k FROM t ORDER BY -id OFFSET 1)",
            "10",
        ),
    ];
    assert_needed(&tables, &cases).await;
}
