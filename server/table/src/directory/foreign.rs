//! Tracks data files that are not Parquet, and symbolic links that are not followed. A table lacks their rows, so its readers get
//! a warning.

use flightcache_proto::{Error, ErrorKind};
use serde::{Deserialize, Serialize};

use super::extensions::{file_extension, has_parquet_extension};
use crate::{DataFile, FooterReader};

/// Extensions of the data formats that `flightcache put` can load. It cannot load the formats in `OTHERS`.
const LOADABLE: [&str; 6] = ["csv", "tsv", "json", "jsonl", "ndjson", "arrow"];
const OTHERS: [&str; 6] = ["psv", "orc", "avro", "feather", "xls", "xlsx"];
const COMPRESSIONS: [&str; 10] = ["gz", "gzip", "zst", "zstd", "bz2", "xz", "zip", "lz4", "snappy", "deflate"];
/// File names, without their extension, of sidecar files that describe the data and hold no rows.
const SIDECARS: [&str; 10] =
    ["readme", "license", "licence", "notice", "changelog", "success", "version", "metadata", "schema", "dataset_info"];
/// Extensions for which a symbolic link is assumed to have no rows. A link with any other extension, such as `sales.db`, may lead
/// to a folder.
const DOCUMENTS: [&str; 6] = ["md", "txt", "pdf", "html", "log", "crc"];
/// Maximum number of files that a message names. The remaining files are only counted.
const MAX_NAMED: usize = 3;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ForeignFiles {
    /// The first few URLs in ascending order, so that all nodes name the same files.
    named: Vec<String>,
    pub(super) count: usize,
}

impl ForeignFiles {
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Records a file that is not read as Parquet, unless its name shows that it holds no rows.
    pub(super) fn add(&mut self, url: &str) {
        self.add_if(url, |format| LOADABLE.contains(&format) || OTHERS.contains(&format));
    }

    /// Records a link that is not followed, unless its name shows that it holds no rows. The link's target must not be inspected.
    pub(super) fn add_link(&mut self, url: &str) {
        self.add_if(url, |format| !DOCUMENTS.contains(&format));
    }

    fn add_if(&mut self, url: &str, may_have_rows: fn(&str) -> bool) {
        let name = url.rsplit('/').next().unwrap_or_default().to_ascii_lowercase();
        let stem = name.split('.').next().unwrap_or_default();
        // Athena and Redshift put a prefix before `manifest`.
        let is_sidecar = SIDECARS.contains(&stem) || stem.ends_with("manifest");
        if !is_sidecar && format_of(&name).is_none_or(may_have_rows) {
            self.merge(Self { named: vec![url.to_owned()], count: 1 });
        }
    }

    pub(super) fn merge(&mut self, other: Self) {
        self.count += other.count;
        self.named.extend(other.named);
        self.named.sort_unstable();
        self.named.truncate(MAX_NAMED);
    }

    /// Returns a message that names the files of the table at `url` and explains how to load them, or `None` if there are no
    /// files.
    pub(super) fn describe(&self, url: &str) -> Option<String> {
        self.named.first().map(|first| format!("{} not Parquet. {}", self.subject(url), advice(first)))
    }

    /// Returns a message that names the links of the table at `url` and suggests alternatives, or `None` if there are no links.
    pub(super) fn describe_links(&self, url: &str) -> Option<String> {
        let noun = if self.count == 1 { "a symbolic link" } else { "symbolic links" };
        (self.count > 0)
            .then(|| format!("{} {noun}, which the server does not follow. Use copies or hard links", self.subject(url)))
    }

    /// Returns the start of a sentence about the files, such as `a, b, c and 2 more are`.
    fn subject(&self, url: &str) -> String {
        let names: Vec<&str> = self.named.iter().map(|file| file.strip_prefix(url).unwrap_or(file)).collect();
        let rest = self.count - names.len();
        let rest = if rest > 0 { format!(" and {rest} more") } else { String::new() };
        let verb = if self.count == 1 { "is" } else { "are" };
        format!("{}{rest} {verb}", names.join(", "))
    }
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
