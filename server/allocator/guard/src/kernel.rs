//! What Linux can tell of a single thread, and do to one that will not stop. Elsewhere the clock is the wall's, and the functions do nothing.

pub(crate) use imp::{ThreadClock, install_pause, lower_priority, pause, thread_id};

#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
mod imp {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    const LOWEST_PRIORITY: i32 = 19;
    /// Nothing else in the programs uses it, and by default it is ignored.
    const PAUSE_SIGNAL: i32 = libc::SIGURG;
    /// A little less than a tick of the watchdog.
    const PAUSE: libc::timespec = libc::timespec { tv_sec: 0, tv_nsec: 24_500_000 };

    static CAN_PAUSE: AtomicBool = AtomicBool::new(false);

    /// Measures the processor time of the thread that started it. Any thread may read it.
    #[derive(Debug)]
    pub(crate) struct ThreadClock {
        id: libc::clockid_t,
        start: Duration,
    }

    impl ThreadClock {
        pub(crate) fn start() -> Self {
            let mut id = 0;
            // SAFETY: the thread is the calling one, and `id` is valid for writing.
            if unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut id) } != 0 {
                id = libc::CLOCK_MONOTONIC;
            }
            Self { id, start: read_clock(id) }
        }

        /// Zero once the thread has ended.
        pub(crate) fn elapsed(&self) -> Duration {
            read_clock(self.id).saturating_sub(self.start)
        }
    }

    fn read_clock(id: libc::clockid_t) -> Duration {
        let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
        // SAFETY: `time` is valid for writing. If the call fails, it stays zero.
        unsafe { libc::clock_gettime(id, &raw mut time) };
        Duration::new(time.tv_sec.try_into().unwrap_or(0), time.tv_nsec.try_into().unwrap_or(0))
    }

    pub(crate) fn thread_id() -> Option<u32> {
        // SAFETY: the call has no arguments, and cannot fail.
        u32::try_from(unsafe { libc::syscall(libc::SYS_gettid) }).ok()
    }

    pub(crate) fn lower_priority(thread: u32) {
        // SAFETY: the call takes numbers only. If it fails, the thread keeps its priority.
        unsafe { libc::setpriority(libc::PRIO_PROCESS, thread, LOWEST_PRIORITY) };
    }

    extern "C" fn sleep(_signal: i32) {
        // SAFETY: a signal handler may call `nanosleep`. The interrupted code finds its `errno` unchanged.
        unsafe {
            let errno = *libc::__errno_location();
            libc::nanosleep(&PAUSE, std::ptr::null_mut());
            *libc::__errno_location() = errno;
        }
    }

    pub(crate) fn install_pause() {
        // SAFETY: all zeroes are a valid `sigaction`, with an empty mask. The handler has the signature that these flags ask for.
        let is_installed = unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = sleep as extern "C" fn(i32) as usize;
            action.sa_flags = libc::SA_RESTART;
            libc::sigaction(PAUSE_SIGNAL, &raw const action, std::ptr::null_mut()) == 0
        };
        CAN_PAUSE.store(is_installed, Ordering::Release);
    }

    /// Makes a thread of this process sleep for a moment, wherever it is.
    pub(crate) fn pause(thread: u32) {
        if CAN_PAUSE.load(Ordering::Acquire) {
            // SAFETY: the call takes numbers only, and reaches no other process.
            unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), thread, PAUSE_SIGNAL) };
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod imp {
    use std::time::{Duration, Instant};

    #[derive(Debug)]
    pub(crate) struct ThreadClock(Instant);

    impl ThreadClock {
        pub(crate) fn start() -> Self {
            Self(Instant::now())
        }

        pub(crate) fn elapsed(&self) -> Duration {
            self.0.elapsed()
        }
    }

    pub(crate) fn thread_id() -> Option<u32> {
        None
    }

    pub(crate) fn lower_priority(_: u32) {}

    pub(crate) fn install_pause() {}

    pub(crate) fn pause(_: u32) {}
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_thread_that_waits_uses_no_time() {
        const WORK: Duration = Duration::from_millis(100);
        let waiting = ThreadClock::start();
        let work = || {
            let working = ThreadClock::start();
            while working.elapsed() < WORK {}
        };
        std::thread::spawn(work).join().unwrap();
        assert!(waiting.elapsed() < WORK);
    }
}
