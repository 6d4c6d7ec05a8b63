//! Implements `flightcache put` and `flightcache rm`.

use std::time::Duration;

use arrow::datatypes::{Schema, SchemaRef};
use bytesize::ByteSize;
use clap::Args;
use flightcache::text::printable;
use flightcache::write::{SCRATCH_ROOT, parse_ttl};
use flightcache::{Client, Error, ErrorKind, PutBuilder, PutMode, Redundancy, Result, Written};
use futures::StreamExt as _;

use crate::input::{Input, InputArgs, Progress, download};
use crate::list::time;
use crate::rows::Rows;
use crate::terminal::{count_with_noun, print_json, print_line, print_note};

const SHOWN_COLUMNS: usize = 100;

#[derive(Args)]
pub(crate) struct PutArgs {
    /// The input: a path, a URL in one of the server's sources, or - for standard input. It may be Parquet, CSV, JSON or Arrow,
    /// optionally compressed with gzip, zstd or ZIP.
    file: std::path::PathBuf,
    /// `scratch://NAME`, or an object under a writable prefix. To append in the object store, give a prefix that ends in /.
    url: String,
    /// What to do if the URL already has data: "replace" overwrites the data, "append" adds to it, and "create" fails.
    #[arg(long, default_value = "replace")]
    mode: PutMode,
    /// How long a scratch dataset lives, such as 90m or 2d.
    #[arg(long, value_parser = parse_ttl)]
    ttl: Option<Duration>,
    /// How a scratch dataset is stored: 1, 2 or 3 copies, or data and parity shards such as 4+2.
    #[arg(long)]
    redundancy: Option<Redundancy>,
    /// Make an append safe to repeat: a second append with the same token adds nothing. This is not an access token.
    #[arg(long, value_name = "TEXT")]
    token: Option<String>,
    /// Print the acknowledgement as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    input: InputArgs,
}

pub(crate) async fn put(client: &Client, args: PutArgs) -> Result<()> {
    let is_json = args.json;
    let progress = Progress::new();
    let written = send(client, args, progress.clone()).await;
    progress.finish();
    let (written, guessed) = written?;
    if let Some(schema) = guessed {
        print_note(&columns(&schema));
    }
    if is_json { print_json(&written) } else { print_line(&printable(&summary(&written))) }
}

/// Uploads the input. Returns the server's acknowledgement and, for CSV or JSON, the inferred schema.
async fn send(client: &Client, args: PutArgs, progress: Progress) -> Result<(Written, Option<SchemaRef>)> {
    let PutArgs { file, url, mode, ttl, redundancy, token, input, .. } = args;
    let send = |mut put: PutBuilder| {
        if let Some(ttl) = ttl {
            put = put.ttl(ttl);
        }
        if let Some(redundancy) = redundancy {
            put = put.redundancy(redundancy);
        }
        if let Some(token) = token {
            put = put.token(token);
        }
        put.mode(mode).send()
    };
    let input = match file.to_str().filter(|text| text.contains("://") && !file.exists()).map(str::to_owned) {
        None => blocking(move || Input::open(&file, input, progress)).await?,
        Some(_) if !url.contains("://") => {
            return Err(Error::invalid(format!("{url} is no URL: the order is `flightcache put FILE URL`")));
        }
        Some(from) if input.is_scan(&from)? => {
            let mut rows = client.scan(from).send().await?;
            // Forward the batches through a channel, to keep ownership of the scan and read its warnings afterwards.
            let (sender, batches) = futures::channel::mpsc::channel(0);
            let put = send(client.put_stream(url, rows.schema(), batches));
            let (_, written) = futures::join!(rows.by_ref().map(Ok).forward(sender), put);
            Rows::Served(rows, crate::progress::Progress::start(false, false), Vec::new()).warn();
            return Ok((written?, None));
        }
        Some(from) => {
            let copy = download(client, &from, &progress).await?;
            blocking(move || Input::downloaded(from, copy, input, progress)).await?
        }
    };
    let is_text = input.is_text();
    let table = if mode == PutMode::Append && is_text { existing_schema(client, &url).await? } else { None };
    let reader = blocking(move || input.reader(table)).await?;
    let guessed = is_text.then(|| reader.schema());
    Ok((send(client.put(url, reader)).await?, guessed))
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(|e| Error::invalid(format!("the input cannot be read: {e}")))?
}

/// Returns the schema of the table at `url`, without the partition keys in the URL. Returns `None` if the table is new, if the
/// user may not read it, or if the URL is invalid, which the write then reports.
async fn existing_schema(client: &Client, url: &str) -> Result<Option<SchemaRef>> {
    use ErrorKind::{Denied, InvalidRequest, NotFound, Unsupported};

    let (table, keys) = partitioned_table(url);
    for url in std::iter::once(url).chain((table != url).then_some(table)) {
        match client.scan(url).limit(0).send().await {
            Ok(rows) => {
                let schema = rows.schema();
                let stored = schema.fields().iter().filter(|field| !keys.contains(&field.name().as_str()));
                return Ok(Some(Schema::new(stored.cloned().collect::<Vec<_>>()).into()));
            }
            Err(error) if matches!(error.kind, NotFound | Denied | InvalidRequest | Unsupported) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Splits a partition's URL, such as `t/year=2026/`, into the table's URL and the names of the partition keys. Any other URL is
/// returned unchanged, with no keys.
fn partitioned_table(mut url: &str) -> (&str, Vec<&str>) {
    let mut keys = Vec::new();
    while !url.starts_with(SCRATCH_ROOT)
        && let Some((parent, directory)) = url.trim_end_matches('/').rsplit_once('/')
        && let Some((key, _)) = directory.split_once('=')
    {
        keys.push(key);
        url = &url[..=parent.len()];
    }
    (url, keys)
}

/// Formats the inferred column names and types, so that the user can spot a wrong guess.
fn columns(schema: &Schema) -> String {
    let shown = schema.fields().iter().take(SHOWN_COLUMNS);
    let mut parts: Vec<String> = shown.map(|field| format!("{:?} {}", field.name(), field.data_type())).collect();
    if schema.fields().len() > SHOWN_COLUMNS {
        parts.push(format!("and {} more", schema.fields().len() - SHOWN_COLUMNS));
    }
    printable(&format!("columns: {}", parts.join(", ")))
}

fn summary(written: &Written) -> String {
    if written.duplicate {
        return format!("nothing written to {}: an earlier append had this token", written.url);
    }
    let mut parts =
        vec![format!("{} ({}) written to {}", count_with_noun(written.rows, "row"), ByteSize(written.bytes), written.url)];
    parts.extend(written.redundancy.map(|redundancy| format!("redundancy {redundancy}")));
    parts.extend(written.expires_ms.map(|at| format!("expires {}", time(at as i64))));
    parts.join(", ")
}

pub(crate) async fn remove(client: &Client, url: &str, is_recursive: bool, is_json: bool) -> Result<()> {
    let deleted = if is_recursive { client.delete_recursive(url).await? } else { client.delete(url).await? };
    if is_json {
        return print_json(&deleted);
    }
    let noun = if url.starts_with(SCRATCH_ROOT) { "dataset" } else { "object" };
    print_line(&format!("{} ({}) deleted", count_with_noun(deleted.objects, noun), ByteSize(deleted.bytes)))
}
