//! `history.jsonl` in the data directory: a header, and then one record on each line. Only the server's user may read it.
//!
//! Records are appended, and the file is replaced once it has twice the history's size. A line that cannot be read, as after a
//! crash, is skipped. All functions block.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};

use flightcache_proto::action::FinishedRequest;
use serde::{Deserialize, Serialize};

use crate::private_files;

pub(super) const NAME: &str = "history.jsonl";
const FORMAT: u32 = 1;

#[derive(Serialize, Deserialize)]
struct Header {
    format: u32,
    /// A digest of the erasures that were applied to the texts.
    #[serde(default)]
    erasures: u64,
}

pub(super) struct HistoryFile {
    path: PathBuf,
    bytes: usize,
    /// The digest in the file's header, or `None` if nothing may be appended to the file.
    erasures: Option<u64>,
    is_failing: bool,
}

impl HistoryFile {
    /// Passes each stored record to `visit`. Returns the file unless a later release wrote it, and the digest of its erasures.
    pub(super) fn open(directory: &Path, visit: impl FnMut(FinishedRequest)) -> (Option<Self>, u64) {
        let path = directory.join(NAME);
        let mut lines = File::open(&path).into_iter().flat_map(|file| BufReader::new(file).split(b'\n')).map_while(Result::ok);
        let header = lines.next().and_then(|line| serde_json::from_slice::<Header>(&line).ok());
        if header.as_ref().is_some_and(|header| header.format > FORMAT) {
            crate::log!(warn, path = %path.display(), "a later release wrote the history, so this one keeps its own in memory");
            return (None, 0);
        }
        lines.filter_map(|line| serde_json::from_slice(&line).ok()).for_each(visit);
        // The first write replaces the file, whose last line may be incomplete.
        (Some(Self { path, bytes: 0, erasures: None, is_failing: false }), header.map_or(0, |header| header.erasures))
    }

    /// Returns whether the next write must replace the file.
    pub(super) fn is_outdated(&self, erasures: u64, max_bytes: usize) -> bool {
        self.erasures != Some(erasures) || self.bytes > max_bytes.saturating_mul(2).max(size_of::<FinishedRequest>())
    }

    /// Appends records, or replaces the file with them if the digest for a new header is given.
    pub(super) fn write<'a>(&mut self, erasures: Option<u64>, records: impl Iterator<Item = &'a FinishedRequest>) {
        let write = || -> io::Result<usize> {
            let mut lines = Vec::new();
            if let Some(erasures) = erasures {
                writeln!(lines, "{}", serde_json::to_string(&Header { format: FORMAT, erasures })?)?;
            }
            for record in records {
                serde_json::to_writer(&mut lines, record)?;
                lines.push(b'\n');
            }
            if erasures.is_some() {
                return private_files::replace(&self.path, &lines).map(|_| lines.len());
            }
            if !lines.is_empty() {
                OpenOptions::new().append(true).open(&self.path)?.write_all(&lines)?;
            }
            Ok(self.bytes + lines.len())
        };
        match write() {
            Ok(bytes) => {
                *self =
                    Self { path: std::mem::take(&mut self.path), bytes, erasures: erasures.or(self.erasures), is_failing: false }
            }
            Err(error) => {
                // The file may hold texts that were to be erased.
                if erasures.is_some() {
                    let _absent = fs::remove_file(&self.path);
                }
                self.erasures = None;
                if !std::mem::replace(&mut self.is_failing, true) {
                    crate::log!(warn, path = %self.path.display(), %error, "the history cannot be stored");
                }
            }
        }
    }
}
