//! Decides which files of `metadata/` to list in order to find the newest metadata file. `newest.rs` chooses among the listed
//! files. The *hint* is the file `version-hint.text`.
//!
//! A folder with few keys is listed completely, and so is any folder in a store that cannot list a range of names. A long history
//! is searched by version number, because names do not sort by age:
//!
//! 1. The search begins at the last known file, which must be unchanged, or else at the hint.
//! 2. It lists the *window* of that number in both naming schemes. For 5042, these are the names that start with `v50` and sort
//!    after `v5042`, and those that start with `050` and sort after `05042`. It continues with the next window until a number is
//!    missing.
//! 3. Without a hint, it also looks for new files with the numbers 0 to 9, which appear when a table is created next to the files
//!    of a dropped table. It also lists some keys beyond the first window, to detect a commit after a gap.
//! 4. If the result is uncertain, the whole folder is listed, and only the files that decide the choice are kept in memory.
//!    Without a hint, a refresh also makes the result uncertain.
//!
//! Any writer may convert the table to Delta. No particular key has to exist in a Delta log, so only a listing of `_delta_log/`
//! detects the conversion.
//!
//! Tests: `ci/tests/test_warm_equals_fresh.py`, `ci/tests/test_large_iceberg.py`.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use flightcache_object::{ListedName, NameRange, PAGE_KEYS};
use flightcache_proto::{ErrorKind, Result};
use futures::future::{join, try_join_all, try_join3};
use tokio::time::Instant;

use super::newest::{Newest, choose, hinted, number, shorten};
use crate::formats::versioned::{Cached, DELTA_LOG, MetadataReader, is_metadata_file};

const FOLDER: &str = "metadata";
const HINT: &str = "version-hint.text";
/// Maximum number of keys in a folder that is always listed completely. A folder with more keys needs several pages, and is
/// treated as a long history.
const FEW_KEYS: usize = PAGE_KEYS - 1;
/// Maximum number of keys that are listed at once in a store that cannot list a range of names.
const MAX_UNORDERED_KEYS: usize = 500_000;
/// Number of keys that are listed after the last known Iceberg metadata file, in each file naming scheme. Looking ahead finds
/// new commits even if some version numbers are missing. This many keys reach about 200 versions ahead, or more.
const KEYS_AHEAD: usize = 25;
/// Maximum number of remembered Iceberg metadata files that have a version from 0 to 9. They are remembered because a new file
/// with such a low version may mean that the table was recreated.
const MAX_FIRST_FILES: usize = 100;
/// Number of metadata versions that one listing request covers. Their numbers differ only in the last two digits.
const WINDOW: u64 = 100;
/// Maximum number of version ranges that a search for the newest metadata file lists. A search that needs more, or finds more
/// than `MAX_WINDOW_KEYS` keys in one range, is abandoned.
const MAX_WINDOWS: usize = 32;
const MAX_WINDOW_KEYS: usize = 999;
/// Maximum number of metadata files that are held while a whole folder is listed. At this number, irrelevant files are discarded.
const MAX_HELD_FILES: usize = 4_096;
/// The file name prefix of the metadata versions 0 to 9, as catalogs name them (`00007-….metadata.json`).
const FIRST_NUMBERS: &str = "0000";
/// Time without a visible commit after which the whole metadata folder is listed again, for an Iceberg table without
/// `version-hint.text`.
///
/// The usual incremental search can miss commits after a large gap in the version numbers. Such gaps occur in a copy of a table
/// that is synchronized only occasionally.
const MAX_QUIET: Duration = Duration::from_mins(10);

pub(super) struct Head {
    pub(super) asked_at: Instant,
    /// The newest metadata file, or `None` if the directory has no metadata file or is read as Delta.
    pub(super) newest: Option<Newest>,
    seen: Seen,
}

/// What the last search found in `metadata/`, apart from the newest file.
enum Seen {
    /// A hash of the complete listing of the metadata files and `version-hint.text`. While this hash is unchanged, so is the
    /// newest file.
    All(u64),
    /// Only a part of the metadata folder is listed, because the folder has too many files. `hint` is the content of
    /// `version-hint.text`. `first` holds the known metadata files of versions 0 to 9. `began_at` is the start of the last
    /// search that was not incremental.
    Part { hint: Option<String>, first: Vec<ListedName>, began_at: Instant },
}

type Found = (Option<Newest>, Seen);

pub(super) async fn get(reader: &MetadataReader) -> Result<Cached<Head>> {
    reader.head(|head: &Head| head.asked_at, load).await
}

async fn load(reader: MetadataReader, before: Option<Cached<Head>>) -> Result<(Head, u64)> {
    let asked_at = Instant::now();
    let mut is_delta = false;
    let log = reader.visit(DELTA_LOG, NameRange { limit: 1, ..NameRange::default() }, |_| is_delta = true);
    let (log, found) = join(log, find(&reader, before.as_deref())).await;
    log?;
    let (newest, seen) = if is_delta { (None, Seen::All(0)) } else { found? };
    let files = if let Seen::Part { first, .. } = &seen { first.as_slice() } else { &[] };
    let bytes = files.iter().chain(newest.iter().map(|newest| &newest.listed)).map(|file| 160 + file.name.len() as u64).sum();
    Ok((Head { asked_at, newest, seen }, bytes))
}

async fn find(reader: &MetadataReader, before: Option<&Head>) -> Result<Found> {
    if let Some(before) = before {
        match after_known(reader, before).await {
            Ok(Some(found)) => return Ok(found),
            // If the incremental search finds an ambiguity or a missing file, fall back to a full search. Only a listing of the
            // whole folder can confirm such an error.
            Err(error) if !matches!(error.kind, ErrorKind::InvalidRequest | ErrorKind::NotFound) => return Err(error),
            _ => {}
        }
    }
    let max_keys = if reader.source().lists_ranges() { FEW_KEYS } else { MAX_UNORDERED_KEYS };
    if let Some(listed) = list(reader, "", "", max_keys).await? {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&listed);
        let is_same = |before: &&Head| matches!(&before.seen, Seen::All(seen) if *seen == hash);
        if let Some(before) = before.filter(is_same).filter(|_| listed.iter().all(|file| file.version.is_some())) {
            return Ok((before.newest.clone(), Seen::All(hash)));
        }
        let files: Vec<_> = listed.iter().filter(|file| file.name != HINT).cloned().collect();
        let hint = if files.len() < listed.len() { read_hint(reader).await? } else { None };
        return Ok((choose(reader, &files, hint.as_deref()).await?, Seen::All(hash)));
    }
    let hint = read_hint(reader).await?;
    if let Some(text) = &hint
        && let Some(start) = number(text)
        && let Some((files, _)) = windows(reader, start, false).await?
        && hinted(text, &files).is_some()
    {
        return Ok((choose(reader, &files, Some(text)).await?, Seen::Part { hint, first: Vec::new(), began_at: Instant::now() }));
    }
    in_whole_folder(reader, hint).await
}

/// Searches incrementally for the table's newest metadata file, starting at the last known file. Returns `None` if the result is
/// uncertain.
async fn after_known(reader: &MetadataReader, before: &Head) -> Result<Option<Found>> {
    let (Some(known), Seen::Part { hint: known_hint, first: known_first, began_at }) = (&before.newest, &before.seen) else {
        return Ok(None);
    };
    let Some(start) = number(&known.listed.name).filter(|&start| start > 0 && known.listed.version.is_some()) else {
        return Ok(None);
    };
    if !known.is_hinted && reader.is_refreshed_since(before.asked_at) {
        return Ok(None);
    }
    let later = windows(reader, start, !known.is_hinted && reader.source().lists_ranges());
    // Start the listing at version 1 if there are too many metadata files of version 0. Such files pile up when a job tries to
    // create its table on every run, because each attempt writes one.
    let after = if known_first.len() > MAX_FIRST_FILES { "00001" } else { "" };
    let first =
        async { if known.is_hinted { Ok(Some(Vec::new())) } else { list(reader, FIRST_NUMBERS, after, MAX_WINDOW_KEYS).await } };
    let (hint, Some((mut files, last)), Some(mut first)) = try_join3(read_hint(reader), later, first).await? else {
        return Ok(None);
    };
    if !files.contains(&known.listed) {
        return Ok(None);
    }
    first.retain(|file| !known_first.contains(file) && !files.contains(file));
    files.extend_from_slice(&first);
    first.extend_from_slice(known_first);
    let followed = match &hint {
        // `version-hint.text` is unchanged, and does not name `start`, the last known version. The listing begins at `start`,
        // so it may lack the hinted file. If the previous search reached `start` by following this hint, use `start` as the
        // hint.
        Some(text) if hint == *known_hint && number(text) != Some(start) => known.is_hinted.then(|| start.to_string()),
        Some(_) if hint == *known_hint && !known.is_hinted => None,
        hint => hint.clone(),
    };
    let is_certain = if let Some(hint) = &followed {
        hinted(hint, &files).is_some()
    } else {
        let is_recent =
            |file: &ListedName| chrono::Utc::now().timestamp_millis() - file.modified_ms < MAX_QUIET.as_millis() as i64;
        files.iter().all(|file| number(&file.name) <= Some(last))
            && (began_at.elapsed() < MAX_QUIET || files.iter().any(is_recent))
    };
    if !is_certain {
        return Ok(None);
    }
    let newest = match &files[..] {
        [_] => Some(Newest { is_hinted: followed.is_some(), ..known.clone() }),
        _ => choose(reader, &files, followed.as_deref()).await?,
    };
    Ok(Some((newest, Seen::Part { hint, first, began_at: *began_at })))
}

/// Lists the metadata files from version `start` on. Returns them with the last version before the first gap in the numbering,
/// or `None` if there are too many files.
async fn windows(reader: &MetadataReader, start: u64, looks_ahead: bool) -> Result<Option<(Vec<ListedName>, u64)>> {
    let mut files = Vec::new();
    let mut numbers = HashSet::new();
    let mut last = start;
    // The metadata versions in `start..end` have been listed so far.
    let mut end = start;
    for _ in 0..MAX_WINDOWS {
        let from = end;
        end = (from - from % WINDOW).saturating_add(WINDOW);
        let ranges = [format!("v{from:02}"), format!("{from:05}")];
        let lists = ranges.iter().map(|name| window(reader, name, looks_ahead && from == start));
        let Some(lists) = try_join_all(lists).await?.into_iter().collect::<Option<Vec<_>>>() else { return Ok(None) };
        for file in lists.into_iter().flatten() {
            if let Some(number) = number(&file.name).filter(|&number| number >= from && (number < end || looks_ahead))
                && !files.contains(&file)
            {
                numbers.insert(number);
                files.push(file);
            }
        }
        while numbers.contains(&last) && numbers.contains(&(last + 1)) {
            last += 1;
        }
        // When the version number gains a digit, the next range needs its own listing. `v1000` sorts before `v999`, so listing
        // the keys after `v999` would miss it.
        let gains_digit = looks_ahead && from >= WINDOW && end.ilog10() > from.ilog10();
        if !numbers.contains(&last) || last + 1 < end && !gains_digit {
            return Ok(Some((files, last)));
        }
    }
    Ok(None)
}

/// Lists the metadata files from `name` to the end of its range of 100 version numbers. With `looks_ahead`, the same request
/// also returns later files.
async fn window(reader: &MetadataReader, name: &str, looks_ahead: bool) -> Result<Option<Vec<ListedName>>> {
    let beginning = &name[..name.len() - 2];
    // For versions below 100, list all names that begin with `v` from the start, because `v10` sorts before `v9`.
    if !looks_ahead || beginning == "v" {
        return list(reader, beginning, if beginning == "v" { "" } else { name }, MAX_WINDOW_KEYS).await;
    }
    // A colon sorts after all digits. Later names with the same beginning, such as `670a…`, are the UUIDs of manifests.
    let end = format!("{beginning}:");
    for limit in [KEYS_AHEAD, PAGE_KEYS] {
        let mut keys = Vec::new();
        reader.visit(FOLDER, NameRange { beginning: "", after: name, limit }, |key| keys.push(key)).await?;
        if keys.get(limit - 1).is_none_or(|last| last.name > end) {
            return Ok(Some(keys.into_iter().filter(is_commit).collect()));
        }
    }
    Ok(None)
}

async fn in_whole_folder(reader: &MetadataReader, hint: Option<String>) -> Result<Found> {
    let mut files = Vec::new();
    let mut first = Vec::new();
    let mut is_whole = true;
    let visit = |file: ListedName| {
        if file.name.starts_with(FIRST_NUMBERS) && first.len() <= MAX_FIRST_FILES && is_commit(&file) {
            first.push(file.clone());
        }
        files.extend(Some(file).filter(is_commit));
        if files.len() == MAX_HELD_FILES {
            shorten(&mut files);
            is_whole = false;
        }
    };
    reader.visit(FOLDER, NameRange { limit: usize::MAX, ..NameRange::default() }, visit).await?;
    files.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    // Use `version-hint.text` only if no listed files were discarded. The search from the hinted version stops at the first
    // missing number, and discarding files creates false gaps.
    let newest = choose(reader, &files, hint.as_deref().filter(|_| is_whole)).await?;
    Ok((newest, Seen::Part { hint, first, began_at: Instant::now() }))
}

/// Lists the metadata files and `version-hint.text` among the keys that start with `beginning` and sort after `after`. The
/// result is sorted by name, and is `None` if there are more than `max_keys` keys.
async fn list(reader: &MetadataReader, beginning: &str, after: &str, max_keys: usize) -> Result<Option<Vec<ListedName>>> {
    let mut files = Vec::new();
    reader.visit(FOLDER, NameRange { beginning, after, limit: max_keys + 1 }, |file| files.push(file)).await?;
    let is_whole = files.len() <= max_keys;
    files.retain(|file| file.name == HINT || is_commit(file));
    files.sort_unstable_by(|a, b| a.name.cmp(&b.name));
    Ok(is_whole.then_some(files))
}

fn is_commit(file: &ListedName) -> bool {
    is_metadata_file(&file.name) && !file.name.contains('/') && !file.name.starts_with('.')
}

/// Returns the version number or file name in `version-hint.text`, or `None` if there is none.
async fn read_hint(reader: &MetadataReader) -> Result<Option<String>> {
    let hint = match reader.read(&reader.object(&format!("{}{FOLDER}/{HINT}", reader.location()))?).await {
        // `version-hint.text` may be missing briefly, because Hadoop's writer deletes the file before it writes the new one.
        Err(error) if error.kind == ErrorKind::NotFound => return Ok(None),
        hint => hint?,
    };
    let text = String::from_utf8_lossy(&hint.bytes);
    let name = text.trim_start_matches('\u{FEFF}').trim().rsplit('/').next();
    // Ignore an overlong name, because it would be kept in the cache and cannot be the name of a real file.
    Ok(name.filter(|name| name.len() <= 1_024).map(str::to_owned))
}
