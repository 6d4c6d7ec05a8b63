//! One search of one source. It lists folders by delimiter, and reads no object.
//!
//! A folder is one table if:
//!
//! 1. it has the metadata of Delta or Iceberg;
//! 2. most of its subfolders are partitions, such as `day=2024-03-01/` or `2024/`, and a sample of them has Parquet files;
//! 3. its files are the parts of one table (`folder.rs`).
//!
//! In any other folder, each Parquet file is a table and each subfolder is searched. Folders with few siblings go first, so a
//! folder with thousands of subfolders takes only the requests that are left.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flightcache_base::caller::{Caller, CallerKind};
use flightcache_base::telemetry::ledger::Ledger;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{SourceRegistry, fixed_beginning, unreadable_key};
use flightcache_proto::listing::EntryKind;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::TryStreamExt as _;
use futures::future::join_all;

use super::folder::{Folder, is_key_value};
use crate::directory::has_parquet_extension;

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
    ledger: Arc<Ledger>,
}

/// The outcome of a search.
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

enum Kind {
    Table,
    /// It is a table, and so is each of its files.
    TableOfTables(Folder),
    Namespace(Folder),
    Other,
}

impl Walk {
    pub(super) fn new(sources: &SourceRegistry, root: &str, excluded: &[String], ledger: &Arc<Ledger>) -> Self {
        Self { sources: sources.clone(), root: root.to_owned(), excluded: excluded.to_vec(), ledger: Arc::clone(ledger) }
    }

    pub(super) fn root(&self) -> &str {
        &self.root
    }

    /// How long the source's listings may be reused.
    pub(super) fn ttl(&self) -> Duration {
        self.sources.source_of_directory(&self.root).map_or(Duration::ZERO, |source| source.freshness().listing_ttl())
    }

    /// All callers share a search, so it is charged to a user of its own.
    pub(super) async fn run(&self) -> Found {
        let user = Caller::new(CallerKind::Server, "(discovery)".to_owned(), "", Vec::new(), ());
        ScanMeter::charged_to(&self.ledger, &user).paying(self.search()).await
    }

    async fn search(&self) -> Found {
        let requests = &AtomicUsize::new(0);
        let mut found = Found::default();
        // A folder's rank is the product of the numbers of subfolders on its path.
        let mut queue = BTreeSet::from([(1_usize, self.root.clone())]);
        while !queue.is_empty() {
            let next: Vec<_> = std::iter::from_fn(|| queue.pop_first()).take(FOLDERS_AT_A_TIME).collect();
            let kinds = join_all(next.iter().map(|(_, url)| self.kind_of(url, requests))).await;
            for ((rank, url), kind) in next.into_iter().zip(kinds) {
                match kind {
                    Ok(Kind::Table) => found.add(url),
                    Ok(Kind::TableOfTables(folder)) => {
                        found.add_files(&url, &folder);
                        found.add(url);
                    }
                    Ok(Kind::Namespace(folder)) => {
                        found.add_files(&url, &folder);
                        let rank = rank.saturating_mul(folder.folders.len());
                        queue.extend(self.below(&url, &folder, &mut found).into_iter().map(|url| (rank, url)));
                        // One more than can be listed shows that the requests have run out.
                        while queue.len() > MAX_REQUESTS + 1 {
                            queue.pop_last();
                        }
                    }
                    Ok(Kind::Other) => {}
                    Err(error) => {
                        found.note(|| error.message);
                        if !matches!(error.kind, ErrorKind::ResourceExhausted | ErrorKind::Unsupported) {
                            found.failed.push(url);
                        }
                    }
                }
            }
        }
        Found { requests: requests.load(Ordering::Relaxed).min(MAX_REQUESTS), ..found }
    }

    /// The subfolders to search. A stray partition is none, since it would be a table with a part of some table's rows.
    fn below(&self, url: &str, folder: &Folder, found: &mut Found) -> Vec<String> {
        if folder.is_cut_off {
            found.note(|| format!("only the first {MAX_PAGES} pages of {url} are listed"));
        }
        if !folder.folders.is_empty() && url[self.root.len()..].matches('/').count() >= MAX_DEPTH {
            found.note(|| format!("the folders in {url} lie more than {MAX_DEPTH} levels deep"));
            return Vec::new();
        }
        if let Some(stray) = folder.folders.iter().find(|name| is_key_value(name)) {
            found.note(|| format!("{url}{stray}/ is a partition among other folders"));
        }
        let names = folder.folders.iter().filter(|name| !is_key_value(name));
        names.map(|name| format!("{url}{name}/")).filter(|url| !self.excluded.contains(url)).collect()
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
        if !folder.partitions().is_empty() {
            return self.kind_of_partitioned(url, folder, requests).await;
        }
        Ok(match folder.is_of_parts(url == self.root) {
            true if folder.has_named_files() => Kind::TableOfTables(folder),
            true => Kind::Table,
            false => Kind::Namespace(folder),
        })
    }

    /// Looks for Parquet files in the last partition, the first and the middle one.
    async fn kind_of_partitioned(&self, url: &str, folder: Folder, requests: &AtomicUsize) -> Result<Kind> {
        let partitions = folder.partitions();
        let samples = [partitions.len() - 1, 0, partitions.len() / 2];
        'samples: for &at in &samples[..partitions.len().min(samples.len())] {
            let is_of_hive = is_key_value(partitions[at]);
            let mut url = format!("{url}{}/", partitions[at]);
            for _ in 0..MAX_DEPTH {
                let below = self.list(&url, requests).await?;
                if !below.files.is_empty() || below.has_delta_log {
                    return Ok(if below.is_unsupported { Kind::Other } else { Kind::Table });
                }
                // In `tenants/1001/orders/` and `tenants/1001/users/`, the number is no partition.
                if !is_of_hive && below.folders.len() > 1 && below.partitions().is_empty() {
                    return Ok(Kind::Namespace(folder));
                }
                let Some(name) = below.folders.last() else { continue 'samples };
                url = format!("{url}{name}/");
            }
            return Ok(Kind::Table);
        }
        Ok(if folder.files.is_empty() { Kind::Other } else { Kind::Table })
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
                    folder.add_file(&entry.name, name);
                }
            }
            let is_large = folder.files.len() + folder.folders.len() >= FULL_PAGE / 2;
            let is_table = is_large && (!folder.partitions().is_empty() || folder.is_of_parts(url == self.root));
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

    fn add_files(&mut self, url: &str, folder: &Folder) {
        folder.files.iter().filter(|name| has_parquet_extension(name)).for_each(|name| self.add(format!("{url}{name}")));
    }

    fn note(&mut self, gap: impl FnOnce() -> String) {
        self.gap.get_or_insert_with(gap);
    }
}
