//! A separate runtime for the servers that run in this process.
//!
//! In production a server has its own process. If it shared threads with its clients, it would write a whole response before
//! they read any of it, and the server and the clients would delay each other.

use std::io::Result;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinHandle;

/// A Tokio runtime for in-process servers. Dropping it stops them.
#[derive(Debug)]
pub(crate) struct ServerThreads {
    handle: Handle,
    /// The runtime. It is `None` only during `drop`.
    runtime: Option<Runtime>,
}

impl ServerThreads {
    /// Creates a runtime with one worker thread for each core.
    pub(crate) fn new() -> Result<Self> {
        let runtime = Builder::new_multi_thread().thread_name("server").enable_all().build()?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    /// Spawns `serving` on this runtime. Any tasks that it spawns, such as those of a server, also run there.
    pub(crate) fn spawn<T: Send + 'static>(&self, serving: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.handle.spawn(serving)
    }
}

impl Drop for ServerThreads {
    fn drop(&mut self) {
        // A normal drop of the runtime blocks, which is not allowed in an async context.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn what_is_started_runs_on_threads_of_its_own() {
        let threads = ServerThreads::new().unwrap();
        let here = std::thread::current().id();
        let there = threads.spawn(async { tokio::spawn(async { std::thread::current().id() }).await.unwrap() }).await.unwrap();
        assert_ne!(here, there);
    }
}
