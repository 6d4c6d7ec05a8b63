//! The extension module resolves Python's symbols at run time, from the process that loads it. This script passes the linker
//! flags that allow this, which only macOS needs. It also links the unwinder that `ci/release` names.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "macos") {
        println!("cargo::rustc-link-arg-cdylib=-Wl,-undefined,dynamic_lookup");
    }
    println!("cargo::rerun-if-env-changed=FLIGHTCACHE_UNWINDER");
    if let Ok(library) = std::env::var("FLIGHTCACHE_UNWINDER") {
        println!("cargo::rustc-link-arg-cdylib={library}");
    }
}
