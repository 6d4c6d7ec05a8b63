//! Random trees of joins, aggregates, windows, unions and limits.

use std::sync::Arc;

use proptest::prelude::*;
use proptest::sample::select;

use super::cache::TestCache;
use super::check;

/// Generates queries with the columns `k`, `s`, `wide` and `v`.
fn relation() -> impl Strategy<Value = String> {
    let table = select(vec!["few", "some", "many"]);
    let filter = select(vec!["true", "true", "v % 3 = 1", "v < 7", "k IS NOT NULL", "v < 0"]);
    let scan = (table, filter).prop_map(|(table, filter)| format!("SELECT k, s, wide, v FROM {table} WHERE {filter}"));
    scan.prop_recursive(2, 4, 2, |inner| {
        let over_one = select(vec![
            "SELECT k, min(s) s, max(wide) wide, sum(v) v FROM (@) GROUP BY k",
            "SELECT k, s, wide, count(*) v FROM (@) GROUP BY k, s, wide",
            "SELECT k, s, max(wide) wide, sum(v) v FROM (@) GROUP BY ROLLUP (k, s)",
            "SELECT k, s, wide, sum(v) OVER (PARTITION BY k) v FROM (@)",
            "SELECT k, s, wide, count(*) OVER (PARTITION BY s ORDER BY v) v FROM (@)",
            "SELECT k + 1 k, s, wide, v FROM (@)",
            "SELECT CAST(k AS BIGINT) k, s, wide, v FROM (@)",
            "SELECT * FROM (@) ORDER BY v, k, s, wide LIMIT 20",
        ]);
        prop_oneof![
            3 => (over_one, inner.clone()).prop_map(|(query, input)| query.replace('@', &input)),
            1 => (inner.clone(), inner.clone()).prop_map(|(a, b)| format!("SELECT * FROM ({a}) UNION ALL SELECT * FROM ({b})")),
            3 => join(inner.clone(), inner),
        ]
    })
}

fn join(left: impl Strategy<Value = String>, right: impl Strategy<Value = String>) -> impl Strategy<Value = String> {
    let on = select(vec![
        "a.k = b.k",
        "a.k = b.k",
        "a.k = b.k",
        "a.s = b.s",
        "a.wide = b.wide",
        "a.k = b.k AND a.s = b.s",
        "a.k = b.v",
        "a.k + 1 = b.k",
        "a.k = b.k AND a.v <= b.v",
        "a.k IS NOT DISTINCT FROM b.k",
    ]);
    let query = select(vec![
        "SELECT a.k, b.s, a.wide, b.v FROM <a> JOIN <b> ON <on>",
        "SELECT b.k, a.s, b.wide, a.v FROM <a> JOIN <b> ON <on>",
        "SELECT a.k, a.s, b.wide, b.v FROM <a> LEFT JOIN <b> ON <on>",
        "SELECT b.k, b.s, a.wide, a.v FROM <a> LEFT JOIN <b> ON <on>",
        "SELECT b.k, b.s, b.wide, a.v FROM <a> RIGHT JOIN <b> ON <on>",
        "SELECT a.k, b.s, a.wide, b.v FROM <a> FULL JOIN <b> ON <on>",
        "SELECT a.* FROM <a> LEFT SEMI JOIN <b> ON <on>",
        "SELECT b.* FROM <a> RIGHT SEMI JOIN <b> ON <on>",
        "SELECT a.* FROM <a> LEFT ANTI JOIN <b> ON <on>",
        "SELECT b.* FROM <a> RIGHT ANTI JOIN <b> ON <on>",
        "SELECT a.* FROM <a> WHERE a.v = 3 OR EXISTS (SELECT 1 FROM <b> WHERE <on>)",
        "SELECT a.* FROM <a> WHERE a.k NOT IN (SELECT b.k FROM <b>)",
    ]);
    (query, on, left, right).prop_map(|(query, on, left, right)| {
        query.replace("<on>", on).replace("<a>", &format!("({left}) a")).replace("<b>", &format!("({right}) b"))
    })
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 200, ..ProptestConfig::with_cases(24) })]
    #[test]
    fn random_joins_have_the_same_rows(
        sql in join(relation(), relation()),
        partitions in 1_usize..4,
        hinted_every in 1_usize..3,
        is_in_process: bool,
    ) {
        let cache = Arc::new(TestCache { is_in_process, hinted_every, ..TestCache::default() });
        tokio::runtime::Runtime::new().unwrap().block_on(check(&cache, partitions, &sql));
    }
}
