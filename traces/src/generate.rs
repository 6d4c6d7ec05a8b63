//! Synthetic traces. The same parameters and seed give the same trace, with the same version of `rand`.
//!
//! Each request reads a whole object. Objects have rows like the original traces' files: 20 float64 columns.

use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use rand_distr::{Distribution as _, Exp1, Zipf};

use crate::error::{Error, Result};
use crate::trace::{Access, Trace};

const ROW_BYTES: u64 = 20 * 8;

/// The number and the arrival rate of the requests in a generated trace.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RequestLoad {
    /// Seed of the random number generator. The same seed gives the same trace.
    pub seed: u64,
    /// Total number of requests.
    pub requests: u64,
    /// Mean requests per second. The gaps between them are exponential: Poisson arrivals.
    pub rate_per_s: f64,
}

/// A set of objects whose popularity follows Zipf's law: the object of rank k is requested with a probability proportional
/// to 1 / k^exponent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct HotObjects {
    /// Number of objects. They are named by rank, starting with `1.parquet` for the most popular.
    pub objects: u64,
    /// The Zipf exponent. A higher value skews requests towards popular objects, and 0 makes all objects equally popular.
    pub exponent: f64,
    /// Decoded size of each object in bytes.
    pub object_bytes: u64,
}

/// Sequential scans over a table. Each scan continues where the previous scan ended, and wraps around at the end of the
/// table.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SequentialScans {
    /// Fraction of all requests that belong to scans, from 0 to 1.
    pub share: f64,
    /// Number of consecutive requests in one scan. Each request reads one object.
    pub length: u64,
    /// Number of objects in the table. They are named `scan-1.parquet`, `scan-2.parquet` and so on.
    pub objects: u64,
    /// Decoded size of each object in bytes.
    pub object_bytes: u64,
}

/// Bursty arrivals, modelled as an interrupted Poisson process (Kuczura, Bell System Technical Journal 52, 1973). The
/// durations of bursts and pauses are exponentially distributed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct OnOff {
    /// Mean duration of a burst in seconds. During a burst, requests arrive at the rate of the `RequestLoad`.
    pub mean_on_s: f64,
    /// Mean duration of the pause between bursts in seconds. No requests arrive during a pause.
    pub mean_off_s: f64,
}

/// Generates a trace of requests for objects with Zipf-distributed popularity.
pub fn zipf(load: RequestLoad, hot: HotObjects) -> Result<Trace> {
    let hot = hot.sampler()?;
    Ok(load.trace(load.gaps()?, hot))
}

/// Generates a trace of requests for objects with Zipf-distributed popularity, interrupted by sequential scans.
pub fn scan_mix(load: RequestLoad, hot: HotObjects, scans: SequentialScans) -> Result<Trace> {
    let SequentialScans { share, length, objects, object_bytes } = scans;
    if !(0.0..=1.0).contains(&share) || length == 0 || objects == 0 {
        return Err(Error::parameter("scans: the share must be 0 to 1, length and objects at least 1"));
    }
    let mut hot = hot.sampler()?;
    // Outside a scan, each request starts a new scan with this probability. The formula makes scans account for the fraction
    // `share` of all requests, on average.
    let start = share / (length as f64 * (1.0 - share) + share);
    let (mut left, mut next) = (0, 0);
    Ok(load.trace(load.gaps()?, move |random: &mut StdRng| {
        if left == 0 && random.random_bool(start) {
            left = length;
        }
        if left == 0 {
            return hot(random);
        }
        left -= 1;
        let object = next + 1;
        next = object % objects;
        (format!("scan-{object}.parquet"), object_bytes)
    }))
}

/// Generates a trace of requests for objects with Zipf-distributed popularity, which arrive in bursts.
pub fn bursts(load: RequestLoad, hot: HotObjects, on_off: OnOff) -> Result<Trace> {
    let hot = hot.sampler()?;
    let OnOff { mean_on_s, mean_off_s } = on_off;
    let (mean_on_s, mean_off_s) = (positive("mean_on_s", mean_on_s)?, positive("mean_off_s", mean_off_s)?);
    let mut gaps = load.gaps()?;
    // The first burst lasts exactly the mean duration.
    let mut on_s = mean_on_s;
    let with_pauses = move |random: &mut StdRng| {
        let on_until_next_s = gaps(random);
        let mut paused_s = 0.0;
        while on_s < on_until_next_s {
            on_s += exponential(mean_on_s, random);
            paused_s += exponential(mean_off_s, random);
        }
        on_s -= on_until_next_s;
        on_until_next_s + paused_s
    };
    Ok(load.trace(with_pauses, hot))
}

impl RequestLoad {
    /// Returns a function that samples the time between two arrivals, in seconds.
    fn gaps(self) -> Result<impl FnMut(&mut StdRng) -> f64> {
        let mean_s = 1.0 / positive("rate_per_s", self.rate_per_s)?;
        Ok(move |random: &mut StdRng| exponential(mean_s, random))
    }

    /// Builds the trace. For each request, `gap_s` gives the seconds since the previous request, and `object` gives the name
    /// and the size in bytes of the object to read.
    fn trace(self, mut gap_s: impl FnMut(&mut StdRng) -> f64, mut object: impl FnMut(&mut StdRng) -> (String, u64)) -> Trace {
        let mut random = StdRng::seed_from_u64(self.seed);
        let mut at_s = 0.0;
        let accesses = (1..=self.requests).map(|request| {
            at_s += gap_s(&mut random);
            let (url, bytes) = object(&mut random);
            Access::whole_object((at_s * 1e6) as u64, request, url, bytes, bytes / ROW_BYTES)
        });
        Trace { accesses: accesses.collect() }
    }
}

impl HotObjects {
    fn sampler(self) -> Result<impl FnMut(&mut StdRng) -> (String, u64)> {
        let ranks = Zipf::new(self.objects as f64, self.exponent).map_err(|e| Error::parameter(format!("hot objects: {e}")))?;
        Ok(move |random: &mut StdRng| (format!("{}.parquet", ranks.sample(random) as u64), self.object_bytes))
    }
}

fn exponential(mean: f64, random: &mut StdRng) -> f64 {
    mean * random.sample::<f64, _>(Exp1)
}

fn positive(name: &str, value: f64) -> Result<f64> {
    if value.is_finite() && value > 0.0 { Ok(value) } else { Err(Error::parameter(format!("{name} must be positive"))) }
}

#[cfg(test)]
mod tests;
