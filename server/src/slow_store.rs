//! Decides whether this node reads from a store far more slowly than the other nodes do.
//!
//! 1. A response that crawls names an object. That alone proves nothing, because the store may be slow for all nodes.
//! 2. The node times a read of the object's first bytes, and then has a few other nodes do the same read.
//! 3. If one of them takes less than a fifth of the time, the node reports a slow store to health probes. Its peers then set it
//!    aside like any other slow node.
//!
//! The node repeats the comparison until its own read is quick, or until the other nodes are as slow.
//!
//! Tests: `ci/tests/test_sick_nodes.py`.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::access::Caller;
use crate::engine::Engine;

/// A sample that takes less time than this is quick.
const QUICK: Duration = Duration::from_millis(400);
/// Time after which this node's own sample is abandoned.
const PATIENCE: Duration = Duration::from_secs(2);
/// How many times faster another node must be.
const FACTOR: u32 = 5;
/// Number of consecutive comparisons without a faster node after which this node no longer counts as slow.
const MAX_DRAWS: u32 = 3;
/// The time between two looks for a crawling response.
const POLL: Duration = Duration::from_millis(500);
/// The time between two comparisons.
const PAUSE: Duration = Duration::from_secs(2);

enum Comparison {
    /// This node's read was quick, or failed. Failures are judged by `unreached.rs`.
    Quick,
    Slower,
    /// This node's read was slow, but no other node was much faster.
    Draw,
}

/// Reports a slow store to this node's probes. This future never completes.
pub(crate) async fn follow(engine: &Engine) {
    // The object that showed this node to be slow.
    let mut evidence: Option<Arc<str>> = None;
    let mut draws = 0;
    loop {
        sleep(POLL).await;
        let crawling = engine.catalog().sources().iter().find_map(|source| source.take_crawling_object());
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
    let Ok(object) = engine.catalog().sources().object(url, &Caller::everybody()) else { return Comparison::Quick };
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
