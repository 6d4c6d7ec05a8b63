//! Starts `DuckDB` and `ClickHouse` as engines to compare with.

use std::sync::Arc;

use object_store::ObjectStore;

use super::{Engine, Result, Side, parquet_files};
use crate::commands::sql::Options;
use crate::harness::peer::{Peer, PeerKind};
use crate::harness::place::{self, SOURCE};
use crate::harness::slow_store::SlowStore;

/// Starts the engine. Fails if the Python lacks one of its packages.
pub(in crate::commands::sql) fn load(options: &Options, kind: PeerKind) -> Result<Peer> {
    let mut peer = Peer::start(kind, &options.peers)?;
    if let Some(cores) = options.estimate_cores.filter(|_| kind != PeerKind::ClickHouse) {
        peer.set_threads(cores)?;
    }
    Ok(peer)
}

/// Starts `DuckDB`, configured to read `store` through an S3 endpoint.
pub(super) async fn over_s3(options: &Options, store: Arc<SlowStore>) -> Result<Side> {
    let mut peer = load(options, PeerKind::DuckDbS3)?;
    peer.read_from(Arc::clone(&store) as Arc<dyn ObjectStore>).await?;
    for table in options.suite.tables() {
        let urls: Vec<String> = parquet_files(&*store, table).await?.iter().map(|path| format!("{SOURCE}{path}")).collect();
        peer.register(table, &urls)?;
    }
    Ok(Side::new(peer.kind.name(), Engine::Peer(peer), Some(store), None))
}

/// Starts an external engine that reads the local files in `--local`, or else in `--data`.
pub(super) async fn over_files(options: &Options, kind: PeerKind) -> Result<Side> {
    let directory = options.local.as_ref().unwrap_or(&options.data);
    if directory.contains("://") {
        return Err(format!("{} needs the tables in a directory: name one with --local", kind.name()).into());
    }
    let store = place::open(directory)?;
    let directory = std::path::absolute(directory)?;
    let mut peer = load(options, kind)?;
    for table in options.suite.tables() {
        let files = parquet_files(&*store, table).await?;
        let paths: Vec<String> = files.iter().map(|path| directory.join(path.as_ref()).display().to_string()).collect();
        peer.register(table, &paths)?;
    }
    Ok(Side::new(kind.name(), Engine::Peer(peer), None, None))
}
