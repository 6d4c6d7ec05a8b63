//! What was forgotten for good: segments never change, so records that must not return after a restart are named in a file of its own.
//!
//! One JSON object a line: `{"url": "s3://lake/a.parquet", "before": 512, "except": "etag:\"2\""}` kills the records of this object with a lower
//! number, but for those of its new version. Each line begins with its checksum.
//!
//! Tests: `server/tiers/src/disk/tests/forgetting.rs`, `server/tests/it/disk.rs`.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::files::Files;
use super::segment::Record;

pub(super) const NAME: &str = "forgotten";
const NEW_NAME: &str = "forgotten.partial";
/// A file that is not longer is not worth being written anew.
const MIN_COMPACTED_BYTES: u64 = 1 << 20;

/// Kills records of one object.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Tombstone {
    pub(super) url: Arc<str>,
    /// Those with a lower number, …
    pub(super) before: u64,
    /// … unless they are of this version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) except: Option<String>,
}

/// What the file says, by URL.
#[derive(Default)]
pub(super) struct ForgottenObjects(HashMap<Arc<str>, Vec<Tombstone>>);

impl ForgottenObjects {
    /// Whether a record is dead.
    pub(super) fn has(&self, record: &Record) -> bool {
        let object = &record.key.object;
        let kills = |tombstone: &Tombstone| {
            record.number < tombstone.before
                && tombstone.except.as_ref().is_none_or(|version| *version != object.version.to_string())
        };
        self.0.get(&object.url).is_some_and(|tombstones| tombstones.iter().any(kills))
    }

    /// All records that are named have lower numbers.
    pub(super) fn end(&self) -> u64 {
        self.0.values().flatten().map(|tombstone| tombstone.before).max().unwrap_or(0)
    }
}

/// The file, opened when something is first written to it: a start waits for no device.
#[derive(Default)]
pub(super) struct TombstoneFile(Mutex<Option<OpenFile>>);

struct OpenFile {
    file: File,
    end: u64,
    /// With so many bytes it is written anew, without what names no record any more.
    compacted_at: u64,
}

/// What the file says. Fails with `InvalidData` if any of it is damaged: then any record may be dead.
pub(super) fn read(files: &Files) -> io::Result<ForgottenObjects> {
    let mut text = Vec::new();
    match files.open(NAME) {
        Ok((mut file, _)) => file.read_to_end(&mut text)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        Err(error) => return Err(error),
    };
    // Half a line is what a full disk leaves, and nobody was told that it is written. A whole one with a byte behind it has a damaged end.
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
    /// Lets go of a file that was removed.
    pub(super) fn close(&self) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
    }

    /// Adds tombstones. Returns once they are on the device. Those that kill no record from `first_record` on may go.
    pub(super) fn append(&self, files: &Files, tombstones: Vec<Tombstone>, first_record: u64) -> io::Result<()> {
        let mut open = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let open = match open.take().filter(|open| open.end <= open.compacted_at) {
            Some(as_it_is) => open.insert(as_it_is),
            // Where this fails, it is tried again before anything is written.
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
    /// Writes the file anew, with what kills records from `first_record` on.
    fn create(files: &Files, first_record: u64) -> io::Result<Self> {
        let needed = read(files)?.0.into_values().flatten().filter(|tombstone| tombstone.before > first_record);
        let text = text_of(needed);
        let file = files.create(NEW_NAME)?;
        files.write(&file, &text, 0)?;
        files.sync(&file)?;
        files.rename(NEW_NAME, NAME)?;
        let end = text.len() as u64;
        Ok(Self { file, end, compacted_at: (2 * end).max(MIN_COMPACTED_BYTES) })
    }
}

fn text_of(tombstones: impl Iterator<Item = Tombstone>) -> Vec<u8> {
    let mut text = Vec::new();
    for tombstone in tombstones {
        // Strings and numbers can always be written.
        let json = serde_json::to_string(&tombstone).unwrap_or_default();
        text.extend(format!("{} {json}\n", xxh3_64(json.as_bytes())).bytes());
    }
    text
}
