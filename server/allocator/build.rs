//! Compiles `alloc_error_hook.rs`, with unstable features allowed for that crate alone (docs/decisions/0031-statement-guard.md).
//!
//! If a compiler refuses it, the build goes on with a warning, and the server says at its start what it cannot do.

use std::env;
use std::process::Command;

const CRATE: &str = "flightcache_alloc_error_hook";
const SOURCE: &str = "alloc_error_hook.rs";

fn main() {
    println!("cargo::rerun-if-changed={SOURCE}");
    println!("cargo::rustc-check-cfg=cfg(has_alloc_error_hook)");
    match compile() {
        Ok(directory) => {
            println!("cargo::rustc-link-search={directory}");
            println!("cargo::rustc-cfg=has_alloc_error_hook");
        }
        Err(cause) => println!("cargo::warning=statements cannot be stopped within a call: {SOURCE}: {cause}"),
    }
}

/// Returns the directory of the library.
fn compile() -> Result<String, Box<dyn std::error::Error>> {
    let directory = env::var("OUT_DIR")?;
    let output = Command::new(env::var("RUSTC")?)
        .env("RUSTC_BOOTSTRAP", CRATE)
        .args([SOURCE, "--edition=2024", "--crate-type=rlib", "--crate-name", CRATE, "--out-dir", &directory])
        .args(["--target", &env::var("TARGET")?])
        .output()?;
    if output.status.success() {
        return Ok(directory);
    }
    Err(String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or("the compiler failed").into())
}
