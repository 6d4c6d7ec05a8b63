//! Collects the outcomes and latencies of the requests that were offered at one rate.

use std::fmt::Display;
use std::time::Duration;

use hdrhistogram::Histogram;

use crate::report::LoadStep;

/// Number of significant digits with which the histograms record latencies.
const DIGITS: u8 = 3;
/// The largest latency that is recorded, in microseconds: one day. Longer latencies are clamped to it.
const MAX_LATENCY_US: u64 = 24 * 60 * 60 * 1_000_000;

/// The size of one response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AnswerSize {
    /// Number of rows received.
    pub rows: u64,
    /// Number of bytes received on the wire.
    pub bytes: u64,
}

/// The request counts and latency histograms of one offered rate.
#[derive(Clone, Debug)]
pub struct Tally {
    /// The offered rate, in requests per second.
    pub rate_per_s: f64,
    /// Number of requests that were scheduled, whether or not they were sent.
    pub requests: u64,
    /// Number of requests that were not sent because too many were outstanding.
    pub refused: u64,
    /// Number of requests that returned an error, or a different row count than the warm-up response.
    pub failed: u64,
    /// Number of requests that were still outstanding when the wait for responses timed out.
    pub unanswered: u64,
    /// The message of the first error, if any.
    pub first_error: Option<String>,
    bytes: u64,
    elapsed: Duration,
    latency_us: Histogram<u64>,
    late_us: Histogram<u64>,
}

impl Tally {
    pub(super) fn new(rate_per_s: f64) -> Self {
        let histogram = || Histogram::new_with_max(MAX_LATENCY_US, DIGITS).expect("the bounds and digits are allowed");
        Self {
            rate_per_s,
            requests: 0,
            refused: 0,
            failed: 0,
            unanswered: 0,
            first_error: None,
            bytes: 0,
            elapsed: Duration::ZERO,
            latency_us: histogram(),
            late_us: histogram(),
        }
    }

    pub(super) fn due(&mut self, late: Duration) {
        self.requests += 1;
        record(&mut self.late_us, late);
    }

    pub(super) fn refuse(&mut self) {
        self.refused += 1;
    }

    pub(super) fn answer(&mut self, latency: Duration, answer: AnswerSize) {
        self.bytes += answer.bytes;
        record(&mut self.latency_us, latency);
    }

    pub(super) fn fail(&mut self, error: &impl Display) {
        self.failed += 1;
        self.first_error.get_or_insert_with(|| error.to_string());
    }

    pub(super) fn time_out(&mut self, outstanding: u64, waited: Duration) {
        self.unanswered += outstanding;
        let waited = humantime::format_duration(waited);
        self.first_error.get_or_insert_with(|| format!("no answer within {waited} after the last request"));
    }

    pub(super) fn end(&mut self, elapsed: Duration) {
        self.elapsed = elapsed;
    }

    /// Returns the number of requests that succeeded.
    pub fn answered(&self) -> u64 {
        self.latency_us.len()
    }

    /// Returns the number of requests that were refused, failed or timed out.
    pub fn errors(&self) -> u64 {
        self.refused + self.failed + self.unanswered
    }

    /// Returns the latency in milliseconds at the quantile `share`, from 0 to 1. Returns NaN if no request succeeded.
    pub fn latency_ms(&self, share: f64) -> f64 {
        milliseconds(&self.latency_us, share)
    }

    /// Returns how late requests were sent relative to their schedule, in milliseconds at the quantile `share`, from 0 to 1.
    pub fn late_ms(&self, share: f64) -> f64 {
        milliseconds(&self.late_us, share)
    }

    /// Summarizes the results for the report. The achieved rates are computed over the time until the last response.
    pub fn step(&self) -> LoadStep {
        let elapsed_s = self.elapsed.as_secs_f64();
        LoadStep {
            offered_per_s: self.rate_per_s,
            achieved_per_s: self.answered() as f64 / elapsed_s,
            requests: self.requests,
            errors: self.errors(),
            p50_ms: self.latency_ms(0.5),
            p90_ms: self.latency_ms(0.9),
            p99_ms: self.latency_ms(0.99),
            p999_ms: self.latency_ms(0.999),
            max_ms: self.latency_ms(1.0),
            mb_per_s: self.bytes as f64 / 1e6 / elapsed_s,
            late_p99_ms: self.late_ms(0.99),
        }
    }
}

fn record(histogram: &mut Histogram<u64>, time: Duration) {
    histogram.saturating_record(time.as_micros() as u64);
}

fn milliseconds(histogram: &Histogram<u64>, share: f64) -> f64 {
    if histogram.is_empty() { f64::NAN } else { histogram.value_at_quantile(share) as f64 / 1e3 }
}
