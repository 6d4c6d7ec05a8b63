//! Reproduces subqueries that `DataFusion` evaluates wrongly or rejects. `subqueries/` can be deleted once all of them work.

use super::assert_needed;

#[tokio::test]
async fn subqueries_are_wrong_or_refused() {
    let part = "this case, and subqueries/ with the last one";
    let tables = ["CREATE TABLE t (id INT, k INT) AS VALUES (1, 10), (2, 20), (3, NULL)"];
    let cases = [
        (part, "SELECT id FROM t WHERE k NOT IN (SELECT k FROM t WHERE id <> 2) OR id = 1", "1"),
        (part, "SELECT id FROM t WHERE id >= ALL (SELECT id FROM t)", "3"),
        (part, "SELECT id FROM t a WHERE EXISTS (SELECT count(*) FROM t WHERE t.k = a.k)", "1; 2; 3"),
        (part, "SELECT id, k IN (SELECT k FROM t WHERE id = 1) FROM t", "1,true; 2,false; 3,NULL"),
        (part, "SELECT id, (SELECT max(k) FROM t WHERE t.id < a.id) FROM t a", "1,NULL; 2,10; 3,20"),
        (part, "SELECT id, n FROM t a, LATERAL (SELECT k AS n FROM t WHERE t.id > a.id ORDER BY k LIMIT 1)", "1,20; 2,NULL"),
        ("`nullable_if_empty` of subqueries/scalar.rs", "SELECT (SELECT 9 FROM t WHERE id > 5) IS NULL", "true"),
    ];
    assert_needed(&tables, &cases).await;
}
