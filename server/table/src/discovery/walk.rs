//! One search of one source. It lists folders by delimiter, the shallow ones first, and reads no object.
//!
//! A folder is one table if:
//!
//! 1. it has the metadata of Delta or Iceberg;
//! 2. its subfolders are partitions, such as `day=2024-03-01/` or `2024/`, and the first or last of them has Parquet files;
//! 3. it has Parquet files and no subfolder. The source's root counts only if its files form a series, such as `part-0.parquet`.
//!
//! In any other folder, each Parquet file is a table and each subfolder is searched.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flightcache_base::caller::Caller;
use flightcache_object::{SourceRegistry, fixed_beginning, unreadable_key};
use flightcache_proto::listing::EntryKind;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::{StreamExt as _, TryStreamExt as _};

use crate::directory::{has_no_extension, has_parquet_extension, is_ducklake_file, is_hidden};
use crate::iceberg::is_metadata_file;

/// A search makes at most so many requests, …
const MAX_REQUESTS: usize = 2_000;
/// … reads so many pages of one folder, …
const MAX_PAGES: usize = 20;
/// … goes so many folders below the root, and as many into a table's partitions, …
const MAX_DEPTH: usize = 6;
/// … and keeps so many tables.
const MAX_TABLES: usize = 10_000;
const FOLDERS_AT_A_TIME: usize = 16;
/// S3 lists so many keys in one page.
const FULL_PAGE: usize = 1_000;

pub(super) struct Walk {
    sources: SourceRegistry,
    root: String,
    excluded: Vec<String>,
}

/// What a search has found.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// The tables' URLs. That of a folder ends in `/`.
    pub(super) tables: BTreeSet<String>,
    /// The folders that could not be listed for now.
    pub(super) failed: Vec<String>,
    /// The first reason why tables may be missing.
    pub(super) gap: Option<String>,
    pub(super) requests: usize,
}

/// The entries of a folder that matter, by their names.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent findings")]
struct Folder {
    folders: Vec<String>,
    /// Files that may be Parquet.
    files: Vec<String>,
    has_delta_log: bool,
    has_iceberg_metadata: bool,
    /// It is a table of a format that is not supported, whose Parquet files include dead rows.
    is_unsupported: bool,
    is_cut_off: bool,
}

enum Kind {
    Table,
    Namespace(Folder),
    Other,
}

impl Walk {
    pub(super) fn new(sources: &SourceRegistry, root: &str, excluded: &[String]) -> Self {
        Self { sources: sources.clone(), root: root.to_owned(), excluded: excluded.to_vec() }
    }

    pub(super) fn root(&self) -> &str {
        &self.root
    }

    /// How long the source's listings may be reused.
    pub(super) fn ttl(&self) -> Duration {
        self.sources.source_of_directory(&self.root).map_or(Duration::ZERO, |source| source.freshness().listing_ttl())
    }

    pub(super) async fn run(&self) -> Found {
        let requests = &AtomicUsize::new(0);
        let mut found = Found::default();
        let mut level = vec![self.root.clone()];
        for _ in 0..=MAX_DEPTH {
            let kind_of = |url: String| async move { (self.kind_of(&url, requests).await, url) };
            let mut kinds = futures::stream::iter(std::mem::take(&mut level)).map(kind_of).buffered(FOLDERS_AT_A_TIME);
            while let Some((kind, url)) = kinds.next().await {
                match kind {
                    Ok(Kind::Table) => found.add(url),
                    Ok(Kind::Namespace(folder)) => {
                        if folder.is_cut_off {
                            found.note(|| format!("only the first {MAX_PAGES} pages of {url} are listed"));
                        }
                        let files = folder.files.iter().filter(|name| has_parquet_extension(name));
                        files.for_each(|name| found.add(format!("{url}{name}")));
                        let below = folder.folders.iter().map(|name| format!("{url}{name}/"));
                        // One more than can be listed shows that the requests have run out.
                        let room = (MAX_REQUESTS + 1).saturating_sub(level.len());
                        level.extend(below.filter(|url| !self.excluded.contains(url)).take(room));
                    }
                    Ok(Kind::Other) => {}
                    Err(error) => {
                        found.note(|| error.message);
                        if !matches!(error.kind, ErrorKind::Denied | ErrorKind::ResourceExhausted | ErrorKind::Unsupported) {
                            found.failed.push(url);
                        }
                    }
                }
            }
        }
        if let Some(url) = level.first() {
            found.note(|| format!("{url} lies more than {MAX_DEPTH} folders deep"));
        }
        Found { requests: requests.load(Ordering::Relaxed).min(MAX_REQUESTS), ..found }
    }

    async fn kind_of(&self, url: &str, requests: &AtomicUsize) -> Result<Kind> {
        let folder = self.list(url, requests).await?;
        if folder.is_unsupported {
            return Ok(Kind::Other);
        }
        let has_metadata = folder.folders.iter().any(|name| name == "metadata");
        if folder.has_delta_log || has_metadata && self.list(&format!("{url}metadata/"), requests).await?.has_iceberg_metadata {
            return Ok(Kind::Table);
        }
        if folder.is_partitioned() {
            return Ok(if self.has_parquet(url, &folder, requests).await? { Kind::Table } else { Kind::Other });
        }
        Ok(if folder.is_of_parts(url == self.root) { Kind::Table } else { Kind::Namespace(folder) })
    }

    /// Whether a partitioned folder has Parquet files: directly, in its last partition or in its first.
    async fn has_parquet(&self, url: &str, folder: &Folder, requests: &AtomicUsize) -> Result<bool> {
        for end in [<[String]>::last, <[String]>::first] {
            let mut url = url.to_owned();
            let mut below = None;
            for _ in 0..MAX_DEPTH {
                let folder = below.as_ref().unwrap_or(folder);
                if !folder.files.is_empty() || folder.has_delta_log {
                    return Ok(!folder.is_unsupported);
                }
                let Some(name) = end(&folder.folders) else { break };
                url = format!("{url}{name}/");
                below = Some(self.list(&url, requests).await?);
            }
        }
        Ok(false)
    }

    /// Lists a folder until its kind is clear. One that is gone is empty.
    async fn list(&self, url: &str, requests: &AtomicUsize) -> Result<Folder> {
        if fixed_beginning(url) != url {
            return Err(Error::new(ErrorKind::Unsupported, format!("{url} would be read as a glob")));
        }
        let mut pages = self.sources.browse(url, &Caller::everybody())?;
        let mut folder = Folder::default();
        for _ in 0..MAX_PAGES {
            if requests.fetch_add(1, Ordering::Relaxed) >= MAX_REQUESTS {
                let message = format!("a search ends after {MAX_REQUESTS} requests: give narrower sources");
                return Err(Error::new(ErrorKind::ResourceExhausted, message));
            }
            let page = match pages.try_next().await {
                Err(error) if error.kind == ErrorKind::NotFound && url != self.root => return Ok(folder),
                page => page?,
            };
            let Some(page) = page else {
                // The end of the pages took no request.
                requests.fetch_sub(1, Ordering::Relaxed);
                return Ok(folder);
            };
            for entry in page.iter().filter(|entry| unreadable_key(entry.name.trim_end_matches('/')).is_none()) {
                let name = entry.name.strip_prefix(url).unwrap_or_default().trim_end_matches('/');
                if entry.kind == EntryKind::Prefix {
                    folder.add_folder(name);
                } else if entry.size_bytes != Some(0) {
                    folder.add_file(name);
                    folder.is_unsupported |= is_ducklake_file(&entry.name, name);
                }
            }
            let is_large = folder.files.len() + folder.folders.len() >= FULL_PAGE / 2;
            let is_table = is_large && (folder.is_partitioned() || folder.is_of_parts(url == self.root));
            if is_table || folder.has_delta_log || folder.has_iceberg_metadata && url.ends_with("/metadata/") {
                return Ok(folder);
            }
        }
        Ok(Folder { is_cut_off: true, ..folder })
    }
}

impl std::fmt::Debug for Walk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.root)
    }
}

impl Found {
    fn add(&mut self, url: String) {
        if self.tables.len() < MAX_TABLES {
            self.tables.insert(url);
        } else {
            self.note(|| format!("a source has at most {MAX_TABLES} discovered tables"));
        }
    }

    fn note(&mut self, gap: impl FnOnce() -> String) {
        self.gap.get_or_insert_with(gap);
    }
}

impl Folder {
    fn add_folder(&mut self, name: &str) {
        self.has_delta_log |= name == "_delta_log";
        if !name.is_empty() && !is_hidden(name) {
            self.folders.push(name.to_owned());
        }
        // Hudi has the first folder, and Paimon the other three.
        let has = |name: &str| self.folders.iter().any(|folder| folder == name);
        let of_paimon = ["manifest", "schema", "snapshot"];
        self.is_unsupported |= name == ".hoodie" || of_paimon.contains(&name) && of_paimon.into_iter().all(has);
    }

    fn add_file(&mut self, name: &str) {
        // A large table's first page may have only manifests.
        self.has_iceberg_metadata |= is_metadata_file(name) || name.rsplit_once('.').is_some_and(|(_, end)| end == "avro");
        // Hive and Athena give their files numbers and no extension.
        let is_numbered = has_no_extension(name) && name.contains(|c: char| c.is_ascii_digit());
        if !is_hidden(name) && (has_parquet_extension(name) || is_numbered) {
            self.files.push(name.to_owned());
        }
    }

    fn is_partitioned(&self) -> bool {
        let is_date = |name: &String| {
            name.starts_with(|c: char| c.is_ascii_digit()) && name.chars().all(|c| c.is_ascii_digit() || "-_:. T".contains(c))
        };
        self.folders.iter().any(|name| name.find('=').is_some_and(|at| at > 0))
            || !self.folders.is_empty() && self.folders.iter().all(is_date)
    }

    /// Whether its files are the parts of one table.
    fn is_of_parts(&self, is_root: bool) -> bool {
        let Some(first) = self.files.first().map(|name| series_of(name)) else { return false };
        let is_series = first.is_some() && self.files.iter().all(|name| series_of(name) == first);
        let is_of_writer = is_series && first == Some("part-");
        match (is_root, self.folders.is_empty()) {
            (false, true) => true,
            (false, false) => is_of_writer,
            (true, true) => is_of_writer || is_series && self.files.len() > 1,
            (true, false) => false,
        }
    }
}

/// The text before a file's number, date or random id: `trips_` in `trips_2024-01.parquet`. `None` if it has none of those.
fn series_of(name: &str) -> Option<&str> {
    let before = name[..name.find(|c: char| c.is_ascii_digit())?].trim_end_matches(|c: char| c.is_ascii_hexdigit());
    (before.is_empty() || before.ends_with(['-', '_', '.'])).then_some(before)
}
