//! The names of tables and views, which are configured in the settings or created at run time. Each name maps to the text of a
//! `TableDefinition` or a [`ViewDefinition`].
//!
//! Created names are a last-writer-wins map (`records.rs`), which replicates to all nodes of a cluster and is stored in the data
//! directory (`file.rs`). Scratch datasets are tables too (`datasets.rs`), and so are the tables discovered in the sources
//! (`discovered.rs`). `rights.rs` decides which names a caller may see.

mod datasets;
mod discovered;
mod file;
mod records;
mod rights;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::path::Path;
use std::sync::Arc;

use flightcache_base::caller::Caller;
use flightcache_datafusion::identifiers::table_spelling;
use flightcache_proto::action::NamedTable;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_scratch::Scratch;
use tokio::sync::{Mutex, watch};

use self::datasets::Datasets;
pub use self::datasets::is_table_name;
use self::file::TableFile;
pub use self::records::{Erasure, History, MAX_ERASURES};
use self::records::{MAX_CREATED, Records, check_lengths};
pub use self::rights::is_in_own_schema;
use crate::definition::{ViewDefinition, name_in_schema};
use crate::discovery::Discovery;

/// The table and view names that a server knows. A configured name replaces a created name. Both hide a dataset of that name in any
/// letter case. All three hide a discovered table.
///
/// Readers take an immutable state from a `watch` channel, and never wait for the disk. The lock of `file` serializes changes: it
/// is held from copying the state until the changed copy is stored and published.
#[derive(Debug, Default)]
pub struct TableRegistry {
    configured: watch::Sender<Arc<BTreeMap<String, String>>>,
    created: watch::Sender<Arc<Records>>,
    datasets: Datasets,
    pub(super) discovery: Arc<Discovery>,
    /// The file that stores the created names, or `None` without a data directory. The lock is held across awaits, while a change
    /// is applied to a copy, synced and published. Readers never take the lock.
    file: Arc<Mutex<Option<TableFile>>>,
    /// The version of `created`.
    version: watch::Sender<u64>,
    /// The version that all other nodes have received.
    replicated: watch::Sender<u64>,
}

/// A table or view name with its definition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedDefinition {
    /// The name, as it was configured or created.
    pub name: String,
    /// The definition's text.
    pub text: String,
    /// Whether the name was created at run time, in which case other servers may not know it yet.
    pub is_created: bool,
}

/// Whether a name refers to a table or a view. Both share one namespace, but a statement about one kind never changes the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameKind {
    Table,
    View,
}

impl NameKind {
    /// Returns the kind that a definition's text defines.
    pub fn of(text: &str) -> Self {
        if ViewDefinition::is_view(text) { Self::View } else { Self::Table }
    }

    pub fn keyword(self) -> &'static str {
        match self {
            Self::Table => "TABLE",
            Self::View => "VIEW",
        }
    }
}

impl fmt::Display for NameKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.keyword().to_ascii_lowercase())
    }
}

/// The origin of a change, which decides what happens if the change cannot be written to disk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// A statement on this node. A change that cannot be written is discarded.
    Statement,
    /// Another node, which has already acknowledged the change. The change is applied anyway, and is written with the next
    /// change.
    Peer,
}

impl TableRegistry {
    pub(super) fn with_datasets(scratch: Option<Arc<Scratch>>) -> Self {
        Self { datasets: Datasets(scratch), ..Self::default() }
    }

    /// Waits, for at most a second, until this node has learned of the scratch datasets that were committed through other nodes.
    pub async fn catch_up(&self) {
        self.datasets.catch_up().await;
    }

    /// Replaces the configured names. Returns whether they changed.
    pub fn configure(&self, configured: BTreeMap<String, String>) -> bool {
        let configured = Arc::new(configured);
        self.configured.send_replace(Arc::clone(&configured)) != configured
    }

    /// Restores the created names from `directory`, and stores all later changes there. Call this before any change, with the
    /// directory locked.
    pub async fn keep_in(self: &Arc<Self>, directory: &Path) -> Result<()> {
        let mut file = self.file.lock().await;
        let directory = directory.to_owned();
        let (opened, records) = blocking(move || TableFile::open(&directory)).await?;
        *file = Some(opened);
        self.publish(records);
        drop(file);
        self.drop_hidden().await;
        Ok(())
    }

    /// Checks that the created names in `directory` can be read. This performs blocking I/O.
    pub fn check_file(directory: &Path) -> Result<()> {
        TableFile::open(directory).map(drop)
    }

    /// Drops the created tables and views whose names are configured. A failure to store that is logged, and retried later.
    pub async fn drop_hidden(self: &Arc<Self>) {
        let _ = self.change(Origin::Peer, |_| Ok(())).await;
    }

    pub fn is_configured(&self, name: &str) -> bool {
        self.configured().contains_key(name)
    }

    /// Returns whether a table or view was configured or created with this name, in any letter case.
    pub fn is_defined(&self, name: &str) -> bool {
        self.defined_names().contains(&name.to_lowercase())
    }

    /// Returns the configured and the created names, in lower case.
    fn defined_names(&self) -> HashSet<String> {
        let configured = self.configured();
        let created = self.created();
        configured.iter().chain(created.tables()).map(|(name, _)| name.to_lowercase()).collect()
    }

    /// Returns the definition with exactly this name, if the caller may see it.
    pub fn get(&self, name: &str, caller: &Caller) -> Option<NamedDefinition> {
        let named = self.visible(name, caller);
        if named.is_none() {
            caller.misses(name);
        }
        named
    }

    fn visible(&self, name: &str, caller: &Caller) -> Option<NamedDefinition> {
        let (text, is_created) = match (self.configured().get(name), self.created().text(name)) {
            (Some(text), _) => (text.clone(), false),
            (None, Some(text)) => (text.to_owned(), true),
            (None, None) => {
                let dataset = self.datasets.url(name).filter(|_| is_table_name(name, caller) && !self.is_defined(name));
                (dataset.or_else(|| self.discovered_url(name, caller))?, false)
            }
        };
        let named = NamedDefinition { name: name.to_owned(), text, is_created };
        self.may_see(name, &named.text, caller).then_some(named)
    }

    /// Returns the name of some view whose query refers to the table or view `name`.
    pub fn view_of(&self, name: &str) -> Option<String> {
        let created = self.created();
        let reads = |text: &str| ViewDefinition::parse(text).is_ok_and(|view| view.names.contains_key(name));
        created.tables().find(|(_, text)| reads(text)).map(|(view, _)| view.clone())
    }

    /// Returns all names that this node knows to have been created or dropped, in lower case.
    pub fn recorded_names(&self) -> HashSet<String> {
        self.created().names().map(|name| name.to_lowercase()).collect()
    }

    /// Returns the definition with exactly this name, or else with this name in another letter case. Only tables that the caller
    /// may read are considered. Fails if several other spellings match. A name in a writer's schema may be written `etl.orders`.
    pub fn find(&self, name: &str, caller: &Caller) -> Result<Option<NamedDefinition>> {
        if let Some(named) = self.get(name, caller) {
            return Ok(Some(named));
        }
        let spellings = self.spellings(name, caller);
        match (table_spelling(&spellings, name)?, name.split_once('.')) {
            (Some(spelling), _) => Ok(self.get(spelling, caller)),
            (None, Some((schema, table))) if !table.contains('.') && self.has_schema(schema, caller) => {
                self.find(&name_in_schema(schema, table), caller)
            }
            (None, _) => Ok(None),
        }
    }

    /// Returns the names that equal `name` in any letter case, among the tables that the caller may read.
    pub fn spellings(&self, name: &str, caller: &Caller) -> Vec<String> {
        let folded = name.to_lowercase();
        self.names_where(caller, Some(&folded), |name, _| name.to_lowercase() == folded)
    }

    /// Returns the names of the tables and views that the caller may read, in ascending order.
    pub fn names(&self, caller: &Caller) -> Vec<String> {
        self.names_where(caller, None, |_, _| true)
    }

    /// Returns the names of the views that the caller may read, in ascending order.
    pub fn view_names(&self, caller: &Caller) -> Vec<String> {
        self.names_where(caller, None, |_, text| ViewDefinition::is_view(text))
    }

    /// Returns the visible names for which `is_wanted(name, text)` holds, in ascending order. Of the automatically discovered
    /// tables, only the one named `only` is considered or, if `only` is `None`, all that appear in table lists.
    fn names_where(&self, caller: &Caller, only: Option<&str>, is_wanted: impl Fn(&str, &str) -> bool) -> Vec<String> {
        let configured = self.configured();
        let created = self.created();
        let mut datasets = self.datasets.tables(caller);
        let discovered = self.discovery.names();
        let mut taken = HashSet::new();
        if !datasets.is_empty() || !discovered.is_empty() {
            taken = self.defined_names();
            datasets.retain(|(name, _)| !taken.contains(&name.to_lowercase()));
            taken.extend(datasets.iter().map(|(name, _)| name.to_lowercase()));
        }
        let visible = created.tables().filter(|(name, _)| !configured.contains_key(*name));
        let all = configured.iter().chain(visible).chain(datasets.iter().map(|(name, url)| (name, url)));
        let listed = discovered.iter().take_while(|_| only.is_none()).filter(|(_, table)| table.verdict.is_listed());
        let found = listed.chain(only.and_then(|name| discovered.get_key_value(name))).filter(|(name, _)| !taken.contains(*name));
        let all = all.chain(found.map(|(name, table)| (name, &table.url)));
        let wanted = all.filter(|(name, text)| is_wanted(name, text) && self.may_see(name, text, caller));
        let mut names: Vec<String> = wanted.map(|(name, _)| name.clone()).collect();
        names.sort_unstable();
        names
    }

    /// Creates a name for the definition `text`. Repeating an identical creation succeeds, because a request may be retried.
    pub async fn create(self: &Arc<Self>, name: &str, text: &str, if_not_exists: bool, or_replace: bool) -> Result<()> {
        check_lengths(name, Some(text))?;
        let exists = |known: &str| {
            Err(Error::invalid(match (NameKind::of(known), NameKind::of(text)) {
                (NameKind::Table, NameKind::Table) => format!("table {name:?} exists already: it is {known}"),
                (NameKind::View, NameKind::View) => format!("view {name:?} exists already: write CREATE OR REPLACE VIEW"),
                (known, new) => format!("{known} {name:?} exists already, and a {new} cannot replace it"),
            }))
        };
        if let Some(known) = self.configured().get(name) {
            return if known == text || if_not_exists { Ok(()) } else { exists(known) };
        }
        if !self.is_defined(name)
            && !self.is_discovered(&name.to_lowercase(), &Caller::everybody())
            && let Some(dataset) = self.spellings(name, &Caller::everybody()).pop().or_else(|| self.datasets.url(name))
        {
            let message = format!("table {dataset:?} already exists, and holds written rows: drop it first");
            return if if_not_exists { Ok(()) } else { Err(Error::invalid(message)) };
        }
        let create = |records: &mut Records| {
            let text = &*ViewDefinition::replacing(records.text(name), text)?;
            match records.text(name) {
                Some(known) if known == text => return Ok(()),
                Some(known) if !or_replace || NameKind::of(known) != NameKind::of(text) => {
                    return if if_not_exists { Ok(()) } else { exists(known) };
                }
                None if records.count() >= MAX_CREATED => {
                    let message = format!("{MAX_CREATED} tables and views were created already; drop some");
                    return Err(Error::new(ErrorKind::ResourceExhausted, message));
                }
                _ => {}
            }
            records.define(name, text)
        };
        self.change(Origin::Statement, create).await
    }

    /// Drops a table or view that was created at run time. The letter case must match exactly. Otherwise a request could drop
    /// `orders`, and a retry of the same request could then drop `Orders`.
    pub async fn remove(self: &Arc<Self>, name: &str, kind: NameKind, if_exists: bool, caller: &Caller) -> Result<()> {
        if self.is_configured(name) {
            return Err(not_droppable(name));
        }
        let of_dataset =
            self.datasets.url(name).filter(|url| caller.may_read(url) && kind == NameKind::View).map(|_| NameKind::Table);
        let remove = |records: &mut Records| {
            match records.text(name).map(NameKind::of).or(of_dataset) {
                Some(known) if known == kind => records.undefine(name),
                Some(known) => {
                    return Err(Error::invalid(format!("{name:?} is a {known}, not a {kind}: write DROP {}", known.keyword())));
                }
                None if if_exists => {}
                None => return Err(self.unknown(name, kind, caller)),
            }
            Ok(())
        };
        self.change(Origin::Statement, remove).await
    }

    /// Returns the error for dropping a name that was not created with exactly this spelling.
    pub fn unknown(&self, name: &str, kind: NameKind, caller: &Caller) -> Error {
        match self.spellings(name, caller).first() {
            Some(other) if self.is_configured(other) => not_droppable(other),
            Some(other) if self.is_discovered(other, caller) => Error::invalid(format!(
                "table {:?} was discovered in a source, and disappears only when its files are deleted",
                other.replace('/', ".")
            )),
            Some(other) => {
                let message = format!("no {kind} {name:?}; to drop {other:?}, write its name in double quotes");
                Error::new(ErrorKind::NotFound, message)
            }
            None => Error::new(ErrorKind::NotFound, format!("no {kind} {name:?}")),
        }
    }

    /// Applies changes that another node sent.
    pub async fn take(self: &Arc<Self>, tables: &[NamedTable]) -> Result<()> {
        self.change(Origin::Peer, |records| records.take(tables)).await
    }

    /// Merges all of another node's records of created and dropped tables into this node's records.
    pub async fn merge(self: &Arc<Self>, history: &History) -> Result<()> {
        self.change(Origin::Peer, |records| records.merge(history)).await
    }

    pub fn history(&self) -> History {
        self.created().history()
    }

    /// Returns the records that changed after `version`, for replication to other nodes.
    pub fn since(&self, version: u64) -> Vec<NamedTable> {
        self.created().since(version)
    }

    /// Subscribes to the version of the created names, which increases with each change.
    pub fn version(&self) -> watch::Receiver<u64> {
        self.version.subscribe()
    }

    /// Subscribes to the latest version that all other nodes have received.
    pub fn replicated(&self) -> watch::Receiver<u64> {
        self.replicated.subscribe()
    }

    pub fn set_replicated(&self, version: u64) {
        self.replicated.send_replace(version);
    }

    async fn change(self: &Arc<Self>, origin: Origin, change: impl FnOnce(&mut Records) -> Result<()>) -> Result<()> {
        let mut file = Arc::clone(&self.file).lock_owned().await;
        let mut records = Records::clone(&self.created());
        change(&mut records)?;
        // A hidden view would return with its grants once its name is no longer configured.
        for name in self.configured().keys() {
            if records.text(name).is_some() {
                flightcache_base::log!(
                    warn,
                    name,
                    "a created table or view is dropped, because the configuration declares its name"
                );
                records.undefine(name);
            }
        }
        let registry = Arc::clone(self);
        // The task owns the lock and outlives a cancelled caller, so the file and the published state stay equal.
        blocking(move || {
            let stored = file.as_mut().map_or(Ok(()), |file| file.store(&records));
            if stored.is_ok() || origin == Origin::Peer {
                registry.publish(records);
            }
            stored
        })
        .await
    }

    /// Makes `records` visible to readers. The caller must hold the lock of `file`.
    fn publish(&self, records: Records) {
        let version = records.version();
        self.created.send_replace(Arc::new(records));
        self.version.send_if_modified(|known| std::mem::replace(known, version) != version);
    }

    pub(crate) fn configured(&self) -> Arc<BTreeMap<String, String>> {
        Arc::clone(&self.configured.borrow())
    }

    pub(crate) fn created(&self) -> Arc<Records> {
        Arc::clone(&self.created.borrow())
    }
}

fn not_droppable(name: &str) -> Error {
    Error::new(ErrorKind::Denied, format!("table {name:?} comes from the server's settings and cannot be dropped"))
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(|e| Error::internal(format!("storing the created tables: {e}")))?
}
