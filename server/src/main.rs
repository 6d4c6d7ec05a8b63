//! `flightcache-server`: see `--help`.

use std::process::ExitCode;

use clap::Parser as _;
#[cfg(not(doc))]
use flightcache_allocator as _;
use flightcache_server::settings::Flags;

fn main() -> ExitCode {
    flightcache_server::program::run(&Flags::parse())
}
