//! Compares the memory that a filled server accounts for with its resident set size once it is idle.

use std::time::Duration;

use flightcache::Client;

use super::process::{Launcher, ReadRequest};
use super::tables::Table;
use crate::harness::cpu::resident;
use crate::report::WireMemory;

/// How long to wait for the allocator to return unused memory, which takes a second or two (`server/allocator/src/lib.rs`).
const REST: Duration = Duration::from_secs(3);
/// Number of small requests that are sent after the wait, before the memory is measured.
const CALLS: usize = 50;

/// Reads all tables twice, so that the server encodes them, and then measures the server's memory.
pub(super) async fn measure(launcher: &Launcher, tables: &[Table]) -> Result<WireMemory, Box<dyn std::error::Error>> {
    let (server, ready) = launcher.flightcache(tables, None)?;
    let [idle_rss_bytes, _] = resident(server.pid())?;
    let mut reader = launcher.reader("flightcache", None)?;
    for table in tables {
        reader.ask(&ReadRequest { address: ready.address.clone(), ticket: table.url()?, passes: 2, ..ReadRequest::default() })?;
    }
    server.until_idle();
    let client = Client::connect(&format!("grpc://{}", ready.address)).await?;
    tokio::time::sleep(REST).await;
    for _ in 0..CALLS {
        client.stats().await?;
    }
    let stats = client.stats().await?;
    let [rss_bytes, peak_rss_bytes] = resident(server.pid())?;
    Ok(WireMemory {
        accounted_bytes: stats.resident_bytes + stats.in_flight_bytes + stats.streaming_bytes,
        encoded_bytes: stats.resident_encoded_bytes,
        idle_rss_bytes,
        rss_bytes,
        peak_rss_bytes,
    })
}
