//! The newest metadata file of a table that no catalog names.
//!
//! - With `version-hint.text`, it is the file that the hint names, or the last of those that follow it without a gap. Writers update the hint
//!   after their commit, and may fail to.
//! - Without, it is the file with the highest number, unless other files cast doubt on that.
//!
//! A writer that creates a table writes a file of number 0 before its catalog finds that the table exists. Such a file has
//! another UUID and no snapshot, and casts no doubt.
//!
//! A revalidation has to see all that a first open sees: any writer may commit next, in either naming, or convert the table to Delta.
//!
//! Tests: `ci/tests/test_warm_equals_fresh.py`.

use flightcache_object::{ListedName, ObjectRef};
use flightcache_proto::{Error, Result};
use futures::future::try_join;
use tokio::time::Instant;

use super::metadata::{MetadataFile, TableMetadata};
use super::{FORMAT, is_metadata_file};
use crate::delta;
use crate::versioned::{Cached, MetadataReader};

const HINT: &str = "version-hint.text";
/// Files outside the newest one's history that are read to see whether they are of another table or of a later commit.
const MAX_DOUBTS: usize = 8;

pub(super) struct Head {
    pub(super) asked_at: Instant,
    /// The newest metadata file and the hash of its bytes; `None` if the directory has none, or is read as Delta.
    pub(super) file: Option<(ObjectRef, u64)>,
    /// The metadata files and the hint. While a listing has the same, the newest file is the same.
    listed: Vec<ListedName>,
}

pub(super) async fn head(reader: &MetadataReader) -> Result<Cached<Head>> {
    reader.head(|head: &Head| head.asked_at, load).await
}

async fn load(reader: MetadataReader, before: Option<Cached<Head>>) -> Result<(Head, u64)> {
    let asked_at = Instant::now();
    let (mut listed, is_delta) = try_join(list(&reader), reader.has_files(delta::LOG)).await?;
    if is_delta {
        listed.clear();
    }
    let file = match before.filter(|before| before.listed == listed && listed.iter().all(|file| file.version.is_some())) {
        Some(before) => before.file.clone(),
        None => newest(&reader, &listed).await?,
    };
    let bytes = listed.iter().map(|file| 160 + file.name.len() as u64).sum();
    Ok((Head { asked_at, file, listed }, bytes))
}

async fn list(reader: &MetadataReader) -> Result<Vec<ListedName>> {
    let mut listed = reader.list("metadata", "", "").await?;
    listed.retain(|file| {
        file.name == HINT || is_metadata_file(&file.name) && !file.name.contains('/') && !file.name.starts_with('.')
    });
    Ok(listed)
}

async fn newest(reader: &MetadataReader, listed: &[ListedName]) -> Result<Option<(ObjectRef, u64)>> {
    let files: Vec<&ListedName> = listed.iter().filter(|file| file.name != HINT).collect();
    let Some(highest) = files.iter().copied().max_by_key(|file| number(&file.name)) else { return Ok(None) };
    let hinted = if files.len() < listed.len() { hinted(reader, &files).await? } else { None };
    let chosen = match hinted {
        Some(hinted) => hinted,
        None if is_of_creation(highest) && files.len() > 1 => first_created(reader, &files).await?.unwrap_or(highest),
        None => highest,
    };
    let (object, file) = read(reader, chosen, false).await?;
    if hinted.is_none() {
        check_unambiguous(reader, &files, chosen, &file.metadata).await?;
    }
    Ok(Some((object, file.metadata.hash)))
}

/// The file of a table without commits, among those of later attempts to create it. A table may be created with rows.
async fn first_created<'a>(reader: &MetadataReader, files: &[&'a ListedName]) -> Result<Option<&'a ListedName>> {
    let mut created: Vec<&ListedName> = files.iter().copied().filter(|file| is_of_creation(file)).collect();
    created.sort_by_key(|file| file.modified_ms);
    let mut ranked = Vec::new();
    for listed in created.into_iter().take(MAX_DOUBTS) {
        let (_, file) = read(reader, listed, true).await?;
        ranked.push(((!file.metadata.has_snapshots(), file.metadata.last_updated_ms), listed));
    }
    Ok(ranked.into_iter().min_by_key(|(rank, _)| *rank).map(|(_, listed)| listed))
}

async fn read(reader: &MetadataReader, listed: &ListedName, may_be_cached: bool) -> Result<(ObjectRef, Cached<MetadataFile>)> {
    let object = reader.object(&format!("{}metadata/{}", reader.location(), listed.name))?;
    let is_listed = |file: &MetadataFile| may_be_cached && file.version.is_some() && file.version == listed.version;
    let file = MetadataFile::get(reader, &object, is_listed).await?;
    Ok((object, file))
}

/// The file that the hint leads to; `None` if it names no one file of the listing, or if two files follow that one.
async fn hinted<'a>(reader: &MetadataReader, files: &[&'a ListedName]) -> Result<Option<&'a ListedName>> {
    let object = reader.object(&format!("{}metadata/{HINT}", reader.location()))?;
    let hint = match reader.read(&object).await {
        // Hadoop's writer deletes the hint before it writes the next.
        Err(error) if error.kind == flightcache_proto::ErrorKind::NotFound => return Ok(None),
        hint => hint?,
    };
    let hint = String::from_utf8_lossy(&hint.bytes);
    let hint = hint.trim_start_matches('\u{FEFF}').trim();
    let matching = |is_it: &dyn Fn(&str) -> bool| files.iter().copied().filter(|file| is_it(&file.name)).collect::<Vec<_>>();
    let name = hint.rsplit('/').next().unwrap_or_default();
    let mut found = match hint.parse::<u64>() {
        Ok(version) => matching(&|file| number(file) == Some(version)),
        Err(_) => matching(&|file| file == name || file.split('.').next() == Some(name)),
    };
    while let [last] = found[..] {
        let next = number(&last.name).and_then(|version| version.checked_add(1));
        found = matching(&|file| next.is_some() && number(file) == next);
        if found.is_empty() {
            return Ok(Some(last));
        }
    }
    Ok(None)
}

/// Fails if another file has the same number, is of another table, or was committed later.
async fn check_unambiguous(
    reader: &MetadataReader,
    files: &[&ListedName],
    highest: &ListedName,
    newest: &TableMetadata,
) -> Result<()> {
    let ambiguous = |other: &ListedName| {
        Error::invalid(format!(
            "{}: the {FORMAT} table's newest metadata is ambiguous: {} or {}. Name the metadata file, or read the table through its catalog",
            reader.location(),
            highest.name,
            other.name
        ))
    };
    let mut strays: Vec<&ListedName> =
        files.iter().copied().filter(|file| file.name != highest.name && !newest.earlier_files.contains(&file.name)).collect();
    let is_rival = |file: &&&ListedName| number(&file.name).is_none_or(|own| own > 0 && Some(own) == number(&highest.name));
    if let Some(other) = strays.iter().find(is_rival) {
        return Err(ambiguous(other));
    }
    // The history lists only the last files, so most strays are just older. Those that were written last would be the ones that are not.
    strays.sort_by_key(|file| std::cmp::Reverse(file.modified_ms));
    let is_doubt = |(at, file): &(usize, &ListedName)| *at == 0 || file.modified_ms >= highest.modified_ms;
    // A job may try to create its table at each run. Those files must not crowd out the others.
    let (created, committed): (Vec<_>, Vec<_>) = strays.into_iter().partition(|file| is_of_creation(file));
    let mut doubts = Vec::new();
    for strays in [committed, created] {
        doubts.extend(strays.into_iter().enumerate().filter(is_doubt).take(MAX_DOUBTS));
    }
    for (_, other) in doubts {
        let (_, file) = read(reader, other, true).await?;
        if is_of_creation(other) && !file.metadata.has_snapshots() {
            continue;
        }
        if is_of_creation(highest) || file.metadata.uuid != newest.uuid || file.metadata.last_updated_ms > newest.last_updated_ms
        {
            return Err(ambiguous(other));
        }
    }
    Ok(())
}

fn is_of_creation(file: &ListedName) -> bool {
    number(&file.name) == Some(0)
}

/// The number of `v7.metadata.json` or `00007-….metadata.json`.
fn number(name: &str) -> Option<u64> {
    name.strip_prefix('v').unwrap_or(name).split(['.', '-']).next()?.parse().ok()
}
