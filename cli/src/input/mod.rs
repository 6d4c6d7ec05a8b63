//! Reads the input of `flightcache put` as record batches.
//!
//! ```text
//!  source.rs, zip.rs: the bytes -+--> parquet.rs, ipc.rs -------------------------------------------------------+--> batches
//!                                +--> lines.rs: encodings --> csv/, json/ --> 1. infer.rs --> 2. convert.rs ----+
//! ```
//!
//! CSV and JSON are read twice: the first pass infers the types from all values, and the second converts the values. Each pass
//! holds only a few batches for each core in memory.
//!
//! A lossy conversion is an error that names the line, and an uncertain guess causes a warning. Everything except [`download`]
//! uses blocking I/O.

mod args;
mod convert;
mod cores;
mod csv;
mod date;
mod form;
mod infer;
mod ipc;
mod json;
mod lines;
mod parquet;
mod progress;
mod source;
mod zip;

use std::cell::Cell;
use std::fmt::Display;
use std::fs::File;
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;
use std::sync::Once;

use arrow::array::{RecordBatch, RecordBatchIterator, RecordBatchReader};
use arrow::datatypes::SchemaRef;
use arrow::error::ArrowError;
use flightcache::{Error, Result};

pub(crate) use self::args::InputArgs;
use self::args::InputFormat;
pub(crate) use self::progress::Progress;
use self::source::Source;
pub(crate) use self::source::download;

/// Maximum number of columns in CSV or JSON input, including nested columns.
const MAX_COLUMNS: usize = flightcache_text::MAX_CELLS;
/// Number of input bytes after which a batch is complete.
const BATCH_BYTES: usize = 2 << 20;
/// Number of values after which a batch is complete.
const BATCH_VALUES: usize = 256 << 10;

/// A schema and its batches.
type Table = (SchemaRef, Box<dyn Iterator<Item = Result<RecordBatch>> + Send>);

/// An input whose format is known.
pub(crate) struct Input {
    name: String,
    source: Source,
    format: InputFormat,
    args: InputArgs,
    progress: Progress,
}

impl Input {
    /// Opens the file at `path`, or standard input if the path is `-`, and detects its format.
    pub(crate) fn open(path: &Path, args: InputArgs, progress: Progress) -> Result<Self> {
        let path = Some(path).filter(|path| *path != Path::new("-"));
        let name = path.map_or_else(|| "standard input".to_owned(), |path| path.display().to_string());
        let source = Source::open(path).map_err(|e| within(&name, e))?;
        Self::new(name, source, args, progress)
    }

    /// Opens `copy`, the temporary file in which [`download`] has stored the contents of `url`.
    pub(crate) fn downloaded(url: String, copy: File, args: InputArgs, progress: Progress) -> Result<Self> {
        let source = Source::of_file(copy).map_err(|e| within(&url, e))?;
        Self::new(url, source, args, progress)
    }

    fn new(mut name: String, source: Source, args: InputArgs, progress: Progress) -> Result<Self> {
        let source = source.unpacked(&mut name, &progress).map_err(|e| within(&name, e))?;
        let format = args.format.map_or_else(|| source.format(&name), Ok).map_err(|e| within(&name, e))?;
        args.check(format).map_err(|e| within(&name, e))?;
        Ok(Self { name, source, format, args, progress })
    }

    pub(crate) fn is_text(&self) -> bool {
        !matches!(self.format, InputFormat::Parquet | InputFormat::Arrow)
    }

    /// Returns a reader of the input's batches. For an append, `table` is the target's schema, whose types CSV and JSON columns
    /// then use.
    pub(crate) fn reader(self, table: Option<SchemaRef>) -> Result<Box<dyn RecordBatchReader + Send>> {
        let Self { name, source, format, mut args, progress } = self;
        args.table = table;
        let read = || match format {
            InputFormat::Parquet => parquet::read(source.into_file(&progress)?, &progress),
            InputFormat::Arrow if source.is_arrow_file() => ipc::file(source.into_file(&progress)?, &progress),
            InputFormat::Arrow => ipc::stream(source.into_stream(&progress)?),
            InputFormat::Csv | InputFormat::Tsv => {
                args.delimiter = args.delimiter.or((args.format == Some(InputFormat::Tsv)).then_some('\t'));
                csv::read(&source.into_file(&progress)?, args, &progress)
            }
            InputFormat::Json => json::read(&source.into_file(&progress)?, &args, &progress),
        };
        let (schema, mut batches) = catch_panic(read).map_err(|e| within(&name, e))?;
        let batches = std::iter::from_fn(move || catch_panic(|| batches.next().transpose()).transpose());
        let batches = batches.map(move |batch| batch.map_err(|e| ArrowError::ExternalError(Box::new(within(&name, e)))));
        Ok(Box::new(RecordBatchIterator::new(batches, schema)))
    }
}

/// Runs `decode`, and converts a panic into an input error without printing a backtrace. Arrow's decoders panic on some corrupt
/// data.
fn catch_panic<T>(decode: impl FnOnce() -> Result<T>) -> Result<T> {
    thread_local!(static IS_DECODING: Cell<bool> = const { Cell::new(false) });
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let report = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            if !IS_DECODING.get() {
                report(info);
            }
        }));
    });
    IS_DECODING.set(true);
    let decoded = panic::catch_unwind(AssertUnwindSafe(decode));
    IS_DECODING.set(false);
    decoded.unwrap_or_else(|cause| {
        let text = cause.downcast_ref::<String>().map(String::as_str).or(cause.downcast_ref::<&str>().copied());
        Err(unreadable(format!("it seems damaged: {}", text.unwrap_or("the decoder failed"))))
    })
}

fn within(name: &str, cause: impl Display) -> Error {
    Error::invalid(format!("{name}: {cause}"))
}

/// The position of a row in the input, for error messages. An item of a JSON array also has its 1-based index, because the whole
/// array may be on one line.
#[derive(Clone, Copy)]
struct Place {
    line: u64,
    item: Option<u64>,
}

impl From<u64> for Place {
    fn from(line: u64) -> Self {
        Self { line, item: None }
    }
}

fn at_line(place: impl Into<Place>, cause: impl Display) -> Error {
    Error::invalid(match place.into() {
        Place { line, item: None } => format!("line {line}: {cause}"),
        Place { line, item: Some(item) } => format!("line {line}: item {item} of the array: {cause}"),
    })
}

fn unreadable(cause: impl Display) -> Error {
    Error::invalid(format!("cannot be read: {cause}"))
}

/// Returns the first 60 characters of `text` in quotes, for use in a message.
fn quoted(text: &str) -> String {
    let start: String = text.chars().take(60).collect();
    format!("{start:?}{}", if start.len() < text.len() { "…" } else { "" })
}
