//! Runs each `.slt` file of `cases/` as one test. Those of `cases/postgres/` are in `PostgreSQL`'s dialect. docs/testing.md has
//! more.
//!
//! | variable | meaning |
//! |---|---|
//! | `SQL_ENGINE` | runs the files elsewhere: `reference` (chosen by dialect), `duckdb`, `postgres`, `server`, `cluster` or `python` |
//! | `SQL_RECORD` | writes the reference engine's results into the files, instead of comparing them |

mod cells;
mod outside;
mod pipeline;

use std::path::Path;

use sqllogictest::harness::{Arguments, Failed, Trial, glob};
use sqllogictest::{DB, DBOutput, DefaultColumnType, Normalizer, Record, Runner};

use self::cells::Rows;
use self::outside::Outside;
use self::pipeline::Pipeline;

/// The separator between the values of a row.
const SEPARATOR: &str = " | ";

#[derive(Debug)]
struct Refusal(String);

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Refusal {}

enum Engine {
    Pipeline(Box<Pipeline>),
    Outside(Outside),
}

impl DB for Engine {
    type Error = Refusal;
    type ColumnType = DefaultColumnType;

    fn run(&mut self, sql: &str) -> Result<DBOutput<DefaultColumnType>, Refusal> {
        let rows: Rows = match self {
            Self::Pipeline(pipeline) => pipeline.run(sql).map_err(|error| Refusal(error.strip_backtrace()))?,
            Self::Outside(outside) => outside.run(sql).map_err(Refusal)?,
        };
        Ok(DBOutput::Rows { types: Vec::new(), rows })
    }
}

fn is_equal(normalize: Normalizer, found: &[Vec<String>], expected: &[String]) -> bool {
    found.iter().map(|row| normalize(&row.join(SEPARATOR))).eq(expected.iter().map(normalize))
}

/// Makes a record that expects an error accept any message, because reference engines word their errors differently.
fn without_wording(mut record: Record<DefaultColumnType>) -> Record<DefaultColumnType> {
    if let Record::Query { expected: sqllogictest::QueryExpect::Error(error), .. }
    | Record::Statement { expected: sqllogictest::StatementExpect::Error(error), .. } = &mut record
    {
        *error = sqllogictest::ExpectedError::Empty;
    }
    record
}

fn run_file(path: &Path) -> Result<(), Failed> {
    let is_postgres = path.parent().is_some_and(|folder| folder.ends_with("postgres"));
    let engine = std::env::var("SQL_ENGINE").ok().map(|engine| match engine.as_str() {
        "reference" => if is_postgres { "postgres" } else { "duckdb" }.to_owned(),
        _ => engine,
    });
    let reference = engine.as_deref().filter(|engine| !matches!(*engine, "server" | "cluster" | "python"));
    let mut runner = Runner::new(|| {
        std::future::ready(Ok(match &engine {
            Some(engine) => Engine::Outside(Outside::start(engine, is_postgres)),
            None => Engine::Pipeline(Box::new(Pipeline::new(is_postgres))),
        }))
    });
    runner.add_label(reference.unwrap_or("flightcache"));
    runner.with_validator(is_equal);

    let is_recording = reference.is_some() && std::env::var_os("SQL_RECORD").is_some();
    let (mut recorded, mut failures) = (Vec::new(), Vec::new());
    for mut record in sqllogictest::parse_file(path)? {
        if is_recording && let Record::Query { expected: sqllogictest::QueryExpect::Results { .. }, .. } = &record {
            match (futures::executor::block_on(runner.apply_record(record.clone())), &mut record) {
                (sqllogictest::RecordOutput::Query { error: Some(error), .. }, Record::Query { loc, sql, .. }) => {
                    failures.push(format!("{error}\n[SQL] {sql}\nat {loc}\n"));
                }
                (
                    sqllogictest::RecordOutput::Query { rows, .. },
                    Record::Query { expected: sqllogictest::QueryExpect::Results { results, .. }, .. },
                ) => *results = rows.iter().map(|row| row.join(SEPARATOR)).collect(),
                _ => {}
            }
        } else if let Err(error) = runner.run(if reference.is_some() { without_wording(record.clone()) } else { record.clone() })
        {
            failures.push(error.display(false).to_string());
        }
        recorded.push(format!("{record}\n"));
    }
    if is_recording {
        std::fs::write(path, format!("{}\n", recorded.concat().trim_end().replace("\nquery \n", "\nquery\n")))?;
    }
    if failures.is_empty() { Ok(()) } else { Err(format!("{}\n{} cases failed", failures.join("\n"), failures.len()).into()) }
}

fn main() {
    let paths = glob("cases/**/*.slt").unwrap().map(Result::unwrap);
    let trials =
        paths.map(|path| Trial::test(path.strip_prefix("cases").unwrap().display().to_string(), move || run_file(&path)));
    sqllogictest::harness::run(&Arguments::from_args(), trials.collect()).exit();
}
