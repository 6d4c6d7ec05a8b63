//! When the configuration is reloaded, and how a failure is logged.

use std::time::Duration;

use flightcache_proto::Error;
use tokio::signal::unix::{Signal, SignalKind, signal};

const POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trigger {
    Poll,
    Hangup,
}

/// The events that trigger a reload: SIGHUP and a periodic timer.
pub(crate) struct Triggers(Option<Signal>);

impl Triggers {
    /// Installs the signal handler. After this call, SIGHUP no longer terminates the process.
    pub(crate) fn listen() -> Self {
        Self(
            signal(SignalKind::hangup())
                .inspect_err(|error| tracing::warn!(%error, "SIGHUP is not handled: its signal handler cannot be installed"))
                .ok(),
        )
    }

    pub(crate) async fn next(&mut self) -> Trigger {
        let hangup = async {
            match &mut self.0 {
                Some(hangups) => hangups.recv().await,
                None => None,
            }
        };
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => Trigger::Poll,
            Some(()) = hangup => Trigger::Hangup,
        }
    }
}

/// Why the last reload of a section failed, if it did.
#[derive(Default)]
pub(crate) struct LastFailure(Option<Error>);

impl LastFailure {
    /// Records the outcome of a reload. A failure is logged when it is new, and on each SIGHUP.
    pub(crate) fn record(&mut self, section: &str, trigger: Trigger, error: Option<Error>) {
        if let Some(error) = error.as_ref().filter(|error| trigger == Trigger::Hangup || self.0.as_ref() != Some(*error)) {
            tracing::error!(%error, "{section} cannot be reloaded, and stays as it was");
        }
        self.0 = error;
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.0.is_some()
    }
}
