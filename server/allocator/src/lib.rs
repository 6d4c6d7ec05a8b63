//! The global allocator of Flightcache's programs: jemalloc, with its settings compiled in, and with the accounts of `flightcache-guard`.
//!
//! A program opts in with `#[cfg(not(doc))] use flightcache_allocator as _;`. The `cfg` is needed because rustdoc cannot find
//! the helper crate that `build.rs` compiles. Libraries must not depend on this crate, so that their users can choose an
//! allocator.
//!
//! Every response allocates and frees buffers of a MiB. glibc returns each to the system and faults it in again; jemalloc reuses them.

mod huge_pages;

use flightcache_guard::{Accounted, SetHook};
use tikv_jemallocator::Jemalloc;

use self::huge_pages::HugePages;

#[cfg(all(has_alloc_error_hook, not(doc)))]
extern crate flightcache_alloc_error_hook;

#[cfg(all(has_alloc_error_hook, not(doc)))]
const SET_HOOK: Option<SetHook> = Some(flightcache_alloc_error_hook::set);
#[cfg(not(all(has_alloc_error_hook, not(doc))))]
const SET_HOOK: Option<SetHook> = None;

#[global_allocator]
static ALLOCATOR: Accounted<HugePages<Jemalloc>> = Accounted::new(HugePages(Jemalloc), SET_HOOK);

/// Keeps the resident set close to the memory that the cache accounts for. `_RJEM_MALLOC_CONF` overrides single settings at run time.
///
/// - `background_thread`, `dirty_decay_ms`, `muzzy_decay_ms`: a dedicated thread returns free memory to the system within a second.
/// - `tcache_max`: threads cache only small freed blocks.
/// - `cache_oblivious`: large blocks get no extra page.
/// - `oversize_threshold`: large blocks have an arena of their own, so small ones do not split their huge pages.
/// - `thp`: see `huge_pages.rs`.
#[cfg(target_os = "linux")]
const SETTINGS: &std::ffi::CStr = c"background_thread:true,dirty_decay_ms:1000,muzzy_decay_ms:0,tcache_max:4096,\
    cache_oblivious:false,oversize_threshold:2097152,thp:never";
/// The jemalloc settings for macOS, where it supports neither huge pages nor a background thread. Enabling them would make
/// jemalloc fail at startup.
#[cfg(not(target_os = "linux"))]
const SETTINGS: &std::ffi::CStr =
    c"dirty_decay_ms:1000,muzzy_decay_ms:0,tcache_max:4096,cache_oblivious:false,oversize_threshold:2097152";

/// Replaces jemalloc's weak `const char *malloc_conf`, which it reads before the first allocation. `tikv-jemalloc-sys` adds the prefix.
// SAFETY: a reference to a byte has the layout of a C pointer, the string ends with NUL, and jemalloc only reads it.
#[allow(unsafe_code)]
#[unsafe(export_name = "_rjem_malloc_conf")]
#[used]
static MALLOC_CONF: &u8 = &SETTINGS.to_bytes_with_nul()[0];
