//! Extracts the single data file from a ZIP archive.

use std::fs::File;
use std::io::Read;

use flate2::read::DeflateDecoder;
use flightcache::{Error, Result};
use rawzip::{CompressionMethod, RECOMMENDED_BUFFER_SIZE, ZipArchive};

use super::source::spool;
use super::{Progress, quoted, unreadable};

/// Maximum number of file names in the error for an archive with several data files. The rest of its directory is not read.
const MAX_FILES: usize = 8;

/// Extracts the archive's only data file to a temporary file, and verifies its size and CRC. Returns its name and the temporary
/// file.
pub(super) fn extract(archive: File, progress: &Progress) -> Result<(String, File)> {
    let damaged = |e| unreadable(format!("the ZIP archive is damaged or cut off: {e}"));
    let mut buffer = vec![0; RECOMMENDED_BUFFER_SIZE];
    let archive = ZipArchive::from_file(archive, &mut buffer).map_err(damaged)?;
    let mut entries = archive.entries(&mut buffer);
    let mut files = Vec::new();
    while files.len() <= MAX_FILES
        && let Some(entry) = entries.next_entry().map_err(damaged)?
    {
        // Some programs on Windows separate folders by backslashes.
        let name = String::from_utf8_lossy(entry.file_path().as_bytes()).replace('\\', "/");
        let lower = name.to_ascii_lowercase();
        let last = lower.rsplit('/').next().unwrap_or_default();
        if matches!(&*lower, "[content_types].xml" | "mimetype") || lower.starts_with("xl/worksheets/") {
            return Err(Error::invalid("it is a workbook, or another office document: save the sheet as CSV"));
        } else if matches!(last.trim_end_matches(".txt").trim_end_matches(".md"), "readme" | "license" | "licence") {
            progress.warn(&format!("{} in the archive is left out", quoted(&name)));
        } else if !(matches!(last, "" | "thumbs.db" | "desktop.ini") || last.starts_with('.') || lower.starts_with("__macosx/")) {
            files.push((name, entry.wayfinder(), entry.compression_method(), entry.flags(), entry.mode()));
        }
    }
    if files.len() > 1 {
        let names: Vec<String> = files.iter().take(MAX_FILES).map(|(name, ..)| quoted(name)).collect();
        let names = names.join(", ") + if files.len() > MAX_FILES { " and more" } else { "" };
        return Err(Error::invalid(format!("the archive has several files: {names}. Pipe one in with `unzip -p ARCHIVE FILE`")));
    }
    let (name, place, method, flags, mode) = files.pop().ok_or_else(|| Error::invalid("the archive has no data file"))?;
    let refuse = |what: &str| Err(Error::invalid(format!("{} in the archive is {what}", quoted(&name))));
    let entry = archive.get_entry(place).map_err(damaged)?;
    let bytes: Box<dyn Read> = match method {
        _ if flags.is_encrypted() => return refuse("encrypted: unpack it first"),
        _ if mode.is_symlink() => return refuse("a symbolic link"),
        CompressionMethod::STORE => Box::new(entry.reader()),
        CompressionMethod::DEFLATE => Box::new(DeflateDecoder::new(entry.reader())),
        CompressionMethod::ZSTD => Box::new(zstd::Decoder::new(entry.reader()).map_err(unreadable)?),
        _ => return refuse(&format!("compressed with method {method}, and neither with deflate nor zstd: unpack it first")),
    };
    Ok((name, spool(entry.verifying_reader(bytes), progress)?))
}
