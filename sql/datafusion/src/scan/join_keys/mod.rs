//! Passes the keys of a hash join's build side from the join to scans. [`join_filters`](crate::join_filters) connects the two.
//!
//! `keys.rs` has what a join publishes, and `scan.rs` what a scan sends.

mod keys;
mod scan;

use std::fmt;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::channel::oneshot;
use futures::future::Shared;
use parking_lot::Mutex;

pub(crate) use self::keys::{Keys, KeysBuilder, Members, is_supported};
pub(crate) use self::scan::{ScanFilter, conditions_for};

/// The values of one key of one join's build side, once they are known.
pub(crate) struct JoinFilter {
    /// The key's expression, for `EXPLAIN`.
    pub(crate) name: String,
    /// The collected keys. `None` until the build side has ended, and permanently if it yields no filter. The lock is held for
    /// one read or write.
    keys: Mutex<Option<Arc<Keys>>>,
    /// Completes when its sender is dropped: after the keys were set, or on an error, a cancellation or a panic.
    settled: Shared<oneshot::Receiver<()>>,
}

impl JoinFilter {
    /// Creates a filter, and a sender that wakes the scans waiting for the filter when it is dropped.
    pub(crate) fn new(name: String) -> (Arc<Self>, oneshot::Sender<()>) {
        let (sender, settled) = oneshot::channel();
        (Arc::new(Self { name, keys: Mutex::default(), settled: settled.shared() }), sender)
    }

    pub(crate) fn keys(&self) -> Option<Arc<Keys>> {
        self.keys.lock().clone()
    }

    pub(crate) fn set_keys(&self, keys: Option<Keys>) {
        *self.keys.lock() = keys.map(Arc::new);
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
