//! Warns when this process gets far less CPU time than it asks for, as under a tiny quota or beside a greedy neighbour.

use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(500);
const POLLS: u32 = 10;
const WARNING_INTERVAL: Duration = Duration::from_mins(10);

/// Returns how long the process's threads have waited for a core. Only Linux reports that.
fn waiting_time() -> Duration {
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let waited = |thread: std::fs::DirEntry| {
        std::fs::read_to_string(thread.path().join("schedstat")).ok()?.split(' ').nth(1)?.parse::<u64>().ok()
    };
    Duration::from_nanos(threads.filter_map(waited).sum())
}

/// Returns whether the process ran for under a tenth of a `period`, although it was kept from running for most of it.
fn is_starved(period: Duration, used: Duration, denied: Duration) -> bool {
    used < period / 10 && denied > period / 2
}

/// Compares the CPU time that the process gets with the time that it waits. This future never completes.
pub(crate) async fn follow() {
    let sample = async || {
        (
            Instant::now(),
            flightcache_cluster::scaling::cpu_time(),
            tokio::task::spawn_blocking(waiting_time).await.unwrap_or_default(),
        )
    };
    loop {
        let (began, used, waited) = sample().await;
        for _ in 0..POLLS {
            tokio::time::sleep(POLL).await;
        }
        let now = sample().await;
        let (period, used) = (now.0 - began, now.1.saturating_sub(used));
        // A stopped process does not wait for a core, but its timers are late.
        if is_starved(period, used, now.2.saturating_sub(waited).max(period.saturating_sub(POLL * POLLS))) {
            tracing::warn!(
                ?used,
                ?period,
                "this node gets almost no CPU time: check its CPU limit, and what else runs on its host"
            );
            tokio::time::sleep(WARNING_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_or_busy_process_is_not_starved() {
        let judged = [(0, 0), (2_000, 9_000), (200, 4_000)]
            .map(|(used, denied)| is_starved(POLL * POLLS, Duration::from_millis(used), Duration::from_millis(denied)));
        assert_eq!(judged, [false, false, true]);
    }
}
