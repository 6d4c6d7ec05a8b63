//! Limits the rate of disk writes, because writing wears devices out.

use std::fmt;
use std::str::FromStr;

use bytesize::ByteSize;
use flightcache_proto::Error;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// Number of seconds of unused write allowance that can be saved up for a burst.
const BURST_SECONDS: f64 = 10.0;
const DAY_SECONDS: f64 = 86_400.0;

/// Maximum bytes written per second and, optionally, per day: `200MiB` or `200MiB,5TiB`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct WriteLimit {
    /// Maximum bytes written per second.
    pub second: ByteSize,
    /// Maximum bytes written per day, if limited.
    pub day: Option<ByteSize>,
}

impl Default for WriteLimit {
    fn default() -> Self {
        Self { second: ByteSize::mib(200), day: None }
    }
}

impl FromStr for WriteLimit {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let size = |text: &str| {
            let size: Option<ByteSize> = text.trim().parse().ok();
            size.filter(|size| size.as_u64() > 0).ok_or_else(|| {
                Error::invalid(format!(
                    "{text:?} is no number of bytes: a write limit is `200MiB` a second, or `200MiB,5TiB` a second and a day"
                ))
            })
        };
        match text.split_once(',') {
            Some((second, day)) => Ok(Self { second: size(second)?, day: Some(size(day)?) }),
            None => Ok(Self { second: size(text)?, day: None }),
        }
    }
}

impl fmt::Display for WriteLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.second)?;
        self.day.map_or(Ok(()), |day| write!(f, ",{day}"))
    }
}

impl TryFrom<String> for WriteLimit {
    type Error = Error;

    fn try_from(text: String) -> Result<Self, Error> {
        text.parse()
    }
}

impl From<WriteLimit> for String {
    fn from(limit: WriteLimit) -> Self {
        limit.to_string()
    }
}

/// Enforces a `WriteLimit`, with one token bucket for the limit per second and one for the limit per day.
#[derive(Debug)]
pub(super) struct WriteBudget(Mutex<Vec<Bucket>>);

#[derive(Debug)]
struct Bucket {
    bytes_per_second: f64,
    most: f64,
    /// Bytes left in the bucket. Negative after a write that was larger than the remainder.
    left: f64,
    filled_at: Instant,
}

impl WriteBudget {
    pub(super) fn new(limit: WriteLimit) -> Self {
        let bucket = |bytes_per_second: f64, most: f64| Bucket { bytes_per_second, most, left: most, filled_at: Instant::now() };
        let second = limit.second.as_u64() as f64;
        let day = limit.day.map(|day| day.as_u64() as f64);
        Self(Mutex::new(
            [bucket(second, second * BURST_SECONDS)].into_iter().chain(day.map(|day| bucket(day / DAY_SECONDS, day))).collect(),
        ))
    }

    /// Takes `bytes` from every bucket unless a bucket is empty, and returns whether the write may proceed. A bucket
    /// may go negative.
    pub(super) fn take(&self, bytes: u64) -> bool {
        let mut buckets = self.0.lock();
        buckets.iter_mut().for_each(Bucket::fill);
        let is_enough = buckets.iter().all(|bucket| bucket.left > 0.0);
        if is_enough {
            buckets.iter_mut().for_each(|bucket| bucket.left -= bytes as f64);
        }
        is_enough
    }

    /// Takes `bytes` for a write that proceeds regardless of the limit. Later writes must wait until the buckets have
    /// refilled.
    pub(super) fn take_anyway(&self, bytes: u64) {
        let mut buckets = self.0.lock();
        buckets.iter_mut().for_each(|bucket| bucket.left -= bytes as f64);
    }
}

impl Bucket {
    fn fill(&mut self) {
        let now = Instant::now();
        let more = now.duration_since(self.filled_at).as_secs_f64() * self.bytes_per_second;
        (self.left, self.filled_at) = ((self.left + more).min(self.most), now);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn limits_are_read_as_they_are_written() {
        for text in ["200.0 MiB", "1.0 GiB,5.0 TiB"] {
            assert_eq!(text.parse::<WriteLimit>().unwrap().to_string(), text);
        }
        assert_eq!("200MiB".parse::<WriteLimit>().unwrap(), WriteLimit::default());
        for mistake in ["", "fast", "0B", "1MiB,", "1MiB,2GiB,3"] {
            assert!(mistake.parse::<WriteLimit>().unwrap_err().message.contains("write limit"), "{mistake}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn both_limits_hold() {
        let budget = WriteBudget::new("1000B,30000B".parse().unwrap());
        assert_eq!((0..20).filter(|_| budget.take(1_000)).count(), 10);
        let mut written = 10;
        for _ in 0..100 {
            tokio::time::advance(Duration::from_secs(1)).await;
            written += u64::from(budget.take(1_000));
        }
        // The daily limit allows 30 records. The 31st is written too, because a write may overdraw the token bucket as long as
        // the bucket is not empty.
        assert_eq!(written, 31);
    }
}
