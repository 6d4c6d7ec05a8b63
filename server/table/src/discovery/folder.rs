//! A folder is judged by the names of its entries. Footers could say more, but would cost a request for each file.

use crate::directory::{has_no_extension, has_parquet_extension, is_ducklake_file, is_hidden};
use crate::iceberg::is_metadata_file;

/// Spark, pyarrow and `DuckDB` name their files by these words and a number or a random id.
const WORDS_OF_WRITERS: [&str; 2] = ["part", "data"];
/// A shorter name, such as `a` or `jan`, is taken for that of a part.
const MIN_TABLE_NAME: usize = 4;

/// The entries of a folder that matter, by their names.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent findings")]
pub(super) struct Folder {
    pub(super) folders: Vec<String>,
    /// Files that may be Parquet.
    pub(super) files: Vec<String>,
    pub(super) has_delta_log: bool,
    pub(super) has_iceberg_metadata: bool,
    /// It is a table of a format that is not supported, whose Parquet files include dead rows.
    pub(super) is_unsupported: bool,
    /// It has more entries than were listed.
    pub(super) is_cut_off: bool,
}

impl Folder {
    pub(super) fn add_folder(&mut self, name: &str) {
        self.has_delta_log |= name == "_delta_log";
        // Firehose puts the records that it could not convert beside the years.
        if !name.is_empty() && !is_hidden(name) && !["format-conversion-failed", "processing-failed"].contains(&name) {
            self.folders.push(name.to_owned());
        }
        // Hudi has the first folder, and Paimon the other three.
        let has = |name: &str| self.folders.iter().any(|folder| folder == name);
        let of_paimon = ["manifest", "schema", "snapshot"];
        self.is_unsupported |= name == ".hoodie" || of_paimon.contains(&name) && of_paimon.into_iter().all(has);
    }

    pub(super) fn add_file(&mut self, url: &str, name: &str) {
        self.is_unsupported |= is_ducklake_file(url, name);
        // A large table's first page may have only manifests.
        self.has_iceberg_metadata |= is_metadata_file(name) || name.rsplit_once('.').is_some_and(|(_, end)| end == "avro");
        // Hive and Athena give their files numbers and no extension.
        if !is_hidden(name) && (has_parquet_extension(name) || has_no_extension(name) && has_digit(name)) {
            self.files.push(name.to_owned());
        }
    }

    /// Its subfolders that are partitions, if most are. A single one with a random id counts too, as dbt writes those.
    pub(super) fn partitions(&self) -> Vec<&String> {
        let is_date = |name: &str| has_digit(name) && name.chars().all(|c| c.is_ascii_digit() || "-_:. T".contains(c));
        let is_only_id = |name: &str| self.folders.len() == 1 && name.len() >= 32 && words(name).next().is_none();
        let found: Vec<_> = self.folders.iter().filter(|name| is_key_value(name) || is_date(name) || is_only_id(name)).collect();
        if found.len() * 2 > self.folders.len() { found } else { Vec::new() }
    }

    /// Whether its files are the parts of one table. Beside subfolders and in a source's root, their names have to show that.
    pub(super) fn is_of_parts(&self, is_root: bool) -> bool {
        let Some(first) = self.files.first() else { return false };
        let is_of_writer = |name: &String| {
            has_digit(name) && (has_no_extension(name) || words(name).all(|word| WORDS_OF_WRITERS.contains(&word)))
        };
        let is_like_first = |name: &String| has_digit(name) && words(name).eq(words(first));
        let is_series = self.files.len() > 1 && self.files.iter().all(is_like_first);
        match (is_root, self.folders.is_empty()) {
            (false, true) => true,
            (false, false) => self.files.iter().all(|name| is_of_writer(name) && has_parquet_extension(name)),
            (true, true) => is_series || self.files.iter().all(is_of_writer),
            (true, false) => false,
        }
    }

    /// Whether its files may be tables of their own, like `orders.parquet` and `customers.parquet`. They may also be parts, like
    /// `london.parquet` and `paris.parquet`.
    pub(super) fn has_named_files(&self) -> bool {
        let is_named = |name: &String| !has_digit(name) && name.find('.').is_some_and(|length| length >= MIN_TABLE_NAME);
        self.files.len() > 1 && self.files.iter().all(is_named)
    }
}

pub(super) fn is_key_value(name: &str) -> bool {
    name.find('=').is_some_and(|at| at > 0)
}

fn has_digit(name: &str) -> bool {
    name.contains(|c: char| c.is_ascii_digit())
}

/// The words before a name's first dot, without numbers and the groups of random ids: `trips` in `trips_2024-01.parquet`.
fn words(name: &str) -> impl Iterator<Item = &str> {
    let stem = name.split('.').next().unwrap_or_default();
    stem.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.chars().all(|c| c.is_ascii_hexdigit()))
}
