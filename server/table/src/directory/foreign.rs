//! Data files that are not Parquet, and symbolic links that are not followed. A table lacks their rows, so its readers are warned.

use flightcache_proto::{Error, ErrorKind};
use serde::{Deserialize, Serialize};

use super::extensions::{file_extension, has_parquet_extension};
use crate::{DataFile, FooterReader};

/// `flightcache put` reads these, and not the others.
const LOADABLE: [&str; 6] = ["csv", "tsv", "json", "jsonl", "ndjson", "arrow"];
const OTHERS: [&str; 6] = ["psv", "orc", "avro", "feather", "xls", "xlsx"];
const COMPRESSIONS: [&str; 10] = ["gz", "gzip", "zst", "zstd", "bz2", "xz", "zip", "lz4", "snappy", "deflate"];
/// Files with such a name before the extension describe the data.
const SIDECARS: [&str; 10] =
    ["readme", "license", "licence", "notice", "changelog", "success", "version", "metadata", "schema", "dataset_info"];
/// A link with such an extension is taken to have no rows. With any other, it may lead to a folder, such as `sales.db`.
const DOCUMENTS: [&str; 6] = ["md", "txt", "pdf", "html", "log", "crc"];
/// A message names so many files, and counts the rest.
const MAX_NAMED: usize = 3;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ForeignFiles {
    /// The first URLs in ascending order, so that all nodes name the same.
    named: Vec<String>,
    pub(super) count: usize,
}

impl ForeignFiles {
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Takes a file that is not read as Parquet, unless its name says that it has no rows.
    pub(super) fn add(&mut self, url: &str) {
        self.add_if(url, |format| LOADABLE.contains(&format) || OTHERS.contains(&format));
    }

    /// Takes a link that is not followed, unless its name says that it has no rows. Its target must not be inspected.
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

    /// Names the files of the table at `url`, and says how to load them. `None` if there are none.
    pub(super) fn describe(&self, url: &str) -> Option<String> {
        self.named.first().map(|first| format!("{} not Parquet. {}", self.subject(url), advice(first)))
    }

    /// Names the links of the table at `url`, and says what to use instead. `None` if there are none.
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

/// The extension before that of a compression.
fn format_of(name: &str) -> Option<&str> {
    file_extension(name.rsplit_once('.').filter(|(_, end)| COMPRESSIONS.contains(end)).map_or(name, |(name, _)| name))
}

fn advice(url: &str) -> String {
    if format_of(&url.to_ascii_lowercase()).is_some_and(|format| !LOADABLE.contains(&format)) {
        return "Convert such a file to Parquet. CSV and JSON are loaded by: flightcache put URL scratch://name".to_owned();
    }
    // The command will be pasted into a shell, and whoever writes to the store chooses the key.
    let is_plain = url.chars().all(|letter| letter.is_alphanumeric() || "/:._-=".contains(letter));
    let url = if is_plain { url.to_owned() } else { format!("'{}'", url.replace('\'', r"'\''")) };
    format!("Load such a file with: flightcache put {url} scratch://name")
}

/// Replaces the error of a corrupt footer if the file has another format. Parquet that was cut off keeps its error.
pub(super) async fn explained(error: Error, file: &DataFile, footers: &dyn FooterReader) -> Error {
    let url = file.object.url();
    // A file may be too short to have the magic bytes. Then its name decides.
    let may_be_parquet = has_parquet_extension(url) || file_extension(url).is_none();
    if error.kind != ErrorKind::Corrupt || footers.begins_as_parquet(file).await.unwrap_or(may_be_parquet) {
        return error;
    }
    // A file that is named as Parquet may have been Parquet once.
    if has_parquet_extension(url) {
        return Error::new(ErrorKind::Corrupt, format!("{url} is not Parquet, in spite of its name"));
    }
    Error::new(ErrorKind::Unsupported, format!("{url} is not Parquet. {}", advice(url)))
}
