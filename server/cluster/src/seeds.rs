//! Seeds: the addresses and host names at which a node looks for other nodes. Host names are resolved periodically.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// Interval between resolutions of the seeds' host names, and the timeout of each resolution.
pub(super) const RESOLVED_FOR: Duration = Duration::from_secs(5);
const MAX_ADDRESSES: usize = 64;

/// A function that resolves `host:port` to socket addresses.
pub type Resolver = Arc<dyn Fn(String) -> BoxFuture<'static, std::io::Result<Vec<SocketAddr>>> + Send + Sync>;

pub fn system_resolver() -> Resolver {
    Arc::new(|name| async move { tokio::net::lookup_host(name).await.map(Iterator::collect) }.boxed())
}

/// Spawns a task that resolves the seeds periodically. Returns a receiver of their addresses, and a handle that stops
/// the task when it is dropped.
pub(super) fn follow(seeds: Vec<String>, resolve: Resolver) -> (watch::Receiver<Vec<SocketAddr>>, AbortOnDropHandle<()>) {
    let (told, addresses) = watch::channel(Vec::new());
    let following = async move {
        let mut known: Vec<Vec<SocketAddr>> = vec![Vec::new(); seeds.len()];
        loop {
            for (seed, known) in seeds.iter().zip(&mut known) {
                // If the resolution fails, keep the seed's previous addresses.
                match tokio::time::timeout(RESOLVED_FOR, resolve(seed.clone())).await {
                    Ok(Ok(mut found)) => {
                        found.truncate(MAX_ADDRESSES);
                        *known = found;
                    }
                    Ok(Err(error)) => flightcache_base::log!(info, seed, %error, "a seed cannot be resolved"),
                    Err(_) => flightcache_base::log!(info, seed, "a seed is not resolved in time"),
                }
            }
            let mut all: Vec<_> = known.iter().flatten().copied().collect();
            all.sort_unstable();
            all.dedup();
            told.send_if_modified(|addresses| std::mem::replace(addresses, all.clone()) != all);
            tokio::time::sleep(RESOLVED_FOR).await;
        }
    };
    (addresses, AbortOnDropHandle::new(tokio::spawn(following)))
}
