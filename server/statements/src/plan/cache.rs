//! The statements that were analysed last, by their text, parameters and session. They hold no table and no rows, so all callers share them.

use std::sync::{Arc, Mutex};

use flightcache_base::opaque::Opaque;
use lru::LruCache;
use prost::Message as _;

use super::analysed::AnalysedStatement;
use super::files::NeedsKey;
use crate::lock;
use crate::request::StatementRequest;
use crate::resolve::{FileChoice, UsedViews};

/// Estimated bytes of all statements, and of one.
const MAX_BYTES: usize = 8 << 20;
const MAX_STATEMENT_BYTES: usize = 1 << 20;
/// Longer texts and parameters are not looked up.
const MAX_HANDLE_BYTES: usize = 64 << 10;

/// The text, the encoded values, and what the session adds to them.
type Key = (String, [Option<Vec<u8>>; 2], String);

/// A statement, and the views that are inlined in it.
#[derive(Clone)]
pub(crate) struct CachedStatement {
    pub(super) analysed: Arc<AnalysedStatement>,
    pub(super) views: Arc<UsedViews>,
    pub(super) files: FileChoice,
    /// What the needs of `files` were derived from.
    pub(super) needs_key: Option<NeedsKey>,
}

/// The lock guards map operations only.
pub(super) struct StatementCache(Opaque<Mutex<Entries>>);

struct Entries {
    statements: LruCache<Key, (CachedStatement, usize)>,
    bytes: usize,
}

impl Default for StatementCache {
    fn default() -> Self {
        Self(Opaque::new(Mutex::new(Entries { statements: LruCache::unbounded(), bytes: 0 })))
    }
}

impl StatementCache {
    pub(super) fn get(&self, request: &StatementRequest, context: &str) -> Option<CachedStatement> {
        flightcache_guard::exempt(|| {
            let key = key(request, context)?;
            lock(&self.0).statements.get(&key).map(|(statement, _)| statement.clone())
        })
    }

    /// Keeps a statement if other requests can use it, and it is small.
    pub(super) fn keep(&self, request: &StatementRequest, context: &str, statement: CachedStatement) {
        let Some(key) = key(request, context) else { return };
        // The key of its answer has the text and the parameters too, less densely.
        let value_bytes: usize = key.1.iter().flatten().map(Vec::len).sum();
        let view_bytes: usize = statement.views.values().map(|view| view.text.len()).sum();
        let bytes = statement.analysed.shared_bytes().map(|bytes| {
            bytes + 8 * request.handle.encoded_len() + 2 * value_bytes + view_bytes + statement.files.weight_bytes()
        });
        let Some(bytes) = bytes.filter(|&bytes| bytes <= MAX_STATEMENT_BYTES) else { return };
        // Plans are dropped after the lock.
        let mut removed = Vec::new();
        let mut entries = lock(&self.0);
        removed.extend(entries.statements.put(key, (statement, bytes)));
        entries.bytes = entries.bytes + bytes - removed.first().map_or(0, |(_, replaced)| *replaced);
        while entries.bytes > MAX_BYTES
            && let Some((_, oldest)) = entries.statements.pop_lru()
        {
            entries.bytes -= oldest.1;
            removed.push(oldest);
        }
    }
}

fn key(request: &StatementRequest, context: &str) -> Option<Key> {
    let values = (request.handle.encoded_len() <= MAX_HANDLE_BYTES).then(|| request.encoded_values())?;
    let is_small = values.iter().flatten().all(|bytes| bytes.len() <= MAX_HANDLE_BYTES);
    is_small.then(|| (request.handle.sql.clone(), values, context.to_owned()))
}
