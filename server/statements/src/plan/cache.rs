//! The plan caches. Their entries hold no open tables and no rows, so all callers share them.

use std::hash::Hash;
use std::sync::Arc;

use flightcache_base::opaque::Opaque;
use flightcache_guard::exempt;
use lru::LruCache;
use parking_lot::Mutex;
use prost::Message as _;

use super::analysed::{AnalysedStatement, plan_bytes};
use super::files::NeedsKey;
use crate::request::StatementRequest;
use crate::resolve::{FileChoice, UsedViews};

/// Maximum estimated bytes of all entries of one cache. `MAX_STATEMENT_BYTES` is the maximum for a single entry.
const MAX_BYTES: usize = 32 << 20;
pub(super) const MAX_STATEMENT_BYTES: usize = 8 << 20;
/// Maximum bytes of an encoded statement or a predicate that is used as a cache key. Larger statements bypass the cache.
const MAX_HANDLE_BYTES: usize = 64 << 10;

/// The statement's text, its encoded parameters and predicate, and the session's planning context.
type Key = (String, [Option<Vec<u8>>; 2], String);

/// A statement, and the views that are inlined in it.
#[derive(Clone)]
pub(crate) struct CachedStatement {
    pub(super) analysed: Arc<AnalysedStatement>,
    pub(super) views: Arc<UsedViews>,
    /// Whether unqualified names were resolved in `public` alone, rather than along a search path.
    pub(super) has_default_scope: bool,
    pub(super) files: FileChoice,
    /// Hashes of the inputs that determined the file selection in `files`. If they change, the files must be selected again.
    pub(super) needs_key: Option<NeedsKey>,
}

impl CachedStatement {
    pub(super) fn weight_bytes(&self) -> usize {
        let view_bytes: usize = self.views.values().map(|view| view.text.len()).sum();
        plan_bytes(&self.analysed.plan) + view_bytes + self.files.weight_bytes()
    }
}

/// An LRU cache of at most [`MAX_BYTES`]. The lock guards map operations only, and is taken within `exempt`, so that a statement
/// cannot be stopped while holding it.
pub(super) struct PlanCache<K, V>(Opaque<Mutex<Entries<K, V>>>);

struct Entries<K, V> {
    values: LruCache<K, (V, usize)>,
    bytes: usize,
}

impl<K: Hash + Eq + Send + 'static, V: Send + 'static> Default for PlanCache<K, V> {
    fn default() -> Self {
        Self(Opaque::new(Mutex::new(Entries { values: LruCache::unbounded(), bytes: 0 })))
    }
}

impl<K: Hash + Eq + 'static, V: Clone + 'static> PlanCache<K, V> {
    pub(super) fn get(&self, key: &K) -> Option<V> {
        exempt(|| self.0.lock().values.get(key).map(|(value, _)| value.clone()))
    }

    /// Inserts an entry whose key and value together take `bytes`, unless that exceeds `MAX_STATEMENT_BYTES`.
    pub(super) fn put(&self, key: K, value: V, bytes: usize) {
        if bytes > MAX_STATEMENT_BYTES {
            return;
        }
        exempt(|| {
            // Removed plans are dropped after the lock is released.
            let mut removed = Vec::new();
            let mut entries = self.0.lock();
            removed.extend(entries.values.push(key, (value, bytes)));
            entries.bytes = entries.bytes + bytes - removed.first().map_or(0, |(_, (_, replaced))| *replaced);
            while entries.bytes > MAX_BYTES
                && let Some(oldest) = entries.values.pop_lru()
            {
                entries.bytes -= oldest.1.1;
                removed.push(oldest);
            }
        });
    }
}

/// The most recently analysed statements, by text, parameters and session context.
#[derive(Default)]
pub(super) struct StatementCache(PlanCache<Key, CachedStatement>);

impl StatementCache {
    pub(super) fn get(&self, request: &StatementRequest, context: &str) -> Option<CachedStatement> {
        self.0.get(&key(request, context)?)
    }

    pub(super) fn keep(&self, request: &StatementRequest, context: &str, statement: CachedStatement) {
        let Some(key) = key(request, context) else { return };
        // Count the text and the parameters several times, because the entry's result cache key holds another, less compact copy
        // of them.
        let value_bytes: usize = key.1.iter().flatten().map(Vec::len).sum();
        let bytes = statement.weight_bytes() + 8 * request.handle.encoded_len() + 2 * value_bytes;
        self.0.put(key, statement, bytes);
    }
}

fn key(request: &StatementRequest, context: &str) -> Option<Key> {
    let values = (request.handle.encoded_len() <= MAX_HANDLE_BYTES).then(|| request.encoded_values())?;
    let is_small = values.iter().flatten().all(|bytes| bytes.len() <= MAX_HANDLE_BYTES);
    is_small.then(|| (request.handle.sql.clone(), values, context.to_owned()))
}
