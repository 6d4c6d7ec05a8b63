//! Tests prefetching over nights and days, on a paused clock. `ci/tests/test_prefetch.py` covers SQL, restarts and clusters.

use arrow::array::{ArrayRef, Int64Array, RecordBatch};
use flightcache_object::Freshness;
use flightcache_proto::action::{self, PrefetchStats};
use flightcache_proto::{Populate, ScanRequest};
use futures::TryStreamExt as _;
use tokio::time::{advance, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::outage_tests::{Lake, Mode, file, parquet_file};
use super::*;
use crate::scan::ReadAt;
use crate::warm::WarmLimits;

const TABLE: &str = "s3://lake/t/";
const MINUTE: Freshness = Freshness::Ttl(Duration::from_mins(1));

struct Served {
    lake: Lake,
    _warming: AbortOnDropHandle<()>,
}

/// Returns a file with only the column `a`, of about 400 kB.
fn large_file() -> Vec<u8> {
    let noise = (0..40_000_u64).map(|row| xxhash_rust::xxh3::xxh3_64(&row.to_le_bytes()).cast_signed());
    let batch = RecordBatch::try_from_iter([("a", Arc::new(Int64Array::from_iter_values(noise)) as ArrayRef)]).unwrap();
    parquet_file(&batch, None)
}

fn scan(url: &str, column: &str) -> ScanRequest {
    ScanRequest { columns: Some(vec![column.to_owned()]), ..ScanRequest::new(url) }
}

impl Served {
    /// Starts an engine that remembers a scan of a table with one row. The table has saved `saved_reads` requests.
    async fn new(freshness: Freshness, saved_reads: u64, limits: WarmLimits) -> Self {
        let lake = Lake::with_capacity(freshness, 4 << 20).await;
        lake.engine.prefetcher().open(true, None).await;
        let warming = tokio::spawn(Arc::clone(lake.engine.warmer()).run(limits, async {}));
        lake.put("t/0.parquet", file(&[0])).await;
        let meter = ScanMeter::charged_to(lake.engine.ledger(), &Caller::everybody());
        meter.reads(TABLE);
        meter.add_needed(action::StoreReads { requests: saved_reads, bytes: 0 }, 0);
        let served = Self { lake, _warming: AbortOnDropHandle::new(warming) };
        for _ in 0..3 {
            served.view().await;
        }
        served.lake.take_pages();
        served
    }

    async fn rich(freshness: Freshness) -> Self {
        Self::new(freshness, 1 << 30, WarmLimits::default()).await
    }

    /// Returns a scan's numbers of rows and of missed chunks.
    async fn read(&self, request: ScanRequest) -> (u64, u64) {
        advance(Duration::from_millis(10)).await;
        let engine = &self.lake.engine;
        let meter = Arc::<ScanMeter>::default();
        let plan = engine.plan_to_read(Purpose::Read, &Ticket::Scan(request), &Caller::everybody(), &meter).await.unwrap();
        engine.parts.scanner.execute(plan, Arc::clone(&meter), ReadAt::Here).map_ok(drop).try_collect::<()>().await.unwrap();
        (meter.snapshot().rows, meter.snapshot().chunks_missed)
    }

    async fn view(&self) -> (u64, u64) {
        Box::pin(self.read(scan(TABLE, "a"))).await
    }

    fn stats(&self) -> PrefetchStats {
        self.lake.engine.prefetcher().stats().unwrap()
    }

    async fn settle(&self) {
        sleep(Duration::from_secs(1)).await;
        while self.stats().pending > 0 {
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn wait_minutes(&self, minutes: u64) {
        for _ in 0..minutes / 10 {
            advance(Duration::from_mins(10)).await;
            self.settle().await;
        }
    }

    async fn add(&self, number: i64) {
        self.lake.put(&format!("t/{number}.parquet"), file(&[number])).await;
    }

    async fn refresh(&self) {
        sleep(Duration::from_secs(10)).await;
        self.lake.engine.changes.refresh(&[TABLE.to_owned()], &Caller::everybody()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_refresh_is_followed_within_a_second_and_counts_as_no_demand() {
    let served = Served::rich(MINUTE).await;
    let engine = &served.lake.engine;
    let demand = || {
        (
            engine.stats().chunks_hit,
            engine.stats().chunks_missed,
            engine.metrics().needed_bytes.get(),
            engine.reports.counts().miss_bytes,
        )
    };
    let before = demand();
    served.add(1).await;
    served.refresh().await;
    sleep(Duration::from_secs(1)).await;
    assert_eq!(served.lake.take_pages(), 1);
    served.settle().await;
    assert_eq!((demand(), served.stats().used_row_groups), (before, 0));
    assert_eq!((served.view().await, served.lake.take_pages()), ((2, 0), 0));
    assert_eq!((served.stats().row_groups, served.stats().used_row_groups), (2, 2));
}

#[tokio::test(start_paused = true)]
async fn nightly_jobs_are_noticed_over_a_weekend_and_checks_end_after_four_days() {
    let served = Served::rich(MINUTE).await;
    for night in 1..=3 {
        served.wait_minutes(16 * 60).await;
        served.add(night).await;
        served.wait_minutes(8 * 60).await;
    }
    assert!(served.lake.take_pages() <= 3 * 24 * 6);
    assert_eq!(served.view().await, (4, 0));
    served.wait_minutes(4 * 24 * 60).await;
    assert!((500..=4 * 24 * 6 + 1).contains(&served.lake.take_pages()));
    served.wait_minutes(24 * 60).await;
    assert_eq!(served.lake.take_pages(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_half_written_directory_is_shown_to_nobody() {
    let served = Served::rich(Freshness::Ttl(Duration::from_hours(24))).await;
    served.add(1).await;
    served.wait_minutes(11 * 60).await;
    assert_eq!(served.lake.take_pages(), 0);
    served.wait_minutes(2 * 60).await;
    assert_eq!(served.lake.take_pages(), 1);
    served.add(2).await;
    // The second check differs from the first, and the third agrees with the second.
    served.wait_minutes(12 * 60).await;
    assert_eq!((served.lake.take_pages(), served.stats().row_groups), (1, 0));
    served.wait_minutes(12 * 60).await;
    assert_eq!((served.view().await, served.lake.take_pages()), ((3, 0), 1));
    served.add(3).await;
    served.wait_minutes(13 * 60).await;
    assert_eq!((served.lake.take_pages(), served.view().await), (1, (3, 0)));
}

#[tokio::test(start_paused = true)]
async fn checks_cost_a_tenth_of_the_savings_and_last_for_days() {
    for (saved_reads, missed) in [(100, 1), (2_400, 0)] {
        let served = Served::new(MINUTE, saved_reads, WarmLimits::default()).await;
        served.wait_minutes(60 * 60).await;
        served.add(1).await;
        served.wait_minutes(60 * 60).await;
        assert!(served.lake.take_pages() as u64 * 12 * 10 <= saved_reads);
        assert_eq!(served.view().await, (2, missed));
    }
}

#[tokio::test(start_paused = true)]
async fn work_stops_after_it_went_unused_twice() {
    let served = Served::rich(MINUTE).await;
    for number in 1..=6 {
        served.add(number).await;
        served.refresh().await;
        served.wait_minutes(10).await;
        if number == 5 {
            assert_eq!(served.view().await, (6, 3));
        }
    }
    assert_eq!(served.view().await, (7, 0));
}

#[tokio::test(start_paused = true)]
async fn work_stops_after_it_failed_twice_on_a_damaged_file() {
    let served = Served::rich(MINUTE).await;
    served.lake.put("t/1.parquet", b"PAR1 is all that this file has of Parquet".to_vec()).await;
    for number in 0..4 {
        served.add(number + 2).await;
        served.refresh().await;
        served.settle().await;
        assert_eq!(served.lake.take_pages() > 0, number < 2, "{number}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_scan_stops_while_its_table_is_in_use() {
    let served = Served::rich(MINUTE).await;
    for _ in 0..3 {
        served.read(scan(TABLE, "b")).await;
    }
    for number in 1..=4 {
        served.add(number).await;
        served.refresh().await;
        served.settle().await;
        assert_eq!(served.view().await.1, 0);
    }
    assert_eq!(served.read(scan(TABLE, "b")).await, (5, 2));
}

#[tokio::test(start_paused = true)]
async fn an_outage_and_a_dropped_column_stop_no_other_work() {
    let served = Served::rich(MINUTE).await;
    for _ in 0..3 {
        served.read(scan(TABLE, "b")).await;
    }
    served.lake.put("t/0.parquet", large_file()).await;
    for mode in [Mode::Refuses, Mode::OnlyLists] {
        served.lake.after_ttl(mode).await;
        served.refresh().await;
        served.wait_minutes(60).await;
    }
    served.lake.after_ttl(Mode::Up).await;
    served.wait_minutes(30).await;
    assert_eq!(served.view().await, (40_000, 0));
}

#[tokio::test(start_paused = true)]
async fn the_files_of_an_immutable_source_are_not_revalidated() {
    let served = Served::rich(Freshness::Immutable).await;
    let mut request = served.lake.hold("t/0.parquet");
    served.add(1).await;
    served.wait_minutes(30).await;
    assert_eq!(served.view().await, (2, 0));
    assert!(request.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn a_table_larger_than_the_cache_keeps_the_rate_and_evicts_nothing_more_recent() {
    let served = Served::new(MINUTE, 0, WarmLimits { bytes_per_second: 10_000, ..WarmLimits::default() }).await;
    let bytes = large_file();
    for key in (1..30).map(|at| format!("t/{at}.parquet")).chain((0..3).map(|at| format!("other/{at}.parquet"))) {
        served.lake.put(&key, bytes.clone()).await;
    }
    served.read(scan("s3://lake/other/", "a")).await;
    served.refresh().await;
    let began = tokio::time::Instant::now();
    served.settle().await;
    let row_groups = served.stats().row_groups;
    assert!((2..9).contains(&row_groups) && began.elapsed().as_secs() >= (row_groups - 1) * 32, "{:?}", served.stats());
    assert_eq!(served.read(scan("s3://lake/other/", "a")).await, (120_000, 0));
}

#[tokio::test(start_paused = true)]
async fn an_eviction_cancels_the_work_and_a_scan_that_does_not_populate_is_not_remembered() {
    let served = Served::rich(MINUTE).await;
    served.add(1).await;
    let held = served.lake.hold("t/1.parquet");
    served.refresh().await;
    let response = held.await.unwrap();
    served.lake.engine.changes.evict("s3://lake/t/0.parquet", &Caller::everybody()).await.unwrap();
    drop(response);
    for _ in 0..3 {
        served.read(ScanRequest { populate: Populate::Never, ..scan(TABLE, "a") }).await;
    }
    served.wait_minutes(60).await;
    assert_eq!(served.stats(), PrefetchStats::default());
}
