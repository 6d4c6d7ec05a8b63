//! Chooses the vector instruction set at run time.
//!
//! The program is built for the baseline of its architecture. On x86-64, each kernel is compiled a second time for x86-64-v3
//! (AVX2, BMI2), and that copy runs if the processor supports these instructions.

use std::sync::atomic::{AtomicBool, Ordering};

#[cfg(target_arch = "x86_64")]
use fearless_simd::{Level, Simd as _, x86::Avx2};

static IS_BASELINE: AtomicBool = AtomicBool::new(false);

#[cfg(target_arch = "x86_64")]
#[inline]
fn avx2() -> Option<Avx2> {
    if IS_BASELINE.load(Ordering::Relaxed) { None } else { Level::new().as_avx2() }
}

/// Returns the name of the instruction set that kernels use in this process: `avx2`, `sse2`, `neon` or `portable`.
pub fn instruction_set() -> &'static str {
    #[cfg(target_arch = "x86_64")]
    if avx2().is_some() {
        return "avx2";
    }
    match std::env::consts::ARCH {
        "x86_64" => "sse2",
        "aarch64" => "neon",
        _ => "portable",
    }
}

/// Sets whether all kernels of the process use only baseline instructions, so that tests can run both compiled copies.
pub fn use_baseline_instructions(is_baseline: bool) {
    IS_BASELINE.store(is_baseline, Ordering::Relaxed);
}

/// Runs `kernel`, compiled for the best instructions of this processor.
///
/// Only inlined code is compiled again. So mark the closure, and the functions with its loops, `#[inline(always)]`.
#[inline(always)]
pub fn vectorized<R>(kernel: impl FnOnce() -> R) -> R {
    #[cfg(target_arch = "x86_64")]
    if let Some(avx2) = avx2() {
        return avx2.vectorize(kernel);
    }
    kernel()
}
