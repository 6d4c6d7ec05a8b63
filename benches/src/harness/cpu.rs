//! Measures the CPU time of processes.

use std::time::{Duration, Instant};

/// Clock ticks per second in `/proc`. Linux reports CPU time in this unit regardless of the kernel's own tick rate.
const TICKS_PER_SECOND: u64 = 100;
/// A process counts as idle if it uses at most a fifth of a core during a window of this length.
const IDLE_WINDOW: Duration = Duration::from_millis(100);
const MAX_IDLE_WAIT: Duration = Duration::from_mins(2);

/// Returns the user and system CPU time of all threads of this process so far, or zero if the system does not report it.
pub(crate) fn cpu_time() -> Duration {
    time_in("/proc/self/stat")
}

/// Returns the user and system CPU time of the process `pid` so far, or zero if the system does not report it.
pub(crate) fn cpu_time_of(pid: u32) -> Duration {
    time_in(&format!("/proc/{pid}/stat"))
}

/// Waits until the process whose CPU time `cpu` returns is idle, for at most `MAX_IDLE_WAIT`.
///
/// A server encodes chunks after it has responded. That work must finish before the server is measured again, and must not slow
/// down the measurement of another engine.
pub(crate) async fn until_idle(cpu: impl Fn() -> Duration) {
    let started = Instant::now();
    while started.elapsed() < MAX_IDLE_WAIT {
        let before = cpu();
        tokio::time::sleep(IDLE_WINDOW).await;
        if cpu().saturating_sub(before) <= IDLE_WINDOW / 5 {
            return;
        }
    }
}

fn time_in(path: &str) -> Duration {
    let ticks = std::fs::read_to_string(path).ok().and_then(|stat| ticks(&stat)).unwrap_or(0);
    Duration::from_millis(ticks * 1_000 / TICKS_PER_SECOND)
}

/// Returns the sum of `utime` and `stime`, which are fields 14 and 15 of `proc_pid_stat(5)`. The second field, the process
/// name, may contain any character, so fields are counted from its closing parenthesis.
fn ticks(stat: &str) -> Option<u64> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    Some(fields.next()?.parse::<u64>().ok()? + fields.next()?.parse::<u64>().ok()?)
}

/// Returns the current and the peak resident set size of the process `pid`, in bytes.
pub(crate) fn resident(pid: u32) -> Result<[u64; 2], Box<dyn std::error::Error>> {
    let path = format!("/proc/{pid}/status");
    let status = std::fs::read_to_string(&path).map_err(|e| format!("{path}: {e}"))?;
    let now = kib(&status, "VmRSS:").ok_or("no VmRSS")?;
    Ok([now, kib(&status, "VmHWM:").unwrap_or(now)].map(|kib| kib << 10))
}

fn kib(status: &str, key: &str) -> Option<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(key))?;
    line.trim().trim_end_matches(" kB").parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_found_behind_any_name() {
        let stat = "42 (a) b (c)) S 1 42 42 0 -1 4194560 100 0 0 0 70 30 5 6 20 0 1 0 100 1000 200";
        assert_eq!(ticks(stat), Some(100));
        assert_eq!(ticks("nonsense"), None);
    }

    #[test]
    fn work_takes_time() {
        let before = cpu_time();
        let started = Instant::now();
        let mut sum = 0_u64;
        while cpu_time() < before + Duration::from_millis(20) {
            sum = (0..100_000_u64).fold(sum, |sum, n| sum.wrapping_mul(31).wrapping_add(n));
            assert!(started.elapsed() < Duration::from_mins(1), "no time was counted ({sum})");
        }
        assert!(cpu_time_of(std::process::id()) >= before + Duration::from_millis(20));
    }

    #[test]
    fn a_process_is_resident() {
        assert_eq!(kib("VmPeak:\t  9 kB\nVmRSS:\t   1234 kB\n", "VmRSS:"), Some(1_234));
        let [now, peak] = resident(std::process::id()).unwrap();
        assert!(now > 1 << 20 && peak >= now, "{now} {peak}");
    }
}
