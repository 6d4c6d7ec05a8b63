//! Restarts planning and scans when an object changes while it is read. Statements have their own restart loop.
//!
//! Tests: `server/tests/it/faults.rs`, `ci/tests/test_lake_changes.py`.

use flightcache_base::telemetry::log::excerpt;
use flightcache_proto::{ErrorKind, Result};
use futures::future::BoxFuture;

/// Maximum number of times that planning or a scan restarts before it fails.
const MAX_RESTARTS: usize = 5;

/// Runs `attempt`, and repeats it a limited number of times while it fails with `Changed` and `may_restart` returns true.
pub(crate) async fn restart_on_change<S: Send, T>(
    state: &mut S,
    attempt: impl for<'a> Fn(&'a mut S) -> BoxFuture<'a, Result<T>>,
    may_restart: impl Fn(&S) -> bool,
) -> Result<T> {
    for _ in 0..MAX_RESTARTS {
        match attempt(state).await {
            Err(error) if error.kind == ErrorKind::Changed && may_restart(state) => {
                let cause = excerpt(&error.message);
                flightcache_base::log!(info, cause, "an object changed while it was read: starting over");
            }
            done => return done,
        }
    }
    attempt(state).await
}
