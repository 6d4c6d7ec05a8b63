//! Tombstones, which make invalidations durable. Segments are immutable, so a separate file names the records that must
//! not reappear after a restart.
//!
//! Each line has a checksum, followed by one JSON object:
//! `{"url": "s3://lake/a.parquet", "before": 512, "except": "etag:\"2\""}` invalidates this object's records whose
//! numbers are below 512, except the records of its new version.
//!
//! Tests: `server/tiers/src/disk/tests/forgetting.rs`, `server/tests/it/disk.rs`.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::files::Files;
use super::segment::Record;

pub(super) const NAME: &str = "forgotten";
/// Size in bytes up to which the tombstone file is not worth compacting.
const MIN_COMPACTED_BYTES: u64 = 1 << 20;

/// Marks records of one object as invalidated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Tombstone {
    pub(super) url: Arc<str>,
    /// The object's records are invalid if their sequence numbers are below this value.
    pub(super) before: u64,
    /// The version of the object whose records stay valid, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) except: Option<String>,
}

/// The tombstones that were read from the file, by object URL.
#[derive(Default)]
pub(super) struct ForgottenObjects(HashMap<Arc<str>, Vec<Tombstone>>);

impl ForgottenObjects {
    /// Returns whether a tombstone invalidates the record.
    pub(super) fn has(&self, record: &Record) -> bool {
        let object = &record.key.object;
        let kills = |tombstone: &Tombstone| {
            record.number < tombstone.before
                && tombstone.except.as_ref().is_none_or(|version| *version != object.version.to_string())
        };
        self.0.get(&object.url).is_some_and(|tombstones| tombstones.iter().any(kills))
    }

    /// Returns an exclusive upper bound on the numbers of all invalidated records.
    pub(super) fn end(&self) -> u64 {
        self.0.values().flatten().map(|tombstone| tombstone.before).max().unwrap_or(0)
    }
}

/// The tombstone file. It is opened on the first write, so that startup does not wait for the device.
#[derive(Default)]
pub(super) struct TombstoneFile(Mutex<Option<OpenFile>>);

struct OpenFile {
    file: File,
    end: u64,
    /// Size in bytes above which the file is rewritten without the tombstones that no longer cover any record.
    compacted_at: u64,
}

/// Reads all tombstones. Fails with `InvalidData` if any line is damaged, in which case any record may have been
/// invalidated.
pub(super) fn read(files: &Files) -> io::Result<ForgottenObjects> {
    let mut text = Vec::new();
    match files.open(NAME) {
        Ok((mut file, _)) => file.read_to_end(&mut text)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        Err(error) => return Err(error),
    };
    // Ignore an incomplete last line, which a full disk can leave behind, because that write was never acknowledged. However, a
    // complete entry that is followed by anything but a newline indicates corruption.
    let last = text.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
    if text[last..].split_last().is_some_and(|(_, line)| parse(line).is_none()) {
        text.truncate(last);
    }
    let mut forgotten = ForgottenObjects::default();
    for line in text.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
        let tombstone = parse(line).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "a tombstone is damaged"))?;
        forgotten.0.entry(Arc::clone(&tombstone.url)).or_default().push(tombstone);
    }
    Ok(forgotten)
}

fn parse(line: &[u8]) -> Option<Tombstone> {
    let (checksum, json) = str::from_utf8(line).ok()?.split_once(' ')?;
    serde_json::from_str(json).ok().filter(|_| checksum.parse() == Ok(xxh3_64(json.as_bytes())))
}

impl TombstoneFile {
    /// Closes the file after it was removed, so that the next write creates it again.
    pub(super) fn close(&self) {
        self.0.lock().take();
    }

    /// Appends tombstones, and returns once they are on the device. May also compact the file, dropping the tombstones
    /// that cover no record numbered `first_record` or higher.
    pub(super) fn append(&self, files: &Files, tombstones: Vec<Tombstone>, first_record: u64) -> io::Result<()> {
        let mut open = self.0.lock();
        let open = match open.take().filter(|open| open.end <= open.compacted_at) {
            Some(as_it_is) => open.insert(as_it_is),
            // If the rewrite fails, the next call retries it before appending anything.
            None => open.insert(OpenFile::create(files, first_record)?),
        };
        let text = text_of(tombstones.into_iter());
        files.write(&open.file, &text, open.end)?;
        files.sync(&open.file)?;
        open.end += text.len() as u64;
        Ok(())
    }
}

impl OpenFile {
    /// Rewrites the file, keeping only the tombstones that can cover records numbered `first_record` or higher.
    fn create(files: &Files, first_record: u64) -> io::Result<Self> {
        let needed = read(files)?.0.into_values().flatten().filter(|tombstone| tombstone.before > first_record);
        let text = text_of(needed);
        let file = files.replace(NAME, &text)?;
        let end = text.len() as u64;
        Ok(Self { file, end, compacted_at: (2 * end).max(MIN_COMPACTED_BYTES) })
    }
}

fn text_of(tombstones: impl Iterator<Item = Tombstone>) -> Vec<u8> {
    let mut text = Vec::new();
    for tombstone in tombstones {
        // Serializing strings and numbers cannot fail.
        let json = serde_json::to_string(&tombstone).unwrap_or_default();
        text.extend(format!("{} {json}\n", xxh3_64(json.as_bytes())).bytes());
    }
    text
}
