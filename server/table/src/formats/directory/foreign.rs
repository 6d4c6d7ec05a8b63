//! Decides about the files of a table's folder that are not Parquet. Those that may hold rows stay in the listing, and fail the
//! scans that need them.

use std::collections::HashSet;

use flightcache_object::ListedObject;
use flightcache_proto::{Error, ErrorKind};

use super::extensions::{file_extension, has_parquet_extension};
use crate::snapshot::{DataFile, FooterReader};

/// Extensions of the data formats that `flightcache put` can load. It cannot load the formats in `OTHERS`.
const LOADABLE: [&str; 6] = ["csv", "tsv", "json", "jsonl", "ndjson", "arrow"];
const OTHERS: [&str; 6] = ["psv", "orc", "avro", "feather", "xls", "xlsx"];
const COMPRESSIONS: [&str; 10] = ["gz", "gzip", "zst", "zstd", "bz2", "xz", "zip", "lz4", "snappy", "deflate"];
/// File names, without their extension, of sidecar files that describe the data and hold no rows.
const SIDECARS: [&str; 10] =
    ["readme", "license", "licence", "notice", "changelog", "success", "version", "metadata", "schema", "dataset_info"];
/// Extensions of documents, code, checksums, backups and unfinished files.
const WITHOUT_ROWS: &str = "md rst txt pdf html log png jpg jpeg svg yaml yml toml ini xml avsc py sql sh ipynb crc md5 sha1 sha256 \
    sig lock done bak old swp tmp temp part partial crdownload inprogress";
/// The name under which a listing has a symbolic link that may lead to a folder. Its size is 0, as is that of any other link.
pub(super) const IN_LINK: &str = "/*";

/// Returns whether the name of a file that is not Parquet shows that it holds no rows.
pub(super) fn has_no_rows(url: &str) -> bool {
    let name = url.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
    let stem = name.split('.').next().unwrap_or_default();
    if stem.starts_with("part") && matches!(format_of(&name), Some("txt" | "log" | "xml")) {
        return false;
    }
    // Athena and Redshift put a prefix before `manifest`.
    SIDECARS.contains(&stem)
        || stem.ends_with("manifest")
        || format_of(&name).is_some_and(|format| WITHOUT_ROWS.split(' ').any(|known| known == format))
}

/// Returns whether a file's extension is that of another data format.
pub(super) fn is_other_format(url: &str) -> bool {
    file_extension(url).is_some() && !has_parquet_extension(url) && {
        let name = url.to_ascii_lowercase();
        format_of(&name).is_some_and(|format| LOADABLE.contains(&format) || OTHERS.contains(&format))
    }
}

/// Removes each file such as `a.csv` that lies beside its `a.parquet`. Returns the number of removed files.
pub(super) fn drop_originals(objects: &mut Vec<ListedObject>) -> usize {
    fn stem(key: &str) -> &str {
        let key = key.rsplit_once('.').filter(|(_, end)| COMPRESSIONS.contains(end)).map_or(key, |(key, _)| key);
        let key = key.rsplit_once('.').map_or(key, |(key, _)| key);
        key.rsplit_once('.').filter(|(_, end)| COMPRESSIONS.contains(end)).map_or(key, |(key, _)| key)
    }
    let before = objects.len();
    if objects.iter().any(|object| is_other_format(object.key())) {
        let keys = objects.iter().map(ListedObject::key).filter(|key| has_parquet_extension(key));
        let converted: HashSet<String> = keys.map(|key| stem(key).to_owned()).collect();
        objects.retain(|object| !(is_other_format(object.key()) && converted.contains(stem(object.key()))));
    }
    before - objects.len()
}

/// Returns the error for a file of the table in the folder `table` that is a link, or is not Parquet.
pub(super) fn refusal(url: &str, is_link: bool, table: &str) -> Error {
    let message = if is_link {
        let link = url.trim_end_matches(IN_LINK);
        format!("{link} is a symbolic link, which the server does not follow. Replace it with a copy or a hard link")
    } else {
        format!("{url} is not Parquet. To leave such files out, read {table}**/*.parquet. {}", advice(url))
    };
    Error::new(ErrorKind::Unsupported, message)
}

/// Returns the extension of a file name, ignoring a compression suffix such as `.gz`.
fn format_of(name: &str) -> Option<&str> {
    file_extension(name.rsplit_once('.').filter(|(_, end)| COMPRESSIONS.contains(end)).map_or(name, |(name, _)| name))
}

fn advice(url: &str) -> String {
    if format_of(&url.to_ascii_lowercase()).is_some_and(|format| !LOADABLE.contains(&format)) {
        return "Convert such a file to Parquet. CSV and JSON are loaded by: flightcache put URL scratch://name".to_owned();
    }
    // Quote the URL, because users paste the command into a shell and anyone who writes to the store can choose the key.
    let is_plain = url.chars().all(|letter| letter.is_alphanumeric() || "/:._-=".contains(letter));
    let url = if is_plain { url.to_owned() } else { format!("'{}'", url.replace('\'', r"'\''")) };
    format!("Load such a file with: flightcache put {url} scratch://name")
}

/// Replaces the error for a corrupt footer with a clearer error if the file is not Parquet. A truncated Parquet file keeps its
/// error.
pub(super) async fn explained(error: Error, file: &DataFile, footers: &dyn FooterReader) -> Error {
    let url = file.object.url();
    // If the magic bytes cannot be read, for example because the file is too short, the file's name decides.
    let may_be_parquet = has_parquet_extension(url) || file_extension(url).is_none();
    if error.kind != ErrorKind::Corrupt || footers.begins_as_parquet(file).await.unwrap_or(may_be_parquet) {
        return error;
    }
    // A file with a Parquet extension is reported as corrupt, because it may once have been valid Parquet.
    if has_parquet_extension(url) {
        return Error::new(ErrorKind::Corrupt, format!("{url} is not Parquet, in spite of its name"));
    }
    Error::new(ErrorKind::Unsupported, format!("{url} is not Parquet. {}", advice(url)))
}
