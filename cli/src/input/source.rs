//! The bytes of a file, a pipe or a URL, unpacked, and the format that they begin with.

use std::fs::File;
use std::io::{self, Cursor, IsTerminal as _, Read, Seek as _, Write as _};
use std::path::Path;

use flate2::read::MultiGzDecoder;
use flightcache::{Client, Error, Result};
use futures::TryStreamExt as _;

use super::args::InputFormat;
use super::{Progress, unreadable, zip};

/// Enough to tell the format.
const HEAD_BYTES: u64 = 64;

pub(super) struct Source {
    head: Vec<u8>,
    /// All bytes, those of `head` too.
    stream: Box<dyn Read + Send>,
    /// A regular file that has the same bytes.
    file: Option<File>,
}

impl Source {
    /// Standard input, without a path.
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

    /// Takes a file out of its archive, whose `name` then ends in that of the file, and decompresses it.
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

    /// By the signature of a binary format, or else by the extension of `name`, or else by the first characters.
    pub(super) fn format(&self, name: &str) -> Result<InputFormat> {
        let refuse = |what: &str| Err(Error::invalid(format!("it is {what}. The formats are Parquet, CSV, JSON and Arrow")));
        match self.head[..] {
            // Thrift follows, where a CSV header would go on with text.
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
        // Without byte order marks and the zeros of UTF-16.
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

    /// For a format that is read once, from start to end.
    pub(super) fn into_stream(self, progress: &Progress) -> Result<Box<dyn Read + Send>> {
        match &self.file {
            Some(file) => progress.pass("sending", file),
            None => Ok(Box::new(progress.step("sending", None).wrap_read(self.stream))),
        }
    }

    /// For a format that is read twice, or from its end. Anything but a plain file is copied to a temporary one that has no name.
    pub(super) fn into_file(self, progress: &Progress) -> Result<File> {
        self.file.map_or_else(|| spool(self.stream, progress), Ok)
    }
}

/// Copies a stream to a temporary file that has no name.
pub(super) fn spool(stream: impl Read, progress: &Progress) -> Result<File> {
    let mut stream = progress.step("reading", None).wrap_read(stream);
    tempfile::tempfile().and_then(|mut file| io::copy(&mut stream, &mut file).map(|_| file)).map_err(|e| not_copied(&e))
}

/// Copies a file of one of the server's sources to a temporary file that has no name.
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
