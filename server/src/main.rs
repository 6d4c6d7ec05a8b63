//! `flightcache-server`: see `--help`.

use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _};
#[cfg(not(doc))]
use flightcache_allocator as _;
use flightcache_server::settings::Flags;

fn main() -> ExitCode {
    let mut command = Flags::command().version(flightcache_macros::version!());
    let flags = Flags::from_arg_matches(&command.get_matches_mut()).unwrap_or_else(|error| error.format(&mut command).exit());
    flightcache_server::program::run(&flags)
}
