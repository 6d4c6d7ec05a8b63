//! Runs one search of one source. Folders are listed with a delimiter, and the keys in their partitions without a delimiter. No
//! object is read.
//!
//! Folders with few siblings are listed first, so a folder with thousands of subfolders gets only the requests that remain.
//! `verdict.rs` then classifies what was listed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flightcache_base::caller::{Caller, CallerKind};
use flightcache_base::telemetry::ledger::Ledger;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_object::{PAGE_KEYS, SourceRegistry, UrlTarget, fixed_beginning, unreadable_key};
use flightcache_proto::listing::{EntryKind, ListEntry};
use flightcache_proto::{Error, ErrorKind, Result};
use futures::future::join_all;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};

use super::folder::{Evidence, Folder, Partitions, Subfolder};
use super::naming::may_lead_to;
use super::verdict::{Verdicts, judge};

/// Maximum number of requests to the store in one search.
const MAX_REQUESTS: usize = 2_000;
/// Maximum number of pages that are read from the listing of one folder.
const MAX_PAGES: usize = 20;
/// Maximum number of pages that are read from one listing of the keys in a folder's partitions.
const MAX_PARTITION_PAGES: usize = 10;
/// Maximum depth of a search for tables, in folders below the source's root.
const MAX_DEPTH: usize = 6;
/// Maximum number of discovered tables that appear in table lists, per search. `MAX_UNLISTED` limits all other paths that the
/// search keeps.
const MAX_TABLES: usize = 10_000;
const MAX_UNLISTED: usize = 50_000;
const FOLDERS_AT_A_TIME: usize = 16;

/// The pages of a listing, as the URLs of non-empty files and of folders. The URL of a folder ends in `/`.
pub(super) type Pages = BoxStream<'static, Result<Vec<String>>>;

/// The list operations that a search for tables needs from a store.
pub(super) trait Store: Sync {
    /// Lists the direct children of the folder at `url`.
    fn level(&self, url: &str) -> Result<Pages>;

    /// Lists all files whose URLs start with `url`.
    fn beginning(&self, url: &str) -> Result<Pages>;
}

pub(super) struct Walk {
    sources: SourceRegistry,
    root: String,
    excluded: Vec<String>,
    ledger: Arc<Ledger>,
}

/// The outcome of a search for tables.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) paths: Verdicts,
    /// The URLs of the folders whose listing failed, possibly temporarily.
    pub(super) failed: Vec<String>,
    /// Whether the root could not be listed for a reason that the user can fix, such as a wrong key or a missing bucket.
    pub(super) is_refused: bool,
    /// Why tables may be missing: the first failure, or else the first limit that was reached.
    pub(super) gap: Option<String>,
    pub(super) requests: usize,
}

/// A search in flight.
struct Search<'a, S> {
    store: &'a S,
    root: &'a str,
    excluded: &'a [String],
    requests: AtomicUsize,
}

impl Walk {
    pub(super) fn new(sources: &SourceRegistry, root: &str, excluded: &[String], ledger: &Arc<Ledger>) -> Self {
        Self { sources: sources.clone(), root: root.to_owned(), excluded: excluded.to_vec(), ledger: Arc::clone(ledger) }
    }

    pub(super) fn root(&self) -> &str {
        &self.root
    }

    /// Returns how long the source's listings may be reused.
    pub(super) fn ttl(&self) -> Duration {
        self.sources.source_of_directory(&self.root).map_or(Duration::ZERO, |source| source.freshness().listing_ttl())
    }

    /// Searches the source, or only the folders that may lead to `names`. All callers share a search, so its requests are charged
    /// to a dedicated user.
    pub(super) async fn run(&self, names: Option<&[String]>) -> Found {
        let user = Caller::new(CallerKind::Server, "(discovery)".to_owned(), "", Vec::new(), ());
        ScanMeter::charged_to(&self.ledger, &user).paying(search(&self.sources, &self.root, &self.excluded, names)).await
    }
}

/// Searches all folders of a source, or only those that may lead to one of `names`.
pub(super) async fn search(store: &impl Store, root: &str, excluded: &[String], names: Option<&[String]>) -> Found {
    let search = Search { store, root, excluded, requests: AtomicUsize::new(0) };
    let mut found = Found::default();
    let mut folders = BTreeMap::new();
    // Folders are searched in ascending order of rank, so that folders with few siblings come first. The rank is the product of
    // the subfolder counts of a folder's ancestors.
    let mut queue = BTreeSet::from([(1_usize, root.to_owned())]);
    while !queue.is_empty() {
        let next: Vec<_> = std::iter::from_fn(|| queue.pop_first()).take(FOLDERS_AT_A_TIME).collect();
        let visited = join_all(next.iter().map(|(_, url)| search.visit(url))).await;
        for ((rank, url), folder) in next.into_iter().zip(visited) {
            match folder {
                Ok(mut folder) => {
                    found.gap = found.gap.or(folder.gap.take());
                    let mut below = search.below(&url, &folder, &mut found);
                    below.retain(|url| names.is_none_or(|names| names.iter().any(|name| may_lead_to(root, url, name))));
                    let rank = rank.saturating_mul(below.len());
                    queue.extend(below.into_iter().map(|url| (rank, url)));
                    // Bound the queue, but keep one folder more than the request limit allows. The extra folder makes the
                    // search hit the limit, and report that it is incomplete.
                    while queue.len() > MAX_REQUESTS + 1 {
                        queue.pop_last();
                    }
                    folders.insert(url, folder);
                }
                Err(error) if matches!(error.kind, ErrorKind::ResourceExhausted | ErrorKind::Unsupported) => {
                    found.note(|| error.message);
                }
                Err(error) => {
                    let is_first_request = search.requests.load(Ordering::Relaxed) == 1;
                    found.is_refused = is_first_request && matches!(error.kind, ErrorKind::Denied | ErrorKind::NotFound);
                    if found.failed.is_empty() {
                        found.gap = Some(error.message);
                    }
                    found.failed.push(url);
                }
            }
        }
    }
    found.keep(judge(root, true, &folders));
    Found { requests: search.requests.into_inner().min(MAX_REQUESTS), ..found }
}

impl<S: Store> Search<'_, S> {
    /// Returns the URLs of the subfolders to search. `key=value` folders are skipped, because each would become a table with only
    /// a part of another table's rows.
    fn below(&self, url: &str, folder: &Folder, found: &mut Found) -> Vec<String> {
        if folder.is_versioned || folder.is_unsupported {
            return Vec::new();
        }
        let enters_partitions = folder.enters_partitions();
        let mut below: Vec<_> =
            folder.folders.iter().filter(|(_, kind)| !kind.is_partition() || kind.is_number() && enters_partitions).collect();
        if url[self.root.len()..].matches('/').count() >= MAX_DEPTH && below.iter().any(|(_, kind)| *kind != Subfolder::Run) {
            found.note(|| format!("the folders in {url} lie more than {MAX_DEPTH} levels deep"));
            below.retain(|(_, kind)| *kind == Subfolder::Run);
        }
        below.into_iter().map(|(name, _)| format!("{url}{name}/")).filter(|url| !self.excluded.contains(url)).collect()
    }

    async fn visit(&self, url: &str) -> Result<Folder> {
        if fixed_beginning(url) != url {
            return Err(Error::new(ErrorKind::Unsupported, format!("{url} would be read as a glob")));
        }
        let mut folder = Folder::default();
        let mut pages = self.store.level(url)?;
        // Stop listing early once the folder clearly is one large table.
        let is_large = |folder: &Folder| {
            folder.files.len() + folder.folders.len() >= PAGE_KEYS / 2
                && folder.count(|kind| !kind.is_partition()) == 0
                && !folder.has_named_files()
        };
        let has_more = self.list(url, &mut pages, &mut folder, is_large).await?;
        if folder.has("metadata") && !folder.is_versioned {
            let (url, mut metadata) = (format!("{url}metadata/"), Folder::default());
            self.list(&url, &mut self.store.level(&url)?, &mut metadata, |metadata| metadata.has_iceberg_metadata).await?;
            folder.is_versioned = metadata.has_iceberg_metadata;
        }
        if !folder.is_versioned && !folder.is_unsupported {
            self.list_partitions(url, &mut folder).await?;
            // Continue the listing, because the Parquet files may come after thousands of dated folders with other files.
            if has_more && folder.evidence() < Evidence::Numbered {
                self.list(url, &mut pages, &mut folder, |_| false).await?;
            }
        }
        Ok(folder)
    }

    /// Adds pages of a listing to `folder` until `is_enough` returns true. Returns whether more pages may be read.
    async fn list(&self, url: &str, pages: &mut Pages, folder: &mut Folder, is_enough: impl Fn(&Folder) -> bool) -> Result<bool> {
        for _ in 0..MAX_PAGES {
            let Some(page) = self.next(url, pages).await? else { return Ok(false) };
            for entry in &page {
                let name = entry.strip_prefix(url).unwrap_or_default();
                match name.strip_suffix('/') {
                    Some(name) => folder.add_folder(name),
                    None => folder.add_file(entry, name),
                }
            }
            if folder.is_versioned || is_enough(folder) {
                return Ok(true);
            }
        }
        folder.gap = Some(format!("only the first {MAX_PAGES} pages of {url} are listed"));
        Ok(false)
    }

    /// Lists the objects in a folder's partition subfolders. Stops early once a page of results contains only the data files of
    /// one table.
    async fn list_partitions(&self, url: &str, folder: &mut Folder) -> Result<()> {
        let names: Vec<&String> = folder.folders.iter().filter(|(_, kind)| kind.is_partition()).map(|(name, _)| name).collect();
        // Partitions with the same key, or with the same first digit, share a prefix and are listed together.
        let beginnings: BTreeSet<&str> = names.iter().map(|name| &name[..=name.find('=').unwrap_or(0)]).collect();
        let mut beginnings: Vec<String> = beginnings.into_iter().rev().map(str::to_owned).collect();
        let is_in_partition = |path: &&str| path.split_once('/').is_some_and(|(name, _)| Subfolder::of(name).is_partition());
        let mut paths = Vec::new();
        let mut is_cut_off = false;
        'beginnings: while let Some(beginning) = beginnings.pop() {
            let mut pages = self.store.beginning(&format!("{url}{beginning}"))?;
            for _ in 0..MAX_PARTITION_PAGES {
                let Some(page) = self.next(url, &mut pages).await? else { continue 'beginnings };
                paths.extend(page.iter().filter_map(|file| file.strip_prefix(url)).filter(is_in_partition).map(str::to_owned));
                folder.partitions = Partitions::of(url, &paths);
                if paths.len() >= PAGE_KEYS / 2 && folder.partitions.is_settled() {
                    return Ok(());
                }
            }
            // The listing stopped at the page limit, so it covered only the first partitions. Also list the middle and the last
            // partition, because newer partitions may use a different file format.
            if !beginning.ends_with('/') {
                beginnings.extend([names.len() / 2, names.len() - 1].map(|at| format!("{}/", names[at])));
            }
            is_cut_off = true;
        }
        if is_cut_off && !folder.partitions.is_settled() {
            folder.gap = Some(format!("only the first {MAX_PARTITION_PAGES} pages of the partitions of {url} are listed"));
        }
        Ok(())
    }

    /// Returns the next page of a listing in the folder at `url`. A subfolder that no longer exists counts as empty.
    async fn next(&self, url: &str, pages: &mut Pages) -> Result<Option<Vec<String>>> {
        if self.requests.fetch_add(1, Ordering::Relaxed) >= MAX_REQUESTS {
            let message = format!("a search ends after {MAX_REQUESTS} requests: give narrower sources");
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        match pages.try_next().await {
            Err(error) if error.kind == ErrorKind::NotFound && url != self.root => Ok(None),
            Ok(None) => {
                // Reaching the end of the stream made no request, so it is not counted.
                self.requests.fetch_sub(1, Ordering::Relaxed);
                Ok(None)
            }
            page => page,
        }
    }
}

impl Store for SourceRegistry {
    fn level(&self, url: &str) -> Result<Pages> {
        let urls = |page: Vec<ListEntry>| {
            let entries = page.into_iter().filter(|entry| entry.kind == EntryKind::Prefix || entry.size_bytes != Some(0));
            entries.map(|entry| entry.name).filter(|url| unreadable_key(url.trim_end_matches('/')).is_none()).collect()
        };
        Ok(self.browse(url, &Caller::everybody())?.map_ok(urls).boxed())
    }

    fn beginning(&self, url: &str) -> Result<Pages> {
        let UrlTarget::Many(pattern) = self.resolve(&format!("{url}*"), &Caller::everybody())? else {
            return Ok(futures::stream::empty().boxed());
        };
        let pages = async_stream::try_stream! {
            for await page in flightcache_object::list(&pattern).try_chunks(PAGE_KEYS) {
                let files = page.map_err(|error| error.1)?.into_iter();
                yield files.filter(|(url, file)| file.size > 0 && unreadable_key(url).is_none()).map(|(url, _)| url).collect();
            }
        };
        Ok(pages.boxed())
    }
}

impl std::fmt::Debug for Walk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.root)
    }
}

impl Found {
    /// Stores the classifications of the discovered paths, up to the limits on their number. Folders take priority over files.
    fn keep(&mut self, verdicts: Verdicts) {
        let mut verdicts = Vec::from_iter(verdicts);
        verdicts.sort_by_key(|(url, _)| !url.ends_with('/'));
        let mut room = [MAX_UNLISTED, MAX_TABLES];
        for (url, verdict) in verdicts {
            let room = &mut room[usize::from(verdict.is_listed())];
            if *room > 0 {
                *room -= 1;
                self.paths.insert(url, verdict);
            } else if verdict.is_listed() {
                self.note(|| format!("a source has at most {MAX_TABLES} discovered tables"));
            }
        }
    }

    fn note(&mut self, gap: impl FnOnce() -> String) {
        self.gap.get_or_insert_with(gap);
    }
}
