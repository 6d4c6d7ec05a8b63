//! Linux calls that measure a thread's CPU time, and slow down a thread that does not stop. On other systems the clock measures
//! wall time, and the other functions do nothing.

pub(crate) use imp::{ThreadClock, install_pause, lower_priority, pause, sleep, thread_id};

#[cfg(all(test, target_os = "linux"))]
thread_local! {
    pub(crate) static SLEEPS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
mod imp {
    use std::sync::OnceLock;
    use std::time::Duration;

    const LOWEST_PRIORITY: i32 = 19;
    /// The signal that pauses a thread. Nothing else in the programs uses this signal, and it is ignored by default.
    const PAUSE_SIGNAL: i32 = libc::SIGURG;

    /// The function that the signal handler calls. It is set once the handler is installed.
    static ON_SIGNAL: OnceLock<fn()> = OnceLock::new();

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

    /// Sleeps for less than a second. A signal's handler may call it.
    pub(crate) fn sleep(time: Duration) {
        #[cfg(test)]
        super::SLEEPS.set(super::SLEEPS.get() + 1);
        let time = libc::timespec { tv_sec: 0, tv_nsec: time.subsec_nanos().into() };
        // SAFETY: `time` is valid for reading, and the time that is left is not asked for.
        unsafe { libc::nanosleep(&raw const time, std::ptr::null_mut()) };
    }

    extern "C" fn handle(_signal: i32) {
        // SAFETY: the location is the thread's own. The interrupted code finds its `errno` unchanged.
        unsafe {
            let errno = *libc::__errno_location();
            ON_SIGNAL.get().inspect(|on_signal| on_signal());
            *libc::__errno_location() = errno;
        }
    }

    pub(crate) fn install_pause(on_signal: fn()) {
        // SAFETY: all zeroes are a valid `sigaction`, with an empty mask. The handler has the signature that these flags ask for.
        let is_installed = unsafe {
            let mut action: libc::sigaction = std::mem::zeroed();
            action.sa_sigaction = handle as extern "C" fn(i32) as usize;
            action.sa_flags = libc::SA_RESTART;
            libc::sigaction(PAUSE_SIGNAL, &raw const action, std::ptr::null_mut()) == 0
        };
        if is_installed {
            ON_SIGNAL.get_or_init(|| on_signal);
        }
    }

    /// Interrupts a thread of this process with a signal, so that it calls the function passed to [`install_pause`].
    pub(crate) fn pause(thread: u32) {
        if ON_SIGNAL.get().is_some() {
            // SAFETY: the call takes numbers only, and reaches no other process.
            unsafe { libc::syscall(libc::SYS_tgkill, libc::getpid(), thread, PAUSE_SIGNAL) };
        }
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

    pub(crate) fn sleep(_: Duration) {}

    pub(crate) fn install_pause(_: fn()) {}

    pub(crate) fn pause(_: u32) {}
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
