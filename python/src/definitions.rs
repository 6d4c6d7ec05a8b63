//! The native functions with which `_definitions.py` passes views between the servers of `flightcache.open`.

use flightcache::ConnectOptions;
use flightcache::peer::Peer;
use flightcache_proto::action;
use pyo3::prelude::*;

use crate::runtime::wait;

/// Returns the checksum that a server's file of definitions states for `body`.
#[pyfunction(name = "_definitions_checksum")]
pub(crate) fn definitions_checksum(body: &[u8]) -> String {
    format!("{:016x}", xxhash_rust::xxh3::xxh3_64(body))
}

/// Sends definitions to the server at `location`, as another node of its cluster would.
#[pyfunction(name = "_send_definitions")]
pub(crate) fn send_definitions(py: Python<'_>, location: &str, bearer: &str, request: Vec<u8>) -> PyResult<()> {
    let options = ConnectOptions::default().token(bearer);
    wait(py, async { Peer::at(location, &options)?.act(action::TABLES, request).await.map(drop) })
}
