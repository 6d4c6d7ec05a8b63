//! The keys of a hash join's build side as filters of the scans below its probe side.
//!
//! ```text
//!                  HashJoinExec
//!                 /            \
//!     CollectKeysExec           projections, aggregates, unions, other joins
//!           |      `--JoinFilter--.       |
//!       build side                 `--> scans, which wait for the keys and send them as hints
//! ```
//!
//! Reading order: `route.rs` (the rule: which scans a key may filter), `columns.rs` (how a column passes an operator), `collect.rs` (the
//! operator), `keys.rs` (what it publishes), `scan.rs` (what a scan sends), `recheck.rs`.

mod collect;
mod columns;
mod keys;
mod recheck;
mod route;
mod scan;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::Shared;

use self::keys::Keys;
pub use self::route::JoinFilters;
pub(crate) use self::scan::{ScanFilter, conditions_for};

/// The values of one key of one join's build side, once they are known.
struct JoinFilter {
    /// The key's expression, for `EXPLAIN`.
    name: String,
    /// `None` before the build side has ended, and for good if it yields no filter. The lock is held for one read or write.
    keys: Mutex<Option<Arc<Keys>>>,
    /// Ends when its sender is dropped: after the keys were set, or on an error, a cancellation or a panic.
    settled: Shared<oneshot::Receiver<()>>,
}

impl JoinFilter {
    /// The filter, and the sender whose drop releases the scans that wait for it.
    fn new(name: String) -> (Arc<Self>, oneshot::Sender<()>) {
        let (sender, settled) = oneshot::channel();
        (Arc::new(Self { name, keys: Mutex::default(), settled: settled.shared() }), sender)
    }

    fn keys(&self) -> Option<Arc<Keys>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set_keys(&self, keys: Option<Keys>) {
        *self.keys.lock().unwrap_or_else(PoisonError::into_inner) = keys.map(Arc::new);
    }

    /// Waits for the end of the build side.
    async fn settled_keys(&self) -> Option<Arc<Keys>> {
        let _dropped = self.settled.clone().await;
        self.keys()
    }
}

impl fmt::Debug for JoinFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinFilter({})", self.name)
    }
}
