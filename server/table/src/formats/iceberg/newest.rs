//! Chooses the newest metadata file of a table that is not read through a catalog.
//!
//! A file such as `v7.metadata.json` is committed by its creation. A file such as `00007-<uuid>.metadata.json` is written before a
//! catalog commits it. It is read only if the hint names it, or if the source has `trust_newest_metadata`.
//!
//! - With `version-hint.text`, the newest file is the one that the hint names, or the last file whose number follows it without a
//!   gap. Writers update the hint after their commit, and may fail to do so.
//! - Without a hint, the newest file is the one with the highest number, unless other files make that choice ambiguous.
//!
//! A writer that creates a table writes a file of number 0 before its catalog finds that the table already exists. Such a file
//! has another UUID and no snapshot, and does not make the choice ambiguous.

use std::collections::HashMap;

use flightcache_object::{ListedName, ObjectRef, TRUST_NEWEST_OPTION};
use flightcache_proto::{Error, Result};

use super::FORMAT;
use super::metadata::{MetadataFile, TableMetadata};
use crate::formats::versioned::{Cached, MetadataReader};

/// Maximum number of unexplained Iceberg metadata files that are read. A file is unexplained if the metadata log of the newest
/// file does not mention it. Reading it shows whether it belongs to another table or to a later commit.
const MAX_DOUBTS: usize = 8;
/// Number of files that [`shorten`] keeps for each of its sort orders.
const KEPT_FILES: usize = 256;

#[derive(Clone)]
pub(super) struct Newest {
    pub(super) listed: ListedName,
    pub(super) object: ObjectRef,
    /// A hash of the file's bytes.
    pub(super) hash: u64,
    /// Whether `version-hint.text` led to this file, in which case other files cannot make the choice ambiguous.
    pub(super) is_hinted: bool,
}

/// Returns the newest of the metadata `files`, or `None` if there are no files.
pub(super) async fn choose(reader: &MetadataReader, files: &[ListedName], hint: Option<&str>) -> Result<Option<Newest>> {
    let is_trusted = reader.source().tables.trust_newest_metadata;
    let named =
        hint.map(|hint| named(hint, files)).filter(|named| !is_trusted && matches!(named[..], [only] if !is_sequential(only)));
    let hinted = named.as_ref().map(|named| named[0]).or_else(|| hinted(hint?, files));
    let files: Vec<&ListedName> = files.iter().collect();
    let Some(highest) = files.iter().copied().max_by_key(|file| number(&file.name)) else { return Ok(None) };
    let chosen = match hinted {
        Some(hinted) => hinted,
        None if is_of_creation(highest) && files.len() > 1 => first_created(reader, &files).await?.unwrap_or(highest),
        None => highest,
    };
    if !is_trusted && named.is_none() && !is_sequential(chosen) {
        return Err(Error::invalid(format!(
            "{0}: only the {FORMAT} table's catalog knows whether {1} was committed. Declare that catalog, or name the committed file \
             by its URL, such as {0}metadata/{1}. Or set {TRUST_NEWEST_OPTION} (--trust-newest-metadata) to read the newest file",
            reader.location(),
            chosen.name
        )));
    }
    let (object, file) = read(reader, chosen, false).await?;
    if hinted.is_none() {
        check_unambiguous(reader, &files, chosen, &file.metadata).await?;
    }
    Ok(Some(Newest { listed: chosen.clone(), object, hash: file.metadata.hash, is_hinted: hinted.is_some() }))
}

/// Discards the metadata files that [`choose`] would not inspect in a table without `version-hint.text`. Keeps the files without
/// a version number, the highest versions, the most recently written commits, and the oldest and newest files of version 0.
pub(super) fn shorten(files: &mut Vec<ListedName>) {
    type Order = fn(&ListedName) -> (bool, i128);
    let orders: [Order; 4] = [
        |file| number(&file.name).map_or((false, 0), |number| (true, -i128::from(number))),
        |file| (is_of_creation(file), -i128::from(file.modified_ms)),
        |file| (!is_of_creation(file), -i128::from(file.modified_ms)),
        |file| (!is_of_creation(file), file.modified_ms.into()),
    ];
    let mut rest = std::mem::take(files);
    for order in orders {
        rest.sort_by_cached_key(|file| (order(file), file.name.clone()));
        files.extend(rest.drain(..KEPT_FILES.min(rest.len())));
    }
}

/// Chooses among several metadata files of version 0, for a table without later commits. Returns the file that created the
/// table, as opposed to those left by later attempts to create it. A file with snapshots is preferred, because a table may be
/// created with rows.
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

/// Returns the newest metadata file, by starting at the file that `hint` (the content of `version-hint.text`) names and
/// following consecutive version numbers. Returns `None` if the hint does not match exactly one file, or if two files share one
/// of the later versions.
pub(super) fn hinted<'a>(hint: &str, files: &'a [ListedName]) -> Option<&'a ListedName> {
    let mut found = named(hint, files);
    let mut by_number: HashMap<u64, Vec<&ListedName>> = HashMap::new();
    for (number, file) in files.iter().filter_map(|file| Some((number(&file.name)?, file))) {
        by_number.entry(number).or_default().push(file);
    }
    while let [last] = found[..] {
        let Some(next) = number(&last.name).and_then(|number| by_number.remove(&number.checked_add(1)?)) else {
            return Some(last);
        };
        found = next;
    }
    None
}

/// Returns the files that a hint names, by their number or by their name.
fn named<'a>(hint: &str, files: &'a [ListedName]) -> Vec<&'a ListedName> {
    let is_named = |file: &&ListedName| match hint.parse::<u64>() {
        Ok(version) => number(&file.name) == Some(version),
        Err(_) => file.name == hint || file.name.split('.').next() == Some(hint),
    };
    files.iter().filter(is_named).collect()
}

fn is_sequential(file: &ListedName) -> bool {
    file.name.starts_with('v') && number(&file.name).is_some()
}

/// Fails if another file has the same number as `highest`, belongs to another table, or was committed later.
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
    // The metadata log lists only recent files, so most files that are missing from it are just older commits. Only the most
    // recently written of them could conflict.
    strays.sort_by_key(|file| std::cmp::Reverse(file.modified_ms));
    let is_doubt = |(at, file): &(usize, &ListedName)| *at == 0 || file.modified_ms >= highest.modified_ms;
    // Limit the metadata files of version 0 separately, so that they cannot crowd out real commits. A job that tries to create
    // its table on every run leaves many such files.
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

/// Returns the version number in a name such as `v7.metadata.json` or `00007-….metadata.json`.
pub(super) fn number(name: &str) -> Option<u64> {
    name.strip_prefix('v').unwrap_or(name).split(['.', '-']).next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(name: &str, modified_ms: i64) -> ListedName {
        ListedName { name: format!("{name}.metadata.json"), version: None, size: 1, modified_ms }
    }

    #[test]
    fn a_hint_leads_across_namings_up_to_a_gap() {
        let files = ["v99998", "99999-a", "100000-a", "v100002", "v7", "00008-a", "00008-b"].map(|name| file(name, 0));
        for hint in ["99998", "99999-a", "100000-a.metadata.json"] {
            assert_eq!(hinted(hint, &files), Some(&files[2]), "{hint}");
        }
        assert_eq!(["7", "8", "100001", ""].map(|hint| hinted(hint, &files)), [None; 4]);
    }

    #[test]
    fn a_shortened_history_keeps_the_highest_file_and_those_that_cast_doubt() {
        let needed =
            [file("v10000", 10_000), file("other", 5), file("00001-b", 20_000), file("00000-b", 9_000), file("00000-c", 0)];
        let others = (1..3_000).flat_map(|at| [file(&format!("v{at}"), at), file(&format!("00000-a{at}"), at)]);
        let mut files: Vec<_> = others.chain(needed.clone()).collect();
        shorten(&mut files);
        assert!(files.len() == 4 * KEPT_FILES && needed.iter().all(|file| files.contains(file)));
    }
}
