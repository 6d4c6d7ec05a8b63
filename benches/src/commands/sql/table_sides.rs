//! Sets up the engines for `--format iceberg` and `--format delta`. Each engine is measured on three layouts: plain Parquet,
//! the tables, and the tables with deleted rows.
//!
//! Plain `DataFusion` is not measured here. It computes the expected results before the measurement, from plain files without
//! latency.

use std::sync::Arc;
use std::time::Duration;

use object_store::ObjectStore;

use super::layout::Layouts;
use super::rounds::Expected;
use super::rounds::expectation;
use super::side::{self, QueryPath, Side};
use super::suite::Query;
use super::{Format, Options};
use crate::data::table_writer::TableFormat;
use crate::harness::place;
use crate::harness::slow_store::SlowStore;
use crate::report::Sql;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

/// Number of table layouts on which each engine is measured: plain Parquet, Iceberg or Delta tables, and such tables with
/// deleted rows.
const LAYOUTS: usize = 3;

/// Rejects the options that only work with plain Parquet.
pub(super) fn check(options: &Options, format: TableFormat) -> std::result::Result<(), String> {
    if options.doors.contains(&QueryPath::Rule) {
        return Err(format!("the door rule reads no {format} tables, only plain Parquet"));
    }
    if options.local.is_some() {
        return Err(format!("--local reads no {format} tables, only plain Parquet"));
    }
    let reads_files = |door: &QueryPath| door.peer().is_some() && *door != QueryPath::Duckdb;
    if options.doors.iter().any(reads_files)
        || options.reference != QueryPath::Plain
        || !options.programs.server_program.is_empty()
    {
        return Err(format!(
            "--server-program, --reference and the peers over local files read no {format} tables, only plain Parquet"
        ));
    }
    if options.doors.iter().all(|door| *door == QueryPath::Plain) {
        return Err(format!("--doors needs a door that reads {format} tables, such as flight-sql"));
    }
    Ok(())
}

/// Starts the engines. Also returns the expected results over all rows, and over the rows that are not deleted.
pub(super) async fn start<'a>(
    options: &Options,
    format: TableFormat,
    queries: &'a [Query],
) -> Result<(Vec<Side>, [Vec<Expected<'a>>; 2])> {
    let data = place::open(&options.data)?;
    let Layouts { parquet, tables, tables_with_deletes, remaining_rows } =
        Layouts::write(&*data, options.suite.tables(), format, options.deleted).await?;
    let expected = [expected(options, Arc::clone(&parquet), queries).await?, expected(options, remaining_rows, queries).await?];

    let over_parquet = Options { format: Format::Parquet, ..options.clone() };
    let layouts: [_; LAYOUTS] = [
        (&over_parquet, parquet, "Parquet".to_owned(), false),
        (options, tables, format.to_string(), false),
        (options, tables_with_deletes, format!("{format}, {} deleted", percent(options.deleted)), true),
    ];
    let mut sides = Vec::new();
    for door in options.doors.iter().filter(|door| **door != QueryPath::Plain) {
        for (options, store, layout, has_deletes) in &layouts {
            let mut side = side::open(options, *door, options.distance.apply_with_listings(Arc::clone(store))).await?;
            side.name = format!("{}, {layout}", side.name);
            side.has_deletes = *has_deletes;
            side.take_counts().await?;
            sides.push(side);
        }
    }
    Ok((sides, expected))
}

async fn expected<'a>(options: &Options, store: Arc<dyn ObjectStore>, queries: &'a [Query]) -> Result<Vec<Expected<'a>>> {
    let planner = side::planner(options, Arc::clone(&store)).await?;
    let mut plain = side::open(options, QueryPath::Plain, Arc::new(SlowStore::new(store, Duration::ZERO, None))).await?;
    let mut expected = Vec::new();
    for query in queries {
        let answer = plain.answer(&query.sql).await.map_err(|error| format!("query {}, plain: {error}", query.number))?;
        expected.push(expectation(&mut plain, &planner, query, answer).await?);
    }
    Ok(expected)
}

pub(super) fn note(options: &Options, format: TableFormat) -> String {
    let deletes = match format {
        TableFormat::Iceberg => "position delete files",
        TableFormat::Delta => "deletion vectors",
    };
    format!(
        "The files were copied to a store in memory, whose listings are delayed like its reads. Each door reads them as plain Parquet, as \
         {format} tables, and as {format} tables in which {deletes} remove {} of each file's rows at random. The expected results come from \
         plain DataFusion, for the deleted rows over files that were rewritten without them.",
        percent(options.deleted),
    )
}

/// Returns a sentence for each measurement on Iceberg or Delta tables, with its time relative to the same engine on plain
/// Parquet.
pub(super) fn ratios(measured: &Sql) -> Vec<String> {
    let mut lines = Vec::new();
    for door in measured.sides.chunks(LAYOUTS) {
        let parquet = door[0].total();
        for side in &door[1..] {
            let total = side.total();
            let warm = total.warm_ms / parquet.warm_ms;
            let cold = total.cold_ms / parquet.cold_ms;
            lines.push(format!("{}: warm {warm:.3} and cold {cold:.3} of the time over plain Parquet.", side.name));
        }
    }
    lines
}

fn percent(fraction: f64) -> String {
    format!("{} %", (fraction * 1e8).round() / 1e6)
}
