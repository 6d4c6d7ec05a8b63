//! One module for each command of `flightcache-bench`. [`quickstart`] is the smallest useful benchmark.

pub mod ask;
pub mod dashboard;
pub mod datasets;
pub mod export;
pub mod generate;
pub mod import;
pub mod load;
pub mod quickstart;
pub mod replay;
pub mod restart;
pub mod simulate;
pub mod sql;
pub mod wire;

/// Parses the arguments that follow a command's name.
#[cfg(test)]
fn parse_options<T: clap::Args>(arguments: &[&str]) -> Result<T, clap::Error> {
    let command = T::augment_args(clap::Command::new("flightcache-bench").no_binary_name(true));
    T::from_arg_matches(&command.try_get_matches_from(arguments)?)
}
