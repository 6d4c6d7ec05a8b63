//! Checks that planning visits each part of a long statement about as often as each part of a short one.

use std::cell::Cell;
use std::hash::{Hash, Hasher};

use arrow::datatypes::{DataType, Field, Schema};
use datafusion::datasource::empty::EmptyTable;
use datafusion::logical_expr::{ColumnarValue, Expr, ScalarFunctionArgs, ScalarUDFImpl, Signature, Volatility};
use datafusion::prelude::SessionContext;
use flightcache_frontend::identifiers::plan_statement;

use super::*;

thread_local! {
    pub(crate) static VISITS: Cell<usize> = const { Cell::new(0) };
}

/// A function that counts how often the planner hashes, names or types one of its calls.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Probe(pub(crate) Signature);

impl Hash for Probe {
    fn hash<H: Hasher>(&self, _: &mut H) {
        VISITS.set(VISITS.get() + 1);
    }
}

impl ScalarUDFImpl for Probe {
    fn name(&self) -> &'static str {
        "probe"
    }

    fn signature(&self) -> &Signature {
        &self.0
    }

    fn schema_name(&self, operands: &[Expr]) -> Result<String> {
        VISITS.set(VISITS.get() + 1);
        Ok(format!("probe({})", operands[0]))
    }

    fn return_type(&self, _: &[DataType]) -> Result<DataType> {
        Ok(DataType::Int64)
    }

    fn invoke_with_args(&self, call: ScalarFunctionArgs) -> Result<ColumnarValue> {
        Ok(call.args[0].clone())
    }
}

async fn visits(sql: &str) -> usize {
    let context = SessionContext::from(session(Profile::Server { spills: false }, SessionConfig::new(), Arc::default()).unwrap());
    let fields: Vec<_> = (0..256).map(|at| Field::new(format!("C{at}"), DataType::Int64, true)).collect();
    context.register_table("w", Arc::new(EmptyTable::new(Arc::new(Schema::new(fields))))).unwrap();
    context.register_udf(Probe(Signature::any(1, Volatility::Immutable)).into());
    let state = context.state();
    let statement = state.sql_to_statement(sql, &state.config_options().sql_parser.dialect).unwrap();
    VISITS.set(0);
    state.optimize(&plan_statement(&state, statement, sql).await.expect(sql)).unwrap();
    VISITS.get()
}

#[tokio::test]
async fn four_times_the_items_take_at_most_six_times_the_visits() {
    for (before, item, between, after) in [
        ("SELECT ", "probe(c#) + 1", ", ", " FROM w"),
        ("SELECT DISTINCT ", "probe(c#)", ", ", " FROM w"),
        ("SELECT ", "sum(probe(c#))", ", ", " FROM w"),
        (r#"SELECT "C0", "#, "max(probe(c#)) AS m#", ", ", " FROM w GROUP BY 1 HAVING count(*) > 1 ORDER BY 2"),
        ("WITH a AS (SELECT ", "avg(probe(c#)) AS m#", ", ", " FROM w) SELECT * FROM a UNION ALL SELECT * FROM a"),
        ("SELECT 1 FROM w WHERE ", "probe(c#) > #", " OR ", ""),
    ] {
        let items = |count: usize| (0..count).map(|at| item.replace('#', &at.to_string())).collect::<Vec<_>>().join(between);
        let [short, long] = [64, 256].map(|count| format!("{before}{}{after}", items(count)));
        let (short, long) = (visits(&short).await, visits(&long).await);
        assert!(short > 0 && long <= 6 * short, "{item}: {short} and {long} visits");
    }
}

#[tokio::test]
async fn nested_calls_do_not_double_their_operands() {
    for call in ["coalesce(#, 1)", r#"nvl(#, "C1" / 2)"#, r#"coalesce(# + 1, "C1")"#, "(# BETWEEN 1 AND 2)::BIGINT"] {
        let [short, long] =
            [6, 18].map(|depth| (0..depth).fold(r#"probe("C0")"#.to_owned(), |inner, _| call.replace('#', &inner)));
        let (short, long) = (visits(&format!("SELECT {short} FROM w")).await, visits(&format!("SELECT {long} FROM w")).await);
        assert!(long <= 30 * short, "{call}: {short} and {long} visits");
    }
}
