//! Where the rows of `get`, `sql` and `ls` go, and in which format.

use std::fs::Permissions;
use std::io::{self, IsTerminal as _, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use arrow::array::RecordBatch;
use arrow::util::display::{ArrayFormatter, FormatOptions};
use clap::ValueEnum;
use flightcache::{Client, Error, Result, ScanRequest, Transfer};
use futures::TryStreamExt as _;

use crate::formats;
use crate::rows::Rows;
use crate::rows_table::{TABLE_ROWS, write_table};
use crate::statements::writes_rows;
use crate::terminal::{counted, data_writer, finish, print_line};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Table,
    Csv,
    /// One object a line; NULLs are left out.
    Json,
    /// Arrow IPC: the file format for a file, the stream format for standard output.
    Arrow,
    Parquet,
}

/// Where an answer goes, and as what.
pub(crate) struct Target {
    pub(crate) format: Format,
    path: Option<PathBuf>,
    /// It is there, and is a device such as `/dev/null`, or a pipe.
    is_device: bool,
    /// A CSV file gets text as it is, even if a spreadsheet would run it.
    is_exact: bool,
}

impl Target {
    /// Standard output or a file, in a format that may follow from the file's extension.
    pub(crate) fn new(format: Option<Format>, path: Option<PathBuf>, is_exact: bool) -> Result<Self> {
        let is_device = path.as_ref().is_some_and(|path| std::fs::metadata(path).is_ok_and(|existing| !existing.is_file()));
        let extension = path.as_ref().and_then(|path| path.extension()?.to_str()).map(str::to_ascii_lowercase);
        let format = match (format, extension.as_deref()) {
            (Some(format), _) => format,
            (None, Some("parquet")) => Format::Parquet,
            (None, Some("csv")) => Format::Csv,
            (None, Some("json" | "jsonl" | "ndjson")) => Format::Json,
            (None, Some("arrow" | "arrows" | "feather" | "ipc")) => Format::Arrow,
            (None, Some("txt")) => Format::Table,
            // All rows are read, whoever takes them.
            (None, _) if is_device => Format::Arrow,
            (None, _) => match &path {
                None => Format::Table,
                Some(path) => {
                    let message =
                        format!("{} has no extension that names a format: add --format parquet, or another", path.display());
                    return Err(Error::invalid(message));
                }
            },
        };
        Ok(Self { format, path, is_device, is_exact })
    }

    pub(crate) fn is_file(&self) -> bool {
        self.path.is_some()
    }

    /// Whether it is text for people, on standard output.
    pub(crate) fn is_shown(&self) -> bool {
        self.format == Format::Table && !self.is_file()
    }
}

pub(crate) async fn get(client: &Client, mut request: ScanRequest, transfer: Transfer, target: &Target) -> Result<()> {
    let is_cut = target.format == Format::Table && request.limit.is_none();
    if is_cut {
        // One more than is shown tells whether there is more.
        request.limit = Some(TABLE_ROWS + 1);
    }
    let mut scan = client.scan(request.url.clone());
    scan = if let Some(columns) = request.columns { scan.columns(columns) } else { scan };
    scan = if let Some(filter) = request.filter { scan.filter(filter) } else { scan };
    scan = if let Some(limit) = request.limit { scan.limit(limit) } else { scan };
    scan = if let Some(rows) = request.rows { scan.rows(rows) } else { scan };
    let stream = scan.populate(request.populate).transfer(transfer).send().await?;
    put(Rows::Served(stream), target, is_cut).await
}

/// Runs a statement and prints its answer: plans as text, all else in the format asked for.
pub(crate) async fn sql(client: &Client, statement: &str, target: &Target) -> Result<()> {
    let mut stream = client.sql(statement).await?;
    let schema = stream.schema();
    if schema.fields().is_empty() {
        while stream.try_next().await?.is_some() {}
        let written = format!("{} written", counted(stream.stats().rows, "row"));
        return print_line(if writes_rows(statement) { &written } else { "done" });
    }
    let is_plan = schema.fields().iter().map(|field| field.name().as_str()).eq(["plan_type", "plan"]);
    if is_plan && target.is_shown() {
        return write_plans(&stream.collect().await?);
    }
    put(Rows::Served(stream), target, target.format == Format::Table).await
}

/// Runs a query, and prints all its rows even as a table.
pub(crate) async fn sql_uncut(client: &Client, query: &str, target: &Target) -> Result<()> {
    put(Rows::Served(client.sql(query).await?), target, false).await
}

/// Plans are trees of lines, which a table's cells would cut.
fn write_plans(batches: &[RecordBatch]) -> Result<()> {
    let options = FormatOptions::default();
    for batch in batches {
        let formatters = batch.columns().iter().map(|array| ArrayFormatter::try_new(array.as_ref(), &options));
        let formatters = formatters.collect::<std::result::Result<Vec<_>, _>>().map_err(|e| Error::internal(e.to_string()))?;
        for row in 0..batch.num_rows() {
            let [kind, plan] = [0, 1].map(|column: usize| formatters[column].value(row).to_string());
            print_line(&format!("{kind}:\n{}", plan.trim_end()))?;
        }
    }
    Ok(())
}

/// With `is_cut`, a table ends after its first rows.
pub(crate) async fn put(rows: Rows, target: &Target, is_cut: bool) -> Result<()> {
    let check = |is_terminal: bool| match target.format {
        Format::Arrow | Format::Parquet if is_terminal => {
            Err(Error::invalid(format!("{:?} is not for terminals: add -o FILE", target.format)))
        }
        _ => Ok(is_terminal),
    };
    let Some(path) = &target.path else {
        let out = data_writer(io::stdout(), check(io::stdout().is_terminal())?);
        return write(rows, target, out, is_cut).await;
    };
    let failed = |e: io::Error| Error::invalid(format!("cannot write {}: {e}", path.display()));
    if target.is_device {
        let device = std::fs::File::options().write(true).open(path).map_err(failed)?;
        let is_terminal = check(device.is_terminal())?;
        return write(rows, target, data_writer(device, is_terminal), is_cut).await;
    }
    // A file that is there already is replaced where it lies, not the link that leads to it.
    let (path, existing) = match std::fs::metadata(path) {
        Ok(existing) => (path.canonicalize().map_err(failed)?, Some(existing.permissions())),
        Err(_) => (path.clone(), None),
    };
    // A read that fails must not leave a file that looks whole.
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    // A new one gets what the umask leaves, as any other.
    let permissions = existing.clone().unwrap_or(Permissions::from_mode(0o666));
    let file = tempfile::Builder::new().permissions(permissions).tempfile_in(directory).map_err(failed)?;
    write(rows, target, io::BufWriter::new(file.reopen().map_err(failed)?), is_cut).await?;
    if let Some(permissions) = existing {
        file.as_file().set_permissions(permissions).map_err(failed)?;
    }
    file.persist(&path).map(drop).map_err(|e| failed(e.error))
}

async fn write(mut rows: Rows, target: &Target, mut out: impl Write + Send, is_cut: bool) -> Result<()> {
    match target.format {
        Format::Table => return write_table(rows, out, is_cut).await,
        // Pipes and devices lead to programs.
        Format::Csv => formats::write_csv(&mut rows, &mut out, target.is_file() && !target.is_device && !target.is_exact).await?,
        Format::Json => formats::write_json(&mut rows, &mut out).await?,
        Format::Arrow => formats::write_arrow(&mut rows, &mut out, target.is_file()).await?,
        Format::Parquet => formats::write_parquet(&mut rows, &mut out).await?,
    }
    rows.close();
    finish(out.flush())
}
