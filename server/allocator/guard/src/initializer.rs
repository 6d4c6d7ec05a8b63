//! Detects whether the thread is running the initializer of a `Once`, `LazyLock` or `OnceLock`. Unwinding from an initializer
//! permanently poisons a `Once` or a `LazyLock`.
//!
//! The standard library calls every initializer from the same non-generic function, so the same return address is on all their
//! stacks. That function is private. This module finds the address by comparing stack traces from inside and outside an
//! initializer, and verifies it with a second initializer.

use std::ffi::{c_int, c_void};
use std::hint::black_box;
use std::sync::{LazyLock, Once, OnceLock};

/// Return addresses that are on the stack only while a `Once` or `LazyLock` initializer runs. Empty if such initializers cannot
/// be detected. The first caller computes the list with memory accounting disabled, and takes no lock meanwhile.
static MARKERS: OnceLock<Vec<usize>> = OnceLock::new();

/// Returns whether [`is_running`] works with this compiler and its options. The calling thread must be exempt from accounting.
pub(crate) fn is_recognised() -> bool {
    !markers().is_empty()
}

/// Returns whether the thread is inside the initializer of a `Once`, `LazyLock` or `OnceLock`. This walks the stack, which
/// takes microseconds. The calling thread must be exempt from accounting.
pub(crate) fn is_running() -> bool {
    let markers = markers();
    let mut is_found = false;
    walk(&mut |address| {
        is_found = markers.contains(&address);
        !is_found
    });
    is_found
}

fn markers() -> &'static [usize] {
    MARKERS.get_or_init(|| {
        let mut markers = Vec::new();
        black_box(Once::new()).call_once(|| markers = return_addresses());
        // `markers` is a stack trace from inside `call_once`. Subtract a trace from outside, which leaves the addresses that
        // `call_once` added. Remove only one occurrence of each address: this code itself runs inside a `OnceLock`, so the
        // outside trace also contains the wanted addresses once.
        for outside in return_addresses() {
            markers.iter().position(|&inside| inside == outside).map(|at| markers.swap_remove(at));
        }
        let count = || return_addresses().iter().filter(|address| markers.contains(address)).count();
        let is_recognised = *black_box(LazyLock::new(count)) > count();
        if is_recognised { markers } else { Vec::new() }
    })
}

fn return_addresses() -> Vec<usize> {
    let mut addresses = Vec::new();
    walk(&mut |address| {
        addresses.push(address);
        true
    });
    addresses
}

type Visit<'a> = &'a mut dyn FnMut(usize) -> bool;

/// Visits the thread's return addresses, the innermost first, for as long as `visit` returns true.
#[inline(never)]
#[allow(unsafe_code)]
fn walk(mut visit: Visit<'_>) {
    const NO_REASON: c_int = 0;
    const END_OF_STACK: c_int = 5;
    // These functions belong to the unwinder that the standard library links for panics.
    unsafe extern "C" {
        fn _Unwind_Backtrace(step: extern "C" fn(*mut c_void, *mut c_void) -> c_int, visit: *mut c_void) -> c_int;
        fn _Unwind_GetIP(frame: *mut c_void) -> usize;
    }
    extern "C" fn step(frame: *mut c_void, visit: *mut c_void) -> c_int {
        // SAFETY: the unwinder passes a live frame, and the pointer that `walk` gave it.
        if unsafe { (*visit.cast::<Visit<'_>>())(_Unwind_GetIP(frame)) } { NO_REASON } else { END_OF_STACK }
    }
    // SAFETY: `visit` outlives the call, and only `step` uses it.
    unsafe { _Unwind_Backtrace(step, (&raw mut visit).cast()) };
}
