//! `flightcache`: look at a cache and read and write through it from a terminal, or start one.

mod commands;
mod datasets;
mod formats;
mod input;
mod list;
mod output;
mod parquet_types;
mod put;
mod rows;
mod rows_table;
mod shell;
mod show;
mod sizing;
mod statements;
mod table;
mod table_info;
mod terminal;
mod token;
mod usage;
mod variants;
mod warm;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::{FalseyValueParser, PossibleValuesParser, TypedValueParser};
use clap::parser::ValueSource::CommandLine;
use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use clap_complete::Shell;
use flightcache::action::{SlotMapAnswer, SlotMapRequest};
use flightcache::table::{at_timestamp, at_version};
use flightcache::text::is_unprintable;
use flightcache::{Client, ConnectOptions, Error, ErrorKind, Populate, Result, ScanRequest, Transfer};
#[cfg(not(doc))]
use flightcache_allocator as _;
use flightcache_server::settings::Flags;

use crate::output::{Format, Target};
use crate::terminal::{print_error, print_exact, print_json, print_line, print_note};

/// As shells say it of a program that Ctrl-C ended.
const INTERRUPTED: i32 = 130;

#[derive(Parser)]
#[command(name = "flightcache", version = flightcache_macros::version!(), about = "Read and write through a Flightcache, look after it, or start one")]
struct Cli {
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Args)]
#[command(next_help_heading = "Connection")]
struct ConnectArgs {
    /// The server, such as localhost:50051; `grpc+tls://HOST:PORT` to reach it by TLS.
    #[arg(long, env = "FLIGHTCACHE_SERVER", default_value = "grpc://127.0.0.1:50051", global = true)]
    server: String,
    /// File with a token that says who asks. The token itself may be in `FLIGHTCACHE_TOKEN` instead.
    #[arg(long, env = "FLIGHTCACHE_TOKEN_FILE", value_name = "FILE", global = true)]
    token_file: Option<PathBuf>,
    /// PEM file with those who may sign the server's certificate, instead of those that this system trusts.
    #[arg(long, env = "FLIGHTCACHE_CA", value_name = "FILE", global = true)]
    ca: Option<PathBuf>,
    /// PEM file with a certificate that says who asks.
    #[arg(long, env = "FLIGHTCACHE_CERTIFICATE", value_name = "FILE", global = true)]
    certificate: Option<PathBuf>,
    /// PEM file with the certificate's key.
    #[arg(long, env = "FLIGHTCACHE_KEY", value_name = "FILE", global = true)]
    key: Option<PathBuf>,
    /// Send the token to other hosts without TLS, too: something else encrypts.
    #[arg(long, env = "FLIGHTCACHE_PLAINTEXT", value_parser = FalseyValueParser::new(), global = true)]
    plaintext: bool,
}

impl ConnectArgs {
    async fn connect(&self) -> Result<Client> {
        let mut options = ConnectOptions::from_env()?;
        if let Some(path) = &self.token_file {
            options = options.token_file(path);
        }
        if let Some(path) = &self.ca {
            options = options.ca(path);
        }
        options = match (&self.certificate, &self.key) {
            (Some(certificate), Some(key)) => options.certificate(certificate, key),
            (None, None) => options,
            _ => return Err(Error::invalid("--certificate and --key need each other")),
        };
        options.plaintext(self.plaintext).connect(&self.server).await
    }
}

#[derive(Subcommand)]
enum Command {
    /// Start a server in front of an object store. Other commands then find it on the same host.
    Serve(Box<Flags>),
    /// Try a server's configuration without serving. Prints one line for each problem, and exits 1 if there is any.
    Check(Box<Flags>),
    /// Read rows of an object, a prefix ending in `/`, a glob, or a table.
    Get {
        #[command(flatten)]
        scan: ScanArgs,
        /// Row numbers of one object, in the order wanted.
        #[arg(long, value_delimiter = ',')]
        rows: Option<Vec<u64>>,
        /// Leave nothing of this read in the cache.
        #[arg(long)]
        no_populate: bool,
        /// How rows come from the server. They are the same in every form.
        #[arg(long, default_value = "chunks", value_parser = transfer())]
        transfer: Transfer,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Write the rows of a file to a dataset in the cluster, or as Parquet to a store.
    Put(Box<put::PutArgs>),
    /// Delete a dataset, or an object under a writable prefix.
    Rm {
        /// `scratch://NAME`, an object, or a prefix ending in `/`.
        url: String,
        /// Delete everything below a prefix.
        #[arg(short, long)]
        recursive: bool,
        #[arg(long)]
        json: bool,
    },
    /// Run SQL on the server, over named tables and quoted URLs. Without a statement: a shell, or what standard input says.
    Sql {
        /// Such as "SELECT count(*) FROM `'s3://lake/trips/'`", EXPLAIN ANALYZE …, SHOW TABLES.
        statement: Option<String>,
        /// File with statements, each ended by a semicolon.
        #[arg(short, long, conflicts_with = "statement")]
        file: Option<PathBuf>,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Print the created tables, views, grants and warm rules, as statements that `flightcache sql` replays.
    Dump,
    /// List the sources and tables that you may read, or the prefixes, objects and datasets at a URL.
    Ls {
        /// A directory, an object, a glob, or a table's name.
        url: Option<String>,
        /// Print one JSON array. `--format json` prints one object a line.
        #[arg(long, conflicts_with_all = ["format", "output"])]
        json: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show schema, row groups, sizes and what is resident; of an Iceberg or Delta table, its snapshot.
    Info {
        #[command(flatten)]
        table: TableArgs,
        #[arg(long)]
        json: bool,
    },
    /// Show the server's figures, the hit rates that other capacities would have, and who uses which tables in the cluster.
    Stats {
        /// Those of every server of the cluster.
        #[arg(long)]
        cluster: bool,
        #[arg(long)]
        json: bool,
    },
    /// Load into the cache, once or by a rule that follows the table.
    Warm(Box<warm::WarmArgs>),
    /// Forget an object, a prefix or a glob; an Iceberg or Delta table in all its versions.
    Evict {
        #[command(flatten)]
        table: TableArgs,
        #[arg(long)]
        json: bool,
    },
    /// Show how the hash slots are shared between the nodes.
    Slots {
        /// Every range of slots, and its owners.
        #[arg(long)]
        ranges: bool,
        #[arg(long)]
        json: bool,
    },
    /// Show the nodes of the cluster.
    Nodes {
        #[arg(long)]
        json: bool,
    },
    /// Show the SQL statements under way on all nodes: your own, or all if you may manage.
    Statements {
        /// End one, by its id or the beginning of it.
        #[arg(long, value_name = "ID")]
        cancel: Option<String>,
        /// End all of one user, such as token:etl.
        #[arg(long, value_name = "USER", conflicts_with = "cancel")]
        cancel_user: Option<String>,
        #[arg(long)]
        json: bool,
    },
    /// Make an API token: the secret, and the line by which a server's config file knows it.
    Token {
        /// What the server calls it.
        #[arg(default_value = "NAME")]
        name: String,
    },
    /// Have a node own no slots any more, so that it can be stopped. It stays reachable until then.
    Drain {
        /// Its id, or the beginning of it.
        node: String,
        #[arg(long)]
        json: bool,
    },
    /// Print what has a shell complete this command: put it where yours looks, such as ~/.local/share/bash-completion/completions/flightcache.
    Completions { shell: Shell },
    /// Write the manual's pages to a directory, such as ~/.local/share/man/man1.
    Man { directory: PathBuf },
}

fn transfer() -> impl TypedValueParser<Value = Transfer> {
    PossibleValuesParser::new(["chunks", "arrow"]).map(|form| if form == "arrow" { Transfer::Arrow } else { Transfer::Chunks })
}

#[derive(Args)]
struct OutputArgs {
    /// Output format; without it what the file's extension says, or a table.
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Write to a file instead of standard output: .parquet, .csv, .json, .arrow.
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Write text to a CSV file as it is. Otherwise text that a spreadsheet would run as a formula, such as =1+1, gets a ' before it.
    #[arg(long)]
    exact_csv: bool,
}

impl OutputArgs {
    fn target(self) -> Result<Target> {
        Target::new(self.format, self.output, self.exact_csv)
    }
}

#[derive(Args)]
struct TableArgs {
    /// A URL, or a table's name.
    url: String,
    /// A Delta version, or an Iceberg snapshot id, tag or branch.
    #[arg(long, allow_negative_numbers = true)]
    version: Option<String>,
    /// Read an Iceberg or Delta table as it was then, such as "2026-12-01 00:00:00"; UTC without an offset.
    #[arg(long, conflicts_with = "version")]
    timestamp: Option<String>,
}

impl TableArgs {
    /// The text that names the table in a request.
    fn text(self) -> String {
        match (self.version, self.timestamp) {
            (Some(version), _) => at_version(&self.url, &version),
            (None, Some(timestamp)) => at_timestamp(&self.url, &timestamp),
            (None, None) => self.url,
        }
    }
}

#[derive(Args)]
struct ScanArgs {
    #[command(flatten)]
    table: TableArgs,
    /// Columns, in the order wanted.
    #[arg(long, value_delimiter = ',')]
    columns: Option<Vec<String>>,
    /// SQL boolean expression.
    #[arg(long)]
    filter: Option<String>,
    /// At most this many rows.
    #[arg(long)]
    limit: Option<u64>,
}

impl ScanArgs {
    fn request(self) -> ScanRequest {
        ScanRequest { columns: self.columns, filter: self.filter, limit: self.limit, ..ScanRequest::new(self.table.text()) }
    }
}

/// What says how to reach a server is nothing that one is told.
const OF_CLIENTS: [&str; 6] = ["server", "token_file", "ca", "certificate", "key", "plaintext"];

fn main() -> ExitCode {
    let matches = match Cli::command().try_get_matches() {
        Ok(matches) => matches,
        Err(error) => match problem_of_check(&error) {
            Some(problem) => return flightcache_server::check::fail(&[problem]),
            // The message quotes an argument, which may have come from a listing.
            None if error.use_stderr() && std::env::args_os().any(|given| given.to_string_lossy().contains(is_unprintable)) => {
                print_note(error.to_string().trim_end());
                return ExitCode::from(2);
            }
            None => error.exit(),
        },
    };
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let done = match &cli.command {
        Command::Serve(flags) | Command::Check(flags) => {
            let source = |flag| matches.subcommand().and_then(|(_, serve)| serve.value_source(flag));
            if let Some(flag) = OF_CLIENTS.into_iter().find(|flag| source(flag) == Some(CommandLine)) {
                let flag = flag.replace('_', "-");
                eprintln!(
                    "error: --{flag} is for clients: a server's own certificate, key and tokens are in [access] of its --config"
                );
                return ExitCode::from(2);
            }
            if matches!(cli.command, Command::Check(_)) {
                return flightcache_server::check::run(flags);
            }
            return flightcache_server::program::run(flags);
        }
        Command::Completions { shell } => {
            // It panics where it cannot write.
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Cli::command(), "flightcache", &mut script);
            print_exact(String::from_utf8_lossy(&script).trim_end())
        }
        Command::Man { directory } => std::fs::create_dir_all(directory)
            .and_then(|()| clap_mangen::generate_to(Cli::command(), directory))
            .map_err(|e| Error::invalid(format!("{}: {e}", directory.display()))),
        Command::Token { name } => token::make(name),
        _ => match tokio::runtime::Runtime::new() {
            Ok(runtime) => runtime.block_on(run(cli)),
            Err(error) => Err(Error::internal(error.to_string())),
        },
    };
    let Err(error) = done else { return ExitCode::SUCCESS };
    print_error(&error);
    ExitCode::FAILURE
}

/// A value of a flag or variable that does not parse is a problem of the configuration, if that is being checked.
fn problem_of_check(error: &clap::Error) -> Option<String> {
    use clap::error::ErrorKind::{InvalidValue, ValueValidation};

    if !matches!(error.kind(), InvalidValue | ValueValidation) {
        return None;
    }
    let matches = Cli::command().ignore_errors(true).try_get_matches().ok()?;
    let text = error.to_string();
    // Hints on usage follow the first paragraph.
    let cause = text.split("\n\n").next()?.trim_start_matches("error: ").split_whitespace().collect::<Vec<_>>().join(" ");
    (matches.subcommand_name() == Some("check")).then(|| format!("settings: {cause}"))
}

/// Adds what to do about it.
fn advise(error: Error, server: &str) -> Error {
    let advice = if error.is_unreached() {
        format!("is there a server at {server}? `flightcache serve --source URL` starts one here, --server names another")
    } else if error.kind == ErrorKind::Unauthenticated {
        "say who you are with --token-file FILE or FLIGHTCACHE_TOKEN".to_owned()
    } else {
        return error;
    };
    Error { message: format!("{}\n{advice}", error.message), ..error }
}

async fn run(cli: Cli) -> Result<()> {
    let is_shell = matches!(cli.command, Command::Sql { statement: None, file: None, .. }) && shell::is_interactive();
    let server = cli.connect.server.clone();
    let done = async {
        let client = cli.connect.connect().await?;
        command(&client, cli.command).await
    };
    if is_shell {
        return done.await.map_err(|error| advise(error, &server));
    }
    // What is dropped leaves no temporary files behind.
    let done = tokio::select! {
        done = done => Some(done),
        () = interrupted() => None,
    };
    done.unwrap_or_else(|| std::process::exit(INTERRUPTED)).map_err(|error| advise(error, &server))
}

/// Returns at Ctrl-C. A second later the program ends, whatever it waits for.
async fn interrupted() {
    let (sender, pressed) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        if tokio::signal::ctrl_c().await.is_ok() {
            // Nobody listens: it ends already.
            let _ = sender.send(());
            tokio::time::sleep(Duration::from_secs(1)).await;
            std::process::exit(INTERRUPTED);
        }
    });
    if pressed.await.is_err() {
        std::future::pending::<()>().await;
    }
}

async fn command(client: &Client, command: Command) -> Result<()> {
    match command {
        // They need no server, and are done.
        Command::Serve(_) | Command::Check(_) | Command::Completions { .. } | Command::Man { .. } | Command::Token { .. } => {
            Ok(())
        }
        Command::Get { scan, rows, no_populate, transfer, output } => {
            let populate = if no_populate { Populate::Never } else { Populate::Auto };
            output::get(client, ScanRequest { rows, populate, ..scan.request() }, transfer, &output.target()?).await
        }
        Command::Put(args) => put::put(client, *args).await,
        Command::Rm { url, recursive, json } => put::remove(client, &url, recursive, json).await,
        Command::Sql { statement: Some(text), output, .. } => shell::script(client, &text, output.target()?).await,
        Command::Sql { statement: None, file, output } => shell::run(client, file.as_deref(), output.target()?).await,
        Command::Dump => shell::dump(client).await,
        Command::Ls { url, json: true, .. } => list::as_json(client, url.as_deref()).await,
        Command::Ls { url, json: false, output } => list::run(client, url.as_deref(), &output.target()?).await,
        Command::Info { table, json } => {
            let objects = client.info(&table.text()).await?;
            if json { print_json(&objects) } else { show::info(&objects) }
        }
        Command::Stats { cluster: true, json } => {
            let stats = client.cluster_stats_with_savings().await?;
            if json {
                print_json(&show::stats_by_node(&stats))
            } else {
                usage::print_after(show::cluster_stats(&stats), client).await
            }
        }
        Command::Stats { cluster: false, json } => {
            let stats = client.stats_with_savings().await?;
            if json { print_json(&stats) } else { usage::print_after(show::stats(&stats), client).await }
        }
        Command::Warm(args) => warm::run(client, *args).await,
        Command::Evict { table, json } => {
            let url = table.url.clone();
            let evicted = client.evict(&table.text()).await?;
            if let Some(warning) = evicted.warning(&url) {
                print_note(&format!("warning: {warning}"));
            }
            if json {
                return print_json(&evicted);
            }
            print_line(&format!(
                "{} chunks ({}) and {} footers forgotten",
                evicted.chunks,
                bytesize::ByteSize(evicted.bytes),
                evicted.footers
            ))
        }
        Command::Slots { ranges, json } => {
            let map = client.slot_map().await?;
            if json { print_json(&SlotMapAnswer::new(&map, SlotMapRequest { ranges: true })) } else { show::slots(&map, ranges) }
        }
        Command::Nodes { json } => {
            let map = client.slot_map().await?;
            if json { print_json(&show::slots_by_node(&map)) } else { show::nodes(&map) }
        }
        Command::Statements { cancel, cancel_user, json } => {
            let statements = match (&cancel, &cancel_user) {
                (Some(id), _) => client.cancel_statement(id).await?,
                (_, Some(user)) => client.cancel_user(user).await?,
                _ => client.statements().await?,
            };
            if let Some(user) = cancel_user.as_ref().filter(|_| statements.is_empty() && !json) {
                return print_line(&format!(
                    "{user:?} has no statement under way. `flightcache statements` shows the names of users"
                ));
            }
            if json { print_json(&statements) } else { show::statements(&statements, cancel.or(cancel_user).is_some()) }
        }
        Command::Drain { node, json } => {
            let node = client.drain(&node).await?;
            if json { print_json(&node) } else { print_line(&format!("{} is {}", node.id, node.state.as_str())) }
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::error::ErrorKind::{ArgumentConflict, DisplayVersion};

    use super::*;

    fn table_of(arguments: &[&str]) -> Result<String, clap::error::ErrorKind> {
        let arguments = std::iter::once(&"flightcache").chain(arguments);
        match Cli::try_parse_from(arguments).map_err(|error| error.kind())?.command {
            Command::Get { scan, .. } => Ok(scan.request().url),
            Command::Warm(args) => Ok(args.scan.request().url),
            Command::Info { table, .. } | Command::Evict { table, .. } => Ok(table.text()),
            _ => panic!("the command names no table"),
        }
    }

    #[test]
    fn tables_and_the_program_have_versions() {
        for command in ["get", "warm", "info", "evict"] {
            assert_eq!(table_of(&[command, "t"]), Ok("t".to_owned()));
            assert_eq!(table_of(&[command, "--version", "-41", "t"]), Ok(at_version("t", "-41")));
            assert_eq!(table_of(&[command, "t", "--timestamp", "2026-12-01"]), Ok(at_timestamp("t", "2026-12-01")));
            assert_eq!(table_of(&[command, "t", "--version", "1", "--timestamp", "2026-12-01"]), Err(ArgumentConflict));
        }
        assert_eq!(table_of(&["--version"]), Err(DisplayVersion));
    }
}
