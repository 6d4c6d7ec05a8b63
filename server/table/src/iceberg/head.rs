//! Which files of `metadata/` are listed to find the newest one. `newest.rs` chooses among them.
//!
//! A folder of few keys is listed whole, and so is any folder of a store that cannot list a range of names. A long history is
//! searched by number, because names do not sort by age:
//!
//! 1. The search begins at the last known file, which has to be unchanged, or else at the hint.
//! 2. It lists the *window* of that number in both namings. For 5042, that is `v50` after `v5042`, and `050` after `05042`.
//!    It goes on to the next window until a number is missing.
//! 3. Without a hint, it also looks for new files of the numbers 0 to 9. A table that is made beside a dropped one's files has those.
//!    And it lists some keys beyond the first window, which show a commit after a gap.
//! 4. On any doubt, the whole folder is listed. Only the files that decide are kept. Without a hint, a refresh casts doubt.
//!
//! Any writer may convert the table to Delta. No one key has to exist in a Delta log, so only a listing of `_delta_log/` shows that.
//!
//! Tests: `ci/tests/test_warm_equals_fresh.py`, `ci/tests/test_large_iceberg.py`.

use std::collections::HashSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use flightcache_object::{ListedName, NameRange, PAGE_KEYS};
use flightcache_proto::{ErrorKind, Result};
use futures::future::{join, try_join_all, try_join3};
use tokio::time::Instant;

use super::is_metadata_file;
use super::newest::{Newest, choose, hinted, number, shorten};
use crate::delta;
use crate::versioned::{Cached, MetadataReader};

const FOLDER: &str = "metadata";
const HINT: &str = "version-hint.text";
/// A folder of more keys takes more than one page to list, and has a long history.
const FEW_KEYS: usize = PAGE_KEYS - 1;
/// Maximum number of keys that are listed at once in a store that cannot list a range of names.
const MAX_UNORDERED_KEYS: usize = 500_000;
/// Number of keys that are listed from the last known number on, in each naming. They span about 200 numbers or more.
const KEYS_AHEAD: usize = 25;
/// So many files of the first numbers are remembered.
const MAX_FIRST_FILES: usize = 100;
/// A window has the numbers that differ in their last two digits only.
const WINDOW: u64 = 100;
/// A search that passes more windows, or finds more keys in one, is given up.
const MAX_WINDOWS: usize = 32;
const MAX_WINDOW_KEYS: usize = 999;
/// The listing of a whole folder is shortened at so many metadata files.
const MAX_HELD_FILES: usize = 4_096;
/// What the numbers 0 to 9 begin with in a catalog's naming.
const FIRST_NUMBERS: &str = "0000";
/// Without a hint, a longer time without commits casts doubt: they may lie beyond a gap, as in a copy that is updated now and then.
const MAX_QUIET: Duration = Duration::from_mins(10);

pub(super) struct Head {
    pub(super) asked_at: Instant,
    /// `None` if the directory has no metadata file, or is read as Delta.
    pub(super) newest: Option<Newest>,
    seen: Seen,
}

/// What the store showed beside the newest file.
enum Seen {
    /// The hash of all metadata files and the hint. While a listing has the same hash, the newest file is the same.
    All(u64),
    /// The hint of a long history, and the files of its first numbers that have been considered. The search last began
    /// without a known file at `began_at`.
    Part { hint: Option<String>, first: Vec<ListedName>, began_at: Instant },
}

type Found = (Option<Newest>, Seen);

pub(super) async fn get(reader: &MetadataReader) -> Result<Cached<Head>> {
    reader.head(|head: &Head| head.asked_at, load).await
}

async fn load(reader: MetadataReader, before: Option<Cached<Head>>) -> Result<(Head, u64)> {
    let asked_at = Instant::now();
    let mut is_delta = false;
    let log = reader.visit(delta::LOG, NameRange { limit: 1, ..NameRange::default() }, |_| is_delta = true);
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
            // Only the whole folder shows that a choice is ambiguous.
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

/// Searches a long history from the last known file on. `None` on any doubt.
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
    // A job may try to create its table at each run. Then the files of number 0 are as many as the commits, and are skipped.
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
        // The hint has led to the known file before. Its own file may lie before the window.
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

/// The metadata files from a number on, and the last number before a missing one. `None` if there are too many.
async fn windows(reader: &MetadataReader, start: u64, looks_ahead: bool) -> Result<Option<(Vec<ListedName>, u64)>> {
    let mut files = Vec::new();
    let mut numbers = HashSet::new();
    let mut last = start;
    // The numbers from `start` up to this one, which is excluded, have been listed.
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
        // `v1000` sorts before `v999`, so the keys ahead do not show it.
        let gains_digit = looks_ahead && from >= WINDOW && end.ilog10() > from.ilog10();
        if !numbers.contains(&last) || last + 1 < end && !gains_digit {
            return Ok(Some((files, last)));
        }
    }
    Ok(None)
}

/// Lists the metadata files from `name` to the end of its window. With `looks_ahead`, the same request also returns later files.
async fn window(reader: &MetadataReader, name: &str, looks_ahead: bool) -> Result<Option<Vec<ListedName>>> {
    let beginning = &name[..name.len() - 2];
    // The first window has all names that begin with `v`, and `v10` sorts before `v9`.
    if !looks_ahead || beginning == "v" {
        return list(reader, beginning, if beginning == "v" { "" } else { name }, MAX_WINDOW_KEYS).await;
    }
    for limit in [KEYS_AHEAD, PAGE_KEYS] {
        let mut keys = Vec::new();
        reader.visit(FOLDER, NameRange { beginning: "", after: name, limit }, |key| keys.push(key)).await?;
        if keys.get(limit - 1).is_none_or(|last| !last.name.starts_with(beginning)) {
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
    // A shortened listing has gaps of its own, at which a hint would stop.
    let newest = choose(reader, &files, hint.as_deref().filter(|_| is_whole)).await?;
    Ok((newest, Seen::Part { hint, first, began_at: Instant::now() }))
}

/// The metadata files and the hint among the keys with a beginning, sorted by name. `None` if there are more than `max_keys` keys.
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

/// The number or the file's name that the hint states.
async fn read_hint(reader: &MetadataReader) -> Result<Option<String>> {
    let hint = match reader.read(&reader.object(&format!("{}{FOLDER}/{HINT}", reader.location()))?).await {
        // Hadoop's writer deletes the hint before it writes the next.
        Err(error) if error.kind == ErrorKind::NotFound => return Ok(None),
        hint => hint?,
    };
    let text = String::from_utf8_lossy(&hint.bytes);
    let name = text.trim_start_matches('\u{FEFF}').trim().rsplit('/').next();
    // No file has a longer name, and the head keeps this one.
    Ok(name.filter(|name| name.len() <= 1_024).map(str::to_owned))
}
