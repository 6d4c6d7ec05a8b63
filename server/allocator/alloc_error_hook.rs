//! The one unstable function that the programs use. `build.rs` compiles this file as a crate of its own.

#![feature(alloc_error_hook)]

pub fn set(hook: fn(std::alloc::Layout)) {
    std::alloc::set_alloc_error_hook(hook);
}
