//! What Linux and macOS report about the memory and the processor time of this process.

#![allow(unsafe_code)]

use std::time::Duration;

/// Returns the size of the host's memory.
pub fn host_memory_bytes() -> Option<u64> {
    // SAFETY: the call takes a number only. It returns -1 if it fails.
    let value_of = |name| u64::try_from(unsafe { libc::sysconf(name) }).ok();
    value_of(libc::_SC_PHYS_PAGES)?.checked_mul(value_of(libc::_SC_PAGESIZE)?)
}

/// Returns the CPU time of all threads of this process, or zero if the system does not report it.
pub fn process_cpu_time() -> Duration {
    read_clock(libc::CLOCK_PROCESS_CPUTIME_ID)
}

/// Returns the time of a clock, or zero if there is no such clock.
pub(crate) fn read_clock(clock: libc::clockid_t) -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writing. If the call fails, it stays zero.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    Duration::new(time.tv_sec.try_into().unwrap_or(0), time.tv_nsec.try_into().unwrap_or(0))
}

/// Returns the anonymous resident memory of this process.
#[cfg(not(target_os = "macos"))]
pub(crate) fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?.trim().strip_suffix(" kB")?;
    Some(kib.parse::<u64>().ok()? << 10)
}

/// Returns the physical footprint of this process. Unlike the resident size, it includes compressed pages and excludes the
/// program's code.
#[cfg(target_os = "macos")]
pub(crate) fn resident_bytes() -> Option<u64> {
    // SAFETY: all zeroes are a valid `rusage_info_v0`, which is the structure that this flavor writes. In spite of its declared
    // type, the last argument is the address of that structure.
    unsafe {
        let mut usage: libc::rusage_info_v0 = std::mem::zeroed();
        let status = libc::proc_pid_rusage(libc::getpid(), libc::RUSAGE_INFO_V0, (&raw mut usage).cast());
        (status == 0).then_some(usage.ri_phys_footprint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn written_memory_is_resident_and_takes_processor_time() {
        let before = process_cpu_time();
        let written = std::hint::black_box(vec![1_u8; 32 << 20]);
        assert!((written.len() as u64..host_memory_bytes().unwrap()).contains(&resident_bytes().unwrap()));
        assert!(process_cpu_time() > before);
    }
}
