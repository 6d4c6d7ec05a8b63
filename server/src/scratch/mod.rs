//! Connects the store for temporary datasets, [`flightcache_scratch`], to this server's cluster membership and peer
//! connections.

mod host;

use std::sync::Arc;

use bytes::Bytes;
use flightcache_proto::{Error, ErrorKind, Result};
use flightcache_scratch::Scratch;

pub(crate) use self::host::ClusterHost;
use crate::access::Caller;

/// Answers [`flightcache_proto::action::SCRATCH`], which only other nodes may send.
pub(crate) async fn answer_peer(scratch: Option<&Arc<Scratch>>, body: Bytes, caller: &Caller) -> Result<Vec<Bytes>> {
    caller.check_server()?;
    let scratch = scratch.ok_or_else(|| Error::new(ErrorKind::Unsupported, "this node has no --scratch-capacity"))?;
    Ok(vec![scratch.answer(body).await?])
}
