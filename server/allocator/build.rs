//! Compiles `alloc_error_hook.rs`, with unstable features allowed for that crate alone (docs/decisions/0031-statement-guard.md).
//!
//! If the compiler rejects that crate, the build continues with a warning, and the server reports the missing feature at
//! startup.

use std::env;
use std::process::Command;

const CRATE: &str = "flightcache_alloc_error_hook";
const SOURCE: &str = "alloc_error_hook.rs";

fn main() {
    println!("cargo::rerun-if-changed={SOURCE}");
    println!("cargo::rustc-check-cfg=cfg(has_alloc_error_hook)");
    let [compiler, target, directory] = ["RUSTC", "TARGET", "OUT_DIR"].map(|name| env::var(name).expect("Cargo sets it"));
    println!("{}", instructions(&compiler, &target, &directory));
}

/// Compiles the hook's crate, and returns the instructions for Cargo: how to link the crate, or a warning if compilation failed.
pub(crate) fn instructions(compiler: &str, target: &str, directory: &str) -> String {
    match compile(compiler, target, directory) {
        Ok(()) => format!("cargo::rustc-link-search={directory}\ncargo::rustc-cfg=has_alloc_error_hook"),
        Err(cause) => format!("cargo::warning=statements cannot be stopped within a call: {SOURCE}: {cause}"),
    }
}

fn compile(compiler: &str, target: &str, directory: &str) -> Result<(), Box<dyn std::error::Error>> {
    let output = Command::new(compiler)
        .env("RUSTC_BOOTSTRAP", CRATE)
        .args([SOURCE, "--edition=2024", "--crate-type=rlib", "--crate-name", CRATE, "--out-dir", directory])
        .args(["--target", target])
        .output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or("the compiler failed").into())
}
