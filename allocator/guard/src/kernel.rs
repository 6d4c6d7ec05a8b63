//! What Linux can do to a single thread that will not stop. Elsewhere these functions do nothing.

pub(crate) use imp::{install_pause, lower_priority, pause, thread_id};

#[cfg(target_os = "linux")]
#[allow(unsafe_code)]
mod imp {
    use std::sync::atomic::{AtomicBool, Ordering};

    const LOWEST_PRIORITY: i32 = 19;
    /// Nothing else in the programs uses it, and by default it is ignored.
    const PAUSE_SIGNAL: i32 = libc::SIGURG;
    /// A little less than a tick of the watchdog.
    const PAUSE: libc::timespec = libc::timespec { tv_sec: 0, tv_nsec: 24_500_000 };

    static CAN_PAUSE: AtomicBool = AtomicBool::new(false);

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
    pub(crate) fn thread_id() -> Option<u32> {
        None
    }

    pub(crate) fn lower_priority(_: u32) {}

    pub(crate) fn install_pause() {}

    pub(crate) fn pause(_: u32) {}
}
