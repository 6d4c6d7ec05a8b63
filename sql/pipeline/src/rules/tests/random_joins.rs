//! Checks that random joins return the same rows with and without the rules. Random statistics vary the join order.

use std::fmt::Write as _;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray as _, Int64Array, RecordBatch};
use arrow::datatypes::Int64Type;
use datafusion::datasource::MemTable;
use datafusion::physical_plan::collect;
use datafusion::prelude::{SessionConfig, SessionContext};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{StatedTable, integers, optimised, physical, statistics, with_rules};

const COLUMNS: [&str; 3] = ["a", "b", "c"];
const TABLES: usize = 7;

struct Generator(StdRng);

impl Generator {
    fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.0.random_range(0..items.len())]
    }

    /// Generates a small table with duplicate values and some NULLs.
    fn table(&mut self) -> Arc<StatedTable> {
        let rows = self.0.random_range(3..8);
        let mut column = || {
            let values = (0..rows).map(|_| self.0.random_bool(0.85).then(|| self.0.random_range(0..3)));
            Arc::new(values.collect::<Int64Array>()) as ArrayRef
        };
        let batch = RecordBatch::try_new(integers(COLUMNS), vec![column(), column(), column()]).unwrap();
        let partitions = vec![vec![batch.slice(0, 2)], vec![batch.slice(2, rows - 2)]];
        let stated_rows = self.pick(&[1, 100, 10_000, 10_000_000]);
        let distinct = COLUMNS.map(|_| self.0.random_range(1..=stated_rows));
        Arc::new(StatedTable {
            rows: MemTable::try_new(batch.schema(), partitions).unwrap(),
            statistics: statistics(stated_rows, distinct),
        })
    }

    fn column(&mut self, tables: &Range<usize>) -> String {
        format!("t{}.{}", self.0.random_range(tables.clone()), self.pick(&COLUMNS))
    }

    fn condition(&mut self, left: &Range<usize>, right: &Range<usize>) -> String {
        let [a, other, b] = [left, left, right].map(|tables| self.column(tables));
        match self.0.random_range(0..12) {
            0 => format!("{a} <= {b}"),
            1 => format!("{a} IS NOT DISTINCT FROM {b}"),
            2 => format!("coalesce({a}, 1) = {b}"),
            3 => format!("{a} + {other} = {b}"),
            4 => format!("({a} = {b} OR {other} IS NULL)"),
            5 => format!("{a} = {b} AND {other} = {b}"),
            6 => format!("{a} = {b} AND {other} <> {}", self.column(right)),
            _ => format!("{a} = {b}"),
        }
    }

    fn joins(&mut self, tables: Range<usize>) -> String {
        if tables.len() == 1 {
            return format!("t{}", tables.start);
        }
        let middle = self.0.random_range(tables.start + 1..tables.end);
        let [left, right] = [tables.start..middle, middle..tables.end];
        let condition = self.condition(&left, &right);
        let kind = self.pick(&["INNER", "INNER", "INNER", "INNER", "LEFT", "LEFT", "RIGHT", "FULL", "CROSS"]);
        let on = if kind == "CROSS" { String::new() } else { format!(" ON {condition}") };
        format!("({} {kind} JOIN {}{on})", self.joins(left), self.joins(right))
    }

    fn statement(&mut self) -> String {
        let joined = 0..self.0.random_range(3..=TABLES - 2);
        let output: Vec<_> = (0..3).map(|at| format!("{} AS c{at}", self.column(&joined))).collect();
        let mut sql = format!("SELECT {} FROM {} WHERE true", output.join(", "), self.joins(joined.clone()));
        for table in joined.end..joined.end + 2 {
            let inner = table..table + 1;
            let [outer, own] = [&joined, &inner].map(|tables| self.column(tables));
            let not = self.pick(&["", "NOT"]);
            let conjunct = match self.0.random_range(0..6) {
                0 => format!(
                    "{not} EXISTS (SELECT 1 FROM t{table} WHERE {own} = {outer} AND t{table}.a <> {})",
                    self.column(&joined)
                ),
                1 => format!("{outer} {not} IN (SELECT {own} FROM t{table} WHERE {own} > 0)"),
                2 => format!("({outer} = 1 OR {not} EXISTS (SELECT 1 FROM t{table} WHERE {own} = {}))", self.column(&joined)),
                3 => format!("{outer} <= (SELECT count(*) FROM t{table} WHERE {own} = {})", self.column(&joined)),
                4 => format!("({outer} IS NULL OR {} < 2)", self.column(&joined)),
                _ => continue,
            };
            write!(sql, " AND {conjunct}").unwrap();
        }
        sql
    }
}

fn sorted_rows(batches: &[RecordBatch]) -> Vec<Vec<Option<i64>>> {
    let mut rows = Vec::new();
    for batch in batches {
        let columns: Vec<Vec<_>> =
            batch.columns().iter().map(|column| column.as_primitive::<Int64Type>().iter().collect()).collect();
        rows.extend((0..batch.num_rows()).map(|row| columns.iter().map(|column| column[row]).collect::<Vec<_>>()));
    }
    rows.sort();
    rows
}

/// Returns the names of the scanned tables, in the order in which a printed plan lists them.
fn scans(plan: &str) -> Vec<&str> {
    plan.split("TableScan: ").skip(1).map(|scan| &scan[..2]).collect()
}

async fn compare(seeds: Range<u64>) {
    let mut reordered = 0;
    let mut with_rows = 0;
    for seed in seeds.clone() {
        let mut generator = Generator(StdRng::seed_from_u64(seed));
        let ours = with_rules(generator.pick(&[1, 2, 2]), generator.pick(&[false, true]));
        let plain = SessionContext::new_with_config(SessionConfig::new().with_target_partitions(1));
        for number in 0..TABLES {
            let table = generator.table();
            for context in [&ours, &plain] {
                context.register_table(format!("t{number}"), Arc::clone(&table) as _).unwrap();
            }
        }
        let sql = generator.statement();
        let written = plain.sql(&sql).await.unwrap().into_optimized_plan().unwrap();
        let state = plain.state();
        let expected = state.query_planner().create_physical_plan(&written, &state).await.unwrap();
        let expected = sorted_rows(&collect(expected, plain.task_ctx()).await.unwrap());
        let plan = optimised(&ours, &sql).await;
        let found = collect(physical(&ours, &plan).await, ours.task_ctx()).await.unwrap();
        assert_eq!(sorted_rows(&found), expected, "seed {seed}: {sql}\n{plan}");
        reordered += usize::from(scans(&plan.to_string()) != scans(&written.to_string()));
        with_rows += usize::from(!expected.is_empty());
    }
    let third = seeds.count() / 3;
    assert!(reordered > third && with_rows > third, "{reordered} statements were reordered, {with_rows} had rows");
}

#[tokio::test]
async fn random_joins_return_the_same_rows() {
    compare(0..30).await;
}

#[tokio::test]
#[ignore = "`ci/test slow` runs it"]
async fn many_random_joins_return_the_same_rows() {
    compare(30..1_500).await;
}
