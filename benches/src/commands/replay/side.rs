//! The interface and the types that are common to all *sides*, which are the compared ways to serve a request.

use std::num::NonZeroUsize;
use std::str::FromStr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use datafusion::error::DataFusionError;
use parquet::errors::ParquetError;
use tokio::task::JoinError;

/// The objects that one request reads, one after another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Read {
    pub objects: Vec<ObjectRead>,
}

/// The columns that a request reads from one object. All rows are read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ObjectRead {
    /// The object's name, relative to the root of the data.
    pub name: String,
    /// The columns to read, or `None` for all columns.
    pub columns: Option<Vec<String>>,
}

impl Read {
    /// Returns the names of the objects that the request reads, in order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.objects.iter().map(|object| object.name.as_str())
    }
}

/// How requests are assigned to clients, and thereby to connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clients {
    /// Each request creates its own client, as in the original measurements.
    PerRequest,
    /// Requests rotate over this number of long-lived clients, which keep their connections and routes.
    Kept(NonZeroUsize),
}

impl Clients {
    /// A single client that all requests share.
    pub const SHARED: Self = Self::Kept(NonZeroUsize::MIN);
}

impl FromStr for Clients {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "per-request" => Ok(Self::PerRequest),
            "shared" => Ok(Self::SHARED),
            _ => text
                .parse()
                .map(Self::Kept)
                .map_err(|_| format!("{text:?} is neither per-request, shared, nor a number of clients")),
        }
    }
}

/// A non-empty list whose items are handed out in rotation.
#[derive(Debug)]
pub struct RoundRobin<T> {
    all: Vec<T>,
    next: AtomicUsize,
}

impl<T> RoundRobin<T> {
    /// Creates a rotation over `all` that starts with the first item.
    ///
    /// # Panics
    /// If `all` is empty.
    pub fn new(all: Vec<T>) -> Self {
        assert!(!all.is_empty(), "a rotation needs at least one item");
        Self { all, next: AtomicUsize::new(0) }
    }

    pub fn next(&self) -> &T {
        &self.all[self.next.fetch_add(1, Ordering::Relaxed) % self.all.len()]
    }

    pub fn first(&self) -> &T {
        &self.all[0]
    }
}

/// The row count, cache hits and time breakdown of one request. The stages of the breakdown do not overlap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SideAnswer {
    pub rows: u64,
    /// Time spent reading from the store.
    pub fetch: Duration,
    /// Time spent decoding Parquet to Arrow.
    pub decode: Duration,
    /// Time that the server spent on anything other than fetching and decoding.
    pub server: Duration,
    /// Number of cache hits. A lookup is for a column chunk or a whole object, depending on the benchmarked system.
    pub hits: u64,
    pub misses: u64,
}

impl SideAnswer {
    /// Returns the fraction of cache lookups that were hits, from 0 to 1, or 0 if there were no lookups.
    pub fn hit_share(&self) -> f64 {
        let lookups = self.hits + self.misses;
        if lookups == 0 { 0.0 } else { self.hits as f64 / lookups as f64 }
    }

    /// Scales the stage times down proportionally if their sum exceeds `elapsed`. That happens when they are sums over
    /// concurrent work.
    #[must_use]
    pub fn within(self, elapsed: Duration) -> Self {
        let sum = self.fetch + self.decode + self.server;
        if sum <= elapsed {
            return self;
        }
        let factor = elapsed.as_secs_f64() / sum.as_secs_f64();
        let [fetch, decode, server] = [self.fetch, self.decode, self.server].map(|stage| stage.mul_f64(factor));
        Self { fetch, decode, server, ..self }
    }
}

/// The number of requests that reached the object store, and the bytes that were read from it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreCounts {
    pub requests: u64,
    pub bytes: u64,
}

impl From<(u64, u64)> for StoreCounts {
    fn from((requests, bytes): (u64, u64)) -> Self {
        Self { requests, bytes }
    }
}

/// An error from a request to a benchmarked system, or from another operation on that system.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    #[error("DataFusion: {0}")]
    DataFusion(#[from] DataFusionError),
    #[error("HTTP: {}", chain(.0))]
    Http(#[from] reqwest::Error),
    #[error("HTTP {status}: {body}")]
    Refused { status: u16, body: String },
    #[error("not a URL: {0}")]
    Url(#[from] url::ParseError),
    #[error("Parquet: {0}")]
    Parquet(#[from] ParquetError),
    #[error("Flightcache: {0}")]
    Flightcache(#[from] flightcache::Error),
    #[error("store: {0}")]
    Store(#[from] object_store::Error),
    #[error("file: {0}")]
    File(#[from] std::io::Error),
    #[error("panicked: {0}")]
    Panicked(#[from] JoinError),
}

/// Formats `error` with all its sources, because its own message names only the URL and not the cause.
fn chain(error: &reqwest::Error) -> String {
    let sources = std::iter::successors(std::error::Error::source(error), |error| error.source());
    std::iter::once(error.to_string()).chain(sources.map(ToString::to_string)).collect::<Vec<_>>().join(": ")
}

/// One of the compared ways to serve the requests of a trace.
#[async_trait]
pub trait Side: Send + Sync {
    /// Returns the name of this system in tables and reports.
    fn name(&self) -> &'static str;

    /// Serves one request, and returns when the last row has been received.
    async fn ask(&self, read: &Read) -> Result<SideAnswer, AskError>;

    /// Evicts `objects` from this system's cache, if it has a cache.
    async fn empty(&self, objects: &[String]) -> Result<(), AskError>;

    /// Returns the store requests and bytes since the previous call.
    async fn take_counts(&self) -> Result<StoreCounts, AskError>;

    /// Stops the servers and tasks of this system.
    async fn stop(&self);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stages_fit_into_the_time_a_request_took() {
        let ms = Duration::from_millis;
        let summed = SideAnswer { fetch: ms(60), decode: ms(30), server: ms(10), ..SideAnswer::default() };
        assert_eq!(summed.within(ms(100)), summed);
        let fitted = summed.within(ms(50));
        assert_eq!([fitted.fetch, fitted.decode, fitted.server], [ms(30), ms(15), ms(5)]);
        assert_eq!(summed.within(Duration::ZERO).fetch, Duration::ZERO);
    }

    #[test]
    fn a_hit_share_is_of_all_lookups() {
        assert!(SideAnswer { hits: 3, misses: 1, ..SideAnswer::default() }.hit_share() > 0.74);
        assert!(SideAnswer::default().hit_share().abs() < f64::EPSILON);
    }
}
