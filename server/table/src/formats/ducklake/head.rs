//! The one statement that shows whether anything in a catalog has changed.

use flightcache_base::telemetry::log::excerpt;
use flightcache_proto::{Error, ErrorKind, Result};

use super::lake::{Cells, Lake, Reading, damaged};

/// The summary of a catalog's state. Every commit, expiry and migration changes it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Head {
    pub(super) lineage: Lineage,
    /// The id of the newest snapshot.
    pub(super) snapshot: i64,
    pub(super) committed_at_us: Option<i64>,
    pub(super) schema_version: i64,
    /// The number of snapshots. An expiry changes nothing else.
    pub(super) snapshots: i64,
}

/// The part of a [`Head`] that commits leave alone. If it changes, nothing that was read before is reused.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Lineage {
    pub(super) version: Version,
    /// The URL of the folder that holds the data, which ends in `/`.
    pub(super) data_url: String,
    /// The UUID of the oldest schema, which distinguishes a catalog from an earlier one in the same database.
    first_schema: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Version {
    V1_0,
    V1_1,
}

impl Head {
    /// Returns the catalog's head, and whether the catalog still has the names and locations that it had at `before`.
    pub(super) async fn check(lake: &Lake, before: Option<&Self>) -> Result<(Self, bool)> {
        let sql = statement(lake, before.map_or(-1, |before| before.snapshot));
        let rows = lake.database.query(&sql).await.map_err(|error| match error.kind {
            ErrorKind::Changed => Error::invalid(format!(
                "the database has no DuckLake of version 1.0 or 1.1 ({error}). If its tables are in another schema, set metadata_schema"
            )),
            _ => error,
        })?;
        let mut row = rows.into_iter().next().map(Cells::new);
        let head = Self::parse(lake, row.as_mut())?;
        let has_names = before.is_some_and(|before| {
            head.lineage == before.lineage
                && head.schema_version == before.schema_version
                // An expiry may have removed former names.
                && head.snapshots - before.snapshots == head.snapshot.saturating_sub(before.snapshot)
                // A catalog that was restored from a backup may have reached the same numbers by other commits.
                && row.and_then(|mut row| row.time_us()) == before.committed_at_us
        });
        Ok((head, has_names))
    }

    pub(super) async fn read(reading: &mut Reading) -> Result<Self> {
        let mut rows = reading.query(&statement(&reading.lake, -1)).await?;
        Self::parse(&reading.lake, rows.first_mut())
    }

    fn parse(lake: &Lake, row: Option<&mut Cells>) -> Result<Self> {
        let unsupported = |message: String| Error::new(ErrorKind::Unsupported, message);
        let row = row.ok_or_else(|| damaged("the catalog has no snapshot"))?;
        let version = match row.optional_text().unwrap_or_default().as_str() {
            "1.0" => Version::V1_0,
            "1.1" => Version::V1_1,
            other => {
                return Err(unsupported(format!("DuckLake version {:?} is not supported, only 1.0 and 1.1 are", excerpt(other))));
            }
        };
        if row.integer()? > 0 {
            return Err(unsupported("the DuckLake is encrypted, and encrypted tables are not supported".to_owned()));
        }
        let stated_path = row.optional_text();
        let data_path = lake.data_path.clone().or(stated_path).ok_or_else(|| damaged("it has no data path; set data_path"))?;
        let data_url = lake.folder("", &data_path, false);
        if !data_url.contains("://") {
            return Err(Error::invalid(format!("the DuckLake's data path {:?} is relative: set data_path", excerpt(&data_path))));
        }
        Ok(Self {
            lineage: Lineage { version, data_url, first_schema: row.optional_text() },
            snapshot: row.integer()?,
            committed_at_us: row.time_us(),
            schema_version: row.integer()?,
            snapshots: row.integer()?,
        })
    }
}

/// Returns the statement that selects the head, followed by the time of the snapshot `earlier`.
fn statement(lake: &Lake, earlier: i64) -> String {
    let metadata = lake.table("metadata");
    let snapshots = lake.table("snapshot");
    let time = lake.snapshot_time();
    let setting = |key: &str| format!("(SELECT max(\"value\") FROM {metadata} WHERE \"key\" = '{key}' AND scope IS NULL)");
    format!(
        "SELECT {}, (SELECT count(*) FROM {metadata} WHERE \"key\" = 'encrypted' AND lower(\"value\") = 'true'), {}, \
         (SELECT CAST(schema_uuid AS TEXT) FROM {} ORDER BY schema_id LIMIT 1), \
         snapshot_id, {time}, schema_version, (SELECT count(*) FROM {snapshots}), \
         (SELECT {time} FROM {snapshots} WHERE snapshot_id = {earlier}) \
         FROM {snapshots} ORDER BY snapshot_id DESC LIMIT 1",
        setting("version"),
        setting("data_path"),
        lake.table("schema"),
    )
}
