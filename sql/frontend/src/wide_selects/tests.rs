use arrow::array::{ArrayRef, Int64Array, RecordBatch};
use datafusion::common::tree_node::TreeNode as _;
use datafusion::prelude::SessionContext;

use super::*;

/// Creates a session with two tables. `w` has the columns `c0`, `c1`, …, whose values are in different orders. `n` has `c0` and
/// `x`.
fn session() -> SessionContext {
    let session = SessionContext::new();
    let column = |at: i64| Arc::new((0..7).map(|row| (row * (at % 6 + 1) + at) % 7).collect::<Int64Array>()) as ArrayRef;
    let wide = (0..MIN_COLUMNS as i64).map(|at| (format!("c{at}"), column(at)));
    session.register_batch("w", RecordBatch::try_from_iter(wide).unwrap()).unwrap();
    session.register_batch("n", RecordBatch::try_from_iter([("c0", column(0)), ("x", column(3))]).unwrap()).unwrap();
    session
}

/// Builds a select list that repeats `item` for each column of `w`, with `#` replaced by the column's number.
fn list(item: &str) -> String {
    (0..MIN_COLUMNS).map(|at| item.replace('#', &at.to_string())).collect::<Vec<_>>().join(", ")
}

fn parsed(state: &SessionState, sql: &str) -> Statement {
    state.sql_to_statement(sql, &state.config_options().sql_parser.dialect).expect(sql)
}

async fn answer(session: &SessionContext, plan: Result<LogicalPlan>) -> Result<String, String> {
    let plan = plan.map_err(|error| error.strip_backtrace())?;
    let fields = format!("{:?}", plan.schema().fields());
    let batches = session.execute_logical_plan(plan).await.unwrap().collect().await.unwrap();
    Ok(format!("{fields}\n{}", arrow::util::pretty::pretty_format_batches(&batches).unwrap()))
}

#[tokio::test]
async fn answers_and_errors_are_those_of_the_planner() {
    let session = session();
    let state = session.state();
    for sql in [
        "SELECT * FROM w WHERE c1 > 2 ORDER BY c2 DESC LIMIT 3 OFFSET 1",
        "SELECT * FROM w ORDER BY 3 DESC, 1",
        "SELECT * FROM w ORDER BY 3, c1",
        "SELECT * FROM w ORDER BY 65",
        "SELECT * FROM w ORDER BY 0",
        "SELECT * EXCLUDE (c2), c1 + 1, c3 AS y FROM w ORDER BY c2",
        "SELECT * EXCEPT (nothing) FROM w",
        "SELECT * REPLACE (c1 + 1 AS c2), c3 AS y FROM w ORDER BY 3",
        "SELECT c2 AS c1, c1 AS c2, * EXCLUDE (c1, c2) FROM w ORDER BY c1",
        "SELECT c2 AS c1, * EXCLUDE (c1, c2) FROM w ORDER BY -c1",
        "SELECT c2 AS c1, * EXCLUDE (c1, c2) FROM w ORDER BY w.c1",
        "SELECT *, c1 FROM w",
        "SELECT *, 1 AS c1 FROM w",
        "SELECT *, count(*) FROM w",
        "SELECT *, unnest([c1, c2]) AS u FROM w ORDER BY c0, u",
        "SELECT *, c2 AS y, rank() OVER (ORDER BY c1) AS r FROM w QUALIFY r > 2 AND y > 0 ORDER BY r",
        "SELECT * FROM (SELECT *, rank() OVER (ORDER BY c1) FROM w) ORDER BY c0",
        "SELECT * FROM w JOIN n USING (c0) ORDER BY x",
        "SELECT n.*, w.* FROM w JOIN n ON w.c1 = n.x ORDER BY w.c0",
        "SELECT w.* FROM w JOIN n ON w.c1 = n.x ORDER BY c0",
        "SELECT * FROM (SELECT * FROM w ORDER BY c1 LIMIT 3) a WHERE c2 > 0 ORDER BY c3",
        "SELECT * FROM (SELECT * FROM w) a(x)",
        "SELECT * FROM (SELECT c1, c2 FROM w) a(x, y) ORDER BY y",
        "WITH a AS (SELECT * FROM w WHERE c1 > 1), b(k) AS (SELECT c2 FROM a) SELECT * FROM a, b ORDER BY c0, k",
        "SELECT x FROM n WHERE EXISTS (SELECT * FROM (SELECT * FROM w) a WHERE a.c1 = n.x AND c2 > 3) ORDER BY x",
        "SELECT * FROM w UNION ALL SELECT * FROM w ORDER BY c0",
        "SELECT *, 'flightcache:columns:9' AS m FROM w ORDER BY c0",
        &format!("SELECT {} FROM w t ORDER BY c4", list("\"t\".\"c#\" AS \"c#\"")),
        &format!("SELECT {} FROM public.w ORDER BY d4", list("public.w.C# AS d#")),
        &format!("SELECT {} FROM w, n", list("c#")),
        &format!("SELECT {}, nothing FROM w", list("c#")),
        "SELECT DISTINCT * FROM w ORDER BY 1 DESC",
        "SELECT * FROM w UNION SELECT * FROM w UNION ALL (SELECT * FROM w ORDER BY c0 LIMIT 2) ORDER BY 1 LIMIT 5",
        "SELECT * FROM w UNION ALL SELECT c0 FROM n",
        &format!("SELECT {} FROM w ORDER BY c0", list("c# * 2 + c0")),
        &format!("SELECT {} FROM w, n", list("c# + 1")),
        &format!("SELECT {}, c1 + 1 FROM w", list("c# + 1")),
        &format!("SELECT {}, count(*), 7 FROM w WHERE c1 > 2", list("sum(c#) FILTER (WHERE c0 > 1) + 1")),
        &format!("SELECT {}, c1 FROM w", list("sum(c#)")),
        &format!("SELECT {}, (SELECT max(x) FROM n) AS m FROM w", list("sum(c#)")),
        &format!("SELECT {}, sum(c0) OVER () AS s FROM w", list("sum(c#)")),
        &format!("SELECT c0 % 2, {} FROM w GROUP BY 1 HAVING min(c1) < 9 ORDER BY sum(c2), 1 + c0 % 2", list("max(c#) + c0 % 2")),
        &format!("SELECT {}, c0 % 3 AS k FROM w GROUP BY k HAVING m3 > 0 ORDER BY m5, k", list("max(c#) AS m#")),
        &format!("SELECT {}, c1 FROM w GROUP BY c0", list("max(c#)")),
        &format!("SELECT c0, {} FROM w GROUP BY ROLLUP (c0) ORDER BY 1", list("max(c#)")),
        &format!("SELECT sum(m1) FROM (SELECT * FROM (SELECT c0, {} FROM w GROUP BY c0))", list("max(c#) AS m#")),
    ] {
        let expected = answer(&session, state.statement_to_plan(parsed(&state, sql)).await).await;
        assert_eq!(answer(&session, statement_to_plan(&state, parsed(&state, sql)).await).await, expected, "{sql}");
    }
}

/// Checks that these plans have no projection. `DataFusion` creates one for every select list, so its absence shows that neither
/// the planner nor an optimizer rule processes the wide list.
#[tokio::test]
async fn columns_that_are_passed_on_need_no_projection() {
    let state = session().state();
    for sql in [
        "SELECT * FROM w",
        "SELECT * FROM w WHERE c1 > 2 ORDER BY c2 DESC LIMIT 3",
        "SELECT w.* FROM w ORDER BY 2",
        "SELECT * FROM w JOIN n ON w.c1 = n.x",
        "WITH a AS (SELECT * FROM w) SELECT * FROM (SELECT * FROM a) b LIMIT 0",
        "EXPLAIN SELECT * FROM w",
        &format!("SELECT {} FROM (SELECT * FROM w) a WHERE c1 > 2", list("c#")),
        &format!("SELECT {} FROM w t ORDER BY \"t\".\"c1\", c2 LIMIT 5", list("\"t\".\"c#\" AS \"c#\"")),
    ] {
        let plan = statement_to_plan(&state, parsed(&state, sql)).await.expect(sql);
        assert!(!plan.exists(|node| Ok(matches!(node, LogicalPlan::Projection(_)))).unwrap(), "{sql}\n{plan}");
    }
}

#[tokio::test]
async fn subqueries_keep_only_the_columns_that_are_used() {
    let session = session();
    let state = session.state();
    let renamed = format!("a AS (SELECT {} FROM w), b AS (SELECT {} FROM a)", list("c# AS a#"), list("a# AS b#"));
    for (sql, widest) in [
        (format!("WITH {renamed} SELECT sum(b7) FROM b WHERE b3 > 1"), 3),
        (format!("WITH {renamed} SELECT x FROM b JOIN n ON b1 = x WHERE EXISTS (SELECT 1 FROM n WHERE c0 < b2) ORDER BY x"), 3),
        (format!("WITH {renamed} SELECT count(*) FROM (SELECT DISTINCT * FROM b)"), MIN_COLUMNS),
        ("WITH a AS (SELECT * FROM w WHERE c1 > 1) SELECT c2, rank() OVER (ORDER BY c3) FROM a ORDER BY 2".to_owned(), 4),
    ] {
        let plan = drop_unused_columns(statement_to_plan(&state, parsed(&state, &sql)).await.unwrap()).unwrap();
        let is_wider =
            |node: &LogicalPlan| matches!(node, LogicalPlan::SubqueryAlias(_)) && node.schema().fields().len() > widest;
        assert!(!plan.exists(|node| Ok(is_wider(node))).unwrap(), "{plan}");
        let expected = answer(&session, state.statement_to_plan(parsed(&state, &sql)).await).await;
        assert_eq!(answer(&session, Ok(plan)).await, expected, "{sql}");
    }
}
