//! Measures a thread's CPU time, and lowers the priority of a thread that does not stop. Both need Linux. On other systems the
//! clock measures wall time, and the other functions do nothing.

pub(crate) use imp::{ThreadClock, lower_priority, thread_id};

#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
mod imp {
    use std::time::Duration;

    const LOWEST_PRIORITY: i32 = 19;

    /// The processor time of one thread. Any thread may read it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) struct ThreadClock(libc::clockid_t);

    impl ThreadClock {
        /// Returns the calling thread's clock, without a system call.
        pub(crate) fn current() -> Self {
            let mut id = 0;
            // SAFETY: the thread is the calling one, and `id` is valid for writing.
            let has_clock = unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut id) } == 0;
            Self(if has_clock { id } else { libc::CLOCK_MONOTONIC })
        }

        /// Returns the thread's CPU time, or zero once the thread has ended.
        pub(crate) fn read(self) -> Duration {
            crate::system::read_clock(self.0)
        }
    }

    pub(crate) fn thread_id() -> Option<u32> {
        // SAFETY: the call has no arguments, and cannot fail.
        u32::try_from(unsafe { libc::syscall(libc::SYS_gettid) }).ok()
    }

    pub(crate) fn lower_priority(thread: u32) {
        // SAFETY: the call takes numbers only. If it fails, the thread keeps its priority.
        unsafe { libc::setpriority(libc::PRIO_PROCESS, thread, LOWEST_PRIORITY) };
    }
}

#[cfg(not(target_os = "linux"))]
mod imp {
    use std::time::{Duration, Instant};

    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) struct ThreadClock(Instant);

    impl ThreadClock {
        pub(crate) fn current() -> Self {
            Self(Instant::now())
        }

        pub(crate) fn read(self) -> Duration {
            self.0.elapsed()
        }
    }

    pub(crate) fn thread_id() -> Option<u32> {
        None
    }

    pub(crate) fn lower_priority(_: u32) {}
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_thread_that_waits_uses_no_time() {
        const WORK: Duration = Duration::from_millis(100);
        let waiting = ThreadClock::current();
        let start = waiting.read();
        std::thread::spawn(|| while ThreadClock::current().read() < WORK {}).join().unwrap();
        assert!(waiting.read() < start + WORK);
    }
}
