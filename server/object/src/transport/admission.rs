//! Admission control for a source's store. It lowers concurrency while the store throttles, and sends only probes while the
//! store is down.
//!
//! The concurrency limit uses additive increase and multiplicative decrease, as TCP does. Throttling halves the limit once for
//! all requests that were in flight together. The limit grows by one after as many responses as its current value.
//!
//! An outage begins after five consecutive failures, or when the store stops responding. Any response ends the outage, even a
//! 403 or 404. During an outage, one waiting request is periodically sent as a probe. A failed probe counts as a failed attempt
//! for every waiting request whose path has already failed.
//!
//! A few broken objects also look like an outage if nothing else is read. So requests for paths that have not failed are probed
//! on a separate schedule, and the first success ends the outage.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};

use super::failure::Failure;
use super::progress::Progress;

const FAILURES_IN_A_ROW: u32 = 5;
const FIRST_PROBE_INTERVAL: Duration = Duration::from_millis(250);
pub(super) const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// During an outage, the interval between probe requests for object paths that have not failed yet.
const UNTRIED_PROBE_INTERVAL: Duration = Duration::from_millis(500);
const MAX_FAILED_PATHS: usize = 4096;
/// How long a request waits during a long outage: the time until the next probe, plus one second for the probe's response.
const LONG_OUTAGE_WAIT: Duration = Duration::from_secs(3);
/// How long after the store last throttled a request the concurrency limit is removed.
const THROTTLING_MEMORY: Duration = Duration::from_mins(1);

#[derive(Debug)]
pub(crate) struct Admission {
    /// The throttling and outage state. The lock is never held across an await.
    state: Mutex<AdmissionState>,
    changed: Notify,
    /// Signals that the store has denied a read or a listing, so that the source is checked.
    pub(crate) denied: Arc<Notify>,
    contact: watch::Sender<Contact>,
    /// How long a request may go without progress.
    deadline: Duration,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Contact {
    /// Whether the store has responded since the server started.
    pub(crate) is_reached: bool,
    /// Whether reads fail immediately. Only health checks are then sent, until the store responds.
    pub(crate) is_failing_fast: bool,
}

#[derive(Debug, Default)]
struct AdmissionState {
    /// Number of attempts that await a response, excluding probes and attempts that have been silent for too long.
    in_flight: usize,
    /// The time since which requests have been waiting without any response. It is reset by each response, and when an attempt
    /// starts while no other is in flight.
    silent_since: Option<Instant>,
    failed_at: Option<Instant>,
    throttled: Option<Throttled>,
    failures_in_a_row: u32,
    /// Total number of responses from the store. Each attempt saves this count when it starts, to detect later whether any
    /// other request has had a response since.
    responses: u64,
    failed_probes: u64,
    /// The time of each path's last failure, keyed by the path's hash. A response for the path removes its entry.
    failed_paths: HashMap<u64, Instant>,
    /// Number of times that the concurrency limit was lowered.
    decreases: u64,
    outage: Option<Outage>,
}

#[derive(Debug)]
struct Throttled {
    limit: f64,
    at: Instant,
}

#[derive(Debug)]
struct Outage {
    since: Instant,
    next_probe_at: Instant,
    probe_interval: Duration,
    next_untried_probe_at: Instant,
    failure: Failure,
}

pub(super) enum Turn {
    Send(Ticket),
    /// While this request waited, another request was sent to test whether the store has recovered. That test failed.
    ProbeFailed(Failure),
}

/// A permit to send one attempt. Dropping it records neither a success nor a failure of the store.
pub(super) struct Ticket {
    admission: Arc<Admission>,
    path: u64,
    is_probe: bool,
    is_in_flight: bool,
    responses_before: u64,
    decreases_before: u64,
}

impl Admission {
    pub(super) fn new(deadline: Duration) -> Self {
        Self {
            state: Mutex::default(),
            changed: Notify::new(),
            denied: Arc::default(),
            contact: watch::Sender::default(),
            deadline,
        }
    }

    pub(crate) fn contact(&self) -> Contact {
        *self.contact.borrow()
    }

    pub(crate) fn set_failing_fast(&self, is_on: bool) {
        self.contact.send_if_modified(|contact| std::mem::replace(&mut contact.is_failing_fast, is_on) != is_on);
    }

    pub(crate) async fn until(&self, condition: fn(&Contact) -> bool) {
        // The wait cannot fail, because `self` owns the sender.
        let _ = self.contact.subscribe().wait_for(condition).await;
    }

    /// Returns whether the store is down, or has left all attempts without a response for at least `patience`.
    pub(crate) fn is_stalled(&self, patience: Duration) -> bool {
        let is_failing_fast = self.contact().is_failing_fast;
        let state = self.state.lock();
        let is_silent = state.in_flight > 0 && state.silent_since.is_some_and(|since| since.elapsed() >= patience);
        is_failing_fast || is_silent || state.outage.is_some()
    }

    /// Returns whether an attempt has failed within the last `time`.
    pub(crate) fn has_failed_within(&self, time: Duration) -> bool {
        self.state.lock().failed_at.is_some_and(|at| at.elapsed() < time)
    }

    /// Returns the latest failure if the store is down, and `None` otherwise.
    pub(crate) fn outage(&self) -> Option<Failure> {
        self.state.lock().outage.as_ref().map(|outage| outage.failure.clone())
    }

    /// Returns a request's effective deadline. During an outage, the timeout is counted from the start of the outage, so that
    /// the successive requests of a scan do not each wait for the full timeout.
    pub(super) fn shorten(&self, deadline: Instant, arrived_at: Instant) -> Instant {
        match &self.state.lock().outage {
            Some(outage) if arrived_at < outage.next_probe_at + self.deadline => {
                deadline.min((outage.since + self.deadline).max(arrived_at + LONG_OUTAGE_WAIT))
            }
            _ => deadline,
        }
    }

    /// Waits until a request may be sent, or until a probe has failed. `path` is the hash of the request's path and query. This
    /// method is cancel safe.
    pub(super) async fn turn(self: &Arc<Self>, path: u64, is_first_attempt: bool, progress: &Progress) -> Turn {
        let failed_probes = self.state.lock().failed_probes;
        loop {
            let changed = self.changed.notified();
            let probe_at = {
                let state = &mut *self.state.lock();
                let now = Instant::now();
                state.throttled.take_if(|throttled| now > throttled.at + THROTTLING_MEMORY);
                let has_failed = state.failed_paths.get(&path).is_some_and(|at| now < *at + self.deadline);
                match &mut state.outage {
                    Some(outage) if has_failed && state.failed_probes > failed_probes => {
                        return Turn::ProbeFailed(outage.failure.for_others());
                    }
                    Some(outage) => {
                        progress.release_permit();
                        let probe_at = if has_failed { outage.next_probe_at } else { outage.next_untried_probe_at };
                        if now >= probe_at {
                            if now > outage.next_probe_at + self.deadline {
                                // No request has tested the store for a long time, so it may have recovered in between. Treat
                                // the outage as starting now.
                                outage.since = now;
                            }
                            outage.probe_interval = MAX_PROBE_INTERVAL.min(outage.probe_interval * 2);
                            outage.next_probe_at = now + outage.probe_interval;
                            if !has_failed {
                                outage.next_untried_probe_at = now + UNTRIED_PROBE_INTERVAL;
                            }
                            return Turn::Send(self.ticket(state, path, true));
                        }
                        Some(probe_at)
                    }
                    None if state.throttled.as_ref().is_none_or(|throttled| state.in_flight < throttled.limit as usize) => {
                        return Turn::Send(self.ticket(state, path, false));
                    }
                    None => None,
                }
            };
            if let Some(probe_at) = probe_at {
                tokio::select! {
                    () = changed => {}
                    () = sleep_until(probe_at) => {}
                }
            } else {
                changed.await;
                // Restart the request's timeout if the store is not failing. The request is then only queued because the store
                // throttles, and its turn will come.
                if is_first_attempt && self.state.lock().failures_in_a_row == 0 {
                    progress.advance();
                }
            }
        }
    }

    fn ticket(self: &Arc<Self>, state: &mut AdmissionState, path: u64, is_probe: bool) -> Ticket {
        if state.in_flight == 0 {
            state.silent_since = Some(Instant::now());
        }
        state.in_flight += usize::from(!is_probe);
        Ticket {
            admission: Arc::clone(self),
            path,
            is_probe,
            is_in_flight: !is_probe,
            responses_before: state.responses,
            decreases_before: state.decreases,
        }
    }
}

impl AdmissionState {
    fn note_outage(&mut self, since: Instant, failure: Failure) {
        if let Some(outage) = &mut self.outage {
            outage.failure = failure;
        } else {
            let now = Instant::now();
            let probe_interval = FIRST_PROBE_INTERVAL;
            self.outage =
                Some(Outage { since, next_probe_at: now + probe_interval, probe_interval, next_untried_probe_at: now, failure });
        }
    }

    fn note_failed(&mut self, path: u64) {
        if self.failed_paths.len() >= MAX_FAILED_PATHS {
            self.failed_paths.clear();
        }
        self.failed_paths.insert(path, Instant::now());
        self.failed_at = Some(Instant::now());
    }
}

impl Ticket {
    pub(super) fn is_probe(&self) -> bool {
        self.is_probe
    }

    /// Records that the store has responded, with data or with an error that a retry would not change.
    pub(super) fn responded(self) {
        let reached = Contact { is_reached: true, is_failing_fast: false };
        self.admission.contact.send_if_modified(|contact| std::mem::replace(contact, reached) != reached);
        let mut state = self.admission.state.lock();
        state.silent_since = Some(Instant::now());
        state.responses += 1;
        state.failures_in_a_row = 0;
        state.outage = None;
        state.failed_paths.remove(&self.path);
        if let Some(throttled) = &mut state.throttled {
            throttled.limit += 1.0 / throttled.limit;
        }
    }

    pub(super) fn failed(self, failure: &Failure) {
        let mut state = self.admission.state.lock();
        let now = Instant::now();
        state.note_failed(self.path);
        if failure.is_throttling() && !self.is_probe && state.decreases == self.decreases_before {
            let before = state.throttled.as_ref().map_or(state.in_flight as f64, |throttled| throttled.limit);
            state.throttled = Some(Throttled { limit: (before / 2.0).max(1.0), at: now });
            state.decreases += 1;
        }
        // The store has responded to another request since this ticket was issued, so it is not down.
        if state.responses > self.responses_before {
            return;
        }
        state.failures_in_a_row += 1;
        state.failed_probes += u64::from(self.is_probe);
        if state.failures_in_a_row >= FAILURES_IN_A_ROW || state.outage.is_some() {
            state.note_outage(now, failure.clone());
        }
    }

    /// Records that the attempt has had no response for `silence`, and stops counting it against the limit. Returns whether the
    /// store is down.
    pub(super) fn silent(&mut self, failure: Failure, silence: Duration) -> bool {
        let is_down = {
            let mut state = self.admission.state.lock();
            state.note_failed(self.path);
            if state.responses == self.responses_before {
                state.note_outage(Instant::now() - silence, failure);
            }
            state.outage.is_some()
        };
        self.leave();
        is_down
    }

    fn leave(&mut self) {
        self.admission.state.lock().in_flight -= usize::from(std::mem::take(&mut self.is_in_flight));
        self.admission.changed.notify_waiters();
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.leave();
    }
}
