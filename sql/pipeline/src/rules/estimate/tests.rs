use super::estimate;
use crate::rules::tests::{optimised, shop};

/// Asserts that each statement's estimate is within 5 % of the row count that uniform, independent values would give.
async fn check(cases: &[(&str, f64)]) {
    let context = shop(1, false);
    for (sql, expected) in cases {
        let rows = estimate(&optimised(&context, sql).await).rows;
        assert!((rows / expected - 1.0).abs() < 0.05, "{sql}: {rows} for {expected}");
    }
}

#[tokio::test]
async fn filters() {
    check(&[
        ("SELECT * FROM items WHERE i_brand = 7", 100.0),
        ("SELECT * FROM items WHERE i_brand <> 7", 99_900.0),
        ("SELECT * FROM items WHERE i_brand IN (1, 2, 3, 4, 5)", 500.0),
        ("SELECT * FROM items WHERE i_brand = 1 OR i_brand = 2", 200.0),
        ("SELECT * FROM items WHERE i_brand >= 101 AND i_brand < 111", 1_000.0),
        ("SELECT * FROM items WHERE i_brand BETWEEN 1 AND 10 AND i_id <= 50000", 500.0),
        ("SELECT * FROM items WHERE i_brand <= 500 OR i_id <= 50000 + 1000", 75_500.0),
        ("SELECT * FROM items WHERE i_brand > 5000", 100.0),
        ("SELECT * FROM days WHERE (d_year = 1 AND d_month = 1) OR (d_year = 2 AND d_month = 2)", 60.0),
    ])
    .await;
}

#[tokio::test]
async fn joins() {
    check(&[
        ("SELECT * FROM sales JOIN items ON s_item = i_id", 8e6),
        ("SELECT * FROM sales JOIN items ON s_item = i_id WHERE i_brand = 1", 8e3),
        ("SELECT * FROM sales JOIN orders ON s_order = o_id WHERE o_state = 1 AND s_day = 1", 1_111.0),
        ("SELECT * FROM customers JOIN shops ON c_country = h_country", 1e7),
        ("SELECT * FROM sales LEFT JOIN items ON s_item = i_id AND i_brand = 1", 8e6),
        ("SELECT * FROM orders WHERE o_customer IN (SELECT c_id FROM customers WHERE c_country = 1)", 1e5),
        ("SELECT * FROM orders WHERE NOT EXISTS (SELECT 1 FROM customers WHERE c_id = o_customer AND c_country = 1)", 1.9e6),
        // The estimate lies between the row counts of the two tables. Treating the key columns as independent would give only
        // 40,000.
        ("SELECT * FROM sales JOIN stock ON s_item = k_item AND s_shop = k_shop", 2e6),
    ])
    .await;
}

#[tokio::test]
async fn a_calendar_is_longer_than_the_sales() {
    check(&[
        ("SELECT * FROM sales JOIN days ON s_day = d_id", 8e6),
        ("SELECT * FROM sales JOIN days ON s_day = d_id WHERE d_year = 2", 8e6 / 5.0),
        ("SELECT * FROM sales JOIN days ON s_day = d_id WHERE d_month = 2", 8e6 / 12.0),
    ])
    .await;
}

#[tokio::test]
async fn aggregates_unions_and_limits() {
    check(&[
        ("SELECT sum(s_amount) FROM sales", 1.0),
        ("SELECT s_shop, s_amount, count(*) FROM sales GROUP BY 1, 2", 50_000.0),
        ("SELECT DISTINCT s_order FROM sales WHERE s_item = 1", 80.0),
        ("SELECT i_id, i_brand, sum(s_amount) FROM sales JOIN items ON s_item = i_id GROUP BY 1, 2", 1e5),
        ("SELECT c_country FROM customers UNION ALL SELECT h_country FROM shops", 201_000.0),
        ("SELECT c_country FROM customers UNION SELECT h_country FROM shops", 20.0),
        ("SELECT * FROM sales ORDER BY s_amount LIMIT 10", 10.0),
    ])
    .await;
}

#[tokio::test]
async fn a_table_without_statistics_is_not_known() {
    let context = shop(1, false);
    assert!(estimate(&optimised(&context, "SELECT * FROM shops, items").await).is_known);
    assert!(!estimate(&optimised(&context, "SELECT * FROM shops, generate_series(1, 5)").await).is_known);
}
