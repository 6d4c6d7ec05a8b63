//! Decides which peers are set aside (avoided as unhealthy), and when each peer is probed. This module does no I/O, and reads
//! no clock.
//!
//! 1. A peer's *pace* is the time that its last probe took, or that the current probe has taken so far.
//! 2. A peer is an *outlier* while its pace is over 100 ms, and over five times the median of its siblings (the other nodes in
//!    the zone). A peer is also an outlier while it reports that the store is far slower for it than for its siblings.
//! 3. A peer's *lag* grows while the peer is an outlier, and shrinks while it is not. The lag shrinks more slowly for a peer
//!    with an intermittent connection.
//! 4. A peer is set aside at a lag of 2.5 s, unless a third of the nodes are set aside already. For a silent peer, the limit is
//!    just under half of the nodes. A peer returns at a lag of zero.
//!
//! Example: the probes of three nodes take 2, 3 and 400 ms, so the third node is set aside. If the first two then slow down to
//! 300 ms, the third is no longer an outlier, and is used again.

use std::time::Duration;

use flightcache_proto::Node;
use flightcache_proto::action::Sickness;
use tokio::time::Instant;

/// Probe latency up to which a peer never counts as slow, however fast the other peers are.
const FLOOR: Duration = Duration::from_millis(100);
const FACTOR: u32 = 5;
/// Accumulated time for which a peer must be much slower than the others before requests avoid it. With the wait before the
/// first probe, detection takes about 3 s.
const MAX_LAG: Duration = Duration::from_millis(2_500);
/// A peer's slowness score (lag) rises while the peer is slow, and falls while it is fast. For a peer that is not marked
/// unhealthy yet, the score falls this many times more slowly than it rises. Repeated short stalls therefore add up.
const DOUBT_DIVISOR: u32 = 2;
/// A peer that is marked unhealthy again within this time after its recovery has relapsed, and takes longer to recover again.
const RELAPSE_WITHIN: Duration = Duration::from_mins(2);
/// Factor by which recovery is slowed down for a peer that became unhealthy again soon after its previous recovery.
const RELAPSE_DIVISOR: u32 = 8;
/// Time for which the result of a health probe stays valid. A peer is also probed for this long after a request last waited for
/// that peer.
const FRESH: Duration = Duration::from_secs(3);
/// Time without any response to a health probe after which a peer counts as unresponsive rather than slow.
const SILENT_AFTER: Duration = Duration::from_secs(2);
/// Number of other peers that are probed for comparison with a peer that seems slow.
const REFERENCES: usize = 3;
/// Pauses between the health probes of a peer:
///
/// - `LAGGING_PAUSE` if the peer is becoming slow or is recovering;
/// - `REFERENCE_PAUSE` if the peer serves as a latency baseline for other peers;
/// - `WATCHED_PAUSE` if a request is waiting for the peer.
const LAGGING_PAUSE: Duration = Duration::from_millis(200);
const REFERENCE_PAUSE: Duration = Duration::from_secs(1);
const WATCHED_PAUSE: Duration = Duration::from_secs(2);
const MAX_PAUSE: Duration = Duration::from_secs(15);

/// The health probe results of one peer, and whether that peer is considered unhealthy.
#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "each is a fact of its own")]
pub(super) struct Record {
    /// The cluster node at this address. `None` if the address belongs to no known node, such as the address of a load
    /// balancer.
    pub(super) node: Option<Node>,
    /// Whether the node is in the same availability zone as this process. Only such nodes serve as a latency baseline for
    /// detecting slow peers.
    pub(super) is_sibling: bool,
    /// When a request last waited for the peer, or failed there.
    pub(super) watched_at: Option<Instant>,
    /// When the probe in flight was sent.
    pub(super) sent_at: Option<Instant>,
    pub(super) unanswered_since: Option<Instant>,
    /// When the last probe ended, and how long it took.
    last: Option<(Instant, Duration)>,
    is_unreachable: bool,
    lacks_store: bool,
    has_slow_store: bool,
    lag: Duration,
    /// When the peer last recovered after it was marked unhealthy for being slow.
    returned_at: Option<Instant>,
    /// Whether the peer is much slower than the other peers. `None` while its probe latency, or theirs, is unknown.
    is_outlier: Option<bool>,
    is_reference: bool,
    /// Why the peer is marked unhealthy, and since when.
    aside: Option<(Sickness, Instant)>,
}

/// How a probe ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Answered { lacks_store: bool, has_slow_store: bool },
    TimedOut,
    Unreachable,
}

impl Record {
    pub(super) fn new(node: Node, is_sibling: bool) -> Self {
        Self { node: Some(node), is_sibling, ..Self::default() }
    }

    pub(super) fn sickness(&self) -> Option<Sickness> {
        self.aside.map(|(sickness, _)| sickness)
    }

    pub(super) fn is_silent(&self, now: Instant) -> bool {
        self.unanswered_since.is_some_and(|since| now - since >= SILENT_AFTER)
    }

    /// Marks the peer as unhealthy without probing it, because a request could not reach it or a server has reported it as
    /// unhealthy. Successful probes later clear the mark.
    pub(super) fn set_aside(&mut self, sickness: Sickness, now: Instant) {
        if self.aside.is_none() {
            self.is_unreachable = sickness == Sickness::Unreachable;
            self.lacks_store = sickness == Sickness::LacksStore;
            self.lag = if sickness.is_lag() { MAX_LAG } else { self.lag };
            self.aside = Some((sickness, now));
        }
    }

    pub(super) fn was_probed(&self) -> bool {
        self.last.is_some() || self.sent_at.is_some()
    }

    pub(super) fn begin_probe(&mut self, now: Instant) {
        self.sent_at = Some(now);
        self.unanswered_since.get_or_insert(now);
    }

    pub(super) fn end_probe(&mut self, outcome: Outcome, now: Instant) {
        // If the probe was sent before the peer was marked unhealthy, its success does not prove that the peer has recovered.
        let is_outdated = self.sent_at.zip(self.aside).is_some_and(|(sent_at, (_, since))| sent_at < since);
        self.last = self.sent_at.take().map(|sent_at| (now, now - sent_at));
        self.is_unreachable = outcome == Outcome::Unreachable || self.is_unreachable && is_outdated;
        if let Outcome::Answered { lacks_store, has_slow_store } = outcome {
            self.lacks_store = lacks_store;
            self.has_slow_store = has_slow_store;
            self.unanswered_since = None;
        }
    }

    fn pace(&self, now: Instant) -> Option<Duration> {
        let waiting = self.sent_at.map(|sent_at| now - sent_at).filter(|waiting| *waiting > FLOOR);
        waiting.max(self.last.filter(|(ended_at, _)| now - *ended_at < FRESH).map(|(_, took)| took))
    }

    /// Returns the factor by which the peer's recovery is slowed down. With a factor of 2, it takes two seconds of normal
    /// latency to make up for one second of slowness.
    fn recovery_divisor(&self) -> u32 {
        match self.aside {
            None => DOUBT_DIVISOR,
            Some((_, since)) if self.returned_at.is_some_and(|at| since - at < RELAPSE_WITHIN) => RELAPSE_DIVISOR,
            Some(_) => 1,
        }
    }

    /// Returns whether the peer seems slow, but is not marked unhealthy yet.
    pub(super) fn is_doubted(&self) -> bool {
        self.aside.is_none() && self.lag < MAX_LAG && self.is_outlier == Some(true)
    }

    /// Returns when the next probe is due, or `None` if a probe is in flight or no probe is needed.
    pub(super) fn probe_at(&self, now: Instant) -> Option<Instant> {
        let ended_at = self.last.map(|(ended_at, _)| ended_at);
        let pause = match self.aside {
            _ if self.sent_at.is_some() => return None,
            // The longer the peer has been unhealthy, the less often it is probed.
            Some((_, since)) if self.lag == MAX_LAG || self.is_unreachable || self.lacks_store => {
                let from = ended_at.map_or(since, |ended_at| ended_at.max(since));
                return Some(from + ((from - since) / 2).clamp(REFERENCE_PAUSE, MAX_PAUSE));
            }
            _ if !self.lag.is_zero() && self.lag < MAX_LAG => LAGGING_PAUSE,
            _ if self.is_reference => REFERENCE_PAUSE,
            // Pause for 20 times the last probe's duration, so that probes use at most 5% of a slow link's bandwidth.
            _ if self.lag == MAX_LAG || self.watched_at.is_some_and(|at| now - at < FRESH) => {
                self.last.map_or(WATCHED_PAUSE, |(_, took)| (took * 20).clamp(WATCHED_PAUSE, MAX_PAUSE))
            }
            _ => return None,
        };
        Some(ended_at.map_or(now, |ended_at| ended_at + pause))
    }

    /// Returns whether the peer's health check is complete: no probe that could still mark the peer as unhealthy is due or in
    /// flight.
    pub(super) fn is_vetted(&self, now: Instant) -> bool {
        let is_judged = match self.sent_at {
            Some(_) => self.is_outlier == Some(false),
            None => self.probe_at(now).is_none_or(|at| at > now),
        };
        is_judged || self.aside.is_some() || self.lag == MAX_LAG
    }

    fn can_be_reference(&self) -> bool {
        self.is_sibling && self.aside.is_none() && !self.is_unreachable
    }
}

/// Re-evaluates the health of all peers. `elapsed` is the time since the previous call.
pub(super) fn judge(records: &mut [&mut Record], now: Instant, elapsed: Duration) {
    for at in 0..records.len() {
        let is_outlier = is_outlier(records, at, now);
        let record = &mut *records[at];
        record.is_outlier = is_outlier;
        record.lag = match is_outlier {
            Some(true) => (record.lag + elapsed).min(MAX_LAG),
            Some(false) => record.lag.saturating_sub(elapsed / record.recovery_divisor()),
            None => record.lag,
        };
    }
    for at in 0..records.len() {
        let sickness = sickness(records, at, now);
        let record = &mut *records[at];
        if sickness.is_none() && record.sickness().is_some_and(Sickness::is_lag) {
            record.returned_at = Some(now);
        }
        record.aside = sickness.map(|sickness| (sickness, record.aside.map_or(now, |(_, since)| since)));
    }
    // To decide whether a peer is slow, its latency is compared with that of healthy peers, so those must be probed too. Skip
    // these extra probes if the suspect is already marked unhealthy and its own probe is still in flight.
    let needs_references = records.iter().any(|record| {
        record.pace(now).is_some() && record.is_outlier != Some(false) && (record.aside.is_none() || record.sent_at.is_none())
    });
    let mut wanted = if needs_references { REFERENCES } else { 0 };
    for record in records {
        let is_doubted = record.pace(now).is_some() && record.is_outlier != Some(false);
        record.is_reference = wanted > 0 && record.can_be_reference() && !is_doubted;
        wanted -= usize::from(record.is_reference);
    }
}

fn is_outlier(records: &[&mut Record], at: usize, now: Instant) -> Option<bool> {
    let pace = records[at].pace(now)?;
    let siblings = || records.iter().enumerate().filter(|(other, record)| *other != at && record.can_be_reference());
    // A peer in another zone may be slow just because it is far away, so it counts as unhealthy only if it stops responding.
    let is_excused = !records[at].is_sibling && !records[at].is_silent(now);
    if records[at].has_slow_store && records[at].is_sibling && siblings().next().is_some() {
        return Some(true);
    }
    if pace <= FLOOR || is_excused || siblings().next().is_none() {
        return Some(false);
    }
    let mut paces: Vec<Duration> = siblings().filter_map(|(_, record)| record.pace(now)).collect();
    paces.sort_unstable();
    // Compare with the upper median of the other peers' latencies, so that a peer counts as slow only if most other peers are
    // fast.
    paces.get(paces.len() / 2).map(|usual| pace > *usual * FACTOR)
}

fn sickness(records: &[&mut Record], at: usize, now: Instant) -> Option<Sickness> {
    let is_aside_for_lag = |record: &Record| record.sickness().is_some_and(Sickness::is_lag);
    let record = &*records[at];
    let has_room = || {
        let alike = || records.iter().filter(|other| other.is_sibling == record.is_sibling);
        let most = if record.is_silent(now) { (alike().count() - 1) / 2 } else { alike().count() / 3 };
        alike().filter(|other| is_aside_for_lag(other)).count() < most.max(1)
    };
    let lags = if is_aside_for_lag(record) { !record.lag.is_zero() } else { record.lag == MAX_LAG && has_room() };
    if record.is_unreachable {
        Some(Sickness::Unreachable)
    } else if lags {
        Some(if record.is_silent(now) { Sickness::Silent } else { Sickness::Slow })
    } else {
        record.lacks_store.then_some(Sickness::LacksStore)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(50);
    const NEVER: u64 = u64::MAX;

    /// Simulates peers whose probes take given times, on a virtual clock.
    struct Simulation {
        records: Vec<Record>,
        probes: Vec<u32>,
        /// The peer that reports a slow store.
        slow_store: Option<usize>,
        now: Instant,
    }

    impl Simulation {
        fn of(nodes: usize) -> Self {
            let records = (0..nodes).map(|_| Record::new(Node::default(), true)).collect();
            Self { records, probes: vec![0; nodes], slow_store: None, now: Instant::now() }
        }

        /// Advances the clock by `seconds`, while requests wait for the first `watched` peers. Returns each peer's final health
        /// status.
        fn run(&mut self, seconds: u32, watched: usize, took_ms: &[u64]) -> Vec<Option<Sickness>> {
            for _ in 0..seconds * 20 {
                self.now += STEP;
                let now = self.now;
                for (at, record) in self.records.iter_mut().enumerate() {
                    record.watched_at = (at < watched).then_some(now);
                    match record.sent_at.map(|sent_at| now - sent_at) {
                        Some(age) if age.as_millis() >= took_ms[at].into() => {
                            record.end_probe(
                                Outcome::Answered { lacks_store: false, has_slow_store: self.slow_store == Some(at) },
                                now,
                            );
                        }
                        Some(age) if age.as_secs() >= 10 => record.end_probe(Outcome::TimedOut, now),
                        _ => {}
                    }
                }
                judge(&mut self.records.iter_mut().collect::<Vec<_>>(), now, STEP);
                for (record, probes) in self.records.iter_mut().zip(&mut self.probes) {
                    if record.probe_at(now).is_some_and(|at| at <= now) {
                        record.begin_probe(now);
                        *probes += 1;
                    }
                }
            }
            self.records.iter().map(Record::sickness).collect()
        }
    }

    #[test]
    fn a_sick_peer_is_set_aside_within_three_seconds_and_returns_within_half_a_minute() {
        for (took_ms, sickness) in [(NEVER, Sickness::Silent), (400, Sickness::Slow), (1_500, Sickness::Slow)] {
            let mut peers = Simulation::of(3);
            assert_eq!(peers.run(2, 1, &[took_ms, 5, 5]), [None; 3]);
            assert_eq!(peers.run(1, 1, &[took_ms, 5, 5]), [Some(sickness), None, None]);
            peers.run(60, 0, &[took_ms, 5, 5]);
            let before = peers.probes[0];
            assert_eq!(peers.run(600, 0, &[took_ms, 5, 5]), [Some(sickness), None, None]);
            assert!((20..=40).contains(&(peers.probes[0] - before)), "the pause has grown: {:?}", peers.probes);
            assert_eq!(peers.run(30, 0, &[5, 5, 5]), [None; 3]);
        }
    }

    #[test]
    fn a_peer_that_takes_long_over_its_work_is_well_and_an_idle_one_is_not_probed() {
        let mut peers = Simulation::of(3);
        assert_eq!(peers.run(60, 1, &[5, 5, 5]), [None; 3]);
        peers.run(60, 0, &[5, 5, 5]);
        assert_eq!(peers.probes, [30, 0, 0]);
    }

    #[test]
    fn a_short_stall_is_no_sickness() {
        let mut peers = Simulation::of(3);
        for took_ms in [NEVER, 5, 5, 5, 5, 5].repeat(5) {
            assert_eq!(peers.run(1, 3, &[took_ms, 5, 5]), [None; 3]);
        }
    }

    #[test]
    fn a_peer_whose_link_comes_and_goes_stays_set_aside() {
        for (down_s, up_s) in [(2, 2), (4, 4), (5, 10)] {
            let mut peers = Simulation::of(3);
            for round in 0..8 {
                peers.run(down_s, 3, &[NEVER, 5, 5]);
                let verdict = peers.run(up_s, 3, &[5; 3])[0];
                assert!(round < 2 || verdict.is_some(), "round {round} of {down_s} s down and {up_s} s up");
            }
            assert_eq!(peers.run(45, 0, &[5; 3]), [None; 3]);
        }
    }

    #[test]
    fn a_peer_is_set_aside_while_it_reports_a_slow_store() {
        let mut peers = Simulation { slow_store: Some(0), ..Simulation::of(3) };
        assert_eq!(peers.run(3, 1, &[5; 3]), [Some(Sickness::Slow), None, None]);
        assert_eq!(peers.run(60, 0, &[5; 3]), [Some(Sickness::Slow), None, None]);
        peers.slow_store = None;
        assert_eq!(peers.run(30, 0, &[5; 3]), [None; 3]);
    }

    #[test]
    fn nobody_is_set_aside_if_most_are_slow() {
        for took_ms in [[NEVER; 3], [900, 700, 400], [NEVER, NEVER, 5]] {
            let mut peers = Simulation::of(3);
            peers.run(5, 3, &[5; 3]);
            for _ in 0..9 {
                assert_eq!(peers.run(1, 3, &took_ms), [None; 3], "{took_ms:?}");
            }
        }
    }

    #[test]
    fn a_slow_peer_returns_when_the_others_become_as_slow() {
        let mut peers = Simulation::of(3);
        assert_eq!(peers.run(5, 3, &[400, 5, 5]), [Some(Sickness::Slow), None, None]);
        assert_eq!(peers.run(20, 3, &[400, 300, 300]), [None; 3]);
    }

    #[test]
    fn at_most_a_third_is_set_aside_for_being_slow_or_one() {
        for (nodes, slow, slow_ms, most) in [(2, 1, 800, 1), (5, 2, 800, 1), (9, 4, 800, 3), (5, 2, NEVER, 2)] {
            let took_ms: Vec<u64> = (0..nodes).map(|at| if at < slow { slow_ms } else { 5 }).collect();
            assert_eq!(Simulation::of(nodes).run(20, nodes, &took_ms).into_iter().flatten().count(), most, "of {nodes}");
        }
    }

    #[test]
    fn a_peer_in_another_zone_is_set_aside_only_for_silence() {
        let mut peers = Simulation::of(3);
        peers.records[0].is_sibling = false;
        assert_eq!(peers.run(30, 1, &[900, 5, 5]), [None; 3]);
        assert_eq!(peers.run(22, 1, &[NEVER, 5, 5]), [Some(Sickness::Silent), None, None]);
    }

    #[test]
    fn only_a_later_probe_brings_an_unreachable_peer_back() {
        let mut peers = Simulation::of(3);
        peers.records[0].begin_probe(peers.now);
        peers.records[0].set_aside(Sickness::Unreachable, peers.now + STEP / 2);
        assert_eq!(peers.run(1, 0, &[5; 3]), [Some(Sickness::Unreachable), None, None]);
        assert_eq!(peers.run(1, 0, &[5; 3]), [None; 3]);
    }

    #[test]
    fn all_that_cannot_be_reached_are_set_aside_until_they_respond() {
        let mut peers = Simulation::of(3);
        for record in &mut peers.records[..2] {
            record.set_aside(Sickness::Unreachable, peers.now);
        }
        assert_eq!(peers.run(1, 0, &[5; 3]), [Some(Sickness::Unreachable), Some(Sickness::Unreachable), None]);
        assert_eq!(peers.run(1, 0, &[5; 3]), [None; 3]);
    }
}
