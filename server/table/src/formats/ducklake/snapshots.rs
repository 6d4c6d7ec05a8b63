//! Finds snapshots by their time, and finds out what the commits between two snapshots did to a table.

use std::hash::{Hash as _, Hasher as _};

use flightcache_proto::{Error, ErrorKind, Result};
use xxhash_rust::xxh3::Xxh3Default;

use super::FoundTable;
use super::head::Head;
use super::lake::{Reading, damaged};
use crate::formats::versioned::{MetadataReader, TableVersion};

/// Maximum number of commits whose changes are read. After more commits, the table is read again instead.
const MAX_COMMITS: i64 = 100_000;

/// The effect of commits on one table. The variants are ordered, and several commits have the greatest of their effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    Nothing,
    /// Rows were added to the catalog's tables, and no row was changed or removed.
    Inserts,
    /// Any of the table's rows in the catalog may have changed, even those of earlier snapshots.
    Other,
}

/// Returns what happened to the table with the id `table` between two heads.
pub(super) async fn effect_since(reading: &mut Reading, table: i64, before: &Head, now: &Head) -> Result<Effect> {
    let commits = now.snapshot.saturating_sub(before.snapshot);
    if before.lineage != now.lineage || !(0..=MAX_COMMITS).contains(&commits) {
        return Ok(Effect::Other);
    }
    // The earlier snapshot may have expired, or a restored catalog may have given its id to another commit.
    if first_from(reading, before.snapshot, before.snapshot).await? != Some((before.snapshot, before.committed_at_us)) {
        return Ok(Effect::Other);
    }
    let between = format!("WHERE snapshot_id > {} AND snapshot_id <= {}", before.snapshot, now.snapshot);
    let rows = reading.select("changes_made", "snapshot_changes", &between).await?;
    if rows.len() as i64 != commits {
        return Ok(Effect::Other);
    }
    let effects = rows.into_iter().map(|mut row| effect(&row.optional_text().unwrap_or_default(), table));
    Ok(effects.max().unwrap_or(Effect::Nothing))
}

/// Parses one commit's changes, such as `created_table:"main"."a,b",inserted_into_table:7`. Writers use words that the
/// specification lacks, so any unknown change that may concern the table counts as [`Effect::Other`].
fn effect(changes: &str, table: i64) -> Effect {
    let mut is_quoted = false;
    let changes = changes.split(|character: char| {
        is_quoted ^= character == '"';
        character == ',' && !is_quoted
    });
    let of_change = |change: &str| {
        let (word, subject) = change.split_once(':').unwrap_or((change, ""));
        match subject.parse::<i64>() {
            Ok(id) if id != table => Effect::Nothing,
            Ok(_) if matches!(word, "inserted_into_table" | "inlined_insert") => Effect::Inserts,
            Err(_) if word.starts_with("created_") => Effect::Nothing,
            _ => Effect::Other,
        }
    };
    changes.map(of_change).max().unwrap_or(Effect::Other)
}

/// Returns the id and the time of the first snapshot between `from` and `to`, both inclusive.
pub(super) async fn first_from(reading: &mut Reading, from: i64, to: i64) -> Result<Option<(i64, Option<i64>)>> {
    let columns = format!("snapshot_id, {}", reading.lake.snapshot_time());
    let rest = format!("WHERE snapshot_id >= {from} AND snapshot_id <= {to} ORDER BY snapshot_id LIMIT 1");
    let Some(mut row) = reading.select(&columns, "snapshot", &rest).await?.pop() else { return Ok(None) };
    Ok(Some((row.integer()?, row.time_us())))
}

/// Returns the first snapshot at which a table has its name, and the later ones that may have changed the table.
pub(super) async fn versions(found: &FoundTable, max_bytes: u64) -> Result<Vec<TableVersion>> {
    let mut reading = found.lake.begin(max_bytes).await?;
    let columns = format!("snapshot_id, {}, changes_made", found.lake.snapshot_time());
    let (changes, first, last) = (found.lake.table("snapshot_changes"), found.table.begin, found.directory.head.snapshot);
    let rest =
        format!("LEFT JOIN {changes} USING (snapshot_id) WHERE snapshot_id >= {first} AND snapshot_id <= {last} ORDER BY 1");
    let mut versions = Vec::new();
    for mut row in reading.select(&columns, "snapshot", &rest).await? {
        let (version, committed_at_ms) = (row.integer()?, row.time_us().map(|time_us| time_us.div_euclid(1_000)));
        if versions.is_empty() || effect(&row.optional_text().unwrap_or_default(), found.table.id) != Effect::Nothing {
            versions.push(TableVersion { version, committed_at_ms, is_current: false });
        }
    }
    reading.transaction.finish().await;
    if let Some(last) = versions.last_mut() {
        last.is_current = true;
    }
    Ok(versions)
}

/// Returns the snapshot that was the newest at a time, in microseconds since 1970.
pub(crate) async fn snapshot_at(reader: &MetadataReader, found: &FoundTable, time_us: i64) -> Result<i64> {
    let head = &found.directory.head;
    if head.committed_at_us.is_some_and(|committed_at_us| committed_at_us <= time_us) {
        return Ok(head.snapshot);
    }
    let mut hasher = Xxh3Default::new();
    (&found.lake.name, head, time_us).hash(&mut hasher);
    let found = found.clone();
    let load = |reader: MetadataReader| async move {
        let searched = search(&found, time_us, reader.max_bytes()).await;
        let snapshot = searched.map_err(|error| found.lake.named_in(&error))?.ok_or_else(|| {
            let cause = "the DuckLake has no snapshot of that time: it has expired, or the lake is younger";
            Error::new(ErrorKind::NotFound, format!("{}: {cause}", found.table.name))
        })?;
        Ok((snapshot, 8))
    };
    let snapshot = reader.cached::<i64, _>(reader.location(), &format!("ducklake time {}", hasher.finish()), load).await?;
    Ok(*snapshot)
}

/// Bisects the snapshots' ids, because the catalog has no index on their times.
async fn search(found: &FoundTable, time_us: i64, max_bytes: u64) -> Result<Option<i64>> {
    let mut reading = found.lake.begin(max_bytes).await?;
    let mut low = 0;
    let mut high = found.directory.head.snapshot;
    let mut last_before = None;
    let mut first_after = None;
    while low <= high {
        let middle = i64::midpoint(low, high);
        match first_from(&mut reading, middle, high).await? {
            Some((_, None)) => return Err(damaged("a snapshot has no valid time")),
            Some((id, Some(committed_at_us))) if committed_at_us <= time_us => {
                last_before = Some((id, committed_at_us));
                low = id.saturating_add(1);
            }
            later => {
                first_after = later.map(|(id, _)| id).or(first_after);
                high = middle - 1;
            }
        }
    }
    reading.transaction.finish().await;
    // If the following snapshot has expired, that one may have been the newest at the time.
    let is_certain = |&(id, committed_at_us): &(i64, i64)| committed_at_us == time_us || first_after == Some(id + 1);
    Ok(last_before.filter(is_certain).map(|(id, _)| id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_changes_spare_a_table_its_reload() {
        for (changes, expected) in [
            ("inserted_into_table:70,merge_adjacent:8", Effect::Nothing),
            (r#"created_table:"main"."a,deleted_from_table:7,""b""""#, Effect::Nothing),
            (r#"created_schema:"s",inlined_insert:7"#, Effect::Inserts),
            ("inserted_into_table:7,inlined_delete:7", Effect::Other),
            ("inline_flush:7", Effect::Other),
            ("a_future_word:7", Effect::Other),
            ("a_future_word", Effect::Other),
            ("", Effect::Other),
        ] {
            assert_eq!(effect(changes, 7), expected, "{changes}");
        }
    }
}
