//! Collects a request's text, times and snapshots, and makes its [`FinishedRequest`] from them.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant};

use flightcache_guard::exempt;
use flightcache_proto::action::FinishedRequest;
use flightcache_proto::{ErrorKind, ScanStats};

use super::{MAX_TABLE_BYTES, ScanMeter, table_key};
use crate::caller::Caller;
use crate::clock::now_ms;
use crate::telemetry::history::RequestHistory;
use crate::telemetry::log::{excerpt, without_secrets};

/// Maximum number of tables in a record.
const MAX_TABLES: usize = 16;
const MAX_APPLICATION_CHARS: usize = 100;

#[derive(Debug, Default)]
pub(super) struct Course {
    /// The measurements of the earlier calls that planned the same statement.
    earlier: Option<Box<FinishedRequest>>,
    /// The text, whether it is a scan's, and when it arrived. It is taken when the request gets its record.
    asked: Option<(String, bool, Instant)>,
    id: Option<String>,
    application: String,
    waited: Duration,
    planned_at: Option<Instant>,
    snapshots: Vec<(String, Option<String>)>,
}

fn planning_key(caller: &Caller, text: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((caller.user(), text))
}

impl ScanMeter {
    fn course<T>(&self, change: impl FnOnce(&mut Course) -> T) -> T {
        exempt(|| change(&mut self.of_request().course.lock()))
    }

    /// Records the request's statement, or its scan's URL and filter, and starts its clock. Only the first call has an effect.
    pub fn asks(&self, text: &str, is_scan: bool) {
        self.course(|course| _ = course.asked.get_or_insert_with(|| (excerpt(text).to_owned(), is_scan, Instant::now())));
    }

    pub fn set_application(&self, name: &str) {
        self.course(|course| course.application = name.chars().take(MAX_APPLICATION_CHARS).collect());
    }

    pub fn set_id(&self, id: String) {
        self.course(|course| course.id = Some(id));
    }

    pub fn note_waited(&self, time: Duration) {
        self.course(|course| course.waited += time);
    }

    /// Records that planning has ended. Only the first call has an effect.
    pub fn note_planned(&self) {
        self.course(|course| _ = course.planned_at.get_or_insert_with(Instant::now));
    }

    /// Records that the request reads a table, at `snapshot` if the table has snapshots.
    pub fn reads_snapshot(&self, url: &str, snapshot: Option<&str>) {
        let url = table_key(url);
        self.course(|Course { snapshots, .. }| {
            let is_new = !snapshots.iter().any(|known| (&*known.0, known.1.as_deref()) == (url, snapshot));
            if is_new && snapshots.len() < MAX_TABLES && url.len() <= MAX_TABLE_BYTES {
                snapshots.push((url.to_owned(), snapshot.map(str::to_owned)));
            }
        });
    }

    /// Forgets the snapshots of an attempt whose rows are not the result.
    pub fn clear_snapshots(&self) {
        self.course(|course| course.snapshots.clear());
    }

    /// Returns the times and costs so far, unless the caller may not see them.
    pub fn so_far(&self) -> Option<FinishedRequest> {
        self.of_request().measured().filter(|record| !record.is_concealed && !self.is_concealed())
    }

    /// Adds the measurements of the earlier calls that planned the same statement to those of this request.
    pub fn adopt_planning(&self, history: &RequestHistory, caller: &Caller) {
        self.course(|course| {
            let key = course.asked.as_ref().filter(|_| course.earlier.is_none()).map(|(text, ..)| planning_key(caller, text));
            course.earlier = course.earlier.take().or_else(|| history.take_planning(key?).map(Box::new));
        });
    }

    /// Returns a record with the times, costs and tables so far, or `None` if no text is waiting for its record.
    fn measured(&self) -> Option<FinishedRequest> {
        let mut stats = self.raw().0;
        stats.cpu_us += self.as_ref().used().as_micros() as u64;
        self.course(|course| {
            let began = course.asked.as_ref()?.2;
            let now = Instant::now();
            let planning = course.planned_at.unwrap_or(now).duration_since(began).saturating_sub(course.waited);
            let earlier = course.earlier.as_deref().cloned().unwrap_or_default();
            let elapsed_us = (now - began).as_micros() as u64 + earlier.elapsed_us;
            Some(FinishedRequest {
                began_ms: now_ms().saturating_sub(elapsed_us / 1_000),
                elapsed_us,
                waiting_us: course.waited.as_micros() as u64 + earlier.waiting_us,
                planning_us: planning.as_micros() as u64 + earlier.planning_us,
                stats: ScanStats { versions: stats.versions, ..[stats, earlier.stats].into_iter().sum() },
                tables: course.snapshots.clone(),
                is_concealed: self.is_concealed() || earlier.is_concealed,
                ..FinishedRequest::default()
            })
        })
    }

    /// Takes the request's text and its measurements.
    fn take_measured(&self, history: &RequestHistory, caller: &Caller) -> Option<FinishedRequest> {
        self.adopt_planning(history, caller);
        let mut record = self.measured()?;
        (record.text, record.is_scan, _) = self.course(|course| course.asked.take())?;
        Some(record)
    }

    /// Ends a call that only planned its statement. Its costs become part of the record of the statement's next run on this node.
    pub fn finish_planning(&self, history: &RequestHistory, caller: &Caller) {
        if let Some(spent) = self.take_measured(history, caller) {
            history.note_planning(
                planning_key(caller, &spent.text),
                FinishedRequest { text: String::new(), tables: Vec::new(), ..spent },
            );
        }
    }

    /// Records a request that has ended without a response of rows, unless it has a record or is no statement or scan.
    pub fn finish_unreported(&self, history: &RequestHistory, caller: &Caller, error: Option<ErrorKind>) {
        self.finish(history, caller, error.map_or("ok", ErrorKind::as_str), |_| {});
    }

    /// Makes the request's record, and shows it to `report`. The node that a user's request came to keeps the record.
    pub(in super::super) fn finish(
        &self,
        history: &RequestHistory,
        caller: &Caller,
        outcome: &str,
        report: impl FnOnce(&FinishedRequest),
    ) {
        let Some(measured) = self.take_measured(history, caller) else { return };
        let (id, agent) = self.course(|course| (course.id.take(), course.application.clone()));
        let named =
            caller.postgres().and_then(|session| session.settings.get("application_name")).filter(|name| !name.is_empty());
        let record = FinishedRequest {
            id: id.unwrap_or_else(random_id),
            node: history.node.clone(),
            user: caller.user(),
            application: named.map_or(agent, |name| name.chars().take(MAX_APPLICATION_CHARS).collect()),
            text: without_secrets(&measured.text).into_owned(),
            outcome: outcome.to_owned(),
            ..measured
        };
        report(&record);
        if !self.is_forwarded() && !caller.is_server() {
            history.add(record);
        }
    }
}

/// Returns an id in the form of a UUID.
fn random_id() -> String {
    let digits = format!("{:032x}", rand::random::<u128>());
    [&digits[..8], &digits[8..12], &digits[12..16], &digits[16..20], &digits[20..]].join("-")
}
