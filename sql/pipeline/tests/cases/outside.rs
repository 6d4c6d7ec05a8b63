//! Runs cases on an external engine through the program `ci/sql-engine`, which documents the protocol.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Child, ChildStdout, Command, Stdio};

use arrow::ipc::reader::StreamReader;
use serde_json::Value;

use crate::cells::{self, Rows};

pub(crate) struct Outside {
    program: Child,
    answers: BufReader<ChildStdout>,
}

impl Outside {
    pub(crate) fn start(engine: &str, is_postgres: bool) -> Self {
        let environment = std::env::var("FLIGHTCACHE_VENV").expect("ci/test sets FLIGHTCACHE_VENV");
        let mut command = Command::new(format!("{environment}/bin/python"));
        command.args(["../../ci/sql-engine", engine]).args(is_postgres.then_some("--postgres"));
        let mut program = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        Self { answers: BufReader::new(program.stdout.take().unwrap()), program }
    }

    pub(crate) fn run(&mut self, sql: &str) -> Result<Rows, String> {
        writeln!(self.program.stdin.as_mut().unwrap(), "{}", Value::from(sql)).unwrap();
        let mut line = String::new();
        self.answers.read_line(&mut line).unwrap();
        match serde_json::from_str(&line).expect("the engine answers") {
            Value::String(error) => Err(error),
            Value::Number(bytes) => {
                let mut stream = vec![0; bytes.as_u64().unwrap() as usize];
                self.answers.read_exact(&mut stream).unwrap();
                Ok(StreamReader::try_new(&*stream, None).unwrap().flat_map(|batch| cells::of_batch(&batch.unwrap())).collect())
            }
            rows => {
                let rows: Vec<Vec<Option<String>>> = serde_json::from_value(rows).unwrap();
                Ok(rows.iter().map(|row| row.iter().map(|value| cells::text(value.as_deref())).collect()).collect())
            }
        }
    }
}

impl Drop for Outside {
    /// Waits for the program to exit. Waiting closes its standard input, which makes it stop the engine.
    fn drop(&mut self) {
        let _ = self.program.wait();
    }
}
