//! Opens a file, a pipe or a URL, decompresses it, and detects its format.

use std::fs::File;
use std::io::{self, Cursor, IsTerminal as _, Read, Seek as _, Write as _};
use std::path::Path;

use flate2::read::MultiGzDecoder;
use flightcache::{Client, Error, Result};
use futures::TryStreamExt as _;

use super::args::InputFormat;
use super::{Progress, unreadable, zip};

/// Number of leading bytes that are inspected to detect the format.
const HEAD_BYTES: u64 = 64;

pub(super) struct Source {
    head: Vec<u8>,
    /// The whole input, including the bytes in `head`.
    stream: Box<dyn Read + Send>,
    /// A seekable file with the same contents as `stream`, if there is one.
    file: Option<File>,
}

impl Source {
    /// Opens the file at `path`, or standard input if `path` is `None`.
    pub(super) fn open(path: Option<&Path>) -> Result<Self> {
        match path {
            None if io::stdin().is_terminal() => Err(Error::invalid("it is a terminal: pipe the rows in, or name a file")),
            None => Self::peek(io::stdin()),
            Some(path) => Self::of_file(File::open(path).map_err(unreadable)?),
        }
    }

    pub(super) fn of_file(mut file: File) -> Result<Self> {
        let is_regular = file.metadata().map_err(unreadable)?.is_file();
        if is_regular {
            file.rewind().map_err(unreadable)?;
        }
        let source = Self::peek(file.try_clone().map_err(unreadable)?)?;
        Ok(Self { file: is_regular.then_some(file), ..source })
    }

    /// Extracts the data file if the input is a ZIP archive, and decompresses gzip or zstd. The name of an extracted file is
    /// appended to `name`.
    pub(super) fn unpacked(self, name: &mut String, progress: &Progress) -> Result<Self> {
        let mut source = self;
        if let [b'P', b'K', 3, 4, ..] | [b'P', b'K', 5, 6, ..] = source.head[..] {
            let (entry, file) = zip::extract(source.into_file(progress)?, progress)?;
            *name = format!("{name}: {}", entry.escape_debug());
            source = Self::of_file(file)?;
        }
        match source.head[..] {
            [0x1F, 0x8B, ..] => Self::peek(MultiGzDecoder::new(source.stream)),
            [0x28, 0xB5, 0x2F, 0xFD, ..] => Self::peek(zstd::Decoder::new(source.stream).map_err(unreadable)?),
            _ => Ok(source),
        }
    }

    fn peek(mut stream: impl Read + Send + 'static) -> Result<Self> {
        let mut head = Vec::new();
        stream.by_ref().take(HEAD_BYTES).read_to_end(&mut head).map_err(unreadable)?;
        if head.is_empty() {
            return Err(Error::invalid("it is empty"));
        }
        Ok(Self { stream: Box::new(Cursor::new(head.clone()).chain(stream)), head, file: None })
    }

    pub(super) fn is_arrow_file(&self) -> bool {
        self.head.starts_with(b"ARROW1\0\0")
    }

    /// Detects the format from the magic bytes of a binary format, then from the extension of `name`, and last from the first
    /// characters.
    pub(super) fn format(&self, name: &str) -> Result<InputFormat> {
        let refuse = |what: &str| Err(Error::invalid(format!("it is {what}. The formats are Parquet, CSV, JSON and Arrow")));
        match self.head[..] {
            // Also check the first byte of Thrift data, because a CSV header could start with `PAR1` too.
            [b'P', b'A', b'R', b'1', 0x15, ..] => return Ok(InputFormat::Parquet),
            [0xFF, 0xFF, 0xFF, 0xFF, ..] => return Ok(InputFormat::Arrow),
            _ if self.is_arrow_file() => return Ok(InputFormat::Arrow),
            [b'P', b'K', 3, 4, ..] | [0xD0, 0xCF, 0x11, 0xE0, ..] => {
                return refuse("a workbook, or a ZIP archive that is packed again");
            }
            [b'B', b'Z', b'h', _, b'1', b'A', b'Y', ..] | [0xFD, b'7', b'z', b'X', b'Z', ..] | [0x04, 0x22, 0x4D, 0x18, ..] => {
                return refuse("compressed, and neither with gzip nor with zstd");
            }
            _ => {}
        }
        // Keep only visible ASCII, which drops byte order marks and the zero bytes of UTF-16.
        let text: Vec<u8> = self.head.iter().filter(|byte| byte.is_ascii_graphic()).map(u8::to_ascii_lowercase).collect();
        let starts_with = |starts: &[&str]| starts.iter().any(|start| text.starts_with(start.as_bytes()));
        let name = name.to_ascii_lowercase();
        match name.trim_end_matches(".gz").trim_end_matches(".zst").rsplit_once('.').map(|(_, extension)| extension) {
            _ if starts_with(&["<?xml", "<!doctype", "<html"]) => refuse("XML or HTML"),
            Some("parquet" | "pq") => Ok(InputFormat::Parquet),
            Some("arrow" | "arrows" | "feather" | "ipc") => refuse("named as Arrow, but does not begin as Arrow IPC does"),
            Some("json" | "jsonl" | "ndjson") => Ok(InputFormat::Json),
            _ if starts_with(&["{\"", "{}", "[{", "[]"]) => Ok(InputFormat::Json),
            extension if !matches!(extension, Some("csv" | "tsv")) && starts_with(&["[[", "[\""]) => Ok(InputFormat::Json),
            _ if self.head.starts_with(b"PAR1") && self.head.contains(&0) => Ok(InputFormat::Parquet),
            _ => Ok(InputFormat::Csv),
        }
    }

    /// Returns the input as a stream, for a format that is read once from start to end.
    pub(super) fn into_stream(self, progress: &Progress) -> Result<Box<dyn Read + Send>> {
        match &self.file {
            Some(file) => progress.pass("sending", file),
            None => Ok(Box::new(progress.step("sending", None).wrap_read(self.stream))),
        }
    }

    /// Returns the input as a seekable file, for a format that is read twice or from its end. A pipe or compressed input is first
    /// copied to an anonymous temporary file.
    pub(super) fn into_file(self, progress: &Progress) -> Result<File> {
        self.file.map_or_else(|| spool(self.stream, progress), Ok)
    }
}

/// Copies a stream to a temporary file that has no name.
pub(super) fn spool(stream: impl Read, progress: &Progress) -> Result<File> {
    let mut stream = progress.step("reading", None).wrap_read(stream);
    tempfile::tempfile().and_then(|mut file| io::copy(&mut stream, &mut file).map(|_| file)).map_err(|e| not_copied(&e))
}

/// Downloads the object at `url` through the server into an anonymous temporary file.
pub(crate) async fn download(client: &Client, url: &str, progress: &Progress) -> Result<File> {
    let (size, mut parts) = client.download(url).await?;
    let bar = progress.step("downloading", Some(size));
    let mut file = tempfile::tempfile().map_err(|e| not_copied(&e))?;
    while let Some(part) = parts.try_next().await? {
        file.write_all(&part).map_err(|e| not_copied(&e))?;
        bar.inc(part.len() as u64);
    }
    let copied = file.stream_position().map_err(|e| not_copied(&e))?;
    if copied == size { Ok(file) } else { Err(Error::internal(format!("{url}: the server sent {copied} of {size} bytes"))) }
}

fn not_copied(cause: &io::Error) -> Error {
    unreadable(format!("{cause} (while it was copied to {})", std::env::temp_dir().display()))
}
