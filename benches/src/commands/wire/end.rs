//! The child process that runs one end of a connection: either a server, or a reader that executes a request for each input
//! line.

use std::io::Write as _;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use flightcache_server::{Server, Settings};

use super::process::{ReadRequest, ReadResult, ServerReady};
use super::{arrow_rs, reader, tables, tls};

/// Arguments that select the server or reader to run in a child process of the `wire` benchmark.
#[derive(Args, Debug)]
pub struct EndOptions {
    #[command(subcommand)]
    end: EndCommand,
}

#[derive(Debug, Subcommand)]
enum EndCommand {
    /// Run a Flightcache server.
    Flightcache {
        /// Serve over TLS, with the certificate in this directory.
        #[arg(long)]
        tls: Option<PathBuf>,
        /// The directory that contains the table to serve.
        directory: PathBuf,
    },
    /// Run a baseline Flight server, built from tonic and arrow-flight's `FlightDataEncoder`.
    ArrowRs {
        /// The Arrow IPC files to serve. A client requests a file by sending its name as the Flight ticket.
        files: Vec<PathBuf>,
    },
    /// Run a client that takes read requests from standard input and prints their results, both as JSON lines.
    Reader { kind: reader::Kind },
}

/// Runs a server or a reader until standard input is closed.
pub async fn run_end(options: EndOptions) -> Result<(), Box<dyn std::error::Error>> {
    match options.end {
        EndCommand::Flightcache { tls, directory } => {
            let settings = tables::settings(&directory)?;
            let urls = settings.sources.iter().map(|source| source.url.clone()).collect();
            let access = tls.map(|directory| tls::access(&directory, urls));
            let settings = Settings { access, ..settings };
            let server = Server::start(&settings).await?;
            until_the_end(&server.flight_addr().to_string()).await
        }
        EndCommand::ArrowRs { files } => {
            let address = arrow_rs::serve(&files)?;
            until_the_end(&address.to_string()).await
        }
        EndCommand::Reader { kind } => {
            let mut reader = reader::Reader::new(kind);
            while let Some(line) = next_line().await? {
                let ask: ReadRequest = serde_json::from_str(&line)?;
                let answer = reader.read(ask).await;
                send(&answer.unwrap_or_else(|error| ReadResult { error: Some(error.to_string()), ..ReadResult::default() }))?;
            }
            Ok(())
        }
    }
}

async fn until_the_end(address: &str) -> Result<(), Box<dyn std::error::Error>> {
    send(&ServerReady { address: address.to_owned() })?;
    while next_line().await?.is_some() {}
    Ok(())
}

async fn next_line() -> Result<Option<String>, Box<dyn std::error::Error>> {
    Ok(tokio::task::spawn_blocking(|| std::io::stdin().lines().next().transpose()).await??)
}

fn send(what: &impl serde::Serialize) -> Result<(), Box<dyn std::error::Error>> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "{}", serde_json::to_string(what)?)?;
    Ok(out.flush()?)
}
