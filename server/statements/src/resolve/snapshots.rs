//! The snapshots of a `REPEATABLE READ` transaction: each table stays as it was when a statement first read it.
//!
//! 1. The protocol handler gives all statements of the transaction one [`Snapshots`], through their caller.
//! 2. The first statement that runs on a table opens it as usual, and keeps its state.
//! 3. Every statement opens the kept state, with the rights that its caller has now. The statement fails with `Changed` if a
//!    file was overwritten or removed since, unless the cache still has the kept version. It also fails with `Changed` if a
//!    name now has another definition.
//!
//! Plans, cached results and the tasks of other nodes already name the versions that their statement has opened, so they need no
//! special handling.
//!
//! Tests: `ci/tests/test_repeatable_read.py`.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use flightcache_base::caller::Caller;
use flightcache_base::telemetry::meter::ScanMeter;
use flightcache_engine::describe::{OpenTable, Opener};
use flightcache_engine::engine::Engine;
use flightcache_guard::exempt;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_table::{KeptTable, NamedDefinition, ViewDefinition};
use parking_lot::Mutex;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

/// Limits the memory for the table snapshots of all transactions on a node. The limit is the cache's capacity plus its reserve,
/// divided by this number.
const CAPACITY_SHARE: u64 = 4;
/// Estimated fixed size in bytes of one retained table snapshot, excluding its strings and its file listing.
const ENTRY_BYTES: usize = 512;

/// The table snapshots of one transaction.
///
/// Clones share the snapshots. The protocol handler holds a clone for as long as a statement may need them.
#[derive(Clone)]
pub struct Snapshots {
    /// The table snapshots that the transaction has taken so far. The lock guards map operations only.
    kept: Arc<Mutex<Kept>>,
    is_planning: bool,
}

#[derive(Default)]
struct Kept {
    /// The retained snapshot of each table, by canonical table definition. The number identifies the request that took the
    /// snapshot, and is cleared once a second request uses it.
    tables: HashMap<String, (Arc<KeptTable>, Option<u64>)>,
    /// Maps each URL or serialized definition under which a table was opened to the table's key in `tables`.
    keys: HashMap<String, String>,
    /// The hash of each name's definition at the time when the transaction first used the name.
    names: HashMap<String, u128>,
    bytes: u64,
    node_bytes: Arc<AtomicU64>,
    max_node_bytes: u64,
}

impl Kept {
    fn charge(&mut self, text_bytes: usize, listing_bytes: u64) -> Result<()> {
        let bytes = (ENTRY_BYTES + text_bytes) as u64 + listing_bytes;
        let max_bytes = self.max_node_bytes;
        let add = |used: u64| Some(used + bytes).filter(|&used| used <= max_bytes);
        if self.node_bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, add).is_err() {
            let message =
                format!("the snapshots of open transactions may take {max_bytes} bytes: end some, or use READ COMMITTED");
            return Err(Error::new(ErrorKind::ResourceExhausted, message));
        }
        self.bytes += bytes;
        Ok(())
    }

    fn table(&mut self, key: &str, request: u64) -> Option<Arc<KeptTable>> {
        let (table, taken_by) = self.tables.get_mut(self.keys.get(key).map_or(key, String::as_str))?;
        taken_by.take_if(|taken_by| *taken_by != request);
        Some(Arc::clone(table))
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.node_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Snapshots {
    /// Creates the empty set of snapshots for a transaction.
    /// `node_bytes` counts the bytes that all transactions of the node keep.
    pub(crate) fn new(engine: &Engine, node_bytes: Arc<AtomicU64>) -> Self {
        let memory = engine.store().memory();
        let mut kept = Kept::default();
        kept.node_bytes = node_bytes;
        kept.max_node_bytes = memory.capacity_bytes().saturating_add(memory.reserve_bytes()) / CAPACITY_SHARE;
        Self { kept: Arc::new(Mutex::new(kept)), is_planning: false }
    }

    /// Attaches the snapshots to the caller of one statement.
    ///
    /// If `is_planning` is set, the statement takes no new snapshot, because its tables need not be fresh.
    pub fn give_to(&self, caller: Caller, is_planning: bool) -> Caller {
        // The reference is weak because a caller can outlive its transaction, for example in the list of slow requests.
        caller.with_snapshots(Arc::new((Arc::downgrade(&self.kept), is_planning)))
    }

    pub(crate) fn of(caller: &Caller) -> Option<Self> {
        let (kept, is_planning) = caller.snapshots::<(Weak<Mutex<Kept>>, bool)>()?;
        Some(Self { kept: kept.upgrade()?, is_planning: *is_planning })
    }

    /// Opens a table at the snapshot that the transaction has retained. Must run exempt from the statement's resource limits.
    pub(crate) async fn open(
        &self,
        opener: &Arc<Opener>,
        text: &str,
        arrived_at: Instant,
        caller: &Caller,
        meter: &Arc<ScanMeter>,
    ) -> Result<OpenTable> {
        let known = self.kept.lock().table(text, meter.number());
        if let Some(table) = known {
            return opener.reopen_table(table, arrived_at, caller, meter).await;
        }
        let open = opener.open_table(text, arrived_at, caller, meter).await?;
        let key = open.table().definition().to_string();
        let Some(table) = self.keep(text, &key, open.keep().await?, meter.number())? else { return Ok(open) };
        opener.reopen_table(table, arrived_at, caller, meter).await
    }

    /// Retains a table snapshot for the transaction, and returns the snapshot to use. If the same table was already retained
    /// under another URL or definition, the earlier snapshot is used.
    fn keep(&self, text: &str, key: &str, new: KeptTable, request: u64) -> Result<Option<Arc<KeptTable>>> {
        let mut kept = self.kept.lock();
        if !self.is_planning {
            let is_new = !kept.tables.contains_key(key);
            kept.charge(text.len() + 3 * key.len(), if is_new { new.listing_bytes() } else { 0 })?;
            kept.tables.entry(key.to_owned()).or_insert_with(|| (Arc::new(new), Some(request)));
            kept.keys.insert(text.to_owned(), key.to_owned());
        }
        Ok(kept.table(key, request))
    }

    /// Drops the transaction's table snapshots that only `request` has used, so that the request can restart on newer
    /// snapshots. This is safe because the request has not sent any rows yet.
    pub(crate) fn release(&self, request: u64) {
        exempt(|| {
            let mut kept = self.kept.lock();
            let released = kept.tables.extract_if(|_, (_, taken_by)| *taken_by == Some(request));
            let bytes: u64 = released.map(|(_, (table, _))| table.listing_bytes()).sum();
            kept.bytes -= bytes;
            kept.node_bytes.fetch_sub(bytes, Ordering::Relaxed);
        });
    }

    /// Fails with `Changed` if a name had another definition earlier in the transaction.
    ///
    /// The old definition is not used instead, because a view may have been replaced in order to hide more data.
    pub(crate) fn check_name(&self, NamedDefinition { name, text, .. }: &NamedDefinition) -> Result<()> {
        let without_grants = ViewDefinition::is_view(text).then(|| ViewDefinition::query_only(text)).transpose()?;
        let hash = xxh3_128(without_grants.as_ref().unwrap_or(text).as_bytes());
        exempt(|| {
            let mut kept = self.kept.lock();
            match kept.names.get(name) {
                Some(first) if *first == hash => Ok(()),
                Some(_) => {
                    Err(Error::new(ErrorKind::Changed, format!("{name:?} was replaced since the transaction first used it")))
                }
                None => kept.charge(name.len(), 0).map(|()| kept.names.extend([(name.clone(), hash)])),
            }
        })
    }
}
