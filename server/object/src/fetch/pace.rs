//! Detects object store responses that arrive very slowly. Also provides a small test read, with which nodes compare their
//! speed.

use std::sync::Arc;
use std::time::Duration;

use flightcache_proto::Result;
use futures::StreamExt as _;
use object_store::{GetOptions, GetRange, GetResult, GetResultPayload};
use tokio::time::Instant;

use super::store_error;
use crate::source::{ObjectRef, Source};

/// Transfer rate, in bytes per second, below which a response body counts as abnormally slow.
const CRAWL_BYTES_PER_SECOND: f64 = 262_144.0;
/// Minimum time for which a response body must stay below `CRAWL_BYTES_PER_SECOND` to be reported as slow.
const CRAWL_TIME: Duration = Duration::from_millis(500);
/// Minimum number of body frames that must arrive slowly before a response is reported as slow. A single long wait might only
/// mean that this process was paused.
const CRAWL_PIECES: usize = 4;
/// Maximum number of bytes that are read to test the speed of a store.
const SAMPLE_BYTES: u64 = 256 << 10;

fn is_crawling(bytes: usize, pieces: usize, elapsed: Duration) -> bool {
    pieces >= CRAWL_PIECES && elapsed >= CRAWL_TIME && (bytes as f64) < CRAWL_BYTES_PER_SECOND * elapsed.as_secs_f64()
}

impl Source {
    /// Returns the URL of the most recent object whose download was abnormally slow, if there was one since the previous call.
    #[doc(hidden)]
    pub fn take_crawling_object(&self) -> Option<Arc<str>> {
        self.health.crawling().take()
    }
}

impl ObjectRef {
    /// Wraps the body of a remote store's response, so that an abnormally slow download is recorded in the source's status.
    pub(super) fn with_pace_watched(&self, mut response: GetResult) -> GetResult {
        response.payload = match response.payload {
            GetResultPayload::Stream(body) if self.source.health.admission.is_some() => {
                let object = self.clone();
                let started = Instant::now();
                let mut bytes = 0;
                let mut pieces = 0;
                let watched = body.inspect(move |piece| {
                    bytes += piece.as_ref().map_or(0, bytes::Bytes::len);
                    pieces += 1;
                    if is_crawling(bytes, pieces, started.elapsed()) {
                        *object.source.health.crawling() = Some(Arc::clone(&object.url));
                    }
                });
                GetResultPayload::Stream(watched.boxed())
            }
            payload => payload,
        };
        response
    }

    /// Reads the first bytes of the object and discards them. The read does not queue behind the server's other reads.
    #[doc(hidden)]
    pub async fn read_sample(&self) -> Result<()> {
        let options = GetOptions { range: Some(GetRange::Bounded(0..SAMPLE_BYTES)), ..GetOptions::default() };
        let read = async { self.source.store.get_opts(&self.path, options).await?.bytes().await };
        read.await.map(drop).map_err(|error| store_error(&self.url, "sample", &error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_trickle_crawls() {
        let second = Duration::from_secs(1);
        assert!(is_crawling(50_000, 10, second));
        assert!(!is_crawling(300_000, 10, second), "it is fast enough");
        assert!(!is_crawling(50_000, 2, second), "it stalled once");
        assert!(!is_crawling(5_000, 10, second / 10), "it is short");
    }
}
