//! Runs the server as a process: loads its settings, sets up logging, and handles shutdown signals.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, IsTerminal as _};
use std::process::ExitCode;

use flightcache_base::telemetry::log::LogWriter;
use flightcache_cluster::Identity;
use flightcache_statements::CATALOG;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::{FilterExt as _, LevelFilter, filter_fn};
use tracing_subscriber::layer::{Layer as _, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::access::{AUDIT_TARGET, Caller};
use crate::server::Server;
use crate::settings::{Flags, LogFormat, Settings};

/// Runs a server until it is told to stop, or prints its settings.
pub fn run(flags: &Flags) -> ExitCode {
    let (settings, warnings) = match flags.settings_and_warnings() {
        Ok(loaded) => loaded,
        Err(error) => return fail(&error.message, 2),
    };
    if flags.print_config {
        for warning in &warnings {
            eprintln!("warning: {warning}");
        }
        return match settings.to_toml() {
            Ok(toml) => {
                print!("{toml}");
                ExitCode::SUCCESS
            }
            Err(error) => fail(&error.message, 1),
        };
    }
    // Silence the Delta kernel, which logs each replay verbosely and without the table's URL. The server logs its errors anyway.
    let directives =
        if settings.log.contains("delta_kernel") { settings.log.clone() } else { format!("delta_kernel=off,{}", settings.log) };
    let filter = match EnvFilter::try_new(directives) {
        Ok(filter) => filter,
        Err(error) => return fail(&format!("--log {:?}: {error}", settings.log), 2),
    };
    let has_colours = std::io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let (lines, log_thread) = LogWriter::new(std::io::stderr(), has_colours);
    let log = tracing_subscriber::fmt::layer().with_writer(lines.clone()).with_ansi(has_colours);
    let log = match settings.log_format {
        LogFormat::Text => log.boxed(),
        LogFormat::Json => log.json().boxed(),
    };
    let is_audit = |event: &tracing::Metadata<'_>| event.target() == AUDIT_TARGET;
    // Give every log filter a maximum level hint. Otherwise, libraries build and dispatch hundreds of debug records for each
    // statement.
    let log = log.with_filter(filter.and(filter_fn(move |event| !is_audit(event)).with_max_level_hint(LevelFilter::TRACE)));
    // Audit lines are read by programs, so they are always JSON and ignore the log filter.
    let audit = tracing_subscriber::fmt::layer().json().flatten_event(true).with_writer(lines.clone());
    let audit = audit.with_filter(filter_fn(is_audit).with_max_level_hint(LevelFilter::INFO));
    tracing_subscriber::registry().with(log).with(audit).init();
    // The default hook writes directly to standard error, and would block if nobody reads it.
    std::panic::set_hook(Box::new(|panic| {
        let backtrace = Backtrace::capture();
        let backtrace = (backtrace.status() == BacktraceStatus::Captured).then(|| tracing::field::display(backtrace));
        tracing::error!(backtrace, "{panic}");
    }));
    for warning in warnings.iter().chain(&crate::check::memory_problems(&settings)) {
        tracing::warn!("{warning}");
    }
    // Connections and spill files each need a file descriptor, and the usual default limit is only 1,024.
    if let Err(error) = rlimit::increase_nofile_limit(u64::MAX) {
        tracing::warn!(%error, "the limit of open files stays as it is: it cannot be raised");
    }
    flightcache_base::cores::limit(settings.cores);
    let runtime = match flightcache_base::cores::runtime().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return fail(&error.to_string(), 1),
    };
    let code = runtime.block_on(serve(flags, &settings, &lines));
    // Do not wait for decoding tasks that are still running, because no request needs their results.
    runtime.shutdown_background();
    flightcache_base::telemetry::log::finish(log_thread);
    code
}

async fn serve(flags: &Flags, settings: &Settings, lines: &LogWriter) -> ExitCode {
    let Ok(mut signals) = Signals::listen() else { return fail("signals cannot be handled", 1) };
    let is_new = settings.data_directory.as_deref().is_some_and(|directory| !Identity::is_stored_in(directory));
    let server = tokio::select! {
        server = Server::start_from(settings, Some(flags.clone())) => match server {
            Ok(server) => server,
            Err(error) => return fail(&error.message, 1),
        },
        () = signals.next() => return fail("a signal arrived, so the server stopped before it was ready", 1),
    };
    let memory = std::sync::Arc::clone(server.engine().store().memory());
    let scratch_bytes = settings.scratch_memory_bytes();
    flightcache_engine::guard::limit_process(move || {
        memory.capacity_bytes().saturating_add(memory.reserve_bytes()).saturating_add(scratch_bytes)
    });
    lines.count_dropped(server.engine().metrics().log_lines_dropped.clone());
    let unix = server.unix_path().map_or_else(String::new, |path| format!(" unix=grpc+unix://{}", path.display()));
    let (flight, admin) = if server.has_tls() { ("grpc+tls", "https") } else { ("grpc+tcp", "http") };
    let postgres = server.postgres_addr().map_or_else(String::new, |addr| format!(" postgres=postgresql://{addr}/{CATALOG}"));
    let addresses = format!("flight={flight}://{} admin={admin}://{}{unix}{postgres}", server.flight_addr(), server.admin_addr());
    if settings.open && settings.access.is_none() {
        let writes = if settings.has_scratch() || !settings.writable.is_empty() { " write, delete," } else { "" };
        tracing::warn!("open: whoever reaches this server may read,{writes} evict and drain");
    }
    let announce = async {
        server.ready().await;
        if is_new && server.engine().tables().names().recorded_names().is_empty() {
            tracing::warn!(
                "the data directory is new, and no node has created tables, views, grants or warm rules: if there were any, \
                 replay a `flightcache dump`"
            );
        }
        let names = server.engine().tables().names();
        if !names.discovers() && settings.catalog_names().is_empty() && names.names(&Caller::everybody()).is_empty() {
            tracing::info!("this server has no tables: --discover finds those in its sources. Until then, query URLs");
        }
        println!("flightcache-server ready {addresses}");
        std::future::pending::<()>().await;
    };
    let error = tokio::select! {
        () = announce => None,
        () = signals.next() => None,
        error = server.cluster().failed() => Some(error),
    };
    tracing::info!("draining");
    let ended = tokio::select! {
        ended = server.shutdown() => ended,
        () = signals.next() => false,
    };
    if !ended {
        tracing::warn!("some requests did not end in time and were cut off");
    }
    let Some(error) = error else { return ExitCode::SUCCESS };
    tracing::error!("{error}");
    ExitCode::FAILURE
}

/// The signals that stop the server. The first starts a graceful shutdown, and a second stops it immediately.
struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn listen() -> io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

fn fail(message: &str, code: u8) -> ExitCode {
    eprintln!("error: {message}");
    ExitCode::from(code)
}
