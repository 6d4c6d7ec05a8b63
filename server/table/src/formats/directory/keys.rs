//! Decides which keys of a listing are data files of a table.

use std::collections::{BTreeMap, BTreeSet};

use flightcache_object::{KeyMatch, ListedObject, MAX_OBJECTS, Pattern, unreadable_key};
use flightcache_proto::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};

use super::extensions::{Extension, extension, has_parquet_extension};
use super::foreign::{IN_LINK, drop_originals, has_no_rows, is_other_format, refusal as not_parquet};
use super::layout::FolderKind;
use crate::formats::versioned::{Format, is_metadata_file};
use crate::schema::folders;
use crate::snapshot::LeftOut;

const HIDDEN: &str = "hidden: a name begins with _ or .";
const EMPTY: &str = "empty, or a directory's marker";
const OTHER_EXTENSION: &str = "not an extension of Parquet";
const OTHER_MATCH: &str = "the URL matches other files more closely";
const ODD_KEY: &str = "the key has an empty or relative segment, or a control character";
const ORIGINAL: &str = "beside a Parquet file of the same name";
pub(super) const COPY: &str = "in a folder for copies or unfinished work";
pub(super) const NOT_PARQUET: &str = "not Parquet";

/// The folders in which Amazon Data Firehose keeps the records that it could not deliver.
const FIREHOSE_ERRORS: [&str; 2] = ["processing-failed", "format-conversion-failed"];

/// Classifies the keys of a listing as they arrive.
pub(super) struct KeySorter<'a> {
    pattern: &'a Pattern,
    /// Whether more than [`MAX_OBJECTS`] files are an error, as they are for a glob. A larger prefix is listed in parts instead.
    is_limited: bool,
    by_match: BTreeMap<KeyMatch, SortedKeys>,
    /// The symbolic links that are not followed, and might lead to rows.
    links: Vec<ListedObject>,
    /// Whether any file lies in a `key=value` or dated directory below the pattern.
    pub(super) has_partitions: bool,
    /// The table format, once a key has shown that the pattern's directory is an Iceberg or Delta table.
    pub(super) format: Option<Format>,
    /// The error to report, once a key has shown that the directory is a Hudi or `DuckLake` table, or contains other tables.
    other_format: Option<Error>,
    /// The Iceberg and Delta tables that a glob may reach into.
    tables_within: BTreeSet<String>,
}

/// The listed keys that match a table's URL pattern in the same way, for example directly or by lying in a matched directory.
#[derive(Default)]
struct SortedKeys {
    objects: Vec<ListedObject>,
    facts: KeyFacts,
    refusal: Option<Error>,
}

/// What a listing's keys reveal, apart from the table's data files.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct KeyFacts {
    pub(super) left_out: LeftOut,
    /// Whether the pattern names the files or their extension explicitly, so that every file must be Parquet.
    pub(super) are_named: bool,
    /// The directory's table format, if any. The listing then has no objects, because the table's metadata names the files.
    pub(super) format: Option<Format>,
    /// For a listing of one level, the subdirectories that are not hidden, as paths in the source in ascending order.
    pub(super) folders: Vec<String>,
}

impl<'a> KeySorter<'a> {
    pub(super) fn new(pattern: &'a Pattern, is_limited: bool) -> Self {
        Self {
            pattern,
            is_limited,
            by_match: BTreeMap::new(),
            links: Vec::new(),
            has_partitions: false,
            format: None,
            other_format: None,
            tables_within: BTreeSet::new(),
        }
    }

    /// Records the table format if a key belongs to the metadata of such a format.
    pub(super) fn note_format(&mut self, url: &str, below: &str) -> Result<()> {
        match table_of(url, below) {
            Some(Ok(format)) => self.format = self.format.max(Some(format)),
            // A Hudi table is refused at once, because any Iceberg or Delta metadata in it is a copy that may be outdated.
            Some(Err(refusal)) if below.starts_with(".hoodie/") => return Err(refusal),
            Some(Err(refusal)) => self.other_format = self.other_format.take().or(Some(refusal)),
            None => {}
        }
        Ok(())
    }

    /// Returns whether more than `files` distinct files were found under a prefix. The same key may have been added twice.
    pub(super) fn has_more_than(&mut self, files: usize) -> bool {
        self.by_match.get_mut(&KeyMatch::InDirectory).filter(|keys| keys.objects.len() > files).is_some_and(|keys| {
            keys.objects.sort_by(|a, b| a.key().cmp(b.key()));
            keys.objects.dedup_by(|a, b| a.key() == b.key());
            keys.objects.len() > files
        })
    }

    /// Classifies one key. Returns the number of bytes by which the listing's memory grows.
    pub(super) fn add(&mut self, url: &str, object: ListedObject) -> Result<u64> {
        let pattern = self.pattern;
        if !pattern.is_prefix() && !has_parquet_extension(pattern.url()) {
            let of_iceberg = || url.rsplit_once("/metadata/").filter(|(_, name)| is_metadata_file(name));
            self.tables_within.extend(url.split_once("/_delta_log/").or_else(of_iceberg).map(|(table, _)| format!("{table}/")));
        }
        let Some((kind, below)) = pattern.key_match(url) else { return Ok(0) };
        if kind == KeyMatch::InDirectory {
            self.note_format(url, below)?;
        }
        let keys = self.by_match.entry(kind).or_default();
        keys.facts.are_named = kind == KeyMatch::Exact || kind == KeyMatch::Glob && pattern.names_its_extension();
        let is_of_wildcards = matches!(kind, KeyMatch::Glob | KeyMatch::InMatchedDirectory);
        let mut matched = url[pattern.scope().len()..url.len() - below.len()].split('/');
        let odd_key = unreadable_key(url);
        let reason = if below.split('/').any(is_hidden)
            || is_of_wildcards && matched.any(|name| is_hidden(name) && !pattern.spells_out(name))
        {
            HIDDEN
        } else if object.size == 0 {
            EMPTY
        } else if !below.is_empty() && extension(url) == Extension::Other && has_no_rows(url) {
            OTHER_EXTENSION
        } else if let Some(key) = odd_key {
            if keys.facts.are_named || has_parquet_extension(url) {
                let message = format!("{key:?} cannot be read: {ODD_KEY}; rename it, or name the other files by a glob");
                keys.refusal = Some(Error::new(ErrorKind::Unsupported, message));
            }
            ODD_KEY
        } else if self.is_limited && keys.objects.len() == MAX_OBJECTS {
            let message = format!("{}: more than {MAX_OBJECTS} objects; use a narrower prefix", pattern.url());
            let error = Error::new(ErrorKind::ResourceExhausted, message);
            // The listing has too many files. Defer the error if the glob matches only the files' directory, and not the files
            // themselves. A later file may still match the glob directly, and then all such directories are ignored.
            if kind != KeyMatch::InMatchedDirectory || pattern.url().ends_with('/') {
                return Err(self.other_format.take().unwrap_or(error));
            }
            keys.refusal = Some(error);
            return Ok(0);
        } else {
            self.has_partitions = self.has_partitions || folders(below).any(|name| FolderKind::of(name) != FolderKind::Plain);
            let bytes = object.weight_bytes();
            keys.objects.push(object);
            return Ok(bytes);
        };
        *keys.facts.left_out.entry(reason.to_owned()).or_default() += 1;
        Ok(0)
    }

    /// Records a symbolic link that is not followed. A link that the URL itself names is treated as missing.
    pub(super) fn add_link(&mut self, url: &str) {
        let pattern = self.pattern;
        let may_match = pattern.key_match(url).map_or_else(|| pattern.reaches_below(url), |(kind, _)| kind != KeyMatch::Exact);
        let mut names = url.strip_prefix(pattern.scope()).unwrap_or_default().split('/');
        if may_match && !names.any(|name| is_hidden(name) && !pattern.spells_out(name)) && !has_no_rows(url) {
            self.links.extend(pattern.unread_object(&[url, if has_parquet_extension(url) { "" } else { IN_LINK }].concat()));
        }
    }

    /// Returns the table's files, and what else the listing revealed. Keys are grouped by how they match the URL pattern, and
    /// the most direct group that has files is used. Finding no files is an error, unless `is_part` says that only a part of a
    /// table was listed.
    pub(super) fn finish(self, is_part: bool) -> Result<(Vec<ListedObject>, KeyFacts)> {
        if self.format.is_some() {
            return Ok((Vec::new(), KeyFacts { format: self.format, ..KeyFacts::default() }));
        }
        if let Some(error) = self.other_format {
            return Err(error);
        }
        // Files that a glob matches directly take precedence over the directories that it matches. Count only possible data
        // files here, so that a `README.md` matched by `*` does not hide those directories.
        let has_files = |keys: &SortedKeys| {
            keys.refusal.is_some()
                || keys.objects.iter().any(|object| keys.facts.are_named || extension(object.key()) != Extension::Other)
        };
        let mut kinds: Vec<SortedKeys> = self.by_match.into_values().collect();
        let at = kinds.iter().position(has_files).or_else(|| kinds.iter().position(|keys| !keys.objects.is_empty()));
        let SortedKeys { mut objects, mut facts, refusal } = at.map_or_default(|at| kinds.remove(at));
        refusal.map_or(Ok(()), Err)?;
        for url in
            objects.iter().take(if self.tables_within.is_empty() { 0 } else { usize::MAX }).map(|it| self.pattern.url_of(it))
        {
            if let Some(table) = self.tables_within.range(..url.clone()).next_back().filter(|table| url.starts_with(*table)) {
                return Err(self::refusal(table, "an Iceberg or Delta", "which has to be read by its own URL"));
            }
        }
        let mut leave_out = |reason: &str, count: usize| {
            facts.left_out.extend((count > 0).then(|| (reason.to_owned(), count as u64)));
        };
        let mut others = 0;
        for (position, keys) in kinds.iter_mut().enumerate() {
            // The files that match more directly have no Parquet extension, but may hold rows.
            objects.extend(keys.objects.extract_if(.., |object| Some(position) < at && !has_no_rows(object.key())));
            others += keys.objects.len();
        }
        leave_out(OTHER_MATCH, others);
        leave_out(ORIGINAL, if facts.are_named { 0 } else { drop_originals(&mut objects) });
        if at.is_none() {
            facts.left_out.extend(kinds.into_iter().flat_map(|keys| keys.facts.left_out));
        }
        let has_parquet = objects.iter().any(|object| facts.are_named || !is_other_format(object.key()));
        objects.extend(self.links);
        if has_parquet || is_part {
            return Ok((objects, facts));
        }
        let mut error = no_files(self.pattern.url(), &facts.left_out);
        if let Some(first) = objects.iter().min_by_key(|object| object.key()) {
            error.message = format!(
                "{}; {}",
                error.message,
                not_parquet(&self.pattern.url_of(first), first.size == 0, self.pattern.scope()).message
            );
        }
        Err(self.pattern.glob_error().cloned().unwrap_or(error))
    }
}

pub(super) fn no_files(url: &str, left_out: &LeftOut) -> Error {
    let reasons: Vec<String> = left_out.iter().map(|(reason, count)| format!("; {count} left out ({reason})")).collect();
    Error::new(ErrorKind::NotFound, format!("{url}: no Parquet objects there{}", reasons.concat()))
}

pub(crate) fn is_hidden(name: &str) -> bool {
    name.starts_with('.') || name.starts_with('_') && !name.contains('=') || FIREHOSE_ERRORS.contains(&name.trim_end_matches('/'))
}

/// Returns the directory's table format, if the key at `url` reveals one. The result is an error for a Hudi or `DuckLake` table,
/// and for a directory that contains tables, because their Parquet files include deleted rows.
fn table_of(url: &str, below: &str) -> Option<Result<Format>> {
    let (directories, name) = below.rsplit_once('/').unwrap_or(("", below));
    let named = url.len() - below.len();
    let mut table = named;
    for directory in directories.split('/') {
        let (format, kind) = match directory {
            "_delta_log" => (Some(Format::Delta), "a Delta"),
            ".hoodie" => (None, "a Hudi"),
            "metadata" if is_metadata_file(name) => (Some(Format::Iceberg), "an Iceberg"),
            // Ignore a nested table in a hidden directory. Its files are excluded anyway, so its deleted rows cannot appear in
            // results.
            _ if is_hidden(directory) => return None,
            _ => {
                table += directory.len() + 1;
                continue;
            }
        };
        let consequence = match format {
            Some(format) if table == named => return Some(Ok(format)),
            Some(_) => "which has to be read by its own URL",
            None => "which is not supported",
        };
        return Some(Err(refusal(&url[..table], kind, consequence)));
    }
    // The table's URL ends before the first partition directory.
    let own: usize = directories.split_terminator('/').take_while(|name| !name.contains('=')).map(|name| name.len() + 1).sum();
    let advice = "which is read by its name once a [[catalog]] with kind = \"ducklake\" and the uri of its database is declared";
    is_ducklake_file(url, name).then(|| Err(refusal(&url[..named + own], "a DuckLake", advice)))
}

/// Returns whether a key belongs to a `DuckLake` table. Such a table's metadata is in a database, so only the keys reveal it. Its
/// files are `ducklake-UUID.parquet`, and `ducklake-UUID-delete.parquet` or `.puffin`. By default they lie below the database's
/// name with `.files` appended.
pub(crate) fn is_ducklake_file(url: &str, name: &str) -> bool {
    let id = name.strip_prefix("ducklake-").and_then(|rest| rest.split_once('.')).map(|(id, _)| id.trim_end_matches("-delete"));
    id.is_some_and(|id| id.len() == 36 && id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-'))
        || url.contains(".ducklake.files/") && has_parquet_extension(name)
}

pub(super) fn refusal(table: &str, kind: &str, consequence: &str) -> Error {
    let message = format!(
        "{table} is {kind} table, {consequence}: its Parquet files include deleted and replaced rows. \
         The glob {table}**/*.parquet reads these raw files"
    );
    Error::new(ErrorKind::Unsupported, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extensions_are_told_apart() {
        for name in ["a.parquet", "a.snappy.parquet", "A.PARQUET", "a.0.parq", "a.pq", "a.parquet.gz", "a.Parquet.ZSTD"] {
            assert!(extension(name) == Extension::Parquet, "{name}");
        }
        for name in [
            "000001_0",
            "v1.2/000001_0",
            "part.0001",
            "part-0.c000",
            "part-0.c012.snappy",
            "000000_0.snappy",
            "2031.04.05_ab-cd",
            "a.",
        ] {
            assert!(extension(name) == Extension::None, "{name}");
        }
        for name in ["a.csv", "a.csv.gz", "a.parquet.crc", "a.parquet.tmp", "README.md"] {
            assert!(extension(name) == Extension::Other, "{name}");
        }
    }

    #[test]
    fn other_formats_are_named_with_their_directory() {
        let table =
            |below: &str| table_of(&format!("s3://lake/t/{below}"), below).map(|found| found.map_err(|error| error.message));
        assert_eq!(table("_delta_log/0.json"), Some(Ok(Format::Delta)));
        assert_eq!(table("metadata/v1.gz.metadata.json"), Some(Ok(Format::Iceberg)));
        assert!(table("a/_delta_log/0.json").unwrap().unwrap_err().starts_with("s3://lake/t/a/ is a Delta table"));
        assert!(table(".hoodie/hoodie.properties").unwrap().unwrap_err().starts_with("s3://lake/t/ is a Hudi table"));
        for below in ["metadata/notes.json", "_old/_delta_log/0.json", "a.parquet", "k=_delta_log/a"] {
            assert_eq!(table(below), None);
        }
    }
}
