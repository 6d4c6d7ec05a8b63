//! Tests of revalidation waits and probes, on a paused clock.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::sleep;

use super::origin::{MAX_BACKGROUND, PATIENCE, PROBE_INTERVAL, QUIET};
use super::*;

const FRESH: &str = "fresh";
const STALE: &str = "stale";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Takes(Duration),
    Hangs,
    Fails(ErrorKind),
}

const UP: Mode = Mode::Takes(Duration::ZERO);

struct Fixture {
    revalidation: Arc<Revalidation>,
    mode: watch::Sender<Mode>,
    begun: Arc<AtomicUsize>,
    ended: Arc<AtomicUsize>,
}

impl Fixture {
    fn new(mode: Mode) -> Self {
        let revalidation = Arc::new(Revalidation::new(Duration::from_hours(1)));
        Self { revalidation, mode: watch::Sender::new(mode), begun: Arc::default(), ended: Arc::default() }
    }

    async fn serve(&self, subject: usize, cached: Option<&'static str>, meter: &ScanMeter) -> Result<&'static str> {
        let mut mode = self.mode.subscribe();
        let begun = Arc::clone(&self.begun);
        let ended = Arc::clone(&self.ended);
        let revalidate = async move {
            begun.fetch_add(1, Ordering::Relaxed);
            let mode = mode.wait_for(|mode| *mode != Mode::Hangs).await.map_or(UP, |mode| *mode);
            if let Mode::Takes(time) = mode {
                sleep(time).await;
            }
            ended.fetch_add(1, Ordering::Relaxed);
            if let Mode::Fails(kind) = mode { Err(Error::new(kind, "no")) } else { Ok(FRESH) }
        };
        let subject = Subject::Footer(subject.to_string().into());
        self.revalidation.serve(self.revalidation.store(), subject, revalidate, || cached, meter).await
    }

    /// Serves `subject` in a new request. Returns the value served, and the wait in whole seconds.
    async fn request(&self, subject: usize) -> (&'static str, u64) {
        let began_at = Instant::now();
        let meter = ScanMeter::default();
        let served = self.serve(subject, Some(STALE), &meter).await.unwrap();
        assert_eq!(meter.snapshot().stale, served == STALE);
        (served, began_at.elapsed().as_secs())
    }

    fn in_flight(&self) -> usize {
        // Each revalidation in flight holds one receiver of this channel.
        self.mode.receiver_count()
    }
}

#[test]
fn the_window_extends_a_bound() {
    let minute = Duration::from_mins(1);
    let on = Revalidation::new(minute);
    let off = Revalidation::new(Duration::ZERO);
    let bounds = [Freshness::Always, Freshness::Ttl(minute), Freshness::Immutable];
    assert_eq!(bounds.map(|bound| on.extend(bound)), [Freshness::Ttl(minute), Freshness::Ttl(2 * minute), Freshness::Immutable]);
    assert_eq!(bounds.map(|bound| off.extend(bound)), bounds);
    assert!(on.covers(minute, minute) && !on.covers(minute, 2 * minute) && on.covers(Duration::MAX, minute));
    assert!(!off.covers(minute, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn only_unavailable_is_an_outage() {
    for kind in [ErrorKind::Denied, ErrorKind::NotFound, ErrorKind::Corrupt] {
        let store = Fixture::new(Mode::Fails(kind));
        assert_eq!(store.serve(0, Some(STALE), &ScanMeter::default()).await.unwrap_err().kind, kind);
    }
    let store = Fixture::new(Mode::Fails(ErrorKind::Unavailable));
    assert_eq!(store.serve(0, None, &ScanMeter::default()).await.unwrap_err().kind, ErrorKind::Unavailable);
    assert!(!store.revalidation.is_serving_stale());
    assert_eq!(store.request(0).await, (STALE, 0));
    assert!(store.revalidation.is_serving_stale());
}

#[tokio::test(start_paused = true)]
async fn requests_share_one_probe_of_a_store_that_hangs() {
    let store = Fixture::new(Mode::Hangs);
    assert_eq!(store.request(0).await, (STALE, 2));
    for subject in 0..1_000 {
        assert_eq!(store.request(subject).await, (STALE, 0));
        sleep(Duration::from_millis(100)).await;
    }
    assert_eq!((store.in_flight(), store.begun.load(Ordering::Relaxed)), (2, 2), "the overdue one and the probe");
    store.mode.send_replace(UP);
    sleep(Duration::from_millis(10)).await;
    assert!(!store.revalidation.is_serving_stale());
    assert_eq!(store.request(7).await, (FRESH, 0));
}

#[tokio::test(start_paused = true)]
async fn a_store_that_refuses_is_probed_once_a_second() {
    let store = Fixture::new(Mode::Fails(ErrorKind::Unavailable));
    let mut served = Vec::new();
    for tenth in 0..120 {
        if tenth == 100 {
            assert!((10..=11).contains(&store.begun.load(Ordering::Relaxed)));
            store.mode.send_replace(UP);
        }
        served.push(store.request(tenth).await.0);
        sleep(PROBE_INTERVAL / 10).await;
    }
    assert_eq!((&served[..100], &served[111..]), (&[STALE; 100][..], &[FRESH; 9][..]));
}

#[tokio::test(start_paused = true)]
async fn a_request_after_a_quiet_time_asks_first() {
    let store = Fixture::new(Mode::Fails(ErrorKind::Unavailable));
    assert_eq!(store.request(0).await, (STALE, 0));
    store.mode.send_replace(Mode::Hangs);
    sleep(QUIET).await;
    assert_eq!(store.request(0).await, (STALE, 2));
    sleep(QUIET).await;
    assert_eq!(store.request(0).await, (STALE, 2));
}

#[tokio::test(start_paused = true)]
async fn two_seconds_bound_all_waits_of_a_request() {
    let store = Fixture::new(Mode::Takes(Duration::from_millis(900)));
    let meter = ScanMeter::default();
    let began_at = Instant::now();
    let mut served = Vec::new();
    for group in 0..30 {
        let serving = (0..32).map(|subject| store.serve(group * 32 + subject, Some(STALE), &meter));
        served.extend(join_all(serving).await.into_iter().map(Result::unwrap));
    }
    assert_eq!(began_at.elapsed().as_secs(), PATIENCE.as_secs());
    assert_eq!(served.iter().filter(|served| **served == FRESH).count(), 64);
    assert_eq!(store.in_flight(), MAX_BACKGROUND);
    // The store does not count as down, so a new request waits for a fresh value instead of taking the stale one. A new request
    // that reuses the old `meter` must wait too.
    assert_eq!(store.request(5_000).await, (FRESH, 0));
    meter.begin_request();
    assert_eq!(store.serve(5_000, Some(STALE), &meter).await, Ok(FRESH));
}

#[tokio::test(start_paused = true)]
async fn a_slow_revalidation_ends_in_the_background_and_holds_up_no_other() {
    let store = Fixture::new(Mode::Takes(Duration::from_secs(10)));
    let other = async {
        sleep(Duration::from_secs(1)).await;
        store.mode.send_replace(UP);
        store.request(1).await
    };
    assert_eq!(tokio::join!(store.request(0), other), ((STALE, 2), (FRESH, 0)));
    assert_eq!([store.request(0).await, store.request(1).await], [(STALE, 0), (FRESH, 0)]);
    sleep(Duration::from_secs(10)).await;
    assert_eq!((store.ended.load(Ordering::Relaxed), store.in_flight()), (3, 0));
}

#[tokio::test(start_paused = true)]
async fn callers_that_give_up_early_still_show_an_outage() {
    let store = Fixture::new(Mode::Hangs);
    for _ in 0..2 {
        tokio::time::timeout(PATIENCE / 2, store.request(0)).await.unwrap_err();
    }
    assert_eq!(store.request(0).await, (STALE, 0));
}

#[tokio::test(start_paused = true)]
async fn a_request_counts_once_with_all_its_parts() {
    let store = Fixture::new(Mode::Fails(ErrorKind::Unavailable));
    let counter = IntCounter::new("stale", "stale").unwrap();
    store.revalidation.count_in(&counter);
    let meter = Arc::new(ScanMeter::default());
    for part in [meter.part(), meter.part(), ScanMeter::preliminary()] {
        store.serve(0, Some(STALE), &part).await.unwrap();
    }
    assert_eq!((counter.get(), meter.snapshot().stale), (1, true));
    meter.begin_request();
    store.serve(0, Some(STALE), &meter).await.unwrap();
    assert_eq!(counter.get(), 2);
}
