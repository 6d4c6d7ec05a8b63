//! One table at one snapshot. A cached state is brought up to date with as few rows of the catalog as its changes allow.

use std::hash::{Hash as _, Hasher as _};
use std::sync::Arc;

use flightcache_datafusion::schema::check_widths;
use flightcache_macros::async_impl;
use flightcache_object::{Observed, Subject, Validity};
use flightcache_proto::table::TableSummary;
use flightcache_proto::{Error, ErrorKind, Result};
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;
use xxhash_rust::xxh3::Xxh3Default;

use super::columns::{self, Column, ColumnHistory};
use super::deletes::FileDeletes;
use super::files::{File, Files};
use super::head::Head;
use super::inlined::{self, Inlined, InlinedFile};
use super::lake::{Reading, visible};
use super::snapshots::{self, Effect};
use super::{FoundTable, changed, statistics};
use crate::definition::{PinnedAt, PinnedState};
use crate::formats::versioned::{Cached, MetadataReader, Pruner, Selection, StateHeader, StatedRows, TableState, TableVersion};
use crate::snapshot::{DataFile, PartitionValues};

/// Estimated memory size of one version of a column, in bytes.
const COLUMN_BYTES: u64 = 768;

#[derive(Clone)]
pub(super) struct LakeState {
    header: Arc<StateHeader>,
    pub(super) found: FoundTable,
    /// The snapshot that was requested, or `None` for the newest.
    pub(super) as_of: Option<i64>,
    /// A hash of the data files and the inlined rows. Two states of one snapshot with the same layout differ only in how their
    /// deletes are stored.
    pub(super) layout: u64,
    /// The catalog's head in the transaction that read the state.
    pub(super) head: Head,
    pub(super) loaded_at: Instant,
    /// The newest snapshot at which the table was read whole. Later commits have only added rows to it.
    pub(super) appended_since: i64,
    /// When the catalog was last known to have that head. The lock guards this field only.
    confirmed_at: Arc<Mutex<Instant>>,
    pub(super) history: Arc<ColumnHistory>,
    columns: Arc<[Column]>,
    pub(super) files: Arc<Files>,
    inlined: Inlined,
    weight_bytes: u64,
}

/// Identifies a cached state of a table.
#[derive(Clone, Copy)]
pub(super) enum StateKey {
    Newest,
    /// The state that the newest one has replaced, which running statements may still name.
    Previous,
    At(i64),
}

impl StateKey {
    pub(super) fn of(as_of: Option<i64>) -> Self {
        as_of.map_or(Self::Newest, Self::At)
    }

    pub(super) fn label(self, found: &FoundTable) -> String {
        let which = match self {
            Self::Newest => "newest".to_owned(),
            Self::Previous => "previous".to_owned(),
            Self::At(snapshot) => snapshot.to_string(),
        };
        format!("ducklake {} {} {which}", found.lake.name, found.table.identity)
    }
}

impl LakeState {
    pub(super) fn id(&self) -> u64 {
        self.header.pinned.id
    }

    /// Returns a state that is at least as new as the directory of `found`. While the database is down, an older state is returned
    /// within the source's stale-if-error window.
    pub(super) async fn get(reader: &MetadataReader, found: &FoundTable, as_of: Option<i64>) -> Result<Cached<Self>> {
        let context = reader.context();
        let label = StateKey::of(as_of).label(found);
        let ttl = reader.source().freshness().listing_ttl();
        let validity = Validity::new(&context.changes, reader.location().into(), Observed::Contents, context.arrived_at, ttl);
        let cached = || {
            let state = reader.resident::<Self>(reader.location(), &label)?;
            let confirmed_at = state.confirmed_by(found);
            Some((state, confirmed_at))
        };
        let load = || {
            let reader = reader.clone();
            let found = found.clone();
            async move { Self::read_since(&reader, &found, as_of, found.asked_at).await }.boxed()
        };
        let origin = (&found.lake.origin, Subject::Metadata(label.as_str().into()));
        validity.since(found.asked_at).read(reader.source().revalidation(), origin, cached, load, &context.meter).await
    }

    /// Returns a state that the database has confirmed no earlier than `since`.
    pub(super) async fn read_since(
        reader: &MetadataReader,
        found: &FoundTable,
        as_of: Option<i64>,
        since: Instant,
    ) -> Result<Cached<Self>> {
        let load = |reader: MetadataReader, before: Option<Cached<Self>>| {
            let found = found.clone();
            async move {
                let state =
                    Self::read(&reader, &found, as_of, before.as_deref()).await.map_err(|error| found.lake.named_in(&error))?;
                if let Some(before) = before.filter(|before| as_of.is_none() && before.id() != state.id()) {
                    reader.put(reader.location(), &StateKey::Previous.label(&found), Self::clone(&before), before.weight_bytes);
                }
                let weight_bytes = state.weight_bytes;
                Ok((state, weight_bytes))
            }
        };
        let is_usable = |state: &Self| state.confirmed_by(found) >= since;
        reader.cached_if(reader.location(), &StateKey::of(as_of).label(found), is_usable, load).await
    }

    /// Returns when this state was last known to be right, which a directory with the same head confirms.
    fn confirmed_by(&self, found: &FoundTable) -> Instant {
        let mut confirmed_at = self.confirmed_at.lock();
        if self.head == found.directory.head {
            *confirmed_at = found.asked_at.max(*confirmed_at);
        }
        *confirmed_at
    }

    /// Reads a state in one transaction. `before` is an earlier state with the same `as_of`.
    async fn read(reader: &MetadataReader, found: &FoundTable, as_of: Option<i64>, before: Option<&Self>) -> Result<Self> {
        let table = &*found.table;
        let loaded_at = Instant::now();
        let confirmed_at = Arc::new(Mutex::new(loaded_at));
        let mut reading = found.lake.begin(reader.max_bytes()).await?;
        let head = Head::read(&mut reading).await?;
        if head.lineage != found.directory.head.lineage {
            return Err(changed(found));
        }
        let not_found = |what: String| Error::new(ErrorKind::NotFound, format!("{}: {what}", table.name));
        let (snapshot, committed_at_us) = match as_of {
            None => (head.snapshot, head.committed_at_us),
            Some(id) => snapshots::first_from(&mut reading, id, id)
                .await?
                .ok_or_else(|| not_found(format!("the DuckLake's snapshot {id} has expired or does not exist")))?,
        };
        let mut effect = match before {
            Some(before) => snapshots::effect_since(&mut reading, table.id, &before.head, &head).await?,
            None => Effect::Other,
        };
        let history = match before {
            Some(before) if effect != Effect::Other && before.head.schema_version == head.schema_version => {
                Arc::clone(&before.history)
            }
            _ => Arc::new(ColumnHistory::read(&mut reading, table.id).await?),
        };
        if before.is_some_and(|before| before.history != history) {
            effect = Effect::Other;
        }
        let before = before.filter(|_| effect != Effect::Other);
        if let Some(before) = before.filter(|_| effect == Effect::Nothing || as_of.is_some()) {
            reading.transaction.finish().await;
            return Ok(Self { found: found.clone(), head, loaded_at, confirmed_at, ..before.clone() });
        }
        let columns = history.at(snapshot)?;
        if columns.is_empty() {
            return Err(
                as_of.map_or_else(|| changed(found), |id| not_found(format!("the table does not exist at snapshot {id}")))
            );
        }
        let after = before.map_or(-1, |before| before.head.snapshot);
        let mut files = before.map_or_default(|before| Files::clone(&before.files));
        files.extend(&mut reading, table, after, snapshot).await?;
        let added = inlined::read(&mut reading, table.id, &history, after, snapshot).await?;
        let partitioning = match before {
            Some(before) => before.header.summary.partitioning.clone(),
            None => partitioning(&mut reading, table.id, snapshot, &columns).await?,
        };
        reading.transaction.finish().await;

        let inlined = before.map_or_default(|before| before.inlined.clone());
        let version = head.lineage.version;
        let encoder = reader.clone();
        let inlined = reader.parse(reader.location(), move || inlined.append(added, version, &encoder)).await?;
        let weight_bytes = files.weight_bytes() + inlined.weight_bytes() + history.len() as u64 * COLUMN_BYTES;
        reader.check_size(reader.location(), weight_bytes)?;
        let (schema, rules) = columns::schema(&columns, &inlined.unreadable);
        check_widths(&schema)?;
        let layout = layout(&files, &inlined);
        // The id leaves out the newest snapshot's number, so that a commit to another table keeps this table's cached results.
        let mut hasher = Xxh3Default::new();
        (table.identity, layout, as_of, &columns, &inlined.unreadable, &files.all).hash(&mut hasher);
        let at = PinnedAt::DuckLake { table: table.identity, snapshot, layout };
        let summary = TableSummary {
            format: "ducklake".to_owned(),
            location: table.location.clone(),
            snapshot: Some(snapshot.to_string()),
            committed_at_ms: committed_at_us.map(|time_us| time_us.div_euclid(1_000)),
            partitioning,
            ..TableSummary::default()
        };
        let header = StateHeader {
            pinned: PinnedState { id: hasher.finish().max(1), location: table.location.clone(), at },
            identity: table.identity,
            schema: Arc::new(schema),
            rules,
            partitions: Vec::new(),
            summary,
        };
        Ok(Self {
            appended_since: before.map_or(head.snapshot, |before| before.appended_since),
            header: Arc::new(header),
            found: found.clone(),
            as_of,
            layout,
            head,
            loaded_at,
            confirmed_at,
            history,
            columns: columns.into(),
            files: Arc::new(files),
            inlined,
            weight_bytes,
        })
    }

    fn data_file(&self, file: &Arc<File>, reader: &MetadataReader) -> Result<(DataFile, StatedRows)> {
        // Another program may overwrite a file and add it again, so its cached footer holds only for this entry of the catalog.
        let identity = self.header.identity.wrapping_add(2 * file.id.cast_unsigned());
        let values = PartitionValues::Stated(self.files.stated_values(file, &self.columns)?.into());
        let mut data_file = reader.data_file(identity, &file.url, file.size, values)?;
        let rows = file.stated_rows(self.as_of);
        if !rows.is_exact {
            let deletes = FileDeletes { reader: reader.clone(), identity, file: Arc::clone(file), as_of: self.as_of };
            data_file.deleted = Some(Arc::new(deletes));
        }
        Ok((data_file, rows))
    }

    fn inlined_file(&self, file: &InlinedFile, reader: &MetadataReader) -> DataFile {
        reader.file_of(self.header.identity, file.object.clone(), file.size, PartitionValues::Stated(Arc::default()))
    }
}

fn layout(files: &Files, inlined: &Inlined) -> u64 {
    let mut hasher = Xxh3Default::new();
    for url in files.all.iter().map(|file| &*file.url).chain(inlined.files.values().map(|file| file.object.url())) {
        url.hash(&mut hasher);
    }
    hasher.finish()
}

/// Returns how new files are partitioned. It is only shown to users: the files' statistics do the pruning.
async fn partitioning(reading: &mut Reading, table: i64, snapshot: i64, columns: &[Column]) -> Result<Vec<String>> {
    let rest = format!(
        "WHERE table_id = {table} AND partition_id IN (SELECT partition_id FROM {} WHERE table_id = {table} AND {}) \
         ORDER BY partition_key_index",
        reading.lake.table("partition_info"),
        visible(-1, snapshot)
    );
    let mut keys = Vec::new();
    for mut row in reading.select("column_id, \"transform\"", "partition_column", &rest).await? {
        let id = row.integer()?;
        let name = columns.iter().find(|column| column.id == id).map_or("?", |column| &column.name);
        keys.push(match row.optional_text().filter(|transform| transform != "identity") {
            Some(transform) => format!("{transform}({name})"),
            None => name.to_owned(),
        });
    }
    Ok(keys)
}

#[async_impl]
impl TableState for LakeState {
    async fn versions(&self, reader: &MetadataReader) -> Result<Vec<TableVersion>> {
        snapshots::versions(&self.found, reader.max_bytes()).await.map_err(|error| self.found.lake.named_in(&error))
    }

    fn header(&self) -> &StateHeader {
        &self.header
    }

    async fn select(&self, pruner: Option<&Pruner>, selection: &mut dyn Selection, reader: &MetadataReader) -> Result<()> {
        for at in statistics::kept(pruner, self, reader).await {
            if selection.is_full() {
                return Ok(());
            }
            let (file, rows) = self.data_file(&self.files.all[at], reader)?;
            selection.push(file, rows)?;
            tokio::task::coop::consume_budget().await;
        }
        for file in self.inlined.files.values() {
            if !selection.is_full() {
                let rows = StatedRows { stored: Some(file.rows.num_rows() as u64), max_deleted: 0, is_exact: true };
                selection.push(self.inlined_file(file, reader), rows)?;
            }
        }
        Ok(())
    }

    async fn find(
        &self,
        urls: &[&str],
        _: &(dyn Fn() -> Option<Arc<Pruner>> + Sync),
        reader: &MetadataReader,
    ) -> Result<Vec<DataFile>> {
        let find = |url: &&str| match self.files.find(url) {
            Some(file) => Some(self.data_file(file, reader).map(|(file, _)| file)),
            None => {
                self.inlined.files.values().find(|file| file.object.url() == *url).map(|file| Ok(self.inlined_file(file, reader)))
            }
        };
        urls.iter().map_while(find).collect()
    }
}
