//! Detects that this process did not run for a while, and so may have missed changes.
//!
//! The ages of cached values are measured on the monotonic clock, which stands still while the machine is suspended. The wall
//! clock keeps running, so a suspend shows as a difference between the two. A pause of the process alone shows as a gap between
//! two heartbeats. Setting the wall clock forward looks like a suspend, and costs one needless revalidation.

use std::time::{Duration, Instant, SystemTime};

/// Minimum time by which the wall clock must have gained on the monotonic clock to count as a suspend.
const MIN_SUSPEND: Duration = Duration::from_secs(1);

/// A time at which this process was running.
#[derive(Clone, Copy, Debug)]
pub(super) struct Heartbeat {
    pub(super) monotonic: Instant,
    pub(super) wall: SystemTime,
    /// Maximum time until the next heartbeat. A longer gap counts as an absence.
    pub(super) max_gap: Duration,
}

impl Heartbeat {
    pub(super) fn now(max_gap: Duration) -> Self {
        // The clocks are read in the opposite order in `suspended`, so a delay between two reads never looks like a suspend.
        let monotonic = Instant::now();
        Self { monotonic, wall: SystemTime::now(), max_gap }
    }

    /// Returns the time since this heartbeat that the monotonic clock has not counted.
    pub(super) fn suspended(&self) -> Duration {
        self.wall.elapsed().unwrap_or_default().saturating_sub(self.monotonic.elapsed())
    }

    /// Returns whether the process has been suspended or paused since this heartbeat.
    pub(super) fn is_overdue(&self) -> bool {
        self.suspended() > MIN_SUSPEND || self.monotonic.elapsed() > self.max_gap
    }
}
