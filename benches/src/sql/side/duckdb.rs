//! `DuckDB` as a side, in a Python process. It reads the side's store through an S3 endpoint in this process.

use std::process::Command;
use std::sync::Arc;

use clap::ValueEnum as _;
use object_store::ObjectStore;
use serde_json::json;

use super::{Engine, Result, Side, file, in_python, parquet_files, python_reply};
use crate::place::SOURCE;
use crate::process::{self, Process};
use crate::s3_endpoint::S3Endpoint;
use crate::slow_store::SlowStore;
use crate::sql::{Format, Options};

const SCRIPT: &str = include_str!("duckdb_side.py");

/// Starts `DuckDB` with the extensions for `options.format`. Fails if the Python lacks one of them.
pub(in crate::sql) fn load(options: &Options) -> Result<Process> {
    let format = options.format.to_possible_value().ok_or("a format without a name")?;
    let mut command = Command::new(process::python(options.python.as_deref()));
    command.args(["-c", SCRIPT, format.get_name()]);
    let mut process = Process::start(command)?;
    tokio::task::block_in_place(|| python_reply(&mut process))?;
    Ok(process)
}

pub(super) async fn start(options: &Options, store: Arc<SlowStore>) -> Result<Side> {
    let mut process = load(options)?;
    let endpoint = S3Endpoint::start(Arc::clone(&store) as Arc<dyn ObjectStore>).await?;
    in_python(&mut process, &json!({ "endpoint": endpoint.address.to_string() }))?;
    for table in options.suite.tables() {
        let urls: Vec<String> = if options.format == Format::Parquet {
            parquet_files(&*store, table).await?.iter().map(|path| format!("{SOURCE}{path}")).collect()
        } else {
            vec![format!("{SOURCE}{}", file(&*store, table).await?)]
        };
        in_python(&mut process, &json!({ "name": table, "urls": urls }))?;
    }
    Ok(Side::new("DuckDB", Engine::DuckDb { process, _endpoint: endpoint }, Some(store), None))
}
