//! Decides whether this node reads from a store far more slowly than the other nodes do.
//!
//! 1. A very slow response from the store selects an object for a test. The response alone proves nothing, because the store
//!    may be slow for all nodes.
//! 2. This node times a read of the object's first bytes, and then asks a few other nodes to do the same read.
//! 3. If another node takes less than a fifth of the time, this node reports a slow store in its responses to health probes.
//!    Its peers then avoid it, as they do any slow node.
//!
//! The node repeats the comparison until its own read is quick, or until the other nodes are as slow.
//!
//! Tests: `ci/tests/test_sick_nodes.py`.

use std::sync::Arc;
use std::time::Duration;

use flightcache_engine::engine::Engine;
use tokio::time::{Instant, sleep, timeout};

use crate::access::Caller;

/// If a test read from the object store takes less than this time, this node is not considered slow.
const QUICK: Duration = Duration::from_millis(400);
/// Timeout of this node's test read from the object store.
const PATIENCE: Duration = Duration::from_secs(2);
/// This node counts as slow if another node completes the same test read this many times faster.
const FACTOR: u32 = 5;
/// Number of consecutive comparisons without a faster node after which this node no longer counts as slow.
const MAX_DRAWS: u32 = 3;
/// Interval between checks for an unusually slow response from an object store.
const POLL: Duration = Duration::from_millis(500);
/// Minimum time between two comparisons of this node's read speed with that of other nodes.
const PAUSE: Duration = Duration::from_secs(2);

enum Comparison {
    /// This node's test read from the object store was quick, or it failed. A failed read does not count as slow, because
    /// `unreached.rs` handles failures.
    Quick,
    Slower,
    /// This node's read was slow, but no other node was much faster.
    Draw,
}

/// Monitors whether this node reads from an object store much more slowly than its peers, and reports the result through health
/// probes. This future never completes.
pub(crate) async fn follow(engine: &Engine) {
    // The URL of an object that this node read more slowly than its peers did. It is `None` unless this node currently counts
    // as slow.
    let mut evidence: Option<Arc<str>> = None;
    let mut draws = 0;
    loop {
        sleep(POLL).await;
        let crawling = engine.sources().iter().find_map(|source| source.take_crawling_object());
        let Some(url) = evidence.clone().or(crawling) else { continue };
        let comparison = if engine.slot_map().nodes().len() > 1 { compare(engine, &url).await } else { Comparison::Quick };
        draws = if matches!(comparison, Comparison::Draw) { draws + 1 } else { 0 };
        let is_slow = match comparison {
            Comparison::Quick => false,
            Comparison::Slower => true,
            Comparison::Draw => evidence.is_some() && draws < MAX_DRAWS,
        };
        if is_slow && evidence.is_none() {
            tracing::warn!(url = &*url, "this node reads from its store far more slowly than other nodes do");
        }
        evidence = is_slow.then_some(url);
        engine.peers().set_slow_store(is_slow);
        sleep(PAUSE).await;
    }
}

async fn compare(engine: &Engine, url: &str) -> Comparison {
    let Ok(object) = engine.sources().object(url, &Caller::everybody()) else { return Comparison::Quick };
    let started = Instant::now();
    let own = timeout(PATIENCE, object.read_sample()).await;
    let elapsed = started.elapsed();
    if matches!(own, Ok(Err(_))) || elapsed < QUICK {
        Comparison::Quick
    } else if engine.peers().is_sampled_elsewhere(object.source().root(), url, elapsed / FACTOR).await {
        Comparison::Slower
    } else {
        Comparison::Draw
    }
}
