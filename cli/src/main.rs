//! The `flightcache` command-line tool, which starts a server, inspects its cache, and reads and writes data through it.

mod commands;
mod completion;
mod datasets;
mod formats;
mod input;
mod list;
mod output;
mod parquet_types;
mod progress;
mod put;
mod restore;
mod rows;
mod rows_table;
mod rows_text;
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

use clap::builder::{FalseyValueParser, PossibleValuesParser, Resettable, StyledStr, TypedValueParser};
use clap::parser::ValueSource::CommandLine;
use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use clap_complete::Shell;
use flightcache::action::{SlotMapAnswer, SlotMapRequest};
use flightcache::table::{at_timestamp, at_version};
use flightcache::text::{is_unprintable, printable};
use flightcache::{Client, ConnectOptions, Error, ErrorKind, Populate, Result, ScanRequest, Transfer};
#[cfg(not(doc))]
use flightcache_allocator as _;
use flightcache_server::settings::Flags;

use crate::output::{Format, Target};
use crate::terminal::{print_error, print_exact, print_json, print_line, print_note};

/// The conventional exit code of a program that was interrupted by Ctrl-C.
const INTERRUPTED: i32 = 130;

const SQL_EXAMPLES: &str = r#"Examples:
  flightcache sql "SHOW TABLES"
  flightcache sql "SELECT count(*) FROM 's3://lake/trips/'"
  flightcache sql "SELECT * FROM trips" -o trips.parquet"#;

#[derive(Parser)]
#[command(name = "flightcache", version = flightcache_macros::version!(), about = "Start a Flightcache server, query it, write through it, and manage it")]
struct Cli {
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Args)]
#[command(next_help_heading = "Connection")]
struct ConnectArgs {
    /// The server's address, such as localhost:50051. For TLS, write `grpc+tls://HOST:PORT`.
    #[arg(long, env = "FLIGHTCACHE_SERVER", default_value = "grpc://127.0.0.1:50051", global = true)]
    server: String,
    /// File with your token. You can put the token itself in `FLIGHTCACHE_TOKEN` instead.
    #[arg(long, env = "FLIGHTCACHE_TOKEN_FILE", value_name = "FILE", global = true)]
    token_file: Option<PathBuf>,
    /// PEM file with the certificate authorities to trust, instead of the system's.
    #[arg(long, env = "FLIGHTCACHE_CA", value_name = "FILE", global = true)]
    ca: Option<PathBuf>,
    /// PEM file with your client certificate.
    #[arg(long, env = "FLIGHTCACHE_CERTIFICATE", value_name = "FILE", global = true)]
    certificate: Option<PathBuf>,
    /// PEM file with the private key of your client certificate.
    #[arg(long, env = "FLIGHTCACHE_KEY", value_name = "FILE", global = true)]
    key: Option<PathBuf>,
    /// Allow sending the token to another host without TLS. Use it only if the network is encrypted in another way.
    #[arg(long, env = "FLIGHTCACHE_PLAINTEXT", value_parser = FalseyValueParser::new(), global = true)]
    plaintext: bool,
    /// Read from the nodes of this zone. You can set `FLIGHTCACHE_ZONE` instead [default: the zone of the node that responds first].
    #[arg(long, value_name = "NAME", global = true)]
    zone: Option<String>,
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
        if let Some(zone) = &self.zone {
            options = options.zone(zone);
        }
        options = match (&self.certificate, &self.key) {
            (Some(certificate), Some(key)) => options.certificate(certificate, key),
            (None, None) => options,
            _ => return Err(Error::invalid("--certificate and --key must be set together")),
        };
        options.plaintext(self.plaintext).connect(&self.server).await
    }
}

#[derive(Subcommand)]
enum Command {
    /// Start a server in front of an object store. By default, the other commands connect to it on this host.
    Serve(Box<Flags>),
    /// Check a server's configuration without starting it. Prints one line for each problem, and exits 1 if there is any.
    Check {
        /// For each folder at or below this URL, explain why table discovery does or does not treat it as a table.
        #[arg(long, value_name = "URL")]
        folder: Option<String>,
        #[command(flatten)]
        flags: Box<Flags>,
    },
    /// Read rows from a table, an object, a glob, or a prefix that ends in /.
    Get {
        #[command(flatten)]
        scan: ScanArgs,
        /// Read only the rows with these numbers, in this order, such as 7,0,3. Rows are numbered from 0 across all files.
        #[arg(long, value_delimiter = ',')]
        rows: Option<Vec<u64>>,
        /// Do not add what is read to the cache.
        #[arg(long)]
        no_populate: bool,
        /// How the server sends rows: as cached chunks, or decoded as Arrow. The result is the same.
        #[arg(long, default_value = "chunks", value_parser = transfer())]
        transfer: Transfer,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Load a file's rows into a scratch dataset in the cluster, or write them to a store as Parquet.
    Put(Box<put::PutArgs>),
    /// Delete a scratch dataset, or an object under a writable prefix.
    Rm {
        /// `scratch://NAME`, an object, or a prefix that ends in /.
        url: String,
        /// Delete everything below a prefix.
        #[arg(short, long)]
        recursive: bool,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Run SQL on tables and quoted URLs. Without a statement, open a shell or read statements from standard input.
    #[command(after_help = SQL_EXAMPLES)]
    Sql {
        /// The SQL to run. Separate several statements with semicolons.
        statement: Option<String>,
        /// Run the statements in this file. Separate them with semicolons.
        #[arg(short, long, conflicts_with = "statement")]
        file: Option<PathBuf>,
        /// The dialect of the statements. With postgres, they give the same results as in psql.
        #[arg(long, value_parser = ["flightcache", "postgres"], default_value = "flightcache")]
        dialect: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Print the created tables, views, grants and warm rules as a SQL script. To restore them, run it with the sql command.
    Dump,
    /// List the sources and tables that you may read, or the prefixes, objects and datasets at a URL.
    Ls {
        /// A directory, an object, a glob, or a table's name.
        url: Option<String>,
        /// Print one JSON array. For one JSON object on each line, use --format json.
        #[arg(long, conflicts_with_all = ["format", "output"])]
        json: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show a table's schema, row groups and sizes, and how much is cached. If the table has a snapshot, also show that.
    Info {
        #[command(flatten)]
        table: TableArgs,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show the server's statistics, its estimated hit rate at other capacities, and the usage by user and by table.
    Stats {
        /// Show the statistics of every node of the cluster.
        #[arg(long)]
        cluster: bool,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Load a table into the cache. With --follow, keep it cached as it changes.
    Warm(Box<warm::WarmArgs>),
    /// Make changes to a table, a partition or an object visible on all nodes. Unchanged files stay cached.
    Refresh {
        /// A table's name, or the URL of a table, a partition or an object.
        url: String,
    },
    /// Remove a table, an object, a prefix or a glob from the cache. A table with snapshots is removed in all versions.
    Evict {
        #[command(flatten)]
        table: TableArgs,
        /// Also erase the data from the cache files of all nodes. A node that is down erases it when it returns.
        #[arg(long)]
        erase: bool,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show how the cluster divides the data (its hash slots) among the nodes.
    Slots {
        /// List every range of slots with the nodes that own it.
        #[arg(long)]
        ranges: bool,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show the nodes of the cluster.
    Nodes {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show your running SQL statements on all nodes. If you have the right to manage the server, show those of all users.
    Statements {
        /// Cancel the statement with this id. The first characters are enough.
        #[arg(long, value_name = "ID")]
        cancel: Option<String>,
        /// Cancel all statements of this user, such as token:etl.
        #[arg(long, value_name = "USER", conflicts_with = "cancel")]
        cancel_user: Option<String>,
        /// Show the latest 50 finished statements and scans instead.
        #[arg(long, conflicts_with_all = ["cancel", "cancel_user"])]
        history: bool,
        /// Like --history, but show only those that failed or were refused.
        #[arg(long, conflicts_with_all = ["cancel", "cancel_user"])]
        failed: bool,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Create an API token. Prints the secret for the client, then the line to add to the server's config file.
    Token {
        /// The token's name in the config file.
        #[arg(default_value = "NAME")]
        name: String,
    },
    /// Move a node's share of the cache to the other nodes. The node keeps serving until you stop it.
    Drain {
        /// The node's id. The first characters are enough.
        node: String,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Print a tab-completion script for your shell.
    #[command(after_help = "Example:\n  flightcache completions bash > ~/.local/share/bash-completion/completions/flightcache")]
    Completions { shell: Shell },
    /// Write the man pages to a directory, such as ~/.local/share/man/man1.
    Man { directory: PathBuf },
}

fn transfer() -> impl TypedValueParser<Value = Transfer> {
    PossibleValuesParser::new(["chunks", "arrow"]).map(|form| if form == "arrow" { Transfer::Arrow } else { Transfer::Chunks })
}

#[derive(Args)]
struct OutputArgs {
    /// The output format. By default, it follows from the extension of the output file. Without a file, the default is table.
    #[arg(long, value_enum)]
    format: Option<Format>,
    /// Write to this file instead of standard output. Its extension may be .parquet, .csv, .json, .arrow or .txt.
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Do not escape formulas in a CSV file. By default, text such as =1+1 gets a leading apostrophe, so no spreadsheet runs it.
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
    /// The number of a version or a snapshot, or an Iceberg tag or branch.
    #[arg(long, allow_negative_numbers = true)]
    version: Option<String>,
    /// Use a table with snapshots as it was at this time, such as "2026-12-01 00:00:00". The default time zone is UTC.
    #[arg(long, conflicts_with = "version")]
    timestamp: Option<String>,
}

impl TableArgs {
    /// Returns the table's name or URL for a request, including the version or timestamp if one was given.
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
    /// Only these columns, in this order, such as fare,tip.
    #[arg(long, value_delimiter = ',')]
    columns: Option<Vec<String>>,
    /// Only the rows that match this SQL condition, such as "fare > 100".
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

/// The global flags that configure a client's connection. `serve` and `check` reject them.
const OF_CLIENTS: [&str; 6] = ["server", "token_file", "ca", "certificate", "key", "plaintext"];

/// Removes the backticks from all help texts, which are generated from doc comments. If a user pasted text with backticks, the
/// shell would execute it.
fn described(command: clap::Command) -> clap::Command {
    let plain = |text: Option<&StyledStr>| Resettable::from(text.map(|text| StyledStr::from(text.to_string().replace('`', ""))));
    let [about, long_about] = [command.get_about(), command.get_long_about()].map(plain);
    command.about(about).long_about(long_about).mut_subcommands(described).mut_args(|arg| {
        let [help, long_help] = [arg.get_help(), arg.get_long_help()].map(plain);
        arg.help(help).long_help(long_help)
    })
}

fn main() -> ExitCode {
    let matches = match described(Cli::command()).try_get_matches() {
        Ok(matches) => matches,
        Err(error) => match problem_of_check(&error) {
            Some(problem) => return flightcache_server::check::fail(&[problem]),
            // Escape the message, because it quotes an argument with control characters, perhaps copied from a listing.
            None if error.use_stderr() && std::env::args_os().any(|given| given.to_string_lossy().contains(is_unprintable)) => {
                print_note(error.to_string().trim_end());
                return ExitCode::from(2);
            }
            None => error.exit(),
        },
    };
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let done = match &cli.command {
        Command::Serve(flags) | Command::Check { flags, .. } => {
            let source = |flag| matches.subcommand().and_then(|(_, serve)| serve.value_source(flag));
            if let Some(flag) = OF_CLIENTS.into_iter().find(|flag| source(flag) == Some(CommandLine)) {
                let flag = flag.replace('_', "-");
                eprintln!(
                    "error: --{flag} is for clients: a server's own certificate, key and tokens are in [access] of its --config"
                );
                return ExitCode::from(2);
            }
            if let Command::Check { folder, .. } = &cli.command {
                return flightcache_server::check::run(flags, folder.as_deref());
            }
            return flightcache_server::program::run(flags);
        }
        Command::Completions { shell } => {
            // Generate into a buffer, because `clap_complete` panics if a write fails.
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut described(Cli::command()), "flightcache", &mut script);
            print_exact(String::from_utf8_lossy(&script).trim_end())
        }
        Command::Man { directory } => std::fs::create_dir_all(directory)
            .and_then(|()| clap_mangen::generate_to(described(Cli::command()), directory))
            .map_err(|e| Error::invalid(format!("{}: {e}", directory.display()))),
        Command::Token { name } => token::print_new(name),
        _ => match tokio::runtime::Runtime::new() {
            Ok(runtime) => runtime.block_on(run(cli)),
            Err(error) => Err(Error::internal(error.to_string())),
        },
    };
    let Err(error) = done else { return ExitCode::SUCCESS };
    print_error(&error);
    ExitCode::FAILURE
}

/// Returns the line that `flightcache check` reports for an invalid value of a flag or an environment variable. Returns `None`
/// for other errors and other commands.
fn problem_of_check(error: &clap::Error) -> Option<String> {
    use clap::error::ErrorKind::{InvalidValue, ValueValidation};

    if !matches!(error.kind(), InvalidValue | ValueValidation) {
        return None;
    }
    let matches = Cli::command().ignore_errors(true).try_get_matches().ok()?;
    let text = error.to_string();
    // Keep only the first paragraph of clap's message. The rest is usage hints.
    let cause = text.split("\n\n").next()?.trim_start_matches("error: ").split_whitespace().collect::<Vec<_>>().join(" ");
    (matches.subcommand_name() == Some("check")).then(|| format!("settings: {cause}"))
}

/// Appends a suggested fix to a connection or authentication error.
fn advise(error: Error, server: &str) -> Error {
    let advice = if error.is_unreached() {
        format!("is there a server at {server}? `flightcache serve --source URL` starts one here, --server names another")
    } else if error.kind == ErrorKind::Unauthenticated {
        "authenticate with --token-file FILE or FLIGHTCACHE_TOKEN".to_owned()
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
    // On Ctrl-C, drop the command's future before exiting, so that its temporary files are deleted.
    let done = tokio::select! {
        done = done => Some(done),
        () = interrupted() => None,
    };
    done.unwrap_or_else(|| std::process::exit(INTERRUPTED)).map_err(|error| advise(error, &server))
}

/// Completes when Ctrl-C is pressed. One second later it forces the process to exit, even if the command is blocked.
async fn interrupted() {
    let (sender, pressed) = tokio::sync::oneshot::channel();
    tokio::spawn(async move {
        if tokio::signal::ctrl_c().await.is_ok() {
            // If the receiver is gone, the program is already exiting.
            let _ = sender.send(());
            tokio::time::sleep(Duration::from_secs(1)).await;
            std::process::exit(INTERRUPTED);
        }
    });
    if pressed.await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Returns a client that prints the warnings of its actions.
fn printing_warnings(client: &Client) -> Client {
    client.clone().on_warning(|warning| print_note(&format!("warning: {}", printable(&warning.message))))
}

async fn command(client: &Client, command: Command) -> Result<()> {
    match command {
        // These commands need no connection, and `main` has already handled them.
        Command::Serve(_) | Command::Check { .. } | Command::Completions { .. } | Command::Man { .. } | Command::Token { .. } => {
            Ok(())
        }
        Command::Get { scan, rows, no_populate, transfer, output } => {
            let populate = if no_populate { Populate::Never } else { Populate::Auto };
            output::get(client, ScanRequest { rows, populate, ..scan.request() }, transfer, &output.target()?).await
        }
        Command::Put(args) => put::put(client, *args).await,
        Command::Rm { url, recursive, json } => put::remove(client, &url, recursive, json).await,
        Command::Sql { statement, file, dialect, output } => {
            if dialect == "postgres" {
                shell::use_postgres(client).await?;
            }
            match statement {
                Some(text) => shell::script(client, &text, output.target()?).await,
                None => shell::run(client, file.as_deref(), output.target()?).await,
            }
        }
        Command::Dump => shell::dump(client).await,
        Command::Ls { url, json: true, .. } => list::as_json(client, url.as_deref()).await,
        Command::Ls { url, json: false, output } => list::run(client, url.as_deref(), &output.target()?).await,
        Command::Info { table, json } => {
            let objects = printing_warnings(client).info(&table.text()).await?;
            if json { print_json(&objects) } else { show::info(&objects) }
        }
        Command::Stats { cluster: true, json } => {
            let stats = client.cluster_stats().await?;
            if json {
                print_json(&show::stats_by_node(&stats))
            } else {
                usage::print_after(show::cluster_stats(&stats), client).await
            }
        }
        Command::Stats { cluster: false, json } => {
            let stats = client.stats().await?;
            if json { print_json(&stats) } else { usage::print_after(show::stats(&stats), client).await }
        }
        Command::Warm(args) => warm::run(&printing_warnings(client), *args).await,
        Command::Refresh { url } => {
            printing_warnings(client).refresh(&url).await?;
            print_line(&format!("{url} is refreshed"))
        }
        Command::Evict { table, erase: true, json } => {
            let erased = client.erase(&table.text()).await?;
            if let Some(warning) = erased.warning() {
                print_note(&format!("warning: {warning}"));
            }
            let all = erased.nodes + erased.down.len() as u64;
            if json { print_json(&erased) } else { print_line(&format!("erased on {} of {all} nodes", erased.nodes)) }
        }
        Command::Evict { table, erase: false, json } => {
            let url = table.url.clone();
            let evicted = printing_warnings(client).evict(&table.text()).await?;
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
            let zones = client.zones().await?;
            let (left, aside) = client.node_notes().await?;
            if json { print_json(&show::slots_by_node(&zones, &left, &aside)) } else { show::nodes(&zones, &left, &aside) }
        }
        Command::Statements { history, failed, json, .. } if history || failed => {
            let history = client
                .history(&flightcache_proto::action::HistoryRequest { failed, limit: Some(50), ..Default::default() })
                .await?;
            if json { print_json(&history) } else { show::history(&history) }
        }
        Command::Statements { cancel, cancel_user, json, .. } => {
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
