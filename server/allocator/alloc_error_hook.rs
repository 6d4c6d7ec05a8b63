//! Exposes `set_alloc_error_hook`, the only unstable standard library function that the binaries use. `build.rs` compiles this
//! file as a separate crate.

#![feature(alloc_error_hook)]

pub fn set(hook: fn(std::alloc::Layout)) {
    std::alloc::set_alloc_error_hook(hook);
}
