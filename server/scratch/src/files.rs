//! File handling that is common to manifests and shards. Both kinds of file begin with a *record*, which is one line:
//!
//! ```text
//! flightcache-scratch VERSION CHECKSUM JSON
//! ```
//!
//! The checksum is the XXH3 of the JSON in hexadecimal. It is seeded with the version, so that a damaged version number is
//! not mistaken for a newer format. A file is written with the extension `.tmp` or `.new`, synced, and renamed.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};

use flightcache_base::private_files;
use flightcache_proto::{Error, ErrorKind, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const MAGIC: &str = "flightcache-scratch";
const VERSION: u64 = 1;
const TEMPORARY: &str = "tmp";
const MAX_RECORD_BYTES: u64 = 64 << 20;

pub(crate) fn record(value: &impl Serialize) -> Result<Vec<u8>> {
    let json = serde_json::to_string(value).map_err(Error::internal_from)?;
    Ok(format!("{MAGIC} {VERSION} {:016x} {json}\n", xxh3_64_with_seed(json.as_bytes(), VERSION)).into_bytes())
}

/// Reads the record at the start of a file, and returns its value and its length in bytes.
///
/// Returns `None` if the record is damaged, and an error if it has a different format version.
pub(crate) fn read_record<T: DeserializeOwned>(path: &Path) -> Result<Option<(T, u64)>> {
    let file = File::open(path).map_err(|e| failed(path, &e))?;
    let mut line = Vec::new();
    let read = BufReader::new(file.take(MAX_RECORD_BYTES)).read_until(b'\n', &mut line);
    match read.ok().and_then(|_| split_record(&line)) {
        Some((VERSION, json)) => Ok(serde_json::from_str(json).ok().map(|value| (value, line.len() as u64))),
        Some((version, _)) => {
            let message = format!("{}: it has format {version}, and this release reads format {VERSION}", path.display());
            Err(Error::new(ErrorKind::Unsupported, message))
        }
        None => Ok(None),
    }
}

fn split_record(line: &[u8]) -> Option<(u64, &str)> {
    let mut fields = str::from_utf8(line).ok()?.strip_suffix('\n')?.splitn(4, ' ');
    fields.next().filter(|magic| *magic == MAGIC)?;
    let version = fields.next()?.parse().ok()?;
    let checksum = u64::from_str_radix(fields.next()?, 16).ok()?;
    fields.next().filter(|json| xxh3_64_with_seed(json.as_bytes(), version) == checksum).map(|json| (version, json))
}

/// Creates `directory` if needed, removes leftover temporary files, and returns the paths of the files that have
/// `extension`.
pub(crate) fn open_directory(directory: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    let list = || {
        private_files::create_directory(directory)?;
        let mut paths = Vec::new();
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            match path.extension() {
                Some(found) if found == TEMPORARY || found == "new" => remove(&path),
                Some(found) if found == extension => paths.push(path),
                _ => {}
            }
        }
        Ok(paths)
    };
    list().map_err(|e| failed(directory, &e))
}

pub(crate) fn temporary(path: &Path) -> PathBuf {
    path.with_extension(TEMPORARY)
}

/// Replaces a file durably.
pub(crate) fn write(path: &Path, bytes: &[u8]) -> Result<()> {
    private_files::replace(path, bytes).map(drop).map_err(|e| failed(path, &e))
}

/// Returns the free bytes of the file system that contains `directory`. Fails if a file cannot be written in the directory.
pub(crate) fn room_in(directory: &Path) -> Result<u64> {
    let path = temporary(&directory.join("probe"));
    let probe = || {
        let mut file = File::create(&path)?;
        file.write_all(MAGIC.as_bytes())?;
        let space = rustix::fs::fstatvfs(&file)?;
        Ok(space.f_bavail.saturating_mul(space.f_frsize))
    };
    let room = probe().map_err(|e| failed(directory, &e));
    _ = fs::remove_file(&path);
    room
}

/// Removes a file, and only logs a failure. A file that is left behind is removed after the next restart.
pub(crate) fn remove(path: &Path) {
    if let Some(error) = fs::remove_file(path).err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        tracing::warn!(path = %path.display(), %error, "cannot remove a scratch file");
    }
}

pub(crate) fn failed(path: &Path, error: &io::Error) -> Error {
    let is_full = matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded);
    Error::new(
        if is_full { ErrorKind::ResourceExhausted } else { ErrorKind::Unavailable },
        format!("{}: {error}", path.display()),
    )
}
