//! Closes a connection when one of its timeouts expires, when its termination is requested, or when the server drains.

use std::future::pending;
use std::time::Duration;

use flightcache_statements::settings::{IDLE_IN_TRANSACTION_TIMEOUT, IDLE_SESSION_TIMEOUT, TRANSACTION_TIMEOUT};
use pgwire::messages::response::TransactionStatus;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::connection::Connection;
use super::execute::Portal;
use super::failure::Failure;
use crate::connections::stop_requested;

/// How long a client may pause while the server drains, if it is reading a cursor or has yet to send `Sync`.
const DRAIN_PAUSE: Duration = Duration::from_secs(10);

pub(super) struct Lifetime {
    /// When the current transaction exceeds `transaction_timeout`, if that is set.
    deadline: watch::Sender<Option<Instant>>,
    /// When the client was last told that the connection is ready.
    idle_since: Instant,
    /// Whether the client is working with a cursor. This stays true after the last row, until the client closes the cursor and
    /// ends the transaction.
    is_reading: bool,
}

impl Lifetime {
    pub(super) fn new() -> Self {
        Self { deadline: watch::Sender::default(), idle_since: Instant::now(), is_reading: false }
    }
}

impl Connection {
    /// Returns a future that completes when the connection is terminated or its transaction times out, even during a statement.
    pub(super) fn interrupted(&self) -> impl Future<Output = Failure> + use<> {
        let terminated = self.registration.open.terminated.clone();
        let mut deadlines = self.lifetime.deadline.subscribe();
        async move {
            loop {
                let deadline = *deadlines.borrow_and_update();
                tokio::select! {
                    biased;
                    () = terminated.cancelled() => return ending("57P01", "administrator command"),
                    Ok(()) = deadlines.changed() => {}
                    () = reached(deadline) => return ending("25P04", "transaction timeout"),
                }
            }
        }
    }

    /// Returns a future that completes when a connection that waits for a message must close, because of an idle timeout or a
    /// drain. `is_idle` is false between a message of the extended protocol and its `Sync`, where no idle timeout applies.
    pub(super) fn idled_out(&self, is_idle: bool) -> impl Future<Output = Failure> + use<> {
        let (setting, code, cause) = match self.session.status {
            TransactionStatus::Idle => (IDLE_SESSION_TIMEOUT, "57P05", "idle-session timeout"),
            _ => (IDLE_IN_TRANSACTION_TIMEOUT, "25P03", "idle-in-transaction timeout"),
        };
        let Lifetime { idle_since, is_reading, .. } = self.lifetime;
        let deadline = self.session.settings.limit(setting).filter(|_| is_idle).map(|limit| idle_since + limit);
        let paused_since = if is_idle { idle_since } else { Instant::now() };
        let stopped = self.registration.port.stopped.clone();
        let drained = async move {
            stop_requested(stopped).await;
            if is_reading || !is_idle {
                sleep_until(paused_since + DRAIN_PAUSE).await;
            }
        };
        async move {
            tokio::select! {
                () = drained => Failure::new("57P01", "terminating connection, as the server stops").fatal(),
                () = reached(deadline) => ending(code, cause),
            }
        }
    }

    /// Records the start of a statement, which begins a transaction if there is none.
    pub(super) fn set_active(&self, sql: &str) {
        self.registration.open.set_active(sql);
        self.time_transaction();
    }

    /// Marks the connection as idle. This is called just before `ReadyForQuery` is sent.
    pub(super) fn set_idle(&mut self) {
        let status = self.session.status;
        let state = match status {
            TransactionStatus::Idle => "idle",
            TransactionStatus::Transaction => "idle in transaction",
            TransactionStatus::Error => "idle in transaction (aborted)",
        };
        self.registration.open.set_idle(state, self.session.settings.get("application_name"));
        if status != TransactionStatus::Idle {
            self.time_transaction();
        }
        let has_more = status == TransactionStatus::Transaction || !self.portals.is_empty();
        self.lifetime.is_reading = self.portals.values().any(Portal::is_running) || self.lifetime.is_reading && has_more;
        self.lifetime.idle_since = Instant::now();
    }

    pub(super) fn stop_timing_transaction(&self) {
        self.registration.open.end_transaction();
        self.lifetime.deadline.send_if_modified(|deadline| deadline.take().is_some());
    }

    /// Starts the timer for `transaction_timeout` unless it is running. A limit that is set within a transaction counts from that
    /// moment.
    fn time_transaction(&self) {
        let limit = self.session.settings.limit(TRANSACTION_TIMEOUT);
        self.lifetime.deadline.send_if_modified(|deadline| {
            let new = limit.map(|limit| deadline.unwrap_or(Instant::now() + limit));
            std::mem::replace(deadline, new) != new
        });
    }
}

async fn reached(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

fn ending(code: &'static str, cause: &str) -> Failure {
    Failure::new(code, format!("terminating connection due to {cause}")).fatal()
}
